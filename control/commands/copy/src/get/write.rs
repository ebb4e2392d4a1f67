//! Writes the entries that differ: this thread makes directories and opens contents, others copy.

use std::collections::HashSet;
use std::os::fd::AsFd;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use parking_lot::Mutex;
use velo_context::interrupt::Interrupt;
use velo_context::progress::Progress;
use velo_object::{BlobId, EntryKind};
use velo_pacing::Backoff;

use super::content::Contents;
use super::destination::Destination;
use super::place::{Placed, Placement, set_mtime};
use super::selection::Selection;
use super::source::{Content, Damaged};
use super::staging::{Replacement, Slot};
use super::threads;

/// Placements that wait for a thread; each may hold two open files.
const QUEUE_CAPACITY: usize = 128;

/// The result of writing some entries.
#[derive(Debug, Default)]
pub struct Written {
    /// Hard links to the store.
    pub linked: u64,
    pub linked_bytes: u64,
    /// The entries that wait for their final names, each with [`Slot::dir_bytes`].
    pub staged: Vec<(usize, usize)>,
    /// The entries whose content is damaged or gone, in order.
    pub unreadable: Vec<usize>,
}

/// The settings for writing entries.
pub struct Writer<'a> {
    pub selection: &'a Selection<'a>,
    /// See [`Content::is_fresh`].
    pub fresh: &'a HashSet<BlobId>,
    pub link: bool,
    pub replacement: Replacement,
    pub interrupt: &'a Interrupt,
}

struct Shared {
    queue: Mutex<Receiver<(usize, Placement)>>,
    error: OnceLock<anyhow::Error>,
    done_bytes: AtomicU64,
    written: Mutex<Written>,
}

impl Shared {
    fn fail(&self, index: usize, error: anyhow::Error) {
        if error.is::<Damaged>() {
            self.written.lock().unreadable.push(index);
        } else {
            self.error.get_or_init(|| error);
        }
    }
}

