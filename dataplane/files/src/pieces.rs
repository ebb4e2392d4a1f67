//! Writes the pieces of a new file, from any thread and in any order.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::RwLock;
use velo_object::PIECE_BYTES;

use crate::direct::{DirectIo, DirectWriter, Write};
use crate::extents::{BLOCK_BYTES, punch, write_sparse};
use crate::preallocate::Preallocation;
use crate::tmpfs::TmpfsPages;

/// Writes into one file that has its final size.
#[derive(Debug)]
pub struct PieceWriter {
    size_bytes: u64,
    /// The same file, opened for direct I/O.
    direct: Option<DirectWriter>,
    /// Buffered writes hold this exclusively: the kernel serialises them anyway, but wastes a core by
    /// spinning. Direct writes share it.
    extents: RwLock<Preallocation>,
    pages: Option<TmpfsPages>,
    written_bytes: AtomicU64,
    exclusive_ns: AtomicU64,
}

impl PieceWriter {
    /// Creates a writer that uses the page cache.
    pub fn new(file: &File, size_bytes: u64) -> Self {
        Self {
            size_bytes,
            direct: None,
            extents: RwLock::default(),
            pages: TmpfsPages::of(file, size_bytes),
            written_bytes: AtomicU64::new(0),
            exclusive_ns: AtomicU64::new(0),
        }
    }

    /// A writer that may bypass the page cache.
    pub fn with_direct_io(file: &File, size_bytes: u64, mode: DirectIo) -> Self {
        Self { direct: DirectWriter::open(file, size_bytes, mode), ..Self::new(file, size_bytes) }
    }

    /// A writer for a second process, which has received [`Self::direct_file`]. ext4 and XFS keep its buffered writes
    /// apart from the direct ones of the first.
    pub fn with_direct_file(file: &File, size_bytes: u64, direct: File, mode: DirectIo) -> Self {
        Self { direct: Some(DirectWriter::new(direct, mode)), ..Self::new(file, size_bytes) }
    }

    /// Returns the descriptor for direct writes and their mode, if there may be any.
    pub fn direct_file(&self) -> Option<(&File, DirectIo)> {
        self.direct.as_ref()?.file()
    }

    /// Records that all pieces will be written, so that space may be allocated far ahead of them.
    pub fn expect_all(&self, file: &File) {
        if self.direct.as_ref().is_some_and(|direct| direct.needs_extents) {
            self.extents.write().expect_all(file, self.size_bytes);
        }
    }

    /// Records that a peer reads the file. Direct writes go on if the page cache could not take them fast enough.
    pub fn note_peer(&self) {
        if self.direct_file().is_some_and(|(_, mode)| mode == DirectIo::WhileFaster) {
            self.use_page_cache();
        }
    }

    /// Whether the file is on tmpfs and had no holes. [`Self::write`] then replaces any data too.
    pub fn has_all_pages(&self) -> bool {
        self.pages.as_ref().is_some_and(|pages| pages.is_allocated)
    }

    /// From now on all writes go through the page cache.
    pub fn use_page_cache(&self) {
        self.direct.iter().for_each(DirectWriter::disable);
    }

    /// Records that the file has a reader, which ends direct I/O unless it is forced. Does not block.
    pub fn note_reader(&self) {
        self.direct.iter().for_each(DirectWriter::note_reader);
    }

    /// Calls `write` with the descriptor for direct I/O. False if the bytes must go through the page cache.
    fn write_directly(&self, bytes: &[u8], offset_bytes: u64, write: Write) -> io::Result<bool> {
        let Some(direct) = self.direct.as_ref().filter(|direct| direct.is_active()) else { return Ok(false) };
        let extents = self.extents.read();
        let started = Instant::now();
        let is_written = direct.write(bytes, offset_bytes, write)?;
        if is_written {
            let is_serial = direct.needs_extents && !extents.covers(offset_bytes);
            self.record(bytes.len(), if is_serial { started.elapsed() } else { Duration::ZERO });
        }
        Ok(is_written)
    }

