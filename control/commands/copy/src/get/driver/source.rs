//! The interface between the driver and a source of verified bytes.

use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::Arc;

use velo_object::{BlobId, Entry, EntryKind, ObjectId, Readers, Tree};

use crate::get::selection::Selection;
use crate::get::staging::{Replacement, Slot, Staging};
use crate::get::{Destination, Keep, Request, Sink, Summary, temporary};

/// The decisions that precede the first write.
#[derive(Debug, Clone, Copy)]
pub struct Plan<'a> {
    pub id: ObjectId,
    pub selection: &'a Selection<'a>,
    /// The entries to write.
    pub indexes: &'a [usize],
    pub request: &'a Request,
    pub keep: Keep,
    pub replacement: Replacement,
}

/// The same for a single file.
pub struct FilePlan<'a> {
    pub id: ObjectId,
    pub dest: &'a Path,
    pub destination: Destination,
    pub dir: Arc<OwnedFd>,
    pub name: &'a OsStr,
    pub kind: EntryKind,
    pub readers: Readers,
    pub keep: Keep,
    /// The file that has the name now.
    pub old: Option<File>,
}

impl FilePlan<'_> {
    /// Opens or resumes the temporary file.
    pub fn open_sink(&self, size_bytes: Option<u64>) -> anyhow::Result<Sink> {
        Sink::open(self.readers, self.dir.clone(), self.name, self.kind, self.id.blob, size_bytes, 0)
    }

    /// Removes the temporary files of earlier runs.
    pub fn sweep(&self, keep_resumable: bool) -> anyhow::Result<()> {
        temporary::sweep(self.dir.as_fd(), |leftover| {
            leftover.is_for(self.name.as_bytes())
                && !(keep_resumable && leftover.shared && leftover.holds(&self.id.blob))
        })?;
        Ok(())
    }
}

/// The origin of the bytes of a get. The defaults are those of a source that stores nothing on this host.
pub trait Source {
    /// Returns the size of a blob, or 0 if only a transfer could tell.
    fn size_bytes(&mut self, blob: BlobId) -> anyhow::Result<u64>;

    /// Returns the users who may read the content.
    fn readers(&mut self, _: ObjectId) -> anyhow::Result<Readers> {
        Ok(Readers::Everybody)
    }

    /// Returns the place of the node's copies.
    fn keep(&self, _: &Destination) -> Keep {
        Keep::Nothing
    }

    /// Whether large files in this destination share their space with the store.
    fn shares_space(&self, _: &Destination) -> bool {
        false
    }

    /// Returns the space that a large file needs beyond what an earlier run has received.
    fn needed_bytes(&mut self, entry: &Entry<'_>, slot: &Slot) -> anyhow::Result<u64> {
        Ok(entry.size_bytes.saturating_sub(temporary::received_bytes(
            slot.dir.as_fd(),
            &slot.name,
            &entry.blob,
        )))
    }

    /// Returns whether `file` holds `blob`, and if so restricts it to `readers`.
    fn is_unchanged(&mut self, file: &File, blob: BlobId, readers: Readers) -> anyhow::Result<bool>;

    /// Returns the indexes of the entries that have to be written.
    fn differing_entries(
        &mut self,
        selection: &Selection<'_>,
        destination: &Destination,
    ) -> anyhow::Result<Vec<usize>>;

    /// Saves the files at these paths that must outlive their replacement.
    fn rescue(&mut self, _: &Destination, _paths: Vec<&[u8]>) -> anyhow::Result<()> {
        Ok(())
    }

    /// Writes the planned entries. With a staging, they keep their temporary names.
    fn write_entries(
        &mut self,
        plan: Plan<'_>,
        destination: &mut Destination,
        staging: Option<&mut Staging>,
        summary: &mut Summary,
    ) -> anyhow::Result<()>;

    /// Tells the node of the entries, which now have their final names.
    fn register_entries(
        &mut self,
        _: Plan<'_>,
        _: &mut Destination,
        _: Option<&Staging>,
    ) -> anyhow::Result<()> {
        Ok(())
    }

    /// Writes and renames a single file.
    fn write_file(&mut self, plan: &FilePlan<'_>) -> anyhow::Result<Summary>;

    /// Tells the node of a single file that is already correct.
    fn register_unchanged(&mut self, _: &FilePlan<'_>, _: &File, _: &mut Summary) -> anyhow::Result<()> {
        Ok(())
    }

    /// Writes a blob into a device or a pipe.
    fn stream_blob(&mut self, id: ObjectId, dest: &Path) -> anyhow::Result<Summary>;

    /// Writes a file of a tree into a device or a pipe.
    fn stream_entry(
        &mut self,
        tree: &Tree<Vec<u8>>,
        entry: &Entry<'_>,
        dest: &Path,
    ) -> anyhow::Result<Summary>;
}
