//! A lossless code for the differences between two arrays of numbers, such as two versions of a tensor.
//!
//! Neighbouring floating-point numbers have neighbouring bit patterns. So a value is coded as the zigzag
//! difference of the bits below its sign, and a flag for a changed sign. The *dense* form codes every value.
//! The *sparse* form codes only the changed values, and the gaps between them.
//!
//! Each gap and difference is split into a token and extra bits, like the distances of Deflate. A token below
//! 8 is the number itself. Any other token `t` stands for `(4 + t % 4) << n` plus `n = t / 4 - 1` extra bits.
//! Bit 7 of a token is the flag. zstd compresses the tokens; the extra bits are close to noise.
//!
//! | bytes | content, little-endian |
//! |---|---|
//! | 1 | bytes per value: 1, 2 or 4 |
//! | 1 | number of low bits that change in no value, and are left out of the differences |
//! | 4 | number of coded values. The form is dense if these are all values. Nothing follows if it is 0 |
//! | zstd frame | the tokens of the gaps, in the sparse form only |
//! | zstd frame | the tokens of the differences |
//! | rest | the extra bits of each gap and difference in turn, least significant first |

use std::cell::RefCell;

use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe::{self, CParameter};

use crate::delta::LINE_BYTES;
use crate::kernels::{kernels, line_words};
use crate::pack::PackError;

/// Maximum size of an array.
const MAX_BYTES: usize = 1 << 24;
/// The sparse form is used if at most one value in this many has changed.
const SPARSE_RATIO: usize = 3;
const SIGN_FLAG: u8 = 0x80;

/// The size of the values in an array.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValueWidth {
    /// 8 bits.
    One = 1,
    /// 16 bits.
    Two = 2,
    /// 32 bits.
    Four = 4,
}

impl ValueWidth {
    /// Returns the size in bytes.
    pub fn bytes(self) -> usize {
        self as usize
    }
}

/// Encodes differences, and reuses its buffers.
pub struct DifferenceEncoder {
    zstd: Compressor<'static>,
    lines: Vec<u64>,
    positions: Vec<u32>,
    gap_tokens: Vec<u8>,
    value_tokens: Vec<u8>,
    extra_bits: Vec<u8>,
    frame: Vec<u8>,
}

impl std::fmt::Debug for DifferenceEncoder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DifferenceEncoder").finish_non_exhaustive()
    }
}

impl Default for DifferenceEncoder {
    fn default() -> Self {
        let mut zstd = Compressor::new(1).expect("level 1 is valid");
        // Tokens repeat by chance, and such a match costs more than its literals. Runs are still found.
        for parameter in [CParameter::HashLog(6), CParameter::MinMatch(7), CParameter::ContentSizeFlag(false)]
        {
            zstd.set_parameter(parameter).expect("the parameter is within zstd's limits");
        }
        let (lines, positions, gap_tokens, value_tokens, extra_bits, frame) = Default::default();
        Self { zstd, lines, positions, gap_tokens, value_tokens, extra_bits, frame }
    }
}

impl DifferenceEncoder {
    /// Appends the code that turns `base` into `new`.
    ///
    /// # Panics
    /// If the lengths differ, exceed 16 MiB, or are no multiple of the width.
    pub fn encode(&mut self, width: ValueWidth, base: &[u8], new: &[u8], to: &mut Vec<u8>) {
        assert!(new.len() <= MAX_BYTES && new.len().is_multiple_of(width.bytes()), "invalid array length");
        match width {
            ValueWidth::One => self.encode_values::<1>(base, new, to),
            ValueWidth::Two => self.encode_values::<2>(base, new, to),
            ValueWidth::Four => self.encode_values::<4>(base, new, to),
        }
    }