impl Writer<'_> {
    /// Writes the entries with these indexes.
    pub fn write(
        &self,
        indexes: &[usize],
        contents: &mut Contents<'_, '_>,
        destination: &mut Destination,
        progress: &mut Progress,
    ) -> anyhow::Result<Written> {
        let (send, receive) = sync_channel(QUEUE_CAPACITY);
        let (error, done_bytes, written) = Default::default();
        let shared = Shared { queue: Mutex::new(receive), error, done_bytes, written };
        let is_staged = self.replacement == Replacement::Together;
        let mut staged = Vec::new();
        let threads = if self.replacement == Replacement::OneAtATime { 1 } else { threads() };
        let dispatched = std::thread::scope(|scope| {
            let spawn = |_| scope.spawn(|| self.work(&shared));
            let workers: Vec<_> = (0..threads.min(indexes.len())).map(spawn).collect();
            // The threads end when this block drops the sender.
            let send = send;
            for &index in indexes.iter().take_while(|_| shared.error.get().is_none()) {
                self.interrupt.check()?;
                progress.set(shared.done_bytes.load(Ordering::Relaxed), "");
                let entry = self.selection.entry(index);
                let Slot { dir, name, dir_bytes } = Slot::of(destination, entry.path, is_staged)?;
                staged.extend(is_staged.then_some((index, dir_bytes)));
                if entry.kind == EntryKind::Directory {
                    if !is_staged {
                        set_mtime(destination.directory(entry.path)?.as_fd(), entry.mtime_ns)?;
                    }
                    continue;
                }
                let placement = contents.open_local_entry(&entry).map(|content| Placement {
                    content: Content { is_fresh: self.fresh.contains(&entry.blob), ..content },
                    dir,
                    name,
                    display_name: destination.display_path(entry.path),
                    kind: entry.kind,
                    blob: entry.blob,
                    mtime_ns: entry.mtime_ns,
                    readers: entry.readers,
                    link: self.link,
                });
                match placement {
                    Ok(placement) => send.send((index, placement))?,
                    Err(error) => shared.fail(index, error),
                }
            }
            drop(send);
            let mut backoff = Backoff::new(Duration::from_micros(200), Duration::from_millis(50));
            while !workers.iter().all(|worker| worker.is_finished()) {
                progress.set(shared.done_bytes.load(Ordering::Relaxed), "");
                std::thread::sleep(backoff.next_delay());
            }
            anyhow::Ok(())
        });
        shared.error.into_inner().map_or(dispatched, Err)?;
        self.interrupt.check()?;
        progress.set(shared.done_bytes.into_inner(), "");
        let mut written = shared.written.into_inner();
        written.unreadable.sort_unstable();
        staged.retain(|(index, _)| written.unreadable.binary_search(index).is_err());
        Ok(Written { staged, ..written })
    }

    fn work(&self, shared: &Shared) {
        loop {
            let next = shared.queue.lock().recv();
            let Ok((index, placement)) = next else { return };
            if shared.error.get().is_some() || self.interrupt.is_set() {
                continue; // Keep draining the queue, so that the sender does not block.
            }
            let step = |bytes| _ = shared.done_bytes.fetch_add(bytes, Ordering::Relaxed);
            let placed = match self.replacement {
                Replacement::Together => placement.stage(self.interrupt, step),
                _ => placement.run(self.interrupt, step),
            };
            match placed {
                Ok(Placed::Written) => {}
                Ok(Placed::Linked) => {
                    step(placement.content.size_bytes);
                    let mut written = shared.written.lock();
                    written.linked += 1;
                    written.linked_bytes += placement.content.size_bytes;
                }
                Err(error) => shared.fail(index, error),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;
    use std::sync::Arc;

    use velo_object::Readers;

    use super::*;
    use crate::get::temporary::{private_name, sweep};

    fn placement(dir: &std::path::Path, name: &str, kind: EntryKind, bytes: &[u8]) -> Placement {
        use std::os::unix::fs::FileExt;
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(bytes, 0).unwrap();
        Placement {
            dir: Destination::open(dir).unwrap().directory(b"").unwrap(),
            name: OsString::from(name),
            display_name: name.to_owned(),
            kind,
            blob: BlobId::of(bytes),
            mtime_ns: 0,
            readers: Readers::Everybody,
            content: Content::new(Arc::new(file), 0, bytes.len() as u64),
            link: false,
        }
    }

    #[test]
    fn an_entry_replaces_a_link_and_leaves_its_target_alone() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("target"), b"old").unwrap();
        std::os::unix::fs::symlink("target", dir.path().join("name")).unwrap();
        let new = placement(dir.path(), "name", EntryKind::Executable, b"new");
        // An attempt that failed left something under the temporary name.
        std::fs::write(dir.path().join(private_name(&new.blob, &new.name)), b"half").unwrap();
        new.run(&Interrupt::never(), |_| {}).unwrap();
        assert!(!dir.path().join("name").is_symlink());
        assert_eq!(std::fs::read(dir.path().join("name")).unwrap(), b"new");
        assert_eq!(std::fs::read(dir.path().join("target")).unwrap(), b"old");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2, "nothing temporary is left");

        let link = placement(dir.path(), "name", EntryKind::Symlink, b"/nowhere");
        link.run(&Interrupt::never(), |_| {}).unwrap();
        assert_eq!(std::fs::read_link(dir.path().join("name")).unwrap().as_os_str(), "/nowhere");
    }

    #[test]
    fn retries_if_the_temporary_file_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let new = placement(dir.path(), "name", EntryKind::File, &[7; 300_000]);
        let mut reported_bytes = 0;
        let mut swept = false;
        new.run(&Interrupt::never(), |bytes| {
            reported_bytes += bytes;
            if !std::mem::replace(&mut swept, true) {
                sweep(new.dir.as_fd(), |_| true).unwrap();
                assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
            }
        })
        .unwrap();
        assert_eq!(reported_bytes, 300_000, "no byte is counted twice");
        assert_eq!(std::fs::read(dir.path().join("name")).unwrap(), [7; 300_000]);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_failure_keeps_the_old_file() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("name"), b"old").unwrap();
        let mut new = placement(dir.path(), "name", EntryKind::File, b"new");
        new.content.size_bytes = 10; // more than there is
        assert!(new.run(&Interrupt::never(), |_| {}).is_err());
        assert_eq!(std::fs::read(dir.path().join("name")).unwrap(), b"old");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
