//! Updates a single file.

use std::fs::File;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::Context as _;
use velo_object::{EntryKind, ObjectId};

use super::Driver;
use super::source::{FilePlan, Source};
use crate::get::place::Placed;
use crate::get::{Destination, Summary, image_lock, naming};

impl Driver<'_> {
    pub(super) fn update_file(
        &self,
        source: &mut impl Source,
        id: ObjectId,
        dest: &Path,
    ) -> anyhow::Result<Summary> {
        let size_bytes = source.size_bytes(id.blob)?;
        let readers = source.readers(id)?;
        let (parent, name) = naming::split(dest)?;
        let old = dest
            .is_file()
            .then(|| File::open(dest))
            .transpose()
            .with_context(|| dest.display().to_string())?;
        let unchanged = match &old {
            Some(old) if source.is_unchanged(old, id.blob, readers)? => {
                Some(summary(id, old.metadata()?.len(), None))
            }
            _ => None,
        };
        if self.request.dry_run {
            let would_write = Some(Vec::from_iter(unchanged.is_none().then(|| name.display().to_string())));
            return Ok(Summary {
                would_write,
                ..unchanged.unwrap_or_else(|| summary(id, size_bytes, Some(Placed::Written)))
            });
        }
        let mut destination = Destination::open(parent)?;
        let keep = source.keep(&destination);
        let dir = destination.directory(b"")?;
        let mut plan =
            FilePlan { id, dest, destination, dir, name, kind: EntryKind::File, readers, keep, old };
        plan.sweep(keep.is_direct() && unchanged.is_none())?;
        if let Some(old) = &plan.old {
            if let Some(mut summary) = unchanged {
                return source.register_unchanged(&plan, old, &mut summary).map(|()| summary);
            }
            // This also keeps QEMU from opening the old file until it is replaced.
            image_lock::deny_qemu(old, dest)?;
            source.rescue(&plan.destination, vec![name.as_bytes()])?;
            // A blob has no mode, so it is executable if the replaced file was.
            if old.metadata()?.permissions().mode() & 0o100 != 0 {
                plan.kind = EntryKind::Executable;
            }
        }
        source.write_file(&plan)
    }
}

/// The result for one file. `placed` is None if it was unchanged.
pub(in crate::get) fn summary(id: ObjectId, bytes: u64, placed: Option<Placed>) -> Summary {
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