    /// Runs `work`, which writes `len` bytes, while no other write runs.
    fn exclusively<T>(&self, len: usize, work: impl FnOnce(&mut Preallocation) -> T) -> T {
        let mut extents = self.extents.write();
        let started = Instant::now();
        let result = work(&mut extents);
        self.record(len, started.elapsed());
        result
    }

    fn record(&self, len: usize, exclusive: Duration) {
        self.written_bytes.fetch_add(len as u64, Relaxed);
        self.exclusive_ns.fetch_add(exclusive.as_nanos() as u64, Relaxed);
        self.direct.iter().for_each(|direct| direct.record_write(len as u64, exclusive));
    }

    /// Returns the time since the last call in which one write excluded all others. This includes the direct
    /// writes that the file system serialises.
    pub fn take_exclusive_time(&self) -> Duration {
        Duration::from_nanos(self.exclusive_ns.swap(0, Relaxed))
    }

    /// Writes a piece over whatever the file has there.
    ///
    /// # Errors
    /// The I/O error of the write.
    pub fn overwrite(&self, file: &File, bytes: &[u8], offset_bytes: u64) -> io::Result<()> {
        if self.pages.as_ref().is_some_and(|pages| pages.is_allocated) {
            // This frees the pages of zeros.
            return self.write(file, bytes, offset_bytes);
        }
        if self.write_directly(bytes, offset_bytes, File::write_all_at)? {
            return Ok(());
        }
        self.exclusively(bytes.len(), |_| file.write_all_at(bytes, offset_bytes))
    }

    /// Writes a piece where the file has no data yet, or anywhere in a file on tmpfs. Zeros stay holes.
    ///
    /// # Errors
    /// The I/O error of the write.
    pub fn write(&self, file: &File, bytes: &[u8], offset_bytes: u64) -> io::Result<()> {
        self.prepare_extents(file, bytes, offset_bytes)?;
        if self.write_to_memory(file, bytes, offset_bytes)?
            || self.write_directly(bytes, offset_bytes, write_sparse)?
        {
            return Ok(());
        }
        self.exclusively(bytes.len(), |_| write_sparse(file, bytes, offset_bytes))
    }

    /// Allocates extents ahead of dense data, and frees those that turn out to hold zeros.
    fn prepare_extents(&self, file: &File, bytes: &[u8], offset_bytes: u64) -> io::Result<()> {
        let Some(direct) = self.direct.as_ref().filter(|direct| direct.needs_extents) else { return Ok(()) };
        if has_zero_block(bytes) {
            if !self.extents.read().is_stopped() {
                self.extents.write().stop();
            }
            if self.extents.read().covers(offset_bytes) {
                self.exclusively(0, |_| punch_zeros(file, bytes, offset_bytes))?;
            }
        } else if direct.is_active()
            && self.extents.read().is_due(offset_bytes, self.written_bytes.load(Relaxed))
        {
            self.exclusively(0, |extents| extents.allocate(file, offset_bytes, self.size_bytes));
        }
        Ok(())
    }

    /// Copies a dense piece into a file on tmpfs. False if it still needs an ordinary write.
    fn write_to_memory(&self, file: &File, bytes: &[u8], offset_bytes: u64) -> io::Result<bool> {
        let Some(pages) = &self.pages else { return Ok(false) };
        let dense = (!has_zero_block(bytes)).then_some(bytes);
        let has_pages = pages.prepare(file, offset_bytes, dense)?;
        if dense.is_none() {
            // A receiver that was interrupted may have left bytes here.
            punch_zeros(file, bytes, offset_bytes)?;
        }
        Ok(has_pages && dense.is_some() && pages.mapping.write(bytes, offset_bytes))
    }

