//! Updates a directory.

use std::path::Path;

use rustix::process::{Resource, getrlimit};
use velo_object::ObjectId;
use velo_object::tree::path_text;

use super::Driver;
use super::source::{Plan, Source};
use crate::get::destination::{RestrictedDirs, open_regular_file};
use crate::get::selection::Selection;
use crate::get::staging::{Replacement, Slot, Staging};
use crate::get::survey::{ExistingEntry, Survey};
use crate::get::{Destination, Keep, Request, SPARE_BYTES, Summary, compare, folding, image_lock};

/// The limit for received files that wait for their final names. velod holds at most 4,096 of them.
const MAX_STAGED_SINKS: u64 = 4000;

/// Returns that limit for this process. A received file keeps three descriptors open.
fn max_staged_sinks() -> u64 {
    getrlimit(Resource::Nofile).current.map_or(u64::MAX, |files| files / 5).min(MAX_STAGED_SINKS)
}

impl Driver<'_> {
    pub(super) fn update_directory(
        &self,
        source: &mut impl Source,
        id: ObjectId,
        selection: &Selection<'_>,
        dest: &Path,
    ) -> anyhow::Result<Summary> {
        let request = self.request;
        let mut indexes: Vec<usize> = (0..selection.len()).collect();
        let mut survey = Survey::default();
        if request.dry_run && !dest.exists() {
            return Ok(summary(id, selection, &indexes, &survey, request));
        }
        let mut destination =
            Destination::open_for(dest, source.readers(id)?, RestrictedDirs::of(selection))?;
        let ignores_case = !request.dry_run && folding::check(selection, &destination)?;
        let keep = source.keep(&destination);
        let was_empty = compare::is_empty(destination.fd())?;
        if !was_empty {
            survey = Survey::of(self.node, selection, &destination, request, ignores_case)?;
            indexes = source.differing_entries(selection, &destination)?;
        }
        let mut summary = summary(id, selection, &indexes, &survey, request);
        if request.dry_run {
            return Ok(summary);
        }
        if !was_empty {
            compare::remove_leftovers(selection, destination.fd(), keep.is_direct());
        }
        let has_space = self.check_space(source, selection, &indexes, &mut destination)?;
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
            source.rescue(&destination, removed)?;
        }
        let plan = Plan { id, selection, indexes: &indexes, request, keep, replacement };
        let result = apply(source, plan, &survey, &mut destination, &mut summary);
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
        source: &mut impl Source,
        selection: &Selection<'_>,
        indexes: &[usize],
        destination: &mut Destination,
    ) -> anyhow::Result<bool> {
        let free_bytes = destination.free_bytes()?;
        if indexes.is_empty() || selection.bytes_of(indexes).saturating_add(SPARE_BYTES) <= free_bytes {
            return Ok(true);
        }
        // Holes, shared extents and the data of an earlier run need no space.
        let is_shared = source.shares_space(destination);
        let mut needed_bytes = SPARE_BYTES;
        for entry in indexes.iter().map(|&index| selection.entry(index)) {
            if entry.is_packed() {
                needed_bytes = needed_bytes.saturating_add(entry.size_bytes);
            } else if entry.has_content() && !is_shared {
                let slot = Slot::of(destination, entry.path, true)?;
                needed_bytes = needed_bytes.saturating_add(source.needed_bytes(&entry, &slot)?);
            }
        }
        if !self.force {
            destination.ensure_free_space(needed_bytes)?;
        }
        Ok(needed_bytes <= free_bytes)
    }
}

/// Writes the new files, and replaces the old ones.
fn apply(
    source: &mut impl Source,
    plan: Plan<'_>,
    survey: &Survey,
    destination: &mut Destination,
    summary: &mut Summary,
) -> anyhow::Result<()> {
    let is_staged = plan.replacement == Replacement::Together && !plan.indexes.is_empty();
    let mut staging = is_staged.then(|| Staging::begin(destination));
    if !is_staged {
        delete(&survey.obstacles, destination)?;
    }
    source.write_entries(plan, destination, staging.as_mut(), summary)?;
    if let Some(staging) = &staging {
        // This comes last, because a file with another owner or mode cannot be resumed.
        staging.sinks.iter().try_for_each(|(_, sink)| sink.apply_metadata().map(drop))?;
        delete(&survey.obstacles, destination)?;
        staging.commit(plan.selection, destination)?;
    }
    let deleted = if plan.request.delete { delete(&survey.extra, destination) } else { Ok(()) };
    source.register_entries(plan, destination, staging.as_ref())?;
    deleted
}

fn delete(entries: &[ExistingEntry], destination: &Destination) -> anyhow::Result<()> {
    entries.iter().try_for_each(|entry| entry.delete(destination))
}

/// The result of writing the entries `indexes`.
fn summary(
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
