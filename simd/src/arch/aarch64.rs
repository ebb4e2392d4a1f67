//! The vector of aarch64: NEON.

use core::arch::aarch64::*;
use core::arch::asm;
use core::mem::transmute;

use crate::vector::Vector;

/// Each byte has the bit of its position within its half.
// SAFETY: any bytes are a valid vector.
pub(crate) const POSITION_BITS: uint8x16_t = unsafe { transmute([0x8040_2010_0804_0201_u64; 2]) };

// SAFETY: the methods use only NEON.
unsafe impl Vector for uint8x16_t {
    const BYTES: usize = 16;

    #[inline(always)]
    unsafe fn load(from: *const u8) -> Self {
        // SAFETY: the caller guarantees that the bytes are readable; this load takes any alignment.
        unsafe { vld1q_u8(from) }
    }
    #[inline(always)]
    unsafe fn store(self, to: *mut u8) {
        // SAFETY: the caller guarantees that the bytes are writable; this store takes any alignment.
        unsafe { vst1q_u8(to, self) }
    }
    /// Neoverse cores detect a stream of ordinary stores, and then do not fetch its lines.
    #[inline(always)]
    unsafe fn stream(self, to: *mut u8) {
        // SAFETY: `store` has weaker requirements than this method.
        unsafe { self.store(to) }
    }
    #[inline(always)]
    unsafe fn zero() -> Self {
        // SAFETY: aarch64 always has NEON.
        unsafe { vdupq_n_u8(0) }
    }
    #[inline(always)]
    unsafe fn xor(self, other: Self) -> Self {
        // SAFETY: aarch64 always has NEON.
        unsafe { veorq_u8(self, other) }
    }
    #[inline(always)]
    unsafe fn or(self, other: Self) -> Self {
        // SAFETY: aarch64 always has NEON.
        unsafe { vorrq_u8(self, other) }
    }
    #[inline(always)]
    unsafe fn is_zero(self) -> bool {
        // SAFETY: aarch64 always has NEON.
        unsafe { vgetq_lane_u64::<0>(vreinterpretq_u64_u8(vpmaxq_u8(self, self))) == 0 }
    }
    #[inline(always)]
    unsafe fn nonzero_bytes(self) -> u64 {
        // SAFETY: aarch64 always has NEON.
        unsafe {
            let bits = vandq_u8(vtstq_u8(self, self), POSITION_BITS);
            u64::from(vaddvq_u16(vreinterpretq_u16_u8(vzip1q_u8(bits, vextq_u8::<8>(bits, bits)))))
        }
    }
    #[inline(always)]
    unsafe fn add32(self, other: Self) -> Self {
        // SAFETY: aarch64 always has NEON.
        unsafe { vreinterpretq_u8_u32(vaddq_u32(vreinterpretq_u32_u8(self), vreinterpretq_u32_u8(other))) }
    }
    #[inline(always)]
    unsafe fn even16(self) -> Self {
        // SAFETY: aarch64 always has NEON.
        unsafe { vandq_u8(self, vreinterpretq_u8_u32(vdupq_n_u32(0xffff))) }
    }
    #[inline(always)]
    unsafe fn odd16(self) -> Self {
        // SAFETY: aarch64 always has NEON.
        unsafe { vreinterpretq_u8_u32(vshrq_n_u32::<16>(vreinterpretq_u32_u8(self))) }
    }
    #[inline(always)]
    unsafe fn sum4(self) -> Self {
        // SAFETY: aarch64 always has NEON.
        unsafe { vreinterpretq_u8_u32(vpaddlq_u16(vpaddlq_u8(self))) }
    }
    #[inline(always)]
    unsafe fn weighted_sum4(self) -> Self {
        // SAFETY: aarch64 always has NEON.
        unsafe {
            let weights = vreinterpretq_u8_u32(vdupq_n_u32(0x0102_0304));
            let lower = vmull_u8(vget_low_u8(self), vget_low_u8(weights));
            vreinterpretq_u8_u32(vpaddlq_u16(vpaddq_u16(lower, vmull_high_u8(self, weights))))
        }
    }
    #[inline(always)]
    unsafe fn prefetch(from: *const u8) {
        // SAFETY: a prefetch never faults.
        unsafe { asm!("prfm pldl1keep, [{}]", in(reg) from, options(nostack, readonly, preserves_flags)) }
    }
    #[inline(always)]
    unsafe fn fence() {}
}
