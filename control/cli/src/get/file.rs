//! Gets a single file.

use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Instant;

use anyhow::Context;
use velo_object::{EntryKind, ObjectId, PIECE_BYTES};
use velo_socket::Client;

use super::content::Brought;
use super::direct::Job;
use super::place::Placement;
use super::write::{self, Written};
use super::{Destination, Get, Keep, SPARE_BYTES, Sink, Summary, Traffic};
use super::{fetch, fits, forget, naming, plan, special, temporary};
use crate::exit::Failure;
use crate::job::Limits;
use crate::readers;

impl Get<'_> {
    pub(super) fn blob(&mut self, velod: &mut Client, id: ObjectId, dest: &Path) -> anyhow::Result<Summary> {
        let begun = Instant::now();
        if naming::is_folder(dest) {
            let dest = dest.display();
            return Err(Failure::usage(format!("{dest} is a directory and {id} is a file: name the file")));
        }
        if special::is_special(dest) {
            return self.stream(velod, id, dest, begun);
        }
        let dest = &special::behind_links(dest);
        let readers = readers::recall(velod, id)?;
        let name = dest.file_name().ok_or_else(|| Failure::usage("DEST must name a file"))?;
        let parent = dest.parent().filter(|parent| !parent.as_os_str().is_empty());
        let mut destination = Destination::open(parent.unwrap_or(Path::new(".")))?;
        let keep = self.keep_at(&destination);
        self.keep_copies(velod, [id.blob].into_iter())?;
        let dir = destination.directory(b"")?;
        let sweep = |resumes: bool| {
            temporary::sweep(dir.as_fd(), |leftover| {
                leftover.is_for(name.as_bytes()) && !(resumes && leftover.shared && leftover.holds(&id.blob))
            })
        };
        sweep(keep.is_direct())?;
        // A single file has no permissions of its own: it can be run if the one that it replaces could.
        let mut kind = EntryKind::File;
        if let Some(metadata) = dest.symlink_metadata().ok().filter(std::fs::Metadata::is_file) {
            let file = std::fs::File::open(dest).with_context(|| dest.display().to_string())?;
            self.progress.phase("comparing");
            let Limits { interrupt, .. } = self.limits;
            if plan::is_there(velod, &file, id.blob, readers, interrupt, self.progress)? {
                sweep(false)?;
                if self.options.keep == Keep::InStore && !fetch::all_here(velod, [id.blob])? {
                    std::io::Seek::rewind(&mut &file)?;
                    velod.ingest(id.blob, file.as_fd()).context("cannot keep a copy in the store")?;
                }
                let written = Written::default();
                return Ok(summary_of_blob(id, metadata.len(), written, Traffic::default(), begun));
            }
            if metadata.permissions().mode() & 0o100 != 0 {
                kind = EntryKind::Executable;
            }
        }
        let mut traffic = Traffic::default();
        if keep != Keep::Nothing && !fetch::all_here(velod, [id.blob])? {
            self.progress.phase("getting");
            traffic = self.make(velod, [id.blob], parent.unwrap_or(Path::new(".")))?;
        }
        let stat = velod.stat_one(id.blob)?;
        if keep.writes_directly(stat.as_ref()) {
            self.progress.phase("getting");
            let here = stat.filter(|stat| stat.complete);
            let job = Job { roots: vec![(id, None)], is_local: here.is_some(), ..Job::of(&[]) };
            let found = job.look_up(self.node)?;
            let stat = velod.stat_one(id.blob)?.filter(|stat| stat.complete);
            let size = stat.as_ref().map_or(found.size_bytes, |stat| stat.size_bytes);
            let received = temporary::received_bytes(dir.as_fd(), name.as_bytes(), &id.blob);
            let fitting = match size.filter(|_| stat.is_none() && !self.options.force) {
                Some(size) => {
                    let needed = size.saturating_sub(received).saturating_add(SPARE_BYTES);
                    fits(needed, destination.free_bytes()?, &destination.show(b""))
                }
                None => Ok(()),
            };
            // Only the store can tell how much of a file is holes.
            let by_store = fitting.is_err() || size.is_some_and(|size| size <= self.small_bytes());
            if keep == Keep::Nothing || !by_store {
                fitting?;
                let sinks = [Sink::open(readers, dir.clone(), name, kind, id.blob, None, 0)?];
                traffic.join(&Job::of(&sinks).run(self.node, velod, &found, self.limits, self.progress)?);
                let size = sinks[0].finish()?.size_bytes;
                if keep.is_in_place() {
                    self.keep(velod, &[sinks[0].whole()]);
                } else {
                    // The origin gives it by way of the store.
                    forget(velod, vec![id.blob]);
                }
                let written = Written { entries: 1, linked: 0, bytes: size };
                return Ok(summary_of_blob(id, size, written, traffic, begun));
            }
            if stat.is_none() {
                traffic.join(&job.run(self.node, velod, &found, self.limits, self.progress)?);
            }
        }
        if !fetch::all_here(velod, [id.blob])? {
            self.progress.phase("getting");
            traffic.join(&fetch(self.node, &[id], false, self.limits, self.progress)?);
        }
        sweep(false)?;
        let transfer_seconds = begun.elapsed().as_secs_f64();
        let content = Brought::to(self.node, self.limits).open(velod, id.blob)?;
        let size = content.size_bytes;
        let stored = velod.stat_one(id.blob)?.map_or(size, |stat| stat.stored_bytes.min(size));
        let shared = self.options.link || destination.shares_extents_with(&self.node.config.content_dirs());
        if !shared && !self.options.force {
            fits(stored.saturating_add(SPARE_BYTES), destination.free_bytes()?, &destination.show(b""))?;
        }
        self.progress.phase("writing");
        self.progress.total(size);
        self.progress.set(0, "");
        let placement = Placement {
            dir,
            name: name.to_owned(),
            shown: dest.display().to_string(),
            kind,
            blob: id.blob,
            mtime_ns: 0,
            readers,
            content,
            link: self.options.link,
        };
        let written = write::write_one(&placement, self.limits.interrupt, self.progress)?;
        Ok(Summary { transfer_seconds, ..summary_of_blob(id, size, written, traffic, begun) })
    }

    /// Writes a blob into a device or a pipe.
    fn stream(
        &mut self,
        velod: &mut Client,
        id: ObjectId,
        dest: &Path,
        begun: Instant,
    ) -> anyhow::Result<Summary> {
        let was_here = fetch::all_here(velod, [id.blob])?;
        let mut traffic = Traffic::default();
        if !was_here {
            self.progress.phase("getting");
            traffic = fetch(self.node, &[id], false, self.limits, self.progress)?;
        }
        let transfer_seconds = begun.elapsed().as_secs_f64();
        let content = Brought::to(self.node, self.limits).open(velod, id.blob)?;
        let size = content.size_bytes;
        self.progress.phase("writing");
        self.progress.total(size);
        self.progress.set(0, "");
        special::write_into(dest, &content, self.limits.interrupt, |bytes| self.progress.add(bytes))?;
        if self.options.keep == Keep::Nothing && !was_here {
            forget(velod, vec![id.blob]);
        }
        let written = Written { entries: 1, linked: 0, bytes: size };
        Ok(Summary { transfer_seconds, ..summary_of_blob(id, size, written, traffic, begun) })
    }

    /// A single file up to this size is kept in the store in any case. The cache of the datacentre is filled from there.
    fn small_bytes(&self) -> u64 {
        let cache = &self.node.config.cache;
        if cache.url.is_empty() { PIECE_BYTES } else { PIECE_BYTES.max(cache.limit.0) }
    }
}

fn summary_of_blob(id: ObjectId, bytes: u64, written: Written, traffic: Traffic, begun: Instant) -> Summary {
    Summary {
        ok: true,
        id: id.to_string(),
        entries: 1,
        bytes,
        written_entries: written.entries,
        written_bytes: written.bytes,
        linked_entries: written.linked,
        unchanged_entries: u64::from(written.entries + written.linked == 0),
        traffic,
        transfer_seconds: begun.elapsed().as_secs_f64(),
        seconds: 0.0,
    }
}
