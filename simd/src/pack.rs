//! Packed XOR deltas: run-length encoding of zeros, followed by LZ4 or zstd if that saves space.
//!
//! | part | content |
//! |---|---|
//! | 1 byte | 1: runs; 2: runs compressed by LZ4 (block format); 3: runs compressed by zstd (frames, RFC 8878) |
//! | varint | length of the delta |
//! | varint | only where they are compressed: length of the runs |
//! | rest | the runs |
//!
//! Each run is a varint count of zeros, a varint literal length, and the literal bytes. Runs repeat until the
//! delta's length is reached. Trailing zeros have no literal length. Varints are minimal LEB128. Based on
//! QEMU's XBZRLE (`docs/migration/xbzrle.txt`).

use crate::kernels::kernels;

/// The longest delta that is packed or unpacked, in bytes.
pub const MAX_DELTA_BYTES: usize = 1 << 30;

const RUNS: u8 = 1;
const LZ4: u8 = 2;
const ZSTD: u8 = 3;
/// zstd's default level. Higher levels are several times slower and save about 1 %.
const ZSTD_LEVEL: i32 = 3;
/// Minimum number of zeros that ends a literal. Fewer do not pay for two varints.
const MIN_ZERO_RUN: usize = 4;
/// Runs shorter than this are not compressed.
const MIN_COMPRESS_BYTES: usize = 64;
/// Number and size of the samples that test whether long input is compressible.
const SAMPLES: usize = 8;
const SAMPLE_BYTES: usize = 1024;

/// A malformed or inapplicable packed delta.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PackError {
    /// The input is malformed, truncated or has trailing bytes.
    #[error("not a packed delta: {0}")]
    Format(&'static str),
    /// The declared length exceeds the caller's limit.
    #[error("a packed delta declares {declared} bytes where at most {max_bytes} are allowed")]
    TooLong {
        /// The declared length.
        declared: u64,
        /// The limit.
        max_bytes: usize,
    },
    /// The delta and the content have different lengths.
    #[error("a delta of {delta} bytes does not fit content of {content} bytes")]
    Length {
        /// The length of the delta.
        delta: usize,
        /// The length of the content.
        content: usize,
    },
}

/// Packs the XOR of two buffers. An all-zero delta takes a few bytes. The worst case adds 16 bytes, plus one
/// per MiB.
///
/// # Panics
/// If it is longer than [`MAX_DELTA_BYTES`].
pub fn pack(delta: &[u8]) -> Vec<u8> {
    let mut packed = Vec::new();
    Packer::default().pack(delta, &mut packed);
    packed
}

/// The compression algorithm for the runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Compression {
    /// Close to memory speed.
    #[default]
    Lz4,
    /// Several times slower, for a smaller delta.
    Zstd,
}

/// Packs deltas and reuses its buffers.
#[derive(Default)]
pub struct Packer {
    compression: Compression,
    zstd: Option<zstd::bulk::Compressor<'static>>,
    compressed: Vec<u8>,
}

impl std::fmt::Debug for Packer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Packer").field("compression", &self.compression).finish_non_exhaustive()
    }
}

impl Packer {
    /// Creates a packer.
    pub fn new(compression: Compression) -> Self {
        Self { compression, ..Self::default() }
    }

    /// Appends a packed delta to `to`.
    ///
    /// # Panics
    /// If it is longer than [`MAX_DELTA_BYTES`].
    pub fn pack(&mut self, delta: &[u8], to: &mut Vec<u8>) {
        assert!(delta.len() <= MAX_DELTA_BYTES, "a delta to pack has at most {MAX_DELTA_BYTES} bytes");
        let start = to.len();
        to.push(RUNS);
        write_varint(to, delta.len());
        let header_end = to.len();
        encode_runs(delta, to);
        let runs = &to[header_end..];
        if runs.len() < MIN_COMPRESS_BYTES {
            return;
        }
        let len = runs.len();
        if let Some(compressed) = self.compress(runs).filter(|compressed| *compressed < len - len / 16) {
            to.truncate(start);
            to.push(if self.compression == Compression::Lz4 { LZ4 } else { ZSTD });
            write_varint(to, delta.len());
            write_varint(to, len);
            to.extend_from_slice(&self.compressed[..compressed]);
        }
    }

