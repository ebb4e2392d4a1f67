//! A lossless code for arrays of floating-point numbers. It needs no knowledge of the file's format, and
//! round-trips any bytes.
//!
//! Values are split into byte planes, so that one plane holds the exponents. Trained weights use few of them.
//! Each plane is coded in *tiers*: a tier gives short fixed-length codes to the most frequent symbols, and
//! passes all others on to the next tier. Symbols that no tier has are stored as literals. The size is close
//! to that of a Huffman code, but a tier is decoded 64 symbols at a time. Tiers move whole bytes, so they do
//! not need `pdep`, which is slow on AMD before Zen 3 and missing on other architectures.
//!
//! The decoder knows the plain length. Numbers are little-endian.
//!
//! | part | content |
//! |---|---|
//! | 1 byte | width of a value: 2 or 4 bytes |
//! | 1 byte | phase: the number of bytes before the first value, less than the width |
//! | phase | these bytes |
//! | blocks | for each 128 KiB of values, or fewer at the end: one plane for each byte of a value |
//! | rest | the bytes after the last complete value |
//!
//! The upper 16 bits of a value are rotated left by one before it is split, which moves the exponent of bf16
//! and fp32 into one byte. A plane consists of the number of its tiers (1 byte, at most 16), the tiers, and
//! the literals. A tier is:
//!
//! | part | content |
//! |---|---|
//! | 1 byte | bits of a code: 1 to 6 |
//! | 2 bytes | number of escapes |
//! | 2^bits - 1 | the symbols of the codes from 1 on. Code 0 is the escape |
//! | groups | for each 64 symbols, one `u64` per bit of their codes, lowest first. Code 1 pads the last group |

#[cfg(target_arch = "x86_64")]
mod avx2;
#[cfg(target_arch = "x86_64")]
mod avx512;
mod backend;
mod layout;
#[cfg(target_arch = "aarch64")]
mod neon;
mod plan;
mod portable;
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod shuffles;
mod tier;

use self::backend::Backend;
use self::layout::BLOCK_BYTES;
pub(crate) use self::layout::Layout;
use self::plan::{MAX_TIERS, Plan};
use self::tier::{GROUP, MAX_BITS, Tier};
use crate::kernels::Kernels;

/// Encodes and decodes, and reuses its buffers.
pub(crate) struct FloatCoder {
    backend: &'static Backend,
    /// The planes of one block, at equal distances.
    planes: Vec<u8>,
    /// A second plane. Tiers alternate between the two.
    spare: Vec<u8>,
}

impl FloatCoder {
    pub(crate) fn new(kernels: Kernels) -> Self {
        Self {
            backend: select_backend(kernels),
            planes: vec![0; BLOCK_BYTES],
            spare: vec![0; BLOCK_BYTES / 2],
        }
    }

    /// Appends the code of `plain` to `coded`.
    pub(crate) fn encode(&mut self, layout: Layout, plain: &[u8], coded: &mut Vec<u8>) {
        let Layout { width, phase } = layout;
        let (head, rest) = plain.split_at(phase);
        let (values, tail) = rest.split_at(rest.len() - rest.len() % width);
        coded.extend([width as u8, phase as u8]);
        coded.extend_from_slice(head);
        for block in values.chunks(BLOCK_BYTES) {
            // SAFETY: `select_backend` has checked the processor's features.
            unsafe { (self.backend.split)(width, block, &mut self.planes) };
            for plane in self.planes.chunks_exact_mut(BLOCK_BYTES / width) {
                encode_plane(self.backend, plane, &mut self.spare, block.len() / width, coded);
            }
        }
        coded.extend_from_slice(tail);
    }

    /// Fills `plain`. Returns `None` if `coded` is malformed, or has too few or too many bytes.
    pub(crate) fn decode(&mut self, mut coded: &[u8], plain: &mut [u8]) -> Option<()> {
        let &[width @ (2 | 4), phase] = coded.split_off(..2)? else { return None };
        let width = usize::from(width);
        let phase = usize::from(phase);
        let (head, rest) = plain.split_at_mut_checked(phase).filter(|_| phase < width)?;
        let (values, tail) = rest.split_at_mut(rest.len() - rest.len() % width);
        head.copy_from_slice(coded.split_off(..phase)?);
        for block in values.chunks_mut(BLOCK_BYTES) {
            let mut planes = [&[][..]; 4];
            for (plane, buffer) in planes.iter_mut().zip(self.planes.chunks_exact_mut(BLOCK_BYTES / width)) {
                (*plane, coded) =
                    decode_plane(self.backend, coded, buffer, &mut self.spare, block.len() / width)?;
            }
            // SAFETY: `select_backend` has checked the processor's features.
            unsafe { (self.backend.join)(&planes[..width], block) };
        }
        (coded.len() == tail.len()).then(|| tail.copy_from_slice(coded))
    }
}

