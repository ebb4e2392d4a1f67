//! Plans the update of a directory: selects the entries, compares them, and checks conflicts and space.

use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Instant;

use rustix::process::{Resource, getrlimit};
use velo_context::exit::Failure;
use velo_object::tree::path_text;
use velo_object::{EntryKind, ObjectId, Tree};
use velo_socket::Client;

use super::content::{BlobOpener, Contents};
use super::destination::RestrictedDirs;
use super::destination::open_regular_file;
use super::image_lock;
use super::selection::Selection;
use super::staging::Replacement;
use super::staging::Slot;
use super::survey::{ExistingEntry, Survey};
use super::update::{Plan, Update};
use super::{Destination, Get, Keep, Request, SPARE_BYTES, Summary, Traffic};
use super::{
    compare, ensure_free_space, fetch, folding, is_in_place, missing_blobs, naming, release, special,
};
use crate::beneath;
use crate::readers;

/// The limit for received files that wait for their final names. velod holds at most 4,096 of them.
const MAX_STAGED_SINKS: u64 = 4000;

/// Returns that limit for this process. A received file keeps three descriptors open.
pub(super) fn max_staged_sinks() -> u64 {
    getrlimit(Resource::Nofile).current.map_or(u64::MAX, |files| files / 5).min(MAX_STAGED_SINKS)
}

