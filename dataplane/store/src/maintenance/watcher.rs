//! Notices changes of files outside the store before a reader does.
//!
//! inotify reports most of them. A slow sweep over all files finds the rest: directories beyond the limit,
//! renamed ancestors, and disks that return. Each use of a file probes it anyway, so a missed event is
//! harmless.
//!
//! The same thread finds stored files that were truncated after they were offered to a peer. The peer would
//! retry its reads for ever, and the workers that serve them check nothing.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::inotify::{self, WatchFlags};
use velo_object::BlobId;

use crate::check_queue::CheckQueue;
use crate::inotify::{OVERFLOW, drain_events, open_inotify};
use crate::open_files::OpenFiles;
use crate::pins::Pins;
use crate::references::References;

/// The user's other programs share the kernel's limit, which is at least 8192.
const MAX_WATCHES: usize = 2048;
const TICK: Duration = Duration::from_millis(500);
/// Blobs that the sweep probes in one tick.
const SWEEP_BATCH_SIZE: usize = 64;
/// Limits watch updates to 1/50 of the thread's time.
const UPDATE_SHARE: u32 = 50;
/// An unavailable location of an unpinned blob is removed after this time.
const EXPIRY: Duration = Duration::from_hours(7 * 24);

/// The blobs of one directory by file name.
type Directory = HashMap<OsString, Vec<BlobId>>;

#[derive(Debug, Default)]
struct Watches {
    /// Opened for the first reference: a user has only 128 instances by default.
    fd: Option<OwnedFd>,
    directories: HashMap<i32, Directory>,
}

impl Watches {
    /// Watches the directories of the references. Adds the blobs that were not watched before to `changed`.
    fn update(&mut self, references: &References, changed: &mut HashSet<BlobId>) {
        let locations = references.all();
        if self.fd.is_none() && !locations.is_empty() {
            self.fd =
                open_inotify().inspect_err(|error| tracing::debug!(%error, "cannot initialise inotify")).ok();
        }
        let Some(fd) = &self.fd else { return };
        let flags = WatchFlags::ATTRIB
            | WatchFlags::CLOSE_WRITE
            | WatchFlags::CREATE
            | WatchFlags::DELETE
            | WatchFlags::MOVE
            | WatchFlags::MOVE_SELF
            | WatchFlags::ONLYDIR;
        let previous = std::mem::take(&mut self.directories);
        let mut by_path: HashMap<&Path, Option<i32>> = HashMap::new();
        for reference in &locations {
            let Some((parent, name)) = reference.path().parent().zip(reference.path().file_name()) else {
                continue;
            };
            let has_capacity = self.directories.len() < MAX_WATCHES;
            let add = || if has_capacity { inotify::add_watch(fd, parent, flags).ok() } else { None };
            let Some(watch) = *by_path.entry(parent).or_insert_with(add) else { continue };
            self.directories.entry(watch).or_default().entry(name.to_owned()).or_default().push(reference.id);
            let watched_ids = previous.get(&watch).and_then(|directory| directory.get(name));
            if !watched_ids.is_some_and(|ids| ids.contains(&reference.id)) {
                changed.insert(reference.id);
            }
        }
        for watch in previous.keys().filter(|watch| !self.directories.contains_key(watch)) {
            // The kernel has already removed the watch of a deleted directory.
            let _ = inotify::remove_watch(fd, *watch);
        }
    }

    /// Returns the blobs with events since the last call.
    fn drain_changed(&self) -> HashSet<BlobId> {
        let mut changed = HashSet::new();
        let Some(fd) = &self.fd else { return changed };
        drain_events(fd, |watch, name| match (self.directories.get(&watch), name) {
            (Some(directory), Some(name)) => changed.extend(directory.get(name).into_iter().flatten()),
            (Some(directory), None) => changed.extend(directory.values().flatten()),
            _ if watch == OVERFLOW => {
                changed.extend(self.directories.values().flat_map(Directory::values).flatten())
            }
            _ => {}
        });
        changed
    }
}

/// Queues the check of each truncated file that was used after the LRU time `since`.
fn check_truncated(files: &OpenFiles, since: u64, checks: &CheckQueue) {
    for (id, file, size_bytes) in files.used_after(since) {
        if file.metadata().is_ok_and(|metadata| metadata.len() < size_bytes) {
            checks.push(id);
        }
    }
}

/// Runs until the maintenance ends.
pub(crate) fn run(references: &References, pins: &Pins, files: &OpenFiles, checks: &CheckQueue) {
    let mut watches = Watches::default();
    let mut generation = None;
    let mut next_update = Instant::now();
    let mut cursor = None;
    let mut lru_time = 0;
    while checks.sleep(TICK) {
        check_truncated(files, std::mem::replace(&mut lru_time, files.tick()), checks);
        let mut changed = watches.drain_changed();
        let now = Instant::now();
        if generation != Some(references.generation()) && now >= next_update {
            generation = Some(references.generation());
            watches.update(references, &mut changed);
            next_update = now + now.elapsed() * UPDATE_SHARE;
        }
        let swept: Vec<BlobId> = references.ids(cursor).take(SWEEP_BATCH_SIZE).collect();
        cursor = swept.get(SWEEP_BATCH_SIZE - 1).copied();
        changed.extend(swept);
        for reference in changed.iter().flat_map(|id| references.locations(id)) {
            references.probe(&reference);
            if reference.unavailable_for() > EXPIRY && !pins.protects(&reference.id) {
                references.remove(&reference);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;
    use crate::{OfferedFile, Store, StoreOptions};

    #[test]
    fn maps_file_and_directory_events_to_blobs() {
        let dir = tempfile::tempdir_in("/dev/shm").expect("a directory");
        let (store, _) = Store::open(StoreOptions::new(dir.path().join("store"))).expect("opens");
        let model = dir.path().join("model");
        fs::create_dir(&model).expect("a directory");
        let ids = [1, 2].map(|byte: u8| {
            let path = model.join(byte.to_string());
            let content = vec![byte; 2 << 20];
            fs::write(&path, &content).expect("free space");
            let file = File::open(path).expect("a file");
            store
                .register_in_place(vec![OfferedFile { file, blob: BlobId::of(&content), mtime_ns: 0 }])
                .expect("kept")[0]
        });
        let mut watches = Watches::default();
        let mut added = HashSet::new();
        watches.update(&store.0.references, &mut added);
        assert_eq!((added, watches.directories.len()), (ids.into(), 1));
        fs::write(model.join("unrelated"), b"").expect("free space");
        fs::remove_file(model.join("1")).expect("removed");
        assert_eq!(watches.drain_changed(), [ids[0]].into());
        fs::rename(&model, dir.path().join("moved")).expect("renamed");
        assert_eq!(watches.drain_changed(), ids.into());
    }
}
