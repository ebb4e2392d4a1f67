//! A file on tmpfs, mapped once, whose pieces are received and served in place.
//!
//! A piece is missing, claimed or sealed. A claim is a [`Place`], the only writable view of that piece. A sealed
//! piece never changes again, and only sealed pieces can be viewed as a [`MappedRange`]. So a late or repeated
//! transfer cannot overwrite verified bytes.
//!
//! Pages are allocated before their first use, as huge pages if the kernel has any. Small pages cost five times as
//! much. Allocating in advance also turns a full file system into an error that names it.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::slice;
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32};

use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, OFlags, SeekFrom, fallocate, fcntl_getfl, seek};
use rustix::io::Errno;
use rustix::mm::{self, Advice};
use velo_object::{PIECE_BYTES, PieceSet, Pieces};

use crate::extents::punch;
use crate::mapping::Mapping;
use crate::memory::{HUGE_PAGE_BYTES, MAX_HUGE_PAGE_FAILURES, has_huge_pages};

const MISSING: u8 = 0;
const CLAIMED: u8 = 1;
const SEALED: u8 = 2;
const PAGE: usize = HUGE_PAGE_BYTES as usize;

/// A shared mapping of a whole file. Nobody else may write to a piece that is claimed or sealed.
#[derive(Debug)]
pub struct MappedFile {
    file: File,
    pieces: Pieces,
    mapping: Mapping,
    is_writable: bool,
    states: Box<[AtomicU8]>,
    pages: Box<[Page]>,
    /// Number of consecutive requests for a huge page that have failed.
    failures: AtomicU32,
    /// Whether a device may still write to a claimed piece, at any time.
    has_leak: AtomicBool,
    /// Whether another program has removed a part of the file.
    is_cut: AtomicBool,
}

/// An aligned range of the size of a huge page.
#[derive(Debug, Default)]
struct Page {
    is_ready: AtomicBool,
    allocating: Mutex<()>,
}

/// The outcome of [`MappedFile::store`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stored {
    /// The bytes were in their place already.
    InPlace,
    /// The bytes were copied.
    Copied,
    /// The piece was sealed before.
    Duplicate,
    /// Another claim may still write to the piece, so nothing was stored.
    Busy,
}

impl MappedFile {
    /// Maps a file that has its final size, which must not be zero. The pieces in `sealed` have their content.
    ///
    /// # Errors
    /// The I/O error of the mapping.
    pub fn new(file: File, sealed: &PieceSet) -> io::Result<Arc<Self>> {
        let pieces = Pieces::new(file.metadata()?.len());
        let is_writable = fcntl_getfl(&file)? & OFlags::RWMODE == OFlags::RDWR;
        let state = |index| AtomicU8::new(if sealed.contains(index) { SEALED } else { MISSING });
        let mapped = Self {
            mapping: Mapping::new(&file, pieces.size_bytes(), is_writable)?,
            file,
            pieces,
            is_writable,
            states: (0..pieces.count()).map(state).collect(),
            pages: (0..pieces.size_bytes().div_ceil(HUGE_PAGE_BYTES)).map(|_| Page::default()).collect(),
            failures: AtomicU32::new(if has_huge_pages() { 0 } else { MAX_HUGE_PAGE_FAILURES }),
            has_leak: AtomicBool::new(false),
            is_cut: AtomicBool::new(false),
        };
        Ok(Arc::new(mapped))
    }

    /// The file.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// The size of the file.
    pub fn size_bytes(&self) -> u64 {
        self.pieces.size_bytes()
    }

    /// Returns the address of a byte, for a device.
    pub fn address_of(&self, offset_bytes: u64) -> *mut u8 {
        self.mapping.address_of(offset_bytes)
    }

    /// Fails if bytes that were written to a place may not be in the file.
    ///
    /// # Errors
    /// If an access has found the file cut, or [`Self::check_size`] or [`Self::check_pages`] has failed.
    pub fn check_intact(&self) -> io::Result<()> {
        match self.mapping.has_failed() || self.is_cut.load(Relaxed) {
            true => Err(io::Error::other("another program has cut the file in the memory tier")),
            false => Ok(()),
        }
    }

    /// Looks for a cut that no access has found yet.
    ///
    /// # Errors
    /// Those of [`Self::check_intact`].
    pub fn check_size(&self) -> io::Result<()> {
        self.is_cut.fetch_or(self.file.metadata()?.len() < self.size_bytes(), Relaxed);
        self.check_intact()
    }

