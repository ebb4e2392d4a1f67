//! A shared mapping of a file on tmpfs, aligned for huge pages.

use std::fs::File;
use std::io;
use std::ptr;

use rustix::mm::{self, Advice, MapFlags, ProtFlags};

use crate::bus_error::Guard;
use crate::memory::HUGE_PAGE_BYTES;

const PAGE: usize = HUGE_PAGE_BYTES as usize;
/// `MADV_COLLAPSE`, which `libc` does not have for all systems.
const COLLAPSE: libc::c_int = 25;

/// Owns the address range. Its methods leave each access to the kernel, so a file that is cut short gives an error. After an
/// access through [`Self::address_of`], the caller must ask [`Self::has_failed`].
#[derive(Debug)]
pub(crate) struct Mapping {
    start: *mut core::ffi::c_void,
    len: usize,
    /// The address range that contains the mapping.
    reserved: (*mut core::ffi::c_void, usize),
    guard: Option<Guard>,
}

// SAFETY: no method dereferences the pointers.
unsafe impl Send for Mapping {}
// SAFETY: as above.
unsafe impl Sync for Mapping {}

impl Mapping {
    pub(crate) fn new(file: &File, size_bytes: u64, is_writable: bool) -> io::Result<Self> {
        let len = usize::try_from(size_bytes).map_err(|_| io::ErrorKind::OutOfMemory)?;
        let access = if is_writable { ProtFlags::READ | ProtFlags::WRITE } else { ProtFlags::READ };
        let reserved_bytes = len.next_multiple_of(PAGE) + PAGE;
        let flags = MapFlags::PRIVATE | MapFlags::NORESERVE;
        // SAFETY: a new mapping at an address of the kernel's choice touches no existing memory.
        let reserved =
            unsafe { mm::mmap_anonymous(ptr::null_mut(), reserved_bytes, ProtFlags::empty(), flags)? };
        let start = reserved.map_addr(|address| address.next_multiple_of(PAGE));
        let guard = Some(Guard::new(start.addr()..start.addr() + len));
        let mapping = Self { start, len, reserved: (reserved, reserved_bytes), guard };
        // SAFETY: `MAP_FIXED` replaces only a part of the reserved range. The advice changes no content.
        unsafe {
            mm::mmap(start, len, access, MapFlags::SHARED | MapFlags::FIXED, file, 0)?;
            // This suffices on a file system with `huge=advise`.
            let _ = mm::madvise(start, len, Advice::LinuxHugepage);
            // Weights would make a core dump huge.
            let _ = mm::madvise(start, len, Advice::LinuxDontDump);
        }
        Ok(mapping)
    }

    pub(crate) fn address_of(&self, offset_bytes: u64) -> *mut u8 {
        self.start.cast::<u8>().wrapping_add(offset_bytes as usize)
    }

    /// Whether an access has found no page, so that the mapping no longer shows the file.
    pub(crate) fn has_failed(&self) -> bool {
        self.guard.as_ref().is_some_and(Guard::has_failed)
    }

    fn contains(&self, offset_bytes: u64, len: usize) -> bool {
        offset_bytes.saturating_add(len as u64) <= self.len as u64
    }

    /// Makes an aligned range one huge page. Returns false if the kernel refuses, as it does for an empty range.
    pub(crate) fn collapse(&self, offset_bytes: u64) -> bool {
        // SAFETY: the range lies in the mapping, and the advice changes no content.
        self.contains(offset_bytes, PAGE)
            && unsafe { libc::madvise(self.address_of(offset_bytes).cast(), PAGE, COLLAPSE) } == 0
    }

    /// Whether all pages of a range are in memory. The range must begin with a page.
    pub(crate) fn is_resident(&self, offset_bytes: u64, len: usize) -> bool {
        let mut pages = vec![0; len.div_ceil(rustix::param::page_size())];
        // SAFETY: the range lies in the mapping, and `pages` has a byte for each of its pages.
        self.contains(offset_bytes, len)
            && unsafe { libc::mincore(self.address_of(offset_bytes).cast(), len, pages.as_mut_ptr()) } == 0
            && pages.iter().all(|page| page & 1 == 1)
    }

    /// Takes the pages of a range out of this process's resident set. The next access maps them again.
    pub(crate) fn unmap_pages(&self, offset_bytes: u64, len: usize) {
        if self.contains(offset_bytes, len) {
            // SAFETY: the range lies in the mapping, and the advice keeps the content of a shared mapping.
            let _ = unsafe { mm::madvise(self.address_of(offset_bytes).cast(), len, Advice::LinuxDontNeed) };
        }
    }

    /// Has the kernel copy bytes into the file, without the lock that a write takes. Returns false if it has not copied
    /// all. The pages do not stay in this process's resident set.
    pub(crate) fn write(&self, bytes: &[u8], offset_bytes: u64) -> bool {
        let source = libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() };
        let target = libc::iovec { iov_base: self.address_of(offset_bytes).cast(), iov_len: bytes.len() };
        if !self.contains(offset_bytes, bytes.len()) {
            return false;
        }
        // SAFETY: the kernel reads `bytes`, and writes within the mapping, as a write to the file would.
        let copied =
            unsafe { libc::process_vm_writev(libc::getpid(), &raw const source, 1, &raw const target, 1, 0) };
        self.unmap_pages(offset_bytes, bytes.len());
        copied == bytes.len() as isize
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        self.guard = None;
        // SAFETY: `new` has mapped this range, and every view of it keeps its owner alive.
        let _ = unsafe { mm::munmap(self.reserved.0, self.reserved.1) };
    }
}