    fn encode_values<const W: usize>(&mut self, base: &[u8], new: &[u8], to: &mut Vec<u8>) {
        let is_sparse = self.find_changes::<W>(base, new);
        let base = base.as_chunks::<W>().0;
        let new = new.as_chunks::<W>().0;
        let changed = || self.positions.iter().map(|at| (&base[*at as usize], &new[*at as usize]));
        let (count, shift) = if is_sparse {
            (self.positions.len(), unchanged_low_bits(changed()))
        } else {
            (new.len(), unchanged_low_bits(base.iter().zip(new)))
        };
        to.extend([W as u8, shift as u8]);
        to.extend((count as u32).to_le_bytes());
        self.gap_tokens.clear();
        self.value_tokens.clear();
        // The extra bits of a value and of its gap are shorter than the values that they cover.
        self.extra_bits.resize(self.extra_bits.len().max(new.len() * W + 8), 0);
        let mut bits = BitWriter { bytes: &mut self.extra_bits, len: 0, pending: 0, pending_bits: 0 };
        if is_sparse {
            let mut next = 0;
            for (position, (base, new)) in self.positions.iter().zip(changed()) {
                self.gap_tokens.push(bits.write_number(position - next));
                self.value_tokens.push(bits.write_difference(base, new, shift));
                next = position + 1;
            }
        } else {
            self.value_tokens.resize(count, 0);
            for (token, (base, new)) in self.value_tokens.iter_mut().zip(base.iter().zip(new)) {
                *token = bits.write_difference(base, new, shift);
            }
        }
        let extra_bytes = bits.len + usize::from(bits.pending_bits > 0);
        for tokens in [&self.gap_tokens, &self.value_tokens].into_iter().filter(|tokens| !tokens.is_empty()) {
            self.frame.clear();
            self.frame.reserve(zstd_safe::compress_bound(tokens.len()));
            self.zstd.compress_to_buffer(tokens, &mut self.frame).expect("the buffer fits the worst case");
            to.extend_from_slice(&self.frame);
        }
        to.extend_from_slice(&self.extra_bits[..extra_bytes]);
    }

    /// Collects the positions of the changed values. Returns false if they are too many for the sparse form.
    fn find_changes<const W: usize>(&mut self, base: &[u8], new: &[u8]) -> bool {
        let max_changes = new.len() / W / SPARSE_RATIO;
        self.positions.clear();
        let (base_lines, _) = base.as_chunks();
        let (new_lines, rest) = new.as_chunks::<LINE_BYTES>();
        assert_eq!(base.len(), new.len(), "arrays to compare must have one length");
        let rest_start = new.len() - rest.len();
        self.lines.resize(line_words(rest_start), 0);
        kernels().differing_lines(&base[..rest_start], &new[..rest_start], &mut self.lines);
        for (index, word) in self.lines.iter().enumerate() {
            for line in set_bits(*word).map(|bit| index * 64 + bit) {
                for byte in set_bits(changed_values::<W>(&base_lines[line], &new_lines[line])) {
                    self.positions.push(((line * LINE_BYTES + byte) / W) as u32);
                }
            }
            if self.positions.len() > max_changes {
                return false;
            }
        }
        let changed = (rest_start..new.len()).step_by(W).filter(|at| base[*at..][..W] != new[*at..][..W]);
        self.positions.extend(changed.map(|at| (at / W) as u32));
        self.positions.len() <= max_changes
    }
}

fn set_bits(mut word: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let bit = (word != 0).then(|| word.trailing_zeros() as usize)?;
        word &= word - 1;
        Some(bit)
    })
}

/// Returns a mask with one bit per byte, set for the last byte of each value that differs.
#[inline(always)]
fn changed_values<const W: usize>(base: &[u8; LINE_BYTES], new: &[u8; LINE_BYTES]) -> u64 {
    /// Multiplying by this moves bit 0 of each byte into the top byte.
    const GATHER: u64 = 0x0102_0408_1020_4080;
    let top_bits = (u64::MAX / ((1 << (8 * W)) - 1)) << (8 * W - 1);
    let words = base.as_chunks::<8>().0.iter().zip(new.as_chunks::<8>().0);
    words.enumerate().fold(0, |mask, (index, (base, new))| {
        let xor = u64::from_le_bytes(*base) ^ u64::from_le_bytes(*new);
        let nonzero = ((xor & !top_bits).wrapping_add(!top_bits) | xor) & top_bits;
        mask | ((nonzero >> 7).wrapping_mul(GATHER) >> 56) << (8 * index)
    })
}

/// Counts the low bits that change in no pair, as in bf16 values that were saved as fp32.
fn unchanged_low_bits<'a, const W: usize>(pairs: impl Iterator<Item = (&'a [u8; W], &'a [u8; W])>) -> u32 {
    let changed = pairs.fold(0, |changed, (base, new)| changed | (load(base) ^ load(new)));
    changed.trailing_zeros().min(max_shift(W))
}

/// The sign and one more bit are always coded.
fn max_shift(width_bytes: usize) -> u32 {
    8 * width_bytes as u32 - 2
}