    /// Checks that a piece that was written completely still has its pages. Call it before the piece is read, which would
    /// fill its holes with zeros.
    ///
    /// # Errors
    /// Those of [`Self::check_intact`].
    pub fn check_pages(&self, index: u64) -> io::Result<()> {
        let range = self.pieces.range(index);
        // A page may also be in swap. Only the slower search tells that from a hole.
        if !self.mapping.is_resident(range.start, self.pieces.len(index) as usize) {
            let hole = seek(&self.file, SeekFrom::Hole(range.start));
            self.is_cut.fetch_or(!hole.is_ok_and(|hole| hole >= range.end), Relaxed);
        }
        self.check_intact()
    }

    /// Claims a missing piece. Returns `None` if it is claimed or sealed.
    pub fn claim(self: &Arc<Self>, index: u64) -> Option<Place> {
        let state = self.states.get(index as usize).filter(|_| self.is_writable)?;
        state.compare_exchange(MISSING, CLAIMED, AcqRel, Acquire).ok()?;
        Some(Place { file: self.clone(), index })
    }

    /// Seals a piece with verified bytes, or with zeros if there are none. Bytes in a [`Place`] are not copied.
    ///
    /// # Errors
    /// If no memory is available, if a device has never given up a piece, and those of [`Self::check_intact`].
    ///
    /// # Panics
    /// If the piece does not exist or has another length.
    pub fn store(self: &Arc<Self>, index: u64, bytes: Option<&[u8]>) -> io::Result<Stored> {
        let state = &self.states[index as usize];
        let range = self.pieces.range(index);
        if bytes.is_some_and(|bytes| bytes.as_ptr() == self.address_of(range.start)) {
            self.check_intact()?;
            let was_sealed = state.swap(SEALED, AcqRel) == SEALED;
            return Ok(if was_sealed { Stored::Duplicate } else { Stored::InPlace });
        }
        let Some(mut place) = self.claim(index) else {
            return match state.load(Acquire) {
                SEALED => Ok(Stored::Duplicate),
                _ if self.has_leak.load(Relaxed) => {
                    Err(io::Error::other("a device has kept a part of the file"))
                }
                _ => Ok(Stored::Busy),
            };
        };
        match bytes {
            Some(bytes) => {
                place.allocate()?;
                place.as_mut().copy_from_slice(bytes);
            }
            // A failed transfer may have left bytes here. A page that a device knows must not be replaced.
            None => {
                let _allocating = self.pages[range.start as usize / PAGE].allocating.lock();
                if place.is_allocated() {
                    place.as_mut().fill(0);
                } else {
                    punch(&self.file, range.start, range.end - range.start)?;
                }
            }
        }
        self.check_intact()?;
        state.store(SEALED, Release);
        Ok(Stored::Copied)
    }

    /// Returns a view of a range, if all its pieces are sealed and its pages are available.
    pub fn range(self: &Arc<Self>, range: Range<u64>) -> Option<MappedRange> {
        let is_sealed = |index: u64| self.states[index as usize].load(Acquire) == SEALED;
        let is_readable = range.start < range.end
            && range.end <= self.size_bytes()
            && self.check_intact().is_ok()
            && self.pieces.covering(range.clone()).all(is_sealed)
            && self.allocate(range.clone()).is_ok();
        is_readable.then(|| MappedRange { file: self.clone(), range })
    }

    /// Allocates and maps the pages of a range. Threads that call this for the same range share the work.
    ///
    /// # Errors
    /// If the file system is full, or no memory is available.
    pub fn allocate(&self, range: Range<u64>) -> io::Result<()> {
        let numbers = range.start as usize / PAGE..(range.end as usize).div_ceil(PAGE).min(self.pages.len());
        for must_wait in [false, true] {
            for number in numbers.clone().filter(|number| !self.pages[*number].is_ready.load(Acquire)) {
                let page = &self.pages[number];
                let guard = if must_wait { Some(page.allocating.lock()) } else { page.allocating.try_lock() };
                if guard.is_some() && !page.is_ready.load(Acquire) {
                    self.allocate_page(number * PAGE)?;
                    page.is_ready.store(true, Release);
                }
            }
        }
        Ok(())
    }

