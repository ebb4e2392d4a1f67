//! The safe API of the kernels, and their run-time dispatch.

use std::sync::OnceLock;

use crate::delta::{LINE_BYTES, PAGE_BYTES};
use crate::level::{Level, LevelError, level};
use crate::table::{self, Table};

/// Minimum size for non-temporal stores: three buffers of this size exceed the caches.
const STREAM_BYTES: usize = 4 << 20;

/// A cheap handle to the kernels of one SIMD level. Most callers use the free functions of the same names,
/// which run at the level selected by [`level`](crate::level()).
#[derive(Debug, Clone, Copy)]
pub struct Kernels {
    level: Level,
    table: &'static Table,
}

/// Returns the kernels of this process's SIMD level.
///
/// # Panics
/// If `VELO_SIMD` is invalid. Call [`level`](crate::level()) first to get an error instead.
#[inline]
pub fn kernels() -> Kernels {
    static CHOSEN: OnceLock<Kernels> = OnceLock::new();
    *CHOSEN.get_or_init(|| match level().and_then(Kernels::at) {
        Ok(kernels) => kernels,
        Err(error) => panic!("{error}"),
    })
}

impl Kernels {
    /// The kernels of `level`, for tests and comparisons.
    ///
    /// # Errors
    /// [`LevelError::Unsupported`] if this processor does not have it.
    pub fn at(level: Level) -> Result<Self, LevelError> {
        if !level.is_available() {
            return Err(LevelError::Unsupported { requested: level, best: Level::best() });
        }
        let table = match level {
            #[cfg(target_arch = "aarch64")]
            Level::Neon => &table::neon::TABLE,
            #[cfg(target_arch = "x86_64")]
            Level::Sse => &table::sse::TABLE,
            #[cfg(target_arch = "x86_64")]
            Level::Avx2 => &table::avx2::TABLE,
            #[cfg(target_arch = "x86_64")]
            Level::Avx512 => &table::avx512::TABLE,
            _ => &table::scalar::TABLE,
        };
        Ok(Self { level, table })
    }

    /// Returns the SIMD level.
    pub fn level(&self) -> Level {
        self.level
    }

    /// Whether all bytes are zero. True for an empty slice.
    #[inline]
    pub fn is_zero(&self, bytes: &[u8]) -> bool {
        self.leading_zeros(bytes) == bytes.len()
    }

    /// Returns the number of leading zero bytes.
    #[inline]
    pub fn leading_zeros(&self, bytes: &[u8]) -> usize {
        // SAFETY: `at` has checked that the processor has this level; the kernel takes any slice.
        unsafe { (self.table.leading_zeros)(bytes) }
    }

    /// Returns the start of the first run of at least `run` zero bytes. Without one, returns the start of the
    /// trailing zeros, which may be `bytes.len()`. Returns 0 if `run` is 0.
    #[inline]
    pub fn find_zero_run(&self, bytes: &[u8], run: usize) -> usize {
        if run == 0 {
            return 0;
        }
        // SAFETY: as in `leading_zeros`.
        unsafe { (self.table.find_zero_run)(bytes, run) }
    }

    /// The first index at which `a` and `b` differ.
    ///
    /// # Panics
    /// If their lengths differ.
    #[inline]
    pub fn first_difference(&self, a: &[u8], b: &[u8]) -> Option<usize> {
        assert_eq!(a.len(), b.len(), "buffers to compare must have one length");
        // SAFETY: as in `leading_zeros`; the lengths are equal.
        let index = unsafe { (self.table.first_difference)(a, b) };
        (index < a.len()).then_some(index)
    }

    /// The last index at which `a` and `b` differ.
    ///
    /// # Panics
    /// If their lengths differ.
    #[inline]
    pub fn last_difference(&self, a: &[u8], b: &[u8]) -> Option<usize> {
        assert_eq!(a.len(), b.len(), "buffers to compare must have one length");
        // SAFETY: as in `leading_zeros`; the lengths are equal.
        unsafe { (self.table.end_of_differences)(a, b) }.checked_sub(1)
    }

    /// Counts the positions at which `a` and `b` are equal.
    ///
    /// # Panics
    /// If their lengths differ.
    #[inline]
    pub fn equal_bytes(&self, a: &[u8], b: &[u8]) -> usize {
        assert_eq!(a.len(), b.len(), "buffers to compare must have one length");
        // SAFETY: as in `leading_zeros`; the lengths are equal.
        unsafe { (self.table.equal_bytes)(a, b) }
    }

