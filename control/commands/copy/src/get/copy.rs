//! Verified copies. The bytes that are hashed are the bytes that are written, and holes stay holes.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::LazyLock;

use parking_lot::Mutex;
use rustix::io::Errno;
use velo_context::interrupt::Interrupt;
use velo_files::cores::{Buffers, parallel_map_ordered};
use velo_files::extents::{data_ranges, has_no_data, write_sparse};
use velo_object::{BlobId, OutboardBuilder, PieceHasher, Pieces, hole_chaining_value};

use super::source::Content;
use super::source::Damaged;
use super::threads;

/// The unit of reading, hashing and writing. It fits the processor's second-level cache.
const PART_BYTES: usize = 256 << 10;
/// Pieces of a file for each thread that works on it.
const PIECES_PER_THREAD: u64 = 16;

static BUFFERS: LazyLock<Buffers> = LazyLock::new(Buffers::default);

/// Copies a content into the empty file `to`. Fails with [`Damaged`] unless it is `blob`.
pub fn copy(
    from: &Content,
    blob: BlobId,
    to: &File,
    interrupt: &Interrupt,
    step: &mut dyn FnMut(u64),
) -> anyhow::Result<()> {
    if from.size_bytes <= PART_BYTES as u64 {
        to.write_all_at(&read_small(from, blob)?, 0)?;
        step(from.size_bytes);
        return Ok(());
    }
    let is_whole_file = from.offset_bytes == 0 && from.file.metadata()?.len() == from.size_bytes;
    if is_whole_file && rustix::fs::ioctl_ficlone(to, &from.file).is_ok() {
        // Somebody could have edited the file through a hard link.
        if from.is_fresh && from.file.metadata()?.nlink() == 1 {
            step(from.size_bytes);
            return Ok(());
        }
        return verify(&Content::of(to.try_clone()?)?, blob, interrupt, step);
    }
    to.set_len(from.size_bytes)?;
    hash_and_write(from, blob, Some(to), interrupt, step)
}

/// Fails with [`Damaged`] unless the content is `blob`.
pub fn verify(
    content: &Content,
    blob: BlobId,
    interrupt: &Interrupt,
    step: &mut dyn FnMut(u64),
) -> anyhow::Result<()> {
    hash_and_write(content, blob, None, interrupt, step)
}

/// Reads and verifies a content that fits in memory.
pub fn read_small(content: &Content, blob: BlobId) -> anyhow::Result<Vec<u8>> {
    let mut bytes = vec![0; content.size_bytes as usize];
    read_at(content, blob, &mut bytes, 0)?;
    if BlobId::of(&bytes) == blob { Ok(bytes) } else { Err(Damaged::error(blob)) }
}

/// Reads unverified bytes. A truncated file and an unreadable sector count as damage.
pub fn read_at(content: &Content, blob: BlobId, buffer: &mut [u8], offset: u64) -> anyhow::Result<()> {
    content.file.read_exact_at(buffer, content.offset_bytes + offset).map_err(|error| {
        if error.kind() == ErrorKind::UnexpectedEof || Errno::from_io_error(&error) == Some(Errno::IO) {
            return Damaged::error(blob);
        }
        error.into()
    })
}

