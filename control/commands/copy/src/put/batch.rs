//! Divides the entries of a directory into requests to velod, and reads the smallest files.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileExt as _;

use anyhow::Context as _;
use velo_object::{BlobId, PACKED_FILE_BYTES};

use super::is_unchanged;
use super::walk::{Kind, Root, WalkEntry};

/// Maximum number of descriptors in a batch.
const MAX_BATCH_FILES: usize = velo_socket::MAX_DESCRIPTORS;
/// A batch of descriptors ends after this many bytes, so that progress is visible.
const TARGET_BATCH_BYTES: u64 = 256 << 20;
/// Limits of an inline batch. Below 4 KiB on average, passing a descriptor costs more than passing the bytes.
const MAX_INLINE_ENTRIES: usize = 1024;
const MAX_INLINE_BYTES: u64 = 1 << 20;

/// Neighbouring entries that go to velod in one message.
#[derive(Debug, Clone, Copy)]
pub enum Batch<'a> {
    /// Small files and links, as their bytes. Directories between them have none.
    Contents(&'a [WalkEntry]),
    /// Files, as descriptors, and directories between them.
    Descriptors(&'a [WalkEntry]),
}

/// Divides the entries into batches, in order.
pub fn split_into_batches(mut rest: &[WalkEntry]) -> Vec<Batch<'_>> {
    let mut batches = Vec::new();
    while !rest.is_empty() {
        let small = longest_prefix(rest, MAX_INLINE_ENTRIES, |entry, bytes| {
            entry.size_bytes <= PACKED_FILE_BYTES && bytes + entry.size_bytes <= MAX_INLINE_BYTES
        });
        let files = longest_prefix(rest, MAX_BATCH_FILES, |entry, bytes| {
            entry.kind != Kind::Symlink && bytes < TARGET_BATCH_BYTES
        });
        let (batch, later) = rest.split_at(small.max(files));
        batches.push(if small >= files { Batch::Contents(batch) } else { Batch::Descriptors(batch) });
        rest = later;
    }
    batches
}

/// Returns the length of the longest prefix that fits. `fits` receives each entry and the bytes before it.
fn longest_prefix(entries: &[WalkEntry], max: usize, fits: impl Fn(&WalkEntry, u64) -> bool) -> usize {
    let mut bytes = 0;
    let fits = |entry: &&WalkEntry| {
        let before = bytes;
        bytes += entry.size_bytes;
        fits(entry, before)
    };
    entries.iter().take(max).take_while(fits).count()
}

/// The bytes of the files and the targets of the links.
pub fn read(root: &Root, entries: &[WalkEntry]) -> anyhow::Result<Vec<Vec<u8>>> {
    let read = |entry: &WalkEntry| match entry.kind {
        Kind::Directory => None,
        Kind::Symlink => Some(root.read_link(entry)),
        Kind::File { .. } => Some(read_file(root, entry)),
    };
    entries.iter().filter_map(read).collect()
}

fn read_file(root: &Root, entry: &WalkEntry) -> anyhow::Result<Vec<u8>> {
    let (fd, before) = root.open_file(entry)?;
    let file = File::from(fd);
    let mut content = vec![0; entry.size_bytes as usize];
    let read = file.read_exact_at(&mut content, 0);
    let context = || format!("cannot read {}", root.display_path(&entry.path));
    if !is_unchanged(file.as_fd(), before, || BlobId::of(&content)).with_context(context)? {
        return Err(root.changed_error(entry));
    }
    read.with_context(context)?;
    Ok(content)
}

#[cfg(test)]
mod tests {
    use velo_object::Readers;

    use super::*;

    #[test]
    fn batches_each_entry_once_and_inlines_small_files() {
        let entry = |kind, size_bytes| WalkEntry {
            path: Vec::new(),
            kind,
            size_bytes,
            mtime_ns: 0,
            readers: Readers::Everybody,
            sets_id: false,
        };
        let files = |count, size_bytes| vec![entry(Kind::File { executable: false }, size_bytes); count];
        let all = [
            files(1024, 100),
            files(250, 64 << 10),
            files(2, 1 << 30),
            vec![entry(Kind::Symlink, 9)],
            files(3, 0),
        ];
        let all = all.concat();
        let shape = |batch: &Batch<'_>| match batch {
            Batch::Contents(entries) => (true, entries.len()),
            Batch::Descriptors(entries) => (false, entries.len()),
        };
        let shapes: Vec<_> = split_into_batches(&all).iter().map(shape).collect();
        assert_eq!(shapes, [(true, 1024), (false, 250), (false, 1), (false, 1), (true, 4)]);
    }
}
