//! CRC32C, CRC-32, and a copy fused with CRC32C.
//!
//! The checksums come from `crc-fast` (carry-less multiplication). On x86 without AVX-512, CRC32C uses the
//! crate `crc32c`, whose three chains of the CRC instruction are faster there. No crate offers the fused
//! copy.

use crc_fast::{CrcAlgorithm, Digest};

use crate::kernels::{Kernels, kernels};
#[cfg(target_arch = "x86_64")]
use crate::level::Level;

/// Block size of the fused copy. It fits in the L1 cache and is long enough for the checksum's stride.
const STEP_BYTES: usize = 8192;

/// Maximum length for which a single chain is fastest, as for headers.
#[cfg(target_arch = "x86_64")]
const SHORT_BYTES: usize = 128;

/// An incremental CRC32C (Castagnoli; RFC 3720).
#[derive(Debug, Clone)]
pub struct Crc32c(State);

#[derive(Debug, Clone)]
#[expect(clippy::large_enum_variant, reason = "few instances exist at a time")]
enum State {
    Multiplied(Digest),
    Chained(u32),
}

#[cfg(target_arch = "x86_64")]
fn prefers_crc_instruction() -> bool {
    kernels().level() < Level::Avx512
}

#[cfg(not(target_arch = "x86_64"))]
fn prefers_crc_instruction() -> bool {
    false
}

impl Default for Crc32c {
    fn default() -> Self {
        Self::new()
    }
}

impl Crc32c {
    /// Starts a checksum.
    pub fn new() -> Self {
        Self(if prefers_crc_instruction() {
            State::Chained(0)
        } else {
            State::Multiplied(Digest::new(CrcAlgorithm::Crc32Iscsi))
        })
    }

    /// Adds bytes.
    #[inline]
    pub fn update(&mut self, bytes: &[u8]) {
        match &mut self.0 {
            State::Multiplied(digest) => digest.update(bytes),
            State::Chained(crc) => *crc = crc32c::crc32c_append(*crc, bytes),
        }
    }

    /// Adds `src` and copies it to `dst` in one pass. Large copies use non-temporal stores.
    ///
    /// # Panics
    /// If the lengths differ.
    #[inline]
    pub fn copy(&mut self, dst: &mut [u8], src: &[u8]) {
        assert_eq!(dst.len(), src.len(), "dst must be as long as src");
        let kernels = kernels();
        let non_temporal = Kernels::exceeds_caches(dst.len());
        #[cfg(target_arch = "x86_64")]
        if let State::Chained(crc) = &mut self.0
            // For non-temporal stores, vectors are faster than words.
            && !non_temporal
            && kernels.level() > Level::Scalar
            && crate::arch::crc32c::is_available()
        {
            // SAFETY: SSE4.2 was detected above.
            *crc = unsafe { crate::arch::crc32c::copy(*crc, dst, src) };
            return;
        }
        for (to, from) in dst.chunks_mut(STEP_BYTES).zip(src.chunks(STEP_BYTES)) {
            self.update(from);
            kernels.copy(to, from, non_temporal);
        }
    }

    /// The checksum of all bytes so far.
    #[inline]
    pub fn finish(&self) -> u32 {
        match &self.0 {
            State::Multiplied(digest) => digest.finalize() as u32,
            State::Chained(crc) => *crc,
        }
    }
}

/// The CRC32C of `bytes`.
#[inline]
pub fn crc32c(bytes: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if bytes.len() <= SHORT_BYTES && kernels().level() > Level::Scalar && crate::arch::crc32c::is_available()
    {
        // SAFETY: SSE4.2 was detected above.
        return unsafe { crate::arch::crc32c::update_short(0, bytes) };
    }
    if prefers_crc_instruction() {
        crc32c::crc32c(bytes)
    } else {
        crc_fast::checksum(CrcAlgorithm::Crc32Iscsi, bytes) as u32
    }
}

/// The CRC-32 of `bytes` (that of gzip, zip and Ethernet).
#[inline]
pub fn crc32(bytes: &[u8]) -> u32 {
    crc_fast::checksum(CrcAlgorithm::Crc32IsoHdlc, bytes) as u32
}

/// Copies `src` to `dst` and returns the CRC32C of the bytes, in one pass over memory.
///
/// # Panics
/// If the lengths differ.
#[inline]
pub fn copy_crc32c(dst: &mut [u8], src: &[u8]) -> u32 {
    let mut crc = Crc32c::new();
    crc.copy(dst, src);
    crc.finish()
}