fn hash_and_write(
    from: &Content,
    blob: BlobId,
    to: Option<&File>,
    interrupt: &Interrupt,
    step: &mut dyn FnMut(u64),
) -> anyhow::Result<()> {
    let pieces = Pieces::new(from.size_bytes);
    let may_skip_holes = from.offset_bytes == 0 && pieces.count() > 1;
    let data = may_skip_holes.then(|| data_ranges(&from.file, from.size_bytes)).transpose()?;
    // The kernel serialises writes to one file, and threads that wait there spin.
    let to = to.map(Mutex::new);
    let piece = |buffer: &mut [u8], index: u64| {
        interrupt.check()?;
        if data.as_ref().is_some_and(|data| has_no_data(data, pieces, index)) {
            // A hole may be a lost extent, so it is hashed too.
            return anyhow::Ok((index, hole_chaining_value(index, pieces.len(index))));
        }
        let range = pieces.range(index);
        let mut hasher = PieceHasher::new(pieces, index);
        for offset in range.clone().step_by(PART_BYTES) {
            let part = &mut buffer[..PART_BYTES.min((range.end - offset) as usize)];
            read_at(from, blob, part, offset)?;
            hasher.update(part);
            if let Some(to) = &to {
                write_sparse(&to.lock(), part, offset)?;
            }
        }
        Ok((index, hasher.value()))
    };
    let threads = match (pieces.count() / PIECES_PER_THREAD) as usize {
        0 | 1 => 1,
        useful => useful.min(threads()),
    };
    let mut values = Vec::new();
    parallel_map_ordered(pieces.count(), threads, &BUFFERS, &piece, &mut |(index, value)| {
        step(pieces.len(index));
        values.push(value);
        Ok(())
    })?;
    let actual_id = match values[..] {
        [root] => BlobId::from_bytes(root),
        _ => {
            let mut builder = OutboardBuilder::new(from.size_bytes);
            (0..).zip(values).for_each(|(index, value)| builder.set(index, value));
            builder.finish().id()
        }
    };
    if actual_id == blob { Ok(()) } else { Err(Damaged::error(blob)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copied(from: &Content, blob: BlobId) -> anyhow::Result<Content> {
        let to = tempfile::tempfile()?;
        let mut reported_bytes = 0;
        copy(from, blob, &to, &Interrupt::never(), &mut |bytes| reported_bytes += bytes)?;
        assert_eq!(reported_bytes, from.size_bytes);
        Ok(Content::of(to)?)
    }

    #[test]
    fn copies_exact_ranges_and_preserves_holes() {
        let file = Content::of(tempfile::tempfile().unwrap()).unwrap().file;
        file.set_len(64 << 20).unwrap();
        file.write_all_at(b"begin", 5 << 20).unwrap();
        file.write_all_at(&[7; 100_000], 40 << 20).unwrap();
        for (offset_bytes, size_bytes) in [((4 << 20) + 1, 50 << 20), (0, 64 << 20), (5 << 20, 4), (0, 0)] {
            let mut expected = vec![0; size_bytes as usize];
            file.read_exact_at(&mut expected, offset_bytes).unwrap();
            let blob = BlobId::of(&expected);
            let to = copied(&Content::new(file.clone(), offset_bytes, size_bytes), blob).unwrap();
            assert!(read_small(&to, blob).unwrap() == expected);
            verify(&to, blob, &Interrupt::never(), &mut |_| {}).unwrap();
            assert!(to.file.metadata().unwrap().blocks() * 512 < 4 << 20, "the holes were filled");
        }
    }

    #[test]
    fn a_lost_extent_is_damage() {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&[7; 2 << 20], 0).unwrap();
        let version = velo_files::Version::open_and_hash(file.try_clone().unwrap(), 1, &|_| true).unwrap();
        velo_files::extents::punch(&file, 1 << 20, 1 << 20).unwrap();
        let content = Content::of(file.try_clone().unwrap()).unwrap();
        let blob = version.sized_blob();
        assert!(copied(&content, blob.blob).unwrap_err().is::<Damaged>());
        let stored = velo_files::Version::open_stored(file, 0, blob, version.outboard().cloned()).unwrap();
        assert!(!stored.matches_file(&content.file, 1, &|_| true).unwrap());
    }

    #[test]
    fn a_flipped_bit_a_truncation_and_a_new_hole_are_damage() {
        for size in [10, 300_000, 1 << 20, (3 << 20) + 1] {
            let file = tempfile::tempfile().unwrap();
            let bytes = vec![7; size as usize];
            file.write_all_at(&bytes, 0).unwrap();
            let from = Content::of(file).unwrap();
            let blob = BlobId::of(&bytes);
            copied(&from, blob).unwrap();
            from.file.write_all_at(&[6], size - 1).unwrap();
            for length in [size, size - 1, 0, size] {
                from.file.set_len(length).unwrap();
                assert!(copied(&from, blob).unwrap_err().is::<Damaged>(), "{length} of {size}");
            }
        }
    }
}
