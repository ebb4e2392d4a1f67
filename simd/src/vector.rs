//! The vector abstraction that lets one algorithm serve all levels, modelled on memchr's `vector.rs`.

/// `BYTES` bytes that are loaded, combined and stored at once.
///
/// # Safety
/// Callers must be inlined into a function with the vector type's `target_feature`, and the CPU must support
/// it.
pub(crate) unsafe trait Vector: Copy {
    const BYTES: usize;

    /// # Safety
    /// `BYTES` bytes at `from` must be readable; any alignment.
    unsafe fn load(from: *const u8) -> Self;
    /// # Safety
    /// `BYTES` bytes at `to` must be writable; any alignment.
    unsafe fn store(self, to: *mut u8);
    /// A non-temporal store.
    /// # Safety
    /// `BYTES` bytes at `to` must be writable, and `to` aligned to `BYTES`.
    unsafe fn stream(self, to: *mut u8);
    /// # Safety
    /// See [`Vector`].
    unsafe fn zero() -> Self;
    /// # Safety
    /// See [`Vector`].
    unsafe fn xor(self, other: Self) -> Self;
    /// # Safety
    /// See [`Vector`].
    unsafe fn or(self, other: Self) -> Self;
    /// Whether no bit is set.
    /// # Safety
    /// See [`Vector`].
    unsafe fn is_zero(self) -> bool;
    /// Returns a mask in which bit `i` is set if byte `i` is non-zero.
    /// # Safety
    /// See [`Vector`].
    unsafe fn nonzero_bytes(self) -> u64;

    /// Sums of 32-bit lanes.
    /// # Safety
    /// See [`Vector`].
    unsafe fn add32(self, other: Self) -> Self;
    /// The lower 16 bits of each 32-bit lane.
    /// # Safety
    /// See [`Vector`].
    unsafe fn even16(self) -> Self;
    /// The upper 16 bits of each 32-bit lane, moved down.
    /// # Safety
    /// See [`Vector`].
    unsafe fn odd16(self) -> Self;
    /// For each 32-bit lane the sum of its four bytes.
    /// # Safety
    /// See [`Vector`].
    unsafe fn sum4(self) -> Self;
    /// For each 32-bit lane, its bytes weighted 4, 3, 2, 1 in their order, and summed.
    /// # Safety
    /// See [`Vector`].
    unsafe fn weighted_sum4(self) -> Self;
    /// Prefetches the line at `from`; never faults.
    /// # Safety
    /// See [`Vector`].
    unsafe fn prefetch(from: *const u8);
    /// Orders non-temporal stores before later stores.
    /// # Safety
    /// See [`Vector`].
    unsafe fn fence();
}

/// A portable 16-byte vector, left to auto-vectorisation.
#[derive(Clone, Copy)]
pub(crate) struct Plain([u64; 2]);

impl Plain {
    #[inline(always)]
    fn each32(self, f: impl Fn(u32) -> u32) -> Self {
        Self(self.0.map(|half| u64::from(f(half as u32)) | u64::from(f((half >> 32) as u32)) << 32))
    }
}

// SAFETY: needs no instructions beyond the target's own.
unsafe impl Vector for Plain {
    const BYTES: usize = 16;

    #[inline(always)]
    unsafe fn load(from: *const u8) -> Self {
        // SAFETY: the caller guarantees that 16 bytes are readable; an array of bytes needs no alignment.
        let bytes = unsafe { from.cast::<[[u8; 8]; 2]>().read() };
        Self(bytes.map(u64::from_le_bytes))
    }
    #[inline(always)]
    unsafe fn store(self, to: *mut u8) {
        // SAFETY: the caller guarantees that 16 bytes are writable; an array of bytes needs no alignment.
        unsafe { to.cast::<[[u8; 8]; 2]>().write(self.0.map(u64::to_le_bytes)) }
    }
    #[inline(always)]
    unsafe fn stream(self, to: *mut u8) {
        // SAFETY: `store` has weaker requirements than this method.
        unsafe { self.store(to) }
    }
    #[inline(always)]
    unsafe fn zero() -> Self {
        Self([0; 2])
    }
    #[inline(always)]
    unsafe fn xor(self, other: Self) -> Self {
        Self([self.0[0] ^ other.0[0], self.0[1] ^ other.0[1]])
    }
    #[inline(always)]
    unsafe fn or(self, other: Self) -> Self {
        Self([self.0[0] | other.0[0], self.0[1] | other.0[1]])
    }
    #[inline(always)]
    unsafe fn is_zero(self) -> bool {
        self.0[0] | self.0[1] == 0
    }
    #[inline(always)]
    unsafe fn nonzero_bytes(self) -> u64 {
        let half = |word: u64| {
            word.to_le_bytes()
                .iter()
                .enumerate()
                .fold(0, |bits, (at, &byte)| bits | u64::from(byte != 0) << at)
        };
        half(self.0[0]) | half(self.0[1]) << 8
    }
    #[inline(always)]
    unsafe fn add32(self, other: Self) -> Self {
        let add = |a: u64, b: u64| {
            u64::from((a as u32).wrapping_add(b as u32))
                | u64::from(((a >> 32) as u32).wrapping_add((b >> 32) as u32)) << 32
        };
        Self([add(self.0[0], other.0[0]), add(self.0[1], other.0[1])])
    }
    #[inline(always)]
    unsafe fn even16(self) -> Self {
        self.each32(|lane| lane & 0xffff)
    }
    #[inline(always)]
    unsafe fn odd16(self) -> Self {
        self.each32(|lane| lane >> 16)
    }
    #[inline(always)]
    unsafe fn sum4(self) -> Self {
        self.each32(|lane| lane.to_le_bytes().into_iter().map(u32::from).sum())
    }
    #[inline(always)]
    unsafe fn weighted_sum4(self) -> Self {
        self.each32(|lane| {
            lane.to_le_bytes()
                .into_iter()
                .zip([4, 3, 2, 1])
                .map(|(byte, weight)| u32::from(byte) * weight)
                .sum()
        })
    }
    #[inline(always)]
    unsafe fn prefetch(_: *const u8) {}
    #[inline(always)]
    unsafe fn fence() {}
}