    /// Records that a piece is all zeros, and frees its extent or its half of a huge page.
    ///
    /// # Errors
    /// The I/O error of punching the hole.
    pub fn write_hole(&self, file: &File, offset_bytes: u64) -> io::Result<()> {
        self.pages.as_ref().map(|pages| pages.prepare(file, offset_bytes, None)).transpose()?;
        let mut extents = self.extents.write();
        extents.stop();
        if self.pages.is_some() || extents.covers(offset_bytes) {
            punch(file, offset_bytes, PIECE_BYTES)
        } else {
            Ok(())
        }
    }
}

fn has_zero_block(bytes: &[u8]) -> bool {
    bytes.chunks(BLOCK_BYTES).any(velo_simd::is_zero)
}

/// Makes holes of the blocks of zeros in `bytes`, which are or will be at this offset of the file.
///
/// # Errors
/// The I/O error of punching a hole.
pub fn punch_zeros(file: &File, bytes: &[u8], offset_bytes: u64) -> io::Result<()> {
    let mut end = offset_bytes;
    let mut zeros = 0;
    for block in bytes.chunks(BLOCK_BYTES) {
        if velo_simd::is_zero(block) {
            zeros += block.len() as u64;
        } else {
            punch(file, end - zeros, std::mem::take(&mut zeros))?;
        }
        end += block.len() as u64;
    }
    punch(file, end - zeros, zeros)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use velo_object::PageBuffer;

    use super::*;

    #[test]
    fn content_and_holes_are_the_same_in_every_order() {
        const PIECE: usize = PIECE_BYTES as usize;
        let dense = vec![7; PIECE];
        let hole = vec![0; PIECE];
        let half = [&dense[..PIECE / 2], &hole[..PIECE / 2]].concat();
        let pairs = [[&dense, &dense], [&dense, &hole], [&hole, &dense], [&dense, &half], [&half, &hole]];
        let pieces: Vec<&[u8]> =
            pairs.concat().into_iter().map(Vec::as_slice).chain([&dense[..4096]]).collect();
        let content = pieces.concat();
        let data_bytes = content.iter().filter(|byte| **byte != 0).count() as u64;
        for reversed in [false, true] {
            let file = tempfile::tempfile_in("/dev/shm").or_else(|_| tempfile::tempfile()).expect("a file");
            file.set_len(content.len() as u64).expect("set file size");
            let writer = PieceWriter::new(&file, content.len() as u64);
            let mut order: Vec<_> = pieces.iter().enumerate().collect();
            if reversed {
                order.reverse();
            }
            for (index, piece) in order {
                let offset = (index * PIECE) as u64;
                let written = if *piece == hole {
                    writer.write_hole(&file, offset)
                } else {
                    writer.write(&file, piece, offset)
                };
                written.expect("free space");
            }
            let mut actual = vec![1; content.len()];
            file.read_exact_at(&mut actual, 0).expect("read the whole file");
            assert!(actual == content);
            // A tmpfs that is mounted with `huge=` rounds up to large pages by itself.
            let rounds_up = std::fs::read_to_string("/proc/mounts").is_ok_and(|all| all.contains("huge="));
            assert!(
                rounds_up || file.metadata().expect("a file").blocks() * 512 <= data_bytes + PIECE_BYTES / 4
            );
        }
    }

    #[test]
    fn a_write_to_memory_replaces_the_bytes_of_an_interrupted_receiver() {
        for size_bytes in [PIECE_BYTES + 5000, 4 * PIECE_BYTES] {
            let file = tempfile::tempfile_in("/dev/shm").expect("a file");
            file.set_len(size_bytes).expect("set file size");
            let writer = PieceWriter::new(&file, size_bytes);
            file.write_all_at(&vec![9; size_bytes as usize], 0).expect("free memory");
            let sparse = [vec![0; 4096], vec![7; 904]].concat();
            writer
                .write_hole(&file, 0)
                .and_then(|()| writer.write(&file, &sparse, PIECE_BYTES))
                .expect("written");
            let mut actual = vec![1; PIECE_BYTES as usize + sparse.len()];
            file.read_exact_at(&mut actual, 0).expect("readable");
            assert!(actual == [vec![0; PIECE_BYTES as usize], sparse].concat());
        }
    }

    #[test]
    fn allocated_pages_are_filled_and_a_shortened_file_raises_no_signal() {
        let file = tempfile::tempfile_in("/dev/shm").expect("a file");
        crate::tmpfs::allocate_pages(&file, 5 * PIECE_BYTES, 2).expect("free memory");
        assert!(crate::tmpfs::has_all_pages(&file));
        let writer = PieceWriter::new(&file, 5 * PIECE_BYTES);
        let piece = vec![7; PIECE_BYTES as usize];
        for index in [1, 4] {
            writer.overwrite(&file, &piece, index * PIECE_BYTES).expect("free memory");
            let mut actual = vec![0; piece.len()];
            file.read_exact_at(&mut actual, index * PIECE_BYTES).expect("readable");
            assert!(actual == piece && crate::tmpfs::looks_unwritten(&file, index - 1));
            file.set_len(0).expect("truncated");
        }
    }

    #[test]
    fn readers_see_each_direct_write_as_soon_as_it_has_ended() {
        const PIECE: usize = PIECE_BYTES as usize;
        // Piece 3 is a hole, half of piece 4 is zeros, and the last piece is too short for direct I/O.
        let mut content = PageBuffer::new(23 * PIECE + 1000);
        content.chunks_mut(PIECE).zip(1..).for_each(|(piece, byte)| piece.fill(byte));
        content[3 * PIECE..4 * PIECE + PIECE / 2].fill(0);
        for had_data in [false, true] {
            let file = tempfile::tempfile_in(env!("CARGO_MANIFEST_DIR")).expect("a file");
            file.set_len(content.len() as u64).expect("set file size");
            if had_data {
                file.write_all_at(&vec![99; content.len()], 0).expect("free space");
            }
            let writer = PieceWriter::with_direct_io(&file, content.len() as u64, DirectIo::Always);
            let write = if had_data { PieceWriter::overwrite } else { PieceWriter::write };
            let pieces: Vec<_> = content.chunks(PIECE).enumerate().collect();
            std::thread::scope(|scope| {
                for first in 0..4 {
                    let pieces = &pieces;
                    let file = &file;
                    let writer = &writer;
                    scope.spawn(move || {
                        for (index, piece) in pieces.iter().rev().skip(first).step_by(4) {
                            let mut actual = vec![1; piece.len()];
                            let offset = (index * PIECE) as u64;
                            // The page cache then has the old bytes.
                            file.read_exact_at(&mut actual, offset).expect("readable");
                            write(writer, file, piece, offset).expect("free space");
                            file.read_exact_at(&mut actual, offset).expect("readable");
                            assert!(actual == *piece, "piece {index}");
                        }
                    });
                }
            });
            file.sync_data().expect("flushed");
            let mut actual = vec![1; content.len()];
            file.read_exact_at(&mut actual, 0).expect("read the whole file");
            assert!(actual == *content);
            assert!(had_data || file.metadata().expect("a file").blocks() * 512 < 22 * PIECE_BYTES);
            writer.use_page_cache();
            assert!(!writer.write_directly(pieces[0].1, 0, write_sparse).expect("nothing is written"));
        }
    }

    #[test]
    fn early_and_late_holes_take_no_space_despite_preallocation() {
        let mut piece = PageBuffer::new(PIECE_BYTES as usize);
        piece.fill(7);
        for data in [0..8, 24..32] {
            let file = tempfile::tempfile_in(env!("CARGO_MANIFEST_DIR")).expect("a file");
            file.set_len(32 * PIECE_BYTES).expect("set file size");
            let writer = PieceWriter::with_direct_io(&file, 32 * PIECE_BYTES, DirectIo::Always);
            for index in 0..32 {
                if data.contains(&index) {
                    writer.write(&file, &piece, index * PIECE_BYTES).expect("free space");
                } else {
                    writer.write_hole(&file, index * PIECE_BYTES).expect("a hole");
                }
            }
            assert!(file.metadata().expect("a file").blocks() * 512 < 9 * PIECE_BYTES);
        }
    }
}