/// Returns the fastest backend that the level and the processor allow.
fn select_backend(kernels: Kernels) -> &'static Backend {
    match kernels.level() {
        #[cfg(target_arch = "x86_64")]
        crate::Level::Avx512 if avx512::is_available() => &avx512::BACKEND,
        #[cfg(target_arch = "x86_64")]
        crate::Level::Avx512 | crate::Level::Avx2 => &avx2::BACKEND,
        #[cfg(target_arch = "aarch64")]
        crate::Level::Neon => &neon::BACKEND,
        _ => &portable::BACKEND,
    }
}

/// Appends the code of the first `len` symbols of `input`. Overwrites both buffers.
fn encode_plane<'a>(
    backend: &Backend,
    mut input: &'a mut [u8],
    mut escapes: &'a mut [u8],
    mut len: usize,
    coded: &mut Vec<u8>,
) {
    let plan = Plan::for_plane(&input[..len]);
    coded.push(plan.tiers().count() as u8);
    for tier in plan.tiers() {
        let padded = len.next_multiple_of(GROUP);
        input[len..padded].fill(tier.symbols[0]);
        let header = coded.len();
        coded.extend([tier.bits as u8, 0, 0]);
        coded.extend_from_slice(tier.symbols);
        let start = coded.len();
        coded.resize(start + tier.code_bytes(len), 0);
        // SAFETY: `select_backend` has checked the processor's features.
        len = unsafe { (backend.encode)(tier, &input[..padded], &mut coded[start..], escapes) };
        let count = u16::try_from(len).expect("at least one of at most 2^16 symbols has a code");
        coded[header + 1..header + 3].copy_from_slice(&count.to_le_bytes());
        std::mem::swap(&mut input, &mut escapes);
    }
    coded.extend_from_slice(&input[..len]);
}

/// Decodes a plane of `len` symbols, and returns it with the remaining input.
fn decode_plane<'plane, 'coded: 'plane>(
    backend: &Backend,
    mut coded: &'coded [u8],
    buffer: &'plane mut [u8],
    spare: &mut [u8],
    len: usize,
) -> Option<(&'plane [u8], &'coded [u8])> {
    let mut tiers = [(Tier::default(), &[][..], 0); MAX_TIERS];
    let tiers = tiers.get_mut(..usize::from(*coded.split_off_first()?))?;
    let mut remaining = len;
    for entry in tiers.iter_mut() {
        let &[bits, low, high] = coded.split_off(..3)? else { return None };
        let bits = usize::from(bits);
        let escape_count = usize::from(u16::from_le_bytes([low, high]));
        if !(1..=MAX_BITS).contains(&bits) || escape_count > remaining {
            return None;
        }
        let tier = Tier { bits, symbols: coded.split_off(..(1 << bits) - 1)? };
        *entry = (tier, coded.split_off(..tier.code_bytes(remaining))?, escape_count);
        remaining = escape_count;
    }
    let literals = coded.split_off(..remaining)?;
    if tiers.is_empty() {
        return Some((literals, coded));
    }
    // The first tier is decoded last, and must write to `buffer`.
    let (mut escapes, mut output) =
        if tiers.len().is_multiple_of(2) { (&mut *buffer, spare) } else { (spare, &mut *buffer) };
    escapes[..remaining].copy_from_slice(literals);
    for &(tier, codes, escape_count) in tiers.iter().rev() {
        // SAFETY: `select_backend` has checked the processor's features.
        if unsafe { (backend.decode)(tier, codes, escapes, output) } != escape_count {
            return None;
        }
        std::mem::swap(&mut escapes, &mut output);
    }
    Some((&buffer[..len], coded))
}