    /// Takes the pages of a range out of this process's resident set. They stay allocated.
    pub fn unmap_pages(&self, range: Range<u64>) {
        self.mapping
            .unmap_pages(range.start, range.end.min(self.size_bytes()).saturating_sub(range.start) as usize);
    }

    fn allocate_page(&self, offset: usize) -> io::Result<()> {
        let len = PAGE.min(self.size_bytes() as usize - offset);
        if len == PAGE && self.failures.load(Relaxed) < MAX_HUGE_PAGE_FAILURES {
            // The kernel does not collapse an empty range.
            self.populate(offset, 1)?;
            if self.mapping.collapse(offset as u64) {
                self.failures.store(0, Relaxed);
            } else {
                self.failures.fetch_add(1, Relaxed);
            }
        }
        self.populate(offset, len)
    }

    /// A read fault also allocates, and maps the page as writable. Unlike a write fault it keeps the timestamps.
    fn populate(&self, offset: usize, len: usize) -> io::Result<()> {
        // SAFETY: the range lies in the mapping, and the advice changes no content.
        match unsafe { mm::madvise(self.address_of(offset as u64).cast(), len, Advice::LinuxPopulateRead) } {
            // Linux before 5.14.
            Err(Errno::INVAL) => {
                Ok(fallocate(&self.file, FallocateFlags::empty(), offset as u64, len as u64)?)
            }
            Err(Errno::FAULT) => self.check_size().and(Err(Errno::NOSPC.into())),
            result => Ok(result?),
        }
    }
}

/// The claim of a missing piece, and its memory. Dropping it before the piece is sealed makes that missing again.
#[derive(Debug)]
pub struct Place {
    file: Arc<MappedFile>,
    index: u64,
}

impl Place {
    /// The mapping that it belongs to.
    pub fn file(&self) -> &Arc<MappedFile> {
        &self.file
    }

    /// Its range in the file.
    pub fn range(&self) -> Range<u64> {
        self.file.pieces.range(self.index)
    }

    /// Whether [`Self::allocate`] has nothing to do.
    pub fn is_allocated(&self) -> bool {
        self.file.pages[(self.index * PIECE_BYTES) as usize / PAGE].is_ready.load(Acquire)
    }

    /// Allocates its memory, which must precede any access.
    ///
    /// # Errors
    /// Those of [`MappedFile::allocate`].
    pub fn allocate(&self) -> io::Result<()> {
        self.file.allocate(self.range())
    }

    /// Keeps the claim and the mapping for ever, because a device may still write to the piece.
    pub fn leak(self) {
        self.file.has_leak.store(true, Relaxed);
        std::mem::forget(self);
    }
}

impl AsRef<[u8]> for Place {
    fn as_ref(&self) -> &[u8] {
        let len = self.file.pieces.len(self.index) as usize;
        // SAFETY: the piece lies in the mapping, which `self.file` keeps alive. Only this claim can write to it.
        unsafe { slice::from_raw_parts(self.file.address_of(self.range().start), len) }
    }
}

impl AsMut<[u8]> for Place {
    fn as_mut(&mut self) -> &mut [u8] {
        assert_eq!(
            self.file.states[self.index as usize].load(Relaxed),
            CLAIMED,
            "a sealed piece is read-only"
        );
        let len = self.file.pieces.len(self.index) as usize;
        // SAFETY: as in `as_ref`. No range can include a piece that is not sealed, and sealing needs a borrow of it.
        unsafe { slice::from_raw_parts_mut(self.file.address_of(self.range().start), len) }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let _ = self.file.states[self.index as usize].compare_exchange(CLAIMED, MISSING, AcqRel, Acquire);
    }
}

/// Sealed bytes of a [`MappedFile`].
#[derive(Debug, Clone)]
pub struct MappedRange {
    file: Arc<MappedFile>,
    range: Range<u64>,
}

impl MappedRange {
    /// The mapping that it belongs to.
    pub fn file(&self) -> &Arc<MappedFile> {
        &self.file
    }

    /// Its range in the file.
    pub fn range(&self) -> Range<u64> {
        self.range.clone()
    }
}

