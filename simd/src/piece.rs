//! Codes a piece for the wire, with the codec that does best on a sample of it.
//!
//! A coded piece is shorter than the plain one, whose length the decoder knows. Its first byte names the
//! codec of the rest: 1 for the code of the module `floats`, 2 for an LZ4 block, 3 for a zstd frame.

use crate::floats::{FloatCoder, Layout};
use crate::kernels::{Kernels, kernels};

const FLOATS: u8 = 1;
const LZ4: u8 = 2;
const ZSTD: u8 = 3;

const ZSTD_LEVEL: i32 = 1;
/// Number and size of the windows on which LZ4 and zstd are tried.
const WINDOWS: usize = 4;
const WINDOW_BYTES: usize = 4 << 10;
/// A codec must reach this fraction of the size that a faster codec, or none, gives.
const REQUIRED_RATIO: f32 = 0.95;

/// The codecs that an encoder may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effort {
    /// The floating-point code and LZ4.
    Fast,
    /// Also zstd, which is several times slower.
    Dense,
}

/// The codec of a coded piece.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Codec {
    /// Short codes for the frequent exponents of floating-point numbers.
    Floats,
    /// LZ4.
    Lz4,
    /// zstd.
    Zstd,
}

/// The error of [`PieceCoder::decode`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a coded piece is malformed or has another length")]
pub struct MalformedPiece;

/// Encodes and decodes pieces. It allocates its buffers once, and reuses them.
pub struct PieceCoder {
    floats: FloatCoder,
    compressor: Option<zstd::bulk::Compressor<'static>>,
    decompressor: Option<zstd::bulk::Decompressor<'static>>,
    coded: Vec<u8>,
}

impl std::fmt::Debug for PieceCoder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PieceCoder").finish_non_exhaustive()
    }
}

impl Default for PieceCoder {
    fn default() -> Self {
        Self::new(kernels())
    }
}

impl PieceCoder {
    /// Creates a coder for one level. All levels produce the same bytes.
    pub fn new(kernels: Kernels) -> Self {
        Self { floats: FloatCoder::new(kernels), compressor: None, decompressor: None, coded: Vec::new() }
    }

    /// Returns the codec and the coded piece, or `None` if coding saves less than 5 %.
    pub fn encode(&mut self, plain: &[u8], effort: Effort) -> Option<(Codec, &[u8])> {
        let floats = Layout::detect(plain);
        let mut windows = [[0; WINDOW_BYTES]; WINDOWS];
        let sample = sample(plain, &mut windows);
        let ratio = |len: usize| len as f32 / sample.len() as f32;
        let fastest_first = [
            (Codec::Floats, floats.map(|(_, ratio)| ratio)),
            (Codec::Lz4, self.encode_lz4(sample).map(ratio)),
            (Codec::Zstd, if effort == Effort::Dense { self.encode_zstd(sample).map(ratio) } else { None }),
        ];
        let mut best = None;
        let mut best_ratio = 1.0;
        for (codec, ratio) in fastest_first {
            if let Some(ratio) = ratio.filter(|ratio| *ratio < best_ratio * REQUIRED_RATIO) {
                (best, best_ratio) = (Some(codec), ratio);
            }
        }
        let codec = best?;
        let len = match codec {
            Codec::Floats => self.encode_floats(floats?.0, plain),
            Codec::Lz4 => self.encode_lz4(plain)?,
            Codec::Zstd => self.encode_zstd(plain)?,
        };
        ((len as f32) < plain.len() as f32 * REQUIRED_RATIO).then(|| (codec, &self.coded[..len]))
    }

    /// Decodes untrusted input into `plain`, in time that is linear in both lengths.
    ///
    /// # Errors
    /// [`MalformedPiece`] unless the input fills `plain` exactly. The content of `plain` is then unspecified.
    pub fn decode(&mut self, coded: &[u8], plain: &mut [u8]) -> Result<(), MalformedPiece> {
        let len = match coded {
            [FLOATS, body @ ..] => self.floats.decode(body, plain).map(|()| plain.len()),
            [LZ4, body @ ..] => lz4_flex::block::decompress_into(body, plain).ok(),
            // This call allocates no window, whatever the frame declares.
            [ZSTD, body @ ..] => {
                self.decompressor.get_or_insert_default().decompress_to_buffer(body, plain).ok()
            }
            _ => None,
        };
        if len == Some(plain.len()) { Ok(()) } else { Err(MalformedPiece) }
    }

    fn encode_floats(&mut self, layout: Layout, plain: &[u8]) -> usize {
        self.coded.clear();
        self.coded.push(FLOATS);
        self.floats.encode(layout, plain, &mut self.coded);
        self.coded.len()
    }

    fn encode_lz4(&mut self, plain: &[u8]) -> Option<usize> {
        let body = start_piece(&mut self.coded, LZ4, lz4_flex::block::get_maximum_output_size(plain.len()));
        Some(1 + lz4_flex::block::compress_into(plain, body).ok()?)
    }

    fn encode_zstd(&mut self, plain: &[u8]) -> Option<usize> {
        if self.compressor.is_none() {
            self.compressor = zstd::bulk::Compressor::new(ZSTD_LEVEL).ok();
        }
        let body = start_piece(&mut self.coded, ZSTD, zstd::zstd_safe::compress_bound(plain.len()));
        Some(1 + self.compressor.as_mut()?.compress_to_buffer(plain, body).ok()?)
    }
}

/// Writes the first byte, and returns space for at least `body_bytes` more.
fn start_piece(coded: &mut Vec<u8>, codec: u8, body_bytes: usize) -> &mut [u8] {
    coded.resize(coded.len().max(1 + body_bytes), 0);
    coded[0] = codec;
    &mut coded[1..]
}

/// Returns evenly spaced windows of `plain`, or all of it if it is short.
fn sample<'a>(plain: &'a [u8], windows: &'a mut [[u8; WINDOW_BYTES]; WINDOWS]) -> &'a [u8] {
    if plain.len() <= WINDOWS * WINDOW_BYTES {
        return plain;
    }
    for (window, part) in windows.iter_mut().zip(plain.chunks_exact(plain.len() / WINDOWS)) {
        window.copy_from_slice(&part[(part.len() - WINDOW_BYTES) / 2..][..WINDOW_BYTES]);
    }
    windows.as_flattened()
}