    /// Compresses into `self.compressed` and returns the length, or `None` if compression is skipped or
    /// fails.
    fn compress(&mut self, runs: &[u8]) -> Option<usize> {
        let max_bytes = match self.compression {
            Compression::Lz4 if !may_compress(runs) => return None,
            Compression::Lz4 => lz4_flex::block::get_maximum_output_size(runs.len()),
            Compression::Zstd => zstd::zstd_safe::compress_bound(runs.len()),
        };
        if self.compressed.len() < max_bytes {
            self.compressed.resize(max_bytes, 0);
        }
        if self.compression == Compression::Lz4 {
            return lz4_flex::block::compress_into(runs, &mut self.compressed).ok();
        }
        if self.zstd.is_none() {
            self.zstd = zstd::bulk::Compressor::new(ZSTD_LEVEL).ok();
        }
        self.zstd.as_mut()?.compress_to_buffer(runs, &mut self.compressed[..]).ok()
    }
}

/// Estimates from samples whether LZ4 helps. New pages are often already compressed or encrypted, and trying
/// all of them would dominate the cost.
fn may_compress(runs: &[u8]) -> bool {
    if runs.len() <= 2 * SAMPLES * SAMPLE_BYTES {
        return true;
    }
    let mut output = [0; lz4_flex::block::get_maximum_output_size(SAMPLE_BYTES)];
    let step = runs.len() / SAMPLES;
    runs.chunks_exact(step).any(|part| {
        let sample = &part[(step - SAMPLE_BYTES) / 2..][..SAMPLE_BYTES];
        lz4_flex::block::compress_into(sample, &mut output)
            .is_ok_and(|len| len < SAMPLE_BYTES - SAMPLE_BYTES / 16)
    })
}

/// Returns the unpacked length that the header declares. The rest is not validated.
///
/// # Errors
/// [`PackError::Format`].
pub fn packed_len(packed: &[u8]) -> Result<u64, PackError> {
    Header::parse(packed).map(|header| header.delta_len)
}

/// Unpacks a delta of at most `max_bytes` bytes. Decompression needs a temporary buffer of up to about the
/// same size.
///
/// # Errors
/// [`PackError::Format`] or [`PackError::TooLong`]. The length is checked before any allocation.
pub fn unpack(packed: &[u8], max_bytes: usize) -> Result<Vec<u8>, PackError> {
    let header = Header::parse(packed)?;
    let len = header.checked_len(max_bytes)?;
    let mut delta = Vec::new();
    header.with_runs(len, |runs| {
        delta = vec![0; len];
        for_each_literal(runs, len, |at, literal| match literal {
            // Most changes of trained weights are single bytes, for which memcpy is slower.
            [byte] => delta[at] = *byte,
            _ => delta[at..at + literal.len()].copy_from_slice(literal),
        })
    })?;
    Ok(delta)
}

/// XORs a packed delta into `content`. On error, `content` is unchanged.
///
/// # Errors
/// [`PackError::Format`], or [`PackError::Length`] if the delta is not as long as `content`.
pub fn apply(packed: &[u8], content: &mut [u8]) -> Result<(), PackError> {
    let header = Header::parse(packed)?;
    let len = header.checked_len(MAX_DELTA_BYTES)?;
    if len != content.len() {
        return Err(PackError::Length { delta: len, content: content.len() });
    }
    let kernels = kernels();
    header.with_runs(len, |runs| {
        check_runs(runs, len)?;
        for_each_literal(runs, len, |at, literal| {
            kernels.xor_in_place(&mut content[at..at + literal.len()], literal);
        })
    })
}

/// Returns an upper bound for the encoded runs of a delta. The first run adds up to 6 bytes. Each later run
/// replaces at least four zeros with two varints, which are longer only for a literal of 2 MiB or more.
const fn max_runs_bytes(len: usize) -> usize {
    len + 8 + (len >> 20)
}

struct Header<'a> {
    delta_len: u64,
    /// The algorithm and the uncompressed length, if the runs are compressed.
    runs: Option<(Compression, u64)>,
    rest: &'a [u8],
}

