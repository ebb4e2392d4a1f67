//! Writes to one file on tmpfs from many threads.
//!
//! Unless it is mounted with `huge=`, tmpfs allocates each 4 KiB page separately, which takes three times as long as
//! copying the data. So the first piece of each pair requests one huge page for both. The pieces are then copied
//! through a mapping, because the kernel runs only one write to a file at a time.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{OFlags, fcntl_getfl};
use velo_object::{PIECE_BYTES, PieceSet};

use crate::cores::{Buffers, parallel_map};
use crate::mapped::MappedFile;
use crate::mapping::Mapping;
use crate::memory::{HUGE_PAGE_BYTES, MAX_HUGE_PAGE_FAILURES, has_huge_pages};
use crate::stamp::is_on_tmpfs;

/// The number of pages that can be allocated at a time.
const LOCKS: usize = 61;

/// For each pair with one piece written, by offset: whether it has a huge page.
type HalfWritten = HashMap<u64, bool>;

/// The pages of one file.
#[derive(Debug)]
pub(crate) struct TmpfsPages {
    pub(crate) mapping: Mapping,
    size_bytes: u64,
    /// Whether the file had all its pages from the start.
    pub(crate) is_allocated: bool,
    /// Number of consecutive requests for a huge page that have failed.
    failures: AtomicU32,
    half_written: Vec<Mutex<HalfWritten>>,
}

impl TmpfsPages {
    /// Returns `None` for a file of one piece, for another file system, and for a descriptor that cannot be mapped.
    pub(crate) fn of(file: &File, size_bytes: u64) -> Option<Self> {
        if size_bytes <= PIECE_BYTES
            || !is_on_tmpfs(file)
            || fcntl_getfl(file).ok()? & OFlags::RWMODE != OFlags::RDWR
        {
            return None;
        }
        Some(Self {
            mapping: Mapping::new(file, size_bytes, true).ok()?,
            size_bytes,
            is_allocated: has_all_pages(file),
            failures: AtomicU32::new(if has_huge_pages() { 0 } else { MAX_HUGE_PAGE_FAILURES }),
            half_written: (0..LOCKS).map(|_| Mutex::default()).collect(),
        })
    }

    fn lock(&self, page: u64) -> MutexGuard<'_, HalfWritten> {
        self.half_written[(page / HUGE_PAGE_BYTES) as usize % LOCKS].lock()
    }

    /// Returns whether the memory of a piece exists. `dense` has its bytes, unless it has a block of zeros. Only a dense
    /// piece gets a new huge page.
    pub(crate) fn prepare(&self, file: &File, offset_bytes: u64, dense: Option<&[u8]>) -> io::Result<bool> {
        let page = offset_bytes - offset_bytes % HUGE_PAGE_BYTES;
        let mut half_written = self.lock(page);
        if let Some(is_huge) = half_written.remove(&page) {
            return Ok(is_huge);
        }
        if self.is_allocated
            || self.failures.load(Relaxed) >= MAX_HUGE_PAGE_FAILURES
            || page + HUGE_PAGE_BYTES > self.size_bytes
        {
            return Ok(self.is_allocated);
        }
        let mut is_huge = false;
        if let Some(bytes) = dense {
            file.write_all_at(&bytes[..1], offset_bytes)?;
            is_huge = self.mapping.collapse(page);
            self.failures.store(if is_huge { 0 } else { self.failures.load(Relaxed) + 1 }, Relaxed);
        }
        half_written.insert(page, is_huge);
        Ok(is_huge)
    }
}

/// Whether a file is on tmpfs and has no holes. Truncating it would undo [`allocate_pages`].
pub fn has_all_pages(file: &File) -> bool {
    is_on_tmpfs(file)
        && file.metadata().is_ok_and(|metadata| (1..=metadata.blocks() * 512).contains(&metadata.len()))
}

/// Whether a piece begins with a page of zeros. After [`allocate_pages`] it has then probably not been written, and
/// hashing it would take longer than fetching it.
pub fn looks_unwritten(file: &File, index: u64) -> bool {
    let mut head = [0; 4096];
    file.read_exact_at(&mut head, index * PIECE_BYTES).is_ok() && velo_simd::is_zero(&head)
}

/// Gives a file on tmpfs this size and all its pages. The kernel charges a page to the process that allocates it,
/// whichever process fills it. The content stays. If the process is killed meanwhile, the file has another size.
///
/// # Errors
/// If the file system is full, or no memory is available.
pub fn allocate_pages(file: &File, size_bytes: u64, threads: usize) -> io::Result<()> {
    file.set_len(size_bytes + 1)?;
    let mapped = MappedFile::new(file.try_clone()?, &PieceSet::default())?;
    let allocate =
        |_: &mut [u8], page: u64| mapped.allocate(page * HUGE_PAGE_BYTES..(page + 1) * HUGE_PAGE_BYTES);
    let allocated =
        parallel_map(size_bytes.div_ceil(HUGE_PAGE_BYTES), threads, &Buffers::default(), &allocate);
    file.set_len(size_bytes).and(allocated.map(drop))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PieceWriter;

    #[test]
    fn allocation_keeps_the_content_and_zeros_free_their_pages() {
        let file = tempfile::tempfile_in("/dev/shm").unwrap();
        let size_bytes = 4 * PIECE_BYTES + 1;
        file.write_all_at(b"kept", 0).unwrap();
        allocate_pages(&file, size_bytes, 2).unwrap();
        assert_eq!(file.metadata().unwrap().len(), size_bytes);
        assert!(has_all_pages(&file) && !looks_unwritten(&file, 0) && looks_unwritten(&file, 1));

        PieceWriter::new(&file, size_bytes).overwrite(&file, &vec![0; PIECE_BYTES as usize], 0).unwrap();
        assert!(!has_all_pages(&file) && looks_unwritten(&file, 0));
    }
}