impl Get<'_> {
    pub(super) fn get_tree(
        &mut self,
        velod: &mut Client,
        id: ObjectId,
        dest: &Path,
        request: &Request,
    ) -> anyhow::Result<Summary> {
        let started = Instant::now();
        let mut traffic = Traffic::default();
        let mut fetched = missing_blobs(velod, [id.blob])?;
        if !fetched.is_empty() {
            self.progress.phase("finding");
            traffic = fetch(self.node, &[id], true, self.limits, self.progress)?;
        }
        let mut opener = BlobOpener::new(self.node, self.limits);
        let tree = self.with_repair(request, |_| opener.table(velod, id))?;
        if let Some(downloads) = &mut self.downloads {
            downloads.identify(|path| Some(tree.find(path.as_bytes())?.blob));
        }
        if self.options.keep == Keep::Nothing {
            fetched.extend(missing_blobs(
                velod,
                tree.packs().chain(tree.blobs()).map(|sized_blob| sized_blob.blob),
            )?);
        }
        let mut summary = match tree.find(request.filter.path.as_bytes()).filter(|entry| entry.has_content())
        {
            Some(entry) if special::is_special(dest) && entry.kind != EntryKind::Symlink => {
                request.check_for_file()?;
                let open = || Contents::of(velod, &mut opener, &tree, Default::default()).open_entry(&entry);
                Summary { id: id.to_string(), ..self.stream(entry.blob, dest, request, open)? }
            }
            _ if special::is_special(dest) => {
                let dest = dest.display();
                return Err(Failure::usage(format!(
                    "`{dest}` takes one regular file: select it with --path"
                )));
            }
            Some(entry) => {
                request.check_for_file()?;
                let entry_name = std::ffi::OsStr::from_bytes(beneath::split(entry.path).1);
                let dest = if naming::is_folder(dest) { dest.join(entry_name) } else { dest.to_owned() };
                let dest = if entry.kind == EntryKind::Symlink { dest } else { special::resolve_link(&dest) };
                let (parent, name) = naming::split(&dest)?;
                let selection = Selection::new(&tree, &request.filter, Some(name.as_bytes()))?;
                self.update_directory(velod, id, &selection, parent, request, started)?
            }
            None => {
                let selection = Selection::new(&tree, &request.filter, None)?;
                super::warn_of_mistakes(&self.node.output, &tree, request);
                self.update_directory(velod, id, &selection, dest, request, started)?
            }
        };
        if self.options.keep == Keep::Nothing {
            fetched.extend(opener.refetched());
            release(velod, &fetched);
        } else if !request.dry_run {
            // Ignore errors, because the destination is already complete.
            let _ = self.index_packs(velod, id, &tree);
        }
        summary.traffic.merge(&traffic);
        Ok(summary)
    }

    /// Makes the small files in packs available by their own ids. A job for the whole tree indexes the packs
    /// that were stored as plain blobs.
    fn index_packs(&mut self, velod: &mut Client, id: ObjectId, tree: &Tree<Vec<u8>>) -> anyhow::Result<()> {
        let samples = tree.packed().filter(|packed| packed.offset_bytes == 0).map(|packed| packed.entry.blob);
        if !fetch::all_local(velod, samples)? && fetch::tree_is_local(velod, tree)? {
            fetch(self.node, &[id], false, self.limits, self.progress)?;
        }
        Ok(())
    }

    fn update_directory(
        &mut self,
        velod: &mut Client,
        id: ObjectId,
        selection: &Selection<'_>,
        dest: &Path,
        request: &Request,
        started: Instant,
    ) -> anyhow::Result<Summary> {
        let mut indexes: Vec<usize> = (0..selection.len()).collect();
        if request.dry_run && !dest.exists() {
            return Ok(summary(id, selection, &indexes, &Survey::default(), request));
        }
        let mut destination =
            Destination::open_for(dest, readers::load(velod, id)?, RestrictedDirs::of(selection))?;
        let ignores_case = !request.dry_run && folding::check(selection, &destination)?;
        let keep = self.effective_keep(&destination);
        let was_empty = compare::is_empty(destination.fd())?;
        let (mut survey, mut stale) = (Survey::default(), Vec::new());
        if !was_empty {
            self.progress.phase("comparing");
            survey = Survey::of(self.node, selection, &destination, request, ignores_case)?;
            let mut comparison = compare::Comparison::new(velod, request);
            indexes = comparison.differing_entries(
                selection,
                destination.fd(),
                self.limits.interrupt,
                self.progress,
            )?;
            stale = comparison.stale;
        }
        let mut summary = summary(id, selection, &indexes, &survey, request);
        if request.dry_run {
            return Ok(summary);
        }
        self.discard(&stale, request)?;
        if !was_empty {
            compare::remove_leftovers(selection, destination.fd(), keep.is_direct());
        }
        let has_space = self.check_space(velod, selection, &indexes, &mut destination)?;
        let replacement = match survey.is_update {
            true => self.choose_replacement(selection, &indexes, keep, has_space),
            false => Replacement::NewDestination,
        };
        if !was_empty {
            let deleted = survey.extra.iter().filter(|_| request.delete);
            let deleted = deleted.chain(&survey.obstacles).chain(&survey.displaced).map(|entry| &*entry.path);
            let replaced = indexes.iter().map(|&index| selection.entry(index).path);
            let removed: Vec<&[u8]> = replaced.chain(deleted).collect();
            for path in &removed {
                if let Some((file, _)) = open_regular_file(destination.fd(), path) {
                    image_lock::deny_qemu(&file.into(), Path::new(&destination.display_path(path)))?;
                }
            }
            self.rescue(velod, &destination, removed)?;
        }
        let plan = Plan { id, selection, indexes: &indexes, survey: &survey, request, keep, replacement };
        let result = Update::new(self, velod, &mut destination, plan).run(&mut summary, started);
        if !was_empty {
            compare::remove_leftovers(selection, destination.fd(), result.is_err());
        }
        result.map(|()| summary)
    }

    fn choose_replacement(
        &self,
        selection: &Selection<'_>,
        indexes: &[usize],
        keep: Keep,
        has_space: bool,
    ) -> Replacement {
        let sinks = indexes.iter().filter(|&&index| keep.is_large(&selection.entry(index))).count() as u64;
        let (replacement, reason) = if !has_space {
            (Replacement::OneAtATime, "the destination has no space for both versions")
        } else if keep.is_direct() && sinks > max_staged_sinks() {
            (Replacement::InBatches, "too many large files differ")
        } else {
            return Replacement::Together;
        };
        self.node.output.note(format!("{reason}, so files are replaced as they arrive"));
        replacement
    }

    /// Whether the new files fit beside the old ones. Without `--force` it is an error if they do not.
    fn check_space(
        &self,
        velod: &mut Client,
        selection: &Selection<'_>,
        indexes: &[usize],
        destination: &mut Destination,
    ) -> anyhow::Result<bool> {
        let free_bytes = destination.free_bytes()?;
        if indexes.is_empty() || selection.bytes_of(indexes).saturating_add(SPARE_BYTES) <= free_bytes {
            return Ok(true);
        }
        // Holes, shared extents and the data of an earlier run need no space.
        let shared = self.options.link || destination.shares_extents_with(&self.node.config.content_dirs());
        let mut needed_bytes = SPARE_BYTES;
        for entry in indexes.iter().map(|&index| selection.entry(index)) {
            if entry.is_packed() {
                needed_bytes = needed_bytes.saturating_add(entry.size_bytes);
            } else if entry.has_content() && !shared {
                let stat = velod.stat_one(entry.blob)?.filter(|stat| stat.complete && !is_in_place(stat));
                let stored = stat.map_or(entry.size_bytes, |stat| stat.stored_bytes.min(entry.size_bytes));
                let Slot { dir, name, .. } = Slot::of(destination, entry.path, true)?;
                let received = self.received_bytes(dir.as_fd(), &name, &entry.blob);
                needed_bytes = needed_bytes.saturating_add(stored.saturating_sub(received));
            }
        }
        if !self.options.force {
            ensure_free_space(needed_bytes, free_bytes, &destination.display_path(b""))?;
        }
        Ok(needed_bytes <= free_bytes)
    }
}

/// The result of writing the entries `indexes`.
pub(super) fn summary(
    id: ObjectId,
    selection: &Selection<'_>,
    indexes: &[usize],
    survey: &Survey,
    request: &Request,
) -> Summary {
    let others = survey.obstacles.iter().chain(&survey.extra).map(ExistingEntry::text).collect();
    let (deleted_paths, extra_paths) =
        if request.delete { (others, Vec::new()) } else { (Vec::new(), others) };
    let paths = indexes.iter().map(|&index| path_text(selection.entry(index).path));
    Summary {
        entries: selection.len() as u64,
        bytes: selection.total_bytes(),
        written_entries: indexes.len() as u64,
        written_bytes: selection.bytes_of(indexes),
        unchanged_entries: (selection.len() - indexes.len()) as u64,
        would_write: request.dry_run.then(|| paths.collect()),
        deleted_paths,
        extra_paths,
        ..Summary::of(id)
    }
}
