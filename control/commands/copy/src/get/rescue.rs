//! Saves pinned content and last copies into the store before `velo get` replaces or deletes their files.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io::Seek as _;
use std::os::fd::AsFd as _;

use anyhow::Context;
use velo_api::{LastFile, LastFilesRequest, routes};
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;
use velo_context::progress::Progress;
use velo_files::Version;
use velo_object::{BlobId, ObjectId, PIECE_BYTES};
use velo_socket::Client;

use super::destination::open_regular_file;
use super::fetch::all_local;
use super::pinned::{PinnedBlobs, with_locations};
use super::{Destination, is_in_place, quarantine, threads};
use crate::room;

/// Maximum number of blobs in one request to hold them.
const HOLD_BATCH: usize = 4096;

/// The files in place that the last copies of names need.
enum LastFiles {
    /// The name of each file, by its size where that is known.
    Known(HashMap<Option<u64>, HashMap<BlobId, String>>),
    /// velo-control does not respond, so any file in place may be one.
    Unknown,
}

impl LastFiles {
    /// Queries the node. If there are such files, `velod` also holds the cached last copies from then on.
    fn find(node: &Node, velod: &mut Client, sizes: BTreeSet<u64>) -> anyhow::Result<Self> {
        let request =
            routes::FindLastFiles::request(&LastFilesRequest { sizes_bytes: Vec::from_iter(sizes) });
        let Ok(files) = node.control().and_then(|control| control.send_long(request)) else {
            return Ok(Self::Unknown);
        };
        let parse = |id: &String| id.parse().map(|id: ObjectId| id.blob);
        for batch in files.cached.chunks(HOLD_BATCH) {
            velod.hold(batch.iter().map(parse).collect::<Result<_, _>>()?)?;
        }
        let mut by_size = HashMap::<Option<u64>, HashMap<BlobId, String>>::new();
        for LastFile { id, size_bytes, name } in files.in_place {
            by_size.entry(size_bytes).or_default().insert(parse(&id)?, name);
        }
        Ok(Self::Known(by_size))
    }

    fn may_include(&self, size_bytes: u64) -> bool {
        let Self::Known(files) = self else { return true };
        [Some(size_bytes), None].iter().any(|size| files.get(size).is_some_and(|blobs| !blobs.is_empty()))
    }

    /// Removes a blob from the list. Returns the reason for saving it, if there is one.
    fn take(&mut self, node: &Node, blob: BlobId, size_bytes: u64) -> anyhow::Result<Option<String>> {
        Ok(match self {
            Self::Known(files) => {
                let name =
                    [Some(size_bytes), None].iter().find_map(|size| files.get_mut(size)?.remove(&blob));
                name.map(|name| format!("belongs to the last copy of {name}"))
            }
            Self::Unknown => (!with_locations(node, [blob].into())?.is_empty())
                .then(|| "may be a last copy (velo-control does not respond)".to_owned()),
        })
    }
}

/// Saves the files of a destination that must outlive their replacement.
pub struct Rescue<'a> {
    /// The local node.
    pub node: &'a Node,
    /// The directory with the files.
    pub destination: &'a Destination,
    /// Whether a last copy is given up if it cannot be saved. Pinned content never is.
    pub force: bool,
    /// The signal that cancels the work.
    pub interrupt: &'a Interrupt,
}

impl Rescue<'_> {
    /// Saves the needed files among `paths`. They are identified by their hash, because velod does not recognise one
    /// that was just renamed or given other permissions.
    pub fn run<'p>(
        &self,
        velod: &mut Client,
        paths: impl IntoIterator<Item = &'p [u8]>,
        progress: &mut Progress,
    ) -> anyhow::Result<()> {
        let Self { node, destination, interrupt, .. } = *self;
        let open = |path| {
            let (fd, stat) = open_regular_file(destination.fd(), path)?;
            (stat.st_size as u64 > PIECE_BYTES).then(|| (File::from(fd), stat.st_size as u64))
        };
        let large = Vec::from_iter(paths.into_iter().filter_map(|path| Some((path, open(path)?.1))));
        if large.is_empty() {
            return Ok(());
        }
        let mut pinned = PinnedBlobs::load(node, velod)?;
        let mut last = LastFiles::find(node, velod, large.iter().map(|(_, size)| *size).collect())?;
        for (path, _) in large {
            let Some((file, size)) = open(path) else { continue };
            if !pinned.may_include(node, size)? && !last.may_include(size) {
                continue;
            }
            progress.phase("saving");
            progress.total(size);
            let name = destination.display_path(path);
            let reader = file.try_clone()?;
            let hashed = progress
                .run_with_progress(interrupt, |step| Version::open_and_hash(reader, threads(), step))?;
            let blob = hashed.with_context(|| format!("cannot read {name}"))?.sized_blob().blob;
            if pinned.take_if_at_risk(node, blob, size)? {
                if !self.is_intact(velod, pinned.chains.get(&blob))? {
                    self.save(velod, blob, &file).with_context(|| {
                        format!(
                            "{name} is pinned content, and cannot be saved in the store before it is removed"
                        )
                    })?;
                    node.output.note(format!("the previous {name} is pinned, so it was saved in the store"));
                }
            } else if let Some(reason) = last.take(node, blob, size)? {
                self.save_last_copy(velod, blob, &file, &format!("the previous {name} {reason}"))?;
            }
        }
        Ok(())
    }

    /// Returns whether a version has a chain of deltas that passes verification.
    fn is_intact(&self, velod: &mut Client, chain: Option<&Vec<BlobId>>) -> anyhow::Result<bool> {
        let Some(chain) = chain else { return Ok(false) };
        quarantine(self.node, chain, self.interrupt)?;
        all_local(velod, chain.iter().copied())
    }

    fn save_last_copy(
        &self,
        velod: &mut Client,
        blob: BlobId,
        file: &File,
        reason: &str,
    ) -> anyhow::Result<()> {
        // The content that this command fetches must not evict it.
        velod.hold(vec![blob])?;
        match self.save(velod, blob, file) {
            Ok(()) => self.node.output.note(format!("{reason}, so it was saved in the store")),
            Err(error) if self.force && !self.interrupt.is_set() => {
                self.node.output.warn(format!("{reason}, and is replaced without a copy: {error:#}"));
            }
            Err(error) => {
                return Err(error.context(format!(
                    "{reason}, and cannot be saved in the store (use another destination, or give it up with --force)"
                )));
            }
        }
        Ok(())
    }

    fn save(&self, velod: &mut Client, blob: BlobId, mut file: &File) -> anyhow::Result<()> {
        // The ingest keeps an existing stored copy, so that copy must be intact.
        if velod.stat_one(blob)?.is_some_and(|stat| stat.complete && !is_in_place(&stat)) {
            quarantine(self.node, &[blob], self.interrupt)?;
        }
        let size_bytes = file.metadata()?.len();
        let ingest = |velod: &mut Client| {
            file.rewind()?;
            velod.ingest(blob, file.as_fd())?;
            Ok(())
        };
        room::retry_if_full(self.node, velod, ingest, |_| size_bytes)
    }
}