impl AsRef<[u8]> for MappedRange {
    fn as_ref(&self) -> &[u8] {
        let len = (self.range.end - self.range.start) as usize;
        // SAFETY: the range lies in the mapping, which `self.file` keeps alive. Sealed pieces never change.
        unsafe { slice::from_raw_parts(self.file.address_of(self.range.start), len) }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;

    const PIECE: usize = PIECE_BYTES as usize;

    fn empty(size_bytes: u64) -> Arc<MappedFile> {
        let file = tempfile::tempfile_in("/dev/shm").expect("a file");
        file.set_len(size_bytes).expect("a size");
        MappedFile::new(file, &PieceSet::new(0)).expect("a mapping")
    }

    #[test]
    fn a_late_transfer_cannot_overwrite_a_sealed_piece() {
        let mapped = empty(3 * PIECE_BYTES + 5);
        let good = vec![7; PIECE];
        let mut slow = mapped.claim(1).expect("missing");
        slow.allocate().expect("memory");
        assert!(mapped.claim(1).is_none() && mapped.range(PIECE_BYTES..PIECE_BYTES + 1).is_none());
        assert_eq!(mapped.store(1, Some(&good)).expect("no error"), Stored::Busy);
        slow.as_mut().fill(9);
        drop(slow);
        assert_eq!(mapped.store(1, Some(&good)).expect("no error"), Stored::Copied);
        assert!(mapped.claim(1).is_none());
        assert_eq!(mapped.store(1, Some(&vec![8; PIECE])).expect("no error"), Stored::Duplicate);
        assert!(mapped.range(PIECE_BYTES..2 * PIECE_BYTES).expect("sealed").as_ref() == good);
        assert!(mapped.range(PIECE_BYTES..2 * PIECE_BYTES + 1).is_none(), "the next piece is missing");
    }

    #[test]
    fn pieces_in_place_and_holes_reach_the_file() {
        let mapped = empty(3 * PIECE_BYTES + 5);
        for index in [0, 1, 3] {
            let mut place = mapped.claim(index).expect("missing");
            place.allocate().expect("memory");
            place.as_mut().fill(5);
            if index != 1 {
                assert_eq!(mapped.store(index, Some(place.as_ref())).expect("no error"), Stored::InPlace);
            }
        }
        for hole in [1, 2] {
            assert_eq!(mapped.store(hole, None).expect("no error"), Stored::Copied);
        }
        let mut content = vec![1; 3 * PIECE + 5];
        mapped.file().read_exact_at(&mut content, 0).expect("readable");
        assert!(content == [vec![5; PIECE], vec![0; 2 * PIECE], vec![5; 5]].concat());
    }

    #[test]
    fn a_file_that_is_cut_gives_errors_and_no_signal() {
        let [written, read, other] = [(); 3].map(|()| empty(2 * PIECE_BYTES));
        let mut place = written.claim(1).expect("missing");
        place.allocate().expect("memory");
        written.file().set_len(5).expect("cut");
        place.as_mut().fill(7);
        assert!(written.store(1, Some(place.as_ref())).is_err());

        read.store(0, Some(&vec![7; PIECE])).expect("stored");
        let range = read.range(0..PIECE_BYTES).expect("sealed");
        read.file().set_len(0).expect("cut");
        assert!(range.as_ref().iter().all(|byte| *byte == 0) && read.range(0..1).is_none());

        drop((place, written));
        for mapped in [other, empty(PIECE_BYTES)] {
            assert_eq!(mapped.store(0, Some(&vec![7; PIECE])).expect("no error"), Stored::Copied);
        }
    }

    #[test]
    fn a_hole_in_a_written_place_and_a_cut_without_an_access_are_found() {
        let [punched, cut] = [(); 2].map(|()| empty(2 * PIECE_BYTES + 5));
        for index in 0..3 {
            let mut place = punched.claim(index).expect("missing");
            place.allocate().expect("memory");
            place.as_mut().fill(0);
            punched.check_pages(index).expect("zeros are no hole");
        }
        punch(punched.file(), 0, 2 * PIECE_BYTES).expect("a hole");
        assert!(punched.check_pages(1).is_err() && punched.check_intact().is_err());

        cut.file().set_len(0).expect("cut");
        assert!(cut.allocate(0..2 * PIECE_BYTES).is_err_and(|error| error.to_string().contains("has cut")));
    }

    #[test]
    fn a_leaked_claim_fails_its_piece() {
        let mapped = empty(2 * PIECE_BYTES);
        mapped.claim(0).expect("missing").leak();
        assert!(mapped.store(0, None).is_err());
    }
}