    /// Whether a destination of this size should be written with non-temporal stores.
    pub(crate) fn exceeds_caches(len: usize) -> bool {
        len >= STREAM_BYTES
    }

    /// Copies `src` to `dst` with vector instructions, optionally with non-temporal stores. On some CPUs,
    /// libc's string instructions are several times slower if both buffers have similar offsets within a
    /// page.
    ///
    /// # Panics
    /// If the lengths differ.
    #[inline]
    pub fn copy(&self, dst: &mut [u8], src: &[u8], non_temporal: bool) {
        assert_eq!(dst.len(), src.len(), "dst must be as long as src");
        let copy = if non_temporal { self.table.copy_stream } else { self.table.copy_into };
        // SAFETY: `at` has checked that the processor has this level; the lengths are equal.
        unsafe { copy(dst, src) }
    }

    /// Computes `dst = a ^ b`. Large buffers use non-temporal stores.
    ///
    /// # Panics
    /// If the three lengths are not equal.
    #[inline]
    pub fn xor_into(&self, dst: &mut [u8], a: &[u8], b: &[u8]) {
        assert!(dst.len() == a.len() && a.len() == b.len(), "buffers of a delta must have one length");
        // SAFETY: `at` has checked that the processor has this level; the lengths are equal.
        unsafe {
            if Self::exceeds_caches(dst.len()) {
                (self.table.xor_stream)(dst, a, b);
            } else {
                (self.table.xor_into)(dst, a, b);
            }
        }
    }

    /// Computes `dst ^= b`, which either creates or applies an XOR delta in place.
    ///
    /// # Panics
    /// If the lengths differ.
    #[inline]
    pub fn xor_in_place(&self, dst: &mut [u8], b: &[u8]) {
        assert_eq!(dst.len(), b.len(), "buffers of a delta must have one length");
        // SAFETY: as in `xor_into`.
        unsafe { (self.table.xor_in_place)(dst, b) }
    }

    /// Like [`Kernels::xor_into`], and fills `lines` with one bit per 64-byte line, lowest bit first, set if
    /// `a` and `b` differ there. Each word covers one 4 KiB page.
    ///
    /// # Panics
    /// If the three lengths are not equal, or `lines` does not have exactly [`line_words`] words.
    #[inline]
    pub fn xor_into_lines(&self, dst: &mut [u8], a: &[u8], b: &[u8], lines: &mut [u64]) {
        assert!(dst.len() == a.len() && a.len() == b.len(), "buffers of a delta must have one length");
        assert_eq!(lines.len(), line_words(a.len()), "a bitmap of lines needs a word for each 4 KiB");
        let aligned = dst.as_ptr().addr().is_multiple_of(LINE_BYTES);
        // SAFETY: as in `xor_into`; the bitmap is long enough; a streamed `dst` is aligned.
        unsafe {
            if Self::exceeds_caches(dst.len()) && aligned {
                (self.table.xor_stream_lines)(dst, a, b, lines);
            } else {
                (self.table.xor_into_lines)(dst, a, b, lines);
            }
        }
    }

    /// Like [`Kernels::xor_in_place`], and fills the bitmap `lines` as [`Kernels::xor_into_lines`] does.
    ///
    /// # Panics
    /// If the lengths differ, or `lines` does not have exactly [`line_words`] words.
    #[inline]
    pub fn xor_in_place_lines(&self, dst: &mut [u8], b: &[u8], lines: &mut [u64]) {
        assert_eq!(dst.len(), b.len(), "buffers of a delta must have one length");
        assert_eq!(lines.len(), line_words(b.len()), "a bitmap of lines needs a word for each 4 KiB");
        // SAFETY: as in `xor_into_lines`.
        unsafe { (self.table.xor_in_place_lines)(dst, b, lines) }
    }

    /// Computes only the bitmap of [`Kernels::xor_into_lines`], without writing the XOR.
    ///
    /// # Panics
    /// If the lengths differ, or `lines` does not have exactly [`line_words`] words.
    #[inline]
    pub fn differing_lines(&self, a: &[u8], b: &[u8], lines: &mut [u64]) {
        assert_eq!(a.len(), b.len(), "buffers to compare must have one length");
        assert_eq!(lines.len(), line_words(a.len()), "a bitmap of lines needs a word for each 4 KiB");
        // SAFETY: as in `xor_into_lines`.
        unsafe { (self.table.differing_lines)(a, b, lines) }
    }

