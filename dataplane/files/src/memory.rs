//! Allocator tuning and huge pages.

/// The huge page size on x86-64, and on Arm with 4 KiB pages.
pub(crate) const HUGE_PAGE_BYTES: u64 = 2 << 20;
/// Maximum number of consecutive failed huge page requests. Linux before 6.1 refuses all, and fragmented
/// memory makes them slow.
pub(crate) const MAX_HUGE_PAGE_FAILURES: u32 = 4;

/// Whether the kernel's transparent huge pages have that size. With 64 KiB pages they have 512 MiB.
pub(crate) fn has_huge_pages() -> bool {
    rustix::param::page_size() == 4096
}

/// Limits the free memory that the allocator keeps. Call it before other threads start.
///
/// [`trim_heap`] cannot reach the free memory at the end of an arena. By default there are 8 arenas for each
/// core, with up to 64 MiB each. Afterwards there is one for each of the `busy_threads` (2 to 8), with up to
/// 3 MiB. Allocations of the size of a piece stay cheap.
#[cfg_attr(not(target_env = "gnu"), expect(unused_variables))]
pub fn limit_heap_retention(busy_threads: usize) {
    // SAFETY: `mallopt` takes only integers and does its own locking.
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, busy_threads.clamp(2, 8) as libc::c_int);
        libc::mallopt(libc::M_MMAP_THRESHOLD, 2 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 3 << 20);
    }
}

/// Returns free heap memory to the system. The allocator otherwise retains small freed blocks, which add up
/// after a put of a million files.
pub fn trim_heap() {
    // SAFETY: `malloc_trim` takes only an integer and does its own locking.
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    unsafe {
        libc::malloc_trim(0);
    }
}
