//! Software prefetching.

const LINE_BYTES: usize = 64;

/// Prefetches `bytes` into the L2 cache. This helps if other work precedes the read, and the slice is too
/// short for the hardware prefetcher.
#[inline]
pub fn prefetch(bytes: &[u8]) {
    #[cfg(target_arch = "x86_64")]
    for line in bytes.chunks(LINE_BYTES) {
        use core::arch::x86_64::{_MM_HINT_T1, _mm_prefetch};
        // SAFETY: a prefetch never faults.
        unsafe { _mm_prefetch::<_MM_HINT_T1>(line.as_ptr().cast()) }
    }
    #[cfg(all(target_arch = "aarch64", not(miri)))]
    for line in bytes.chunks(LINE_BYTES) {
        // SAFETY: a prefetch never faults.
        unsafe {
            core::arch::asm!("prfm pldl2keep, [{}]", in(reg) line.as_ptr(), options(nostack, readonly, preserves_flags))
        }
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = (bytes, LINE_BYTES);
}