    /// Fills `pages` with one bit per 4 KiB page, set if `a` and `b` differ there, and returns the number of
    /// set bits. The comparison of a page stops at its first difference.
    ///
    /// # Panics
    /// If the lengths differ, or `pages` does not have exactly [`page_words`] words.
    #[inline]
    pub fn differing_pages(&self, a: &[u8], b: &[u8], pages: &mut [u64]) -> usize {
        assert_eq!(a.len(), b.len(), "buffers to compare must have one length");
        assert_eq!(pages.len(), page_words(a.len()), "a bitmap of pages needs a word for each 256 KiB");
        // SAFETY: as in `xor_into_lines`.
        unsafe { (self.table.differing_pages)(a, b, pages) }
    }

    /// Updates an Adler-32 (RFC 1950). The initial `state` is 1.
    #[inline]
    pub fn adler32(&self, state: u32, bytes: &[u8]) -> u32 {
        // SAFETY: as in `leading_zeros`.
        unsafe { (self.table.adler32)(state, bytes) }
    }

    /// Updates a Fletcher-32 over little-endian 16-bit words. The initial `state` is 0. An odd last byte is
    /// zero-extended, so only the last part may have an odd length.
    #[inline]
    pub fn fletcher32(&self, state: u32, bytes: &[u8]) -> u32 {
        // SAFETY: as in `leading_zeros`.
        unsafe { (self.table.fletcher32)(state, bytes) }
    }
}

/// Words of a bitmap of 64-byte lines over `len` bytes: one for each 4 KiB.
pub const fn line_words(len: usize) -> usize {
    len.div_ceil(PAGE_BYTES)
}

/// Words of a bitmap of 4 KiB pages over `len` bytes: one for each 256 KiB.
pub const fn page_words(len: usize) -> usize {
    len.div_ceil(64 * PAGE_BYTES)
}

macro_rules! chosen {
    ($($(#[$doc:meta])* fn $name:ident($($arg:ident: $type:ty),*) $(-> $result:ty)?;)*) => {
        $(
            $(#[$doc])*
            #[inline]
            pub fn $name($($arg: $type),*) $(-> $result)? {
                kernels().$name($($arg),*)
            }
        )*
    };
}

chosen! {
    /// [`Kernels::is_zero`] at the chosen level.
    fn is_zero(bytes: &[u8]) -> bool;
    /// [`Kernels::leading_zeros`] at the chosen level.
    fn leading_zeros(bytes: &[u8]) -> usize;
    /// [`Kernels::find_zero_run`] at the chosen level.
    fn find_zero_run(bytes: &[u8], run: usize) -> usize;
    /// [`Kernels::first_difference`] at the chosen level.
    fn first_difference(a: &[u8], b: &[u8]) -> Option<usize>;
    /// [`Kernels::last_difference`] at the chosen level.
    fn last_difference(a: &[u8], b: &[u8]) -> Option<usize>;
    /// [`Kernels::equal_bytes`] at the chosen level.
    fn equal_bytes(a: &[u8], b: &[u8]) -> usize;
    /// [`Kernels::xor_into`] at the chosen level.
    fn xor_into(dst: &mut [u8], a: &[u8], b: &[u8]);
    /// [`Kernels::xor_in_place`] at the chosen level.
    fn xor_in_place(dst: &mut [u8], b: &[u8]);
    /// [`Kernels::xor_into_lines`] at the chosen level.
    fn xor_into_lines(dst: &mut [u8], a: &[u8], b: &[u8], lines: &mut [u64]);
    /// [`Kernels::xor_in_place_lines`] at the chosen level.
    fn xor_in_place_lines(dst: &mut [u8], b: &[u8], lines: &mut [u64]);
    /// [`Kernels::differing_lines`] at the chosen level.
    fn differing_lines(a: &[u8], b: &[u8], lines: &mut [u64]);
    /// [`Kernels::differing_pages`] at the chosen level.
    fn differing_pages(a: &[u8], b: &[u8], pages: &mut [u64]) -> usize;
    /// [`Kernels::adler32`] at the chosen level.
    fn adler32(state: u32, bytes: &[u8]) -> u32;
    /// [`Kernels::fletcher32`] at the chosen level.
    fn fletcher32(state: u32, bytes: &[u8]) -> u32;
}