#[inline(always)]
fn load<const W: usize>(value: &[u8; W]) -> u32 {
    let mut bytes = [0; 4];
    bytes[..W].copy_from_slice(value);
    u32::from_le_bytes(bytes)
}

#[inline(always)]
fn store<const W: usize>(to: &mut [u8; W], value: u32) {
    to.copy_from_slice(&value.to_le_bytes()[..W]);
}

/// Adds the bits below the sign, and flips the sign if that of `step` is set.
#[inline(always)]
fn add_step<const W: usize>(value: &mut [u8; W], step: u32) {
    let base = load(value);
    let sign = 1 << (8 * W - 1);
    store(value, (base.wrapping_add(step) & (sign - 1)) | ((base ^ step) & sign));
}

struct BitWriter<'a> {
    /// Has 8 spare bytes, because each write stores a whole word.
    bytes: &'a mut [u8],
    len: usize,
    pending: u64,
    pending_bits: u32,
}

impl BitWriter<'_> {
    /// Writes the extra bits of a number, and returns its token.
    #[inline(always)]
    fn write_number(&mut self, number: u32) -> u8 {
        let extra = (number | 4).ilog2() - 2;
        self.pending |= u64::from(number & ((1 << extra) - 1)) << self.pending_bits;
        self.pending_bits += extra;
        self.bytes[self.len..][..8].copy_from_slice(&self.pending.to_le_bytes());
        self.len += self.pending_bits as usize / 8;
        self.pending >>= self.pending_bits & !7;
        self.pending_bits %= 8;
        (4 * extra + (number >> extra)) as u8
    }

    #[inline(always)]
    fn write_difference<const W: usize>(&mut self, base: &[u8; W], new: &[u8; W], shift: u32) -> u8 {
        let unused_bits = 33 - 8 * W as u32;
        let difference = (load(new).wrapping_sub(load(base)) << unused_bits) as i32 >> (unused_bits + shift);
        let zigzag = (difference << 1) ^ (difference >> 31);
        self.write_number(zigzag as u32) | ((base[W - 1] ^ new[W - 1]) & SIGN_FLAG)
    }
}

/// Reads zeros beyond the end. The caller checks the final position.
struct BitReader<'a> {
    bytes: &'a [u8],
    position: usize,
}

impl BitReader<'_> {
    #[inline(always)]
    fn read_number(&mut self, token: u8) -> u32 {
        let token = u32::from(token & !SIGN_FLAG);
        let extra = (token / 4).saturating_sub(1);
        let rest = self.bytes.get(self.position / 8..).unwrap_or_default();
        let word = match rest.first_chunk() {
            Some(word) => u64::from_le_bytes(*word),
            None => rest.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte)),
        };
        let bits = (word >> (self.position % 8)) as u32 & ((1 << extra) - 1);
        self.position += extra as usize;
        (token - 4 * extra) << extra | bits
    }

    /// Reads a difference as an argument of [`add_step`].
    #[inline(always)]
    fn read_step<const W: usize>(&mut self, token: u8, shift: u8) -> u32 {
        let zigzag = self.read_number(token);
        let difference = ((zigzag >> 1) ^ (zigzag & 1).wrapping_neg()) << shift;
        (difference & ((1 << (8 * W - 1)) - 1)) | u32::from(token & SIGN_FLAG) << (8 * W - 8)
    }
}

/// Decoded differences, which can be applied to any part of their array.
#[derive(Debug)]
pub struct Differences {
    width: ValueWidth,
    steps: Steps,
}

#[derive(Debug)]
enum Steps {
    /// Ascending positions with their steps.
    Sparse(Vec<(u32, u32)>),
    /// One step for each value, in the width of the values.
    Dense(Vec<u8>),
}

impl Differences {
    /// Decodes the untrusted code for an array of `len` bytes. Memory use is proportional to `len`.
    ///
    /// # Errors
    /// [`PackError::Format`].
    pub fn decode(code: &[u8], len: usize) -> Result<Self, PackError> {
        let (&[width, shift, count @ ..], rest) =
            code.split_first_chunk::<6>().ok_or(PackError::Format("truncated differences"))?;
        let count = u32::from_le_bytes(count) as usize;
        let (width, steps) = match width {
            1 => (ValueWidth::One, decode_steps::<1>(rest, len, count, shift)?),
            2 => (ValueWidth::Two, decode_steps::<2>(rest, len, count, shift)?),
            4 => (ValueWidth::Four, decode_steps::<4>(rest, len, count, shift)?),
            _ => return Err(PackError::Format("unknown value width")),
        };
        Ok(Self { width, steps })
    }