impl<'a> Header<'a> {
    fn parse(packed: &'a [u8]) -> Result<Self, PackError> {
        let (&encoding, mut rest) = packed.split_first().ok_or(PackError::Format("it is empty"))?;
        let delta = read_varint(&mut rest)?;
        let runs = match encoding {
            RUNS => None,
            LZ4 => Some((Compression::Lz4, read_varint(&mut rest)?)),
            ZSTD => Some((Compression::Zstd, read_varint(&mut rest)?)),
            _ => return Err(PackError::Format("unknown encoding")),
        };
        Ok(Self { delta_len: delta, runs, rest })
    }

    fn checked_len(&self, max_bytes: usize) -> Result<usize, PackError> {
        let max_bytes = max_bytes.min(MAX_DELTA_BYTES);
        let len = usize::try_from(self.delta_len).ok().filter(|&len| len <= max_bytes);
        len.ok_or(PackError::TooLong { declared: self.delta_len, max_bytes })
    }

    fn with_runs(
        &self,
        len: usize,
        mut f: impl FnMut(&[u8]) -> Result<(), PackError>,
    ) -> Result<(), PackError> {
        let Some((compression, declared)) = self.runs else { return f(self.rest) };
        let declared = usize::try_from(declared).ok().filter(|&runs| runs <= max_runs_bytes(len));
        let declared = declared.ok_or(PackError::Format("declared run data is too long"))?;
        let mut runs = vec![0; declared];
        // Both decoders are bounded by `runs`, whatever the input declares, and allocate no window.
        let decompressed_len = match compression {
            Compression::Lz4 => lz4_flex::block::decompress_into(self.rest, &mut runs).ok(),
            Compression::Zstd => zstd::bulk::decompress_to_buffer(self.rest, &mut runs[..]).ok(),
        };
        if decompressed_len != Some(declared) {
            return Err(PackError::Format("compressed data is damaged"));
        }
        f(&runs)
    }
}

fn encode_runs(delta: &[u8], runs: &mut Vec<u8>) {
    let kernels = kernels();
    let mut at = 0;
    while at < delta.len() {
        let zeros = kernels.leading_zeros(&delta[at..]);
        write_varint(runs, zeros);
        at += zeros;
        if at == delta.len() {
            break;
        }
        let literal = kernels.find_zero_run(&delta[at..], MIN_ZERO_RUN);
        write_varint(runs, literal);
        runs.extend_from_slice(&delta[at..at + literal]);
        at += literal;
    }
}

fn check_runs(runs: &[u8], len: usize) -> Result<(), PackError> {
    for_each_literal(runs, len, |_, _| {})
}

/// Calls `f` with the offset and bytes of each literal. Fails unless the runs cover exactly `len` bytes.
fn for_each_literal(mut runs: &[u8], len: usize, mut f: impl FnMut(usize, &[u8])) -> Result<(), PackError> {
    const PAST: PackError = PackError::Format("runs exceed the declared length");
    let mut at = 0;
    while at < len {
        let zeros =
            usize::try_from(read_varint(&mut runs)?).ok().filter(|&zeros| zeros <= len - at).ok_or(PAST)?;
        at += zeros;
        if at == len {
            break;
        }
        let literal = usize::try_from(read_varint(&mut runs)?)
            .ok()
            .filter(|&literal_len| literal_len <= len - at)
            .ok_or(PAST)?;
        let (bytes, rest) = runs.split_at_checked(literal).ok_or(PackError::Format("truncated literal"))?;
        if literal == 0 {
            return Err(PackError::Format("a literal is empty"));
        }
        f(at, bytes);
        runs = rest;
        at += literal;
    }
    if runs.is_empty() { Ok(()) } else { Err(PackError::Format("trailing bytes after the runs")) }
}

fn write_varint(to: &mut Vec<u8>, mut value: usize) {
    while value >= 0x80 {
        to.push(value as u8 | 0x80);
        value >>= 7;
    }
    to.push(value as u8);
}

#[inline]
fn read_varint(from: &mut &[u8]) -> Result<u64, PackError> {
    if let [byte @ ..0x80, rest @ ..] = *from {
        *from = rest;
        return Ok(u64::from(*byte));
    }
    let mut value = 0;
    for shift in (0..63).step_by(7) {
        let (&byte, rest) = from.split_first().ok_or(PackError::Format("truncated varint"))?;
        *from = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return if byte == 0 && shift > 0 {
                Err(PackError::Format("non-minimal varint"))
            } else {
                Ok(value)
            };
        }
    }
    Err(PackError::Format("varint is too large"))
}
