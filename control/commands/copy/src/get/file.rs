//! Gets a single file.

use std::io::Seek as _;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Instant;

use anyhow::Context;
use velo_api::PlanDetail;
use velo_context::exit::Failure;
use velo_object::{BlobId, EntryKind, Expected, ObjectId, ObjectKind, PIECE_BYTES, Verified};
use velo_socket::{Client, ErrorCode};

use super::content::BlobOpener;
use super::copy::read_at;
use super::in_place::{self, CompleteFile, RegisterScope};
use super::keep::is_in_place;
use super::place::{Placed, Placement};
use super::source::Content;
use super::source::Damaged;
use super::{Destination, Get, Keep, Request, SPARE_BYTES, Sink, Summary, Traffic};
use super::{compare, ensure_free_space, fetch, image_lock, naming, release, sink, special, temporary};
use crate::readers;

impl Get<'_> {
    pub(super) fn get_blob(
        &mut self,
        velod: &mut Client,
        id: ObjectId,
        dest: &Path,
        request: &Request,
    ) -> anyhow::Result<Summary> {
        let started = Instant::now();
        request.check_for_file()?;
        if !request.filter.path.is_empty() {
            return Err(Failure::usage("this is a single file: omit --path"));
        }
        if naming::is_folder(dest) {
            let dest = dest.display();
            return Err(Failure::usage(format!("{dest} is a directory and {id} is a file: name the file")));
        }
        if special::is_special(dest) {
            return self.stream_blob(velod, id, dest, request, started);
        }
        let dest = &special::resolve_link(dest);
        self.downloads.iter_mut().for_each(|downloads| downloads.identify(|_| Some(id.blob)));
        if request.dry_run {
            return self.preview(velod, id, dest, request);
        }
        self.with_repair(request, |get| get.get_file(velod, id, dest, request, started))
    }

    /// Reports whether the file would be written. Its size counts as 0 if this node does not know it.
    fn preview(
        &mut self,
        velod: &mut Client,
        id: ObjectId,
        dest: &Path,
        request: &Request,
    ) -> anyhow::Result<Summary> {
        if dest.is_file() {
            let file = std::fs::File::open(dest).with_context(|| dest.display().to_string())?;
            let mut comparison = compare::Comparison::new(velod, request);
            if comparison.is_unchanged(
                &file,
                id.blob,
                Default::default(),
                self.limits.interrupt,
                self.progress,
            )? {
                return Ok(Summary {
                    would_write: Some(Vec::new()),
                    ..summary(id, file.metadata()?.len(), None)
                });
            }
        }
        let size = velod.stat_one(id.blob)?.and_then(|stat| stat.size_bytes).unwrap_or(0);
        let would_write = Some(vec![naming::split(dest)?.1.display().to_string()]);
        Ok(Summary { would_write, ..summary(id, size, Some(Placed::Written)) })
    }

    fn get_file(
        &mut self,
        velod: &mut Client,
        id: ObjectId,
        dest: &Path,
        request: &Request,
        started: Instant,
    ) -> anyhow::Result<Summary> {
        let readers = readers::load(velod, id)?;
        let (parent, name) = naming::split(dest)?;
        let mut destination = Destination::open(parent)?;
        let keep = self.effective_keep(&destination);
        if self.options.keep == Keep::InStore {
            in_place::copy_into_store(velod, vec![id.blob], self.limits.interrupt)?;
        }
        let dir = destination.directory(b"")?;
        let sweep = |keep_resumable: bool| {
            temporary::sweep(dir.as_fd(), |leftover| {
                leftover.is_for(name.as_bytes())
                    && !(keep_resumable && leftover.shared && leftover.holds(&id.blob))
            })
        };
        sweep(keep.is_direct())?;
        // A blob has no mode, so it is executable if the replaced file was.
        let mut kind = EntryKind::File;
        // Keeps QEMU from opening the old file until it is replaced.
        let _locked;
        if let Some(metadata) = dest.symlink_metadata().ok().filter(std::fs::Metadata::is_file) {
            let mut file = std::fs::File::open(dest).with_context(|| dest.display().to_string())?;
            self.progress.phase("comparing");
            let mut comparison = compare::Comparison::new(velod, request);
            if comparison.is_unchanged(&file, id.blob, readers, self.limits.interrupt, self.progress)? {
                sweep(false)?;
                if self.options.keep == Keep::InStore && !fetch::all_local(velod, [id.blob])? {
                    file.rewind()?;
                    velod.ingest(id.blob, file.as_fd()).context("cannot keep a copy in the store")?;
                } else if keep.is_in_place() && RegisterScope::All.selects(velod, id.blob, metadata.len())? {
                    in_place::register(
                        self.node,
                        velod,
                        keep,
                        &[CompleteFile { blob: id.blob, file: &file, mtime_ns: 0 }],
                    );
                }
                let transfer_seconds = started.elapsed().as_secs_f64();
                return Ok(Summary { transfer_seconds, ..summary(id, metadata.len(), None) });
            }
            image_lock::deny_qemu(&file, dest)?;
            _locked = file;
            self.discard(&comparison.stale, request)?;
            self.rescue(velod, &destination, [name.as_bytes()])?;
            if metadata.permissions().mode() & 0o100 != 0 {
                kind = EntryKind::Executable;
            }
        }
        let mut traffic = Traffic::default();
        let stat = velod.stat_one(id.blob)?;
        if keep.writes_directly(velod, id.blob)? {
            self.progress.phase("getting");
            let stat = stat.filter(|stat| stat.complete);
            let plan = if stat.is_some() {
                Default::default()
            } else {
                fetch::plan(self.node, id, PlanDetail::Size)
            };
            let size = stat.as_ref().map_or(plan.size_bytes, |stat| stat.size_bytes);
            traffic.jobs += plan.builds.len() as u64;
            let received = self.received_bytes(dir.as_fd(), name, &id.blob);
            // A stored file needs no space for its holes and for shared extents. Those of a file in place are unknown.
            let written_bytes = match &stat {
                Some(_) if destination.shares_extents_with(&self.node.config.content_dirs()) => None,
                Some(stat) => size.filter(|_| !is_in_place(stat)).map(|size| size.min(stat.stored_bytes)),
                None => size,
            };
            let space_check = match written_bytes.filter(|_| !self.options.force) {
                Some(size) => {
                    let needed = size.saturating_sub(received).saturating_add(SPARE_BYTES);
                    ensure_free_space(needed, destination.free_bytes()?, &destination.display_path(b""))
                }
                None => Ok(()),
            };
            // A sparse file may fit despite its size, but its holes are known only once it is stored. A file
            // built from deltas stays in the store as the next base.
            let via_store = space_check.is_err()
                || !plan.builds.is_empty()
                || size.is_some_and(|size| size <= self.small_file_limit_bytes());
            if keep == Keep::Nothing || !via_store {
                space_check?;
                let sink = Sink::open(readers, dir.clone(), name, kind, id.blob, None, 0)?;
                let sinks = [sink.or_download(self.take_download(&id.blob))];
                traffic.merge(&sink::pull(self.node, velod, &sinks, self.limits, self.progress)?);
                if request.checksum {
                    sinks[0].verify(self.limits.interrupt)?;
                }
                let size = sinks[0].finish()?.size_bytes;
                if keep.is_in_place() {
                    in_place::register(self.node, velod, keep, &[sinks[0].as_complete()]);
                } else {
                    // Content from the origin passes through the store.
                    release(velod, &[id.blob]);
                }
                let transfer_seconds = started.elapsed().as_secs_f64();
                return Ok(Summary { traffic, transfer_seconds, ..summary(id, size, Some(Placed::Written)) });
            }
        }
        if !fetch::all_local(velod, [id.blob])? {
            self.progress.phase("getting");
            traffic.merge(&fetch(self.node, &[id], false, self.limits, self.progress)?);
        }
        sweep(false)?;
        let transfer_seconds = started.elapsed().as_secs_f64();
        let content = BlobOpener::new(self.node, self.limits).open(velod, id.blob)?;
        let size = content.size_bytes;
        let stored = velod.stat_one(id.blob)?.map_or(size, |stat| stat.stored_bytes.min(size));
        let shared = self.options.link || destination.shares_extents_with(&self.node.config.content_dirs());
        if !shared && !self.options.force {
            ensure_free_space(
                stored.saturating_add(SPARE_BYTES),
                destination.free_bytes()?,
                &destination.display_path(b""),
            )?;
        }
        self.progress.phase("writing");
        self.progress.total(size);
        self.progress.set(0, "");
        let placement = Placement {
            dir,
            name: name.to_owned(),
            display_name: dest.display().to_string(),
            kind,
            blob: id.blob,
            mtime_ns: 0,
            readers,
            content,
            link: self.options.link,
        };
        let placed = placement.run(self.limits.interrupt, |bytes| self.progress.add(bytes))?;
        Ok(Summary { traffic, transfer_seconds, ..summary(id, size, Some(placed)) })
    }

    fn stream_blob(
        &mut self,
        velod: &mut Client,
        id: ObjectId,
        dest: &Path,
        request: &Request,
        started: Instant,
    ) -> anyhow::Result<Summary> {
        let was_local = fetch::all_local(velod, [id.blob])?;
        let mut traffic = Traffic::default();
        if !was_local {
            self.progress.phase("getting");
            traffic = fetch(self.node, &[id], false, self.limits, self.progress)?;
        }
        let transfer_seconds = started.elapsed().as_secs_f64();
        let mut opener = BlobOpener::new(self.node, self.limits);
        let summary = self.stream(id.blob, dest, request, || opener.open(velod, id.blob))?;
        if self.options.keep == Keep::Nothing && !was_local {
            release(velod, &[id.blob]);
        }
        Ok(Summary { traffic, transfer_seconds, ..summary })
    }

    /// Writes a blob into a device or a pipe. Each piece is verified first, because it cannot be taken back.
    pub(super) fn stream(
        &mut self,
        blob: BlobId,
        dest: &Path,
        request: &Request,
        mut open: impl FnMut() -> anyhow::Result<Content>,
    ) -> anyhow::Result<Summary> {
        let (content, outboard) = self.with_repair(request, |get| {
            let content = open()?;
            let velod = (content.size_bytes > PIECE_BYTES).then(|| get.node.velod()).transpose()?;
            match velod.map_or(Ok(None), |mut velod| velod.outboard(blob)) {
                Err(error) if error.code() == Some(ErrorCode::Mismatch) => Err(Damaged::error(blob)),
                outboard => Ok((content, outboard?)),
            }
        })?;
        let (size, mut current) = (content.size_bytes, Some(content));
        self.progress.phase("writing");
        self.progress.total(size);
        special::write_into(dest, size, self.limits.interrupt, |index, piece| {
            self.progress.set(index * PIECE_BYTES, "");
            self.with_repair(request, |_| {
                let content = current.take().map_or_else(&mut open, Ok)?;
                read_at(&content, blob, piece, index * PIECE_BYTES)?;
                let expected =
                    outboard.as_ref().map_or(Expected::Blob(blob), |all| Expected::Piece(all, index));
                Verified::check(&*piece, piece.len(), expected).map_err(|_| Damaged::error(blob))?;
                current = Some(content);
                Ok(())
            })
        })?;
        Ok(summary(ObjectId { kind: ObjectKind::Blob, blob }, size, Some(Placed::Written)))
    }

    /// Returns the size up to which a single file goes through the store, because the shared cache is filled
    /// from the store.
    fn small_file_limit_bytes(&self) -> u64 {
        let cache = &self.node.config.cache;
        if cache.url.is_empty() { PIECE_BYTES } else { PIECE_BYTES.max(cache.limit.0) }
    }
}

/// The result for one file. `placed` is None if it was unchanged.
pub(super) fn summary(id: ObjectId, bytes: u64, placed: Option<Placed>) -> Summary {
    Summary {
        entries: 1,
        bytes,
        written_entries: u64::from(placed == Some(Placed::Written)),
        written_bytes: placed.map_or(0, |_| bytes),
        linked_entries: u64::from(placed == Some(Placed::Linked)),
        unchanged_entries: u64::from(placed.is_none()),
        ..Summary::of(id)
    }
}