    /// Returns the size of the values.
    pub fn width(&self) -> ValueWidth {
        self.width
    }

    /// Turns the base's values in `part`, which begin at byte `start` of the array, into the new values.
    ///
    /// # Panics
    /// If `part` does not consist of whole values of the array.
    pub fn apply(&self, start: usize, part: &mut [u8]) {
        assert!((start | part.len()).is_multiple_of(self.width.bytes()), "the part splits a value");
        match self.width {
            ValueWidth::One => self.apply_values::<1>(start, part.as_chunks_mut().0),
            ValueWidth::Two => self.apply_values::<2>(start / 2, part.as_chunks_mut().0),
            ValueWidth::Four => self.apply_values::<4>(start / 4, part.as_chunks_mut().0),
        }
    }

    fn apply_values<const W: usize>(&self, first: usize, values: &mut [[u8; W]]) {
        match &self.steps {
            Steps::Sparse(steps) => {
                for (position, step) in &steps[steps.partition_point(|(at, _)| (*at as usize) < first)..] {
                    let Some(value) = values.get_mut(*position as usize - first) else { break };
                    add_step(value, *step);
                }
            }
            Steps::Dense(steps) => {
                let steps = &steps.as_chunks::<W>().0[first..][..values.len()];
                values.iter_mut().zip(steps).for_each(|(value, step)| add_step(value, load(step)));
            }
        }
    }

    /// Returns the approximate memory usage.
    pub fn memory_bytes(&self) -> usize {
        match &self.steps {
            Steps::Sparse(steps) => size_of_val(&steps[..]),
            Steps::Dense(steps) => steps.len(),
        }
    }
}

fn decode_steps<const W: usize>(
    mut code: &[u8],
    len: usize,
    count: usize,
    shift: u8,
) -> Result<Steps, PackError> {
    if len > MAX_BYTES || !len.is_multiple_of(W) || count > len / W || u32::from(shift) > max_shift(W) {
        return Err(PackError::Format("the differences do not fit their array"));
    }
    let is_sparse = count < len / W;
    let gap_tokens = read_tokens(&mut code, if is_sparse { count } else { 0 })?;
    let value_tokens = read_tokens(&mut code, count)?;
    let mut bits = BitReader { bytes: code, position: 0 };
    let steps = if is_sparse {
        let mut steps = Vec::with_capacity(count);
        let mut next = 0;
        for (gap, value) in gap_tokens.into_iter().zip(value_tokens) {
            let position = bits.read_number(gap).saturating_add(next);
            if position as usize >= len / W {
                return Err(PackError::Format("a difference is beyond the end of its array"));
            }
            steps.push((position, bits.read_step::<W>(value, shift)));
            next = position + 1;
        }
        Steps::Sparse(steps)
    } else {
        let mut steps = vec![0; len];
        for (step, token) in steps.as_chunks_mut::<W>().0.iter_mut().zip(value_tokens) {
            store(step, bits.read_step::<W>(token, shift));
        }
        Steps::Dense(steps)
    };
    if bits.position.div_ceil(8) != code.len() {
        return Err(PackError::Format("the extra bits do not match their tokens"));
    }
    Ok(steps)
}

/// Takes a frame of exactly `count` tokens from the start of `code`. No tokens need no frame.
fn read_tokens(code: &mut &[u8], count: usize) -> Result<Vec<u8>, PackError> {
    const DAMAGED: PackError = PackError::Format("damaged tokens");
    thread_local! {
        static ZSTD: RefCell<Decompressor<'static>> = RefCell::default();
    }
    let mut tokens = Vec::with_capacity(count);
    if count > 0 {
        let frame_bytes = zstd_safe::find_frame_compressed_size(code).map_err(|_| DAMAGED)?;
        let frame = code.split_off(..frame_bytes).ok_or(DAMAGED)?;
        ZSTD.with_borrow_mut(|zstd| zstd.decompress_to_buffer(frame, &mut tokens)).map_err(|_| DAMAGED)?;
    }
    if tokens.len() == count { Ok(tokens) } else { Err(DAMAGED) }
}
