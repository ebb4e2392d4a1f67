//! Tiers with NEON, where a group is four registers and one lookup covers 64 entries.

use core::arch::aarch64::*;
use core::mem::transmute;

use super::backend::backend;
use super::shuffles::{COMPRESS, EXPAND};
use super::tier::{CodeTable, Group, GroupCoder};
use crate::arch::aarch64::POSITION_BITS;

backend!(Neon, target_feature(enable = "neon"));

#[inline]
#[target_feature(enable = "neon")]
fn shuffle(bytes: [u8; 8], order: [u8; 8]) -> uint8x8_t {
    vtbl1_u8(vcreate_u8(u64::from_le_bytes(bytes)), vcreate_u8(u64::from_le_bytes(order)))
}

/// Returns a vector in which byte `i` is -1 if bit `i` is set, and otherwise 0.
#[inline]
#[target_feature(enable = "neon")]
fn spread(bits: u16) -> uint8x16_t {
    vtstq_u8(vcombine_u8(vdup_n_u8(bits as u8), vdup_n_u8((bits >> 8) as u8)), POSITION_BITS)
}

/// Returns a word in which bit `i` is set if byte `i` has a bit of `selector`.
#[inline]
#[target_feature(enable = "neon")]
fn gather(parts: [uint8x16_t; 4], selector: u8) -> u64 {
    let [a, b, c, d] = parts.map(|part| vandq_u8(vtstq_u8(part, vdupq_n_u8(selector)), POSITION_BITS));
    let sums = vpaddq_u8(vpaddq_u8(a, b), vpaddq_u8(c, d));
    vgetq_lane_u64::<0>(vreinterpretq_u64_u8(vpaddq_u8(sums, sums)))
}

struct Neon;

impl GroupCoder for Neon {
    #[inline(always)]
    unsafe fn encode<const BITS: usize>(table: &CodeTable, group: &Group) -> [u64; BITS] {
        // SAFETY: the caller guarantees the instruction set. Any bytes are a valid vector.
        unsafe {
            let symbols = transmute::<Group, [uint8x16_t; 4]>(*group);
            let mut codes = [vdupq_n_u8(0); 4];
            if BITS <= 2 {
                for code in 1..1 << BITS {
                    let symbol = vdupq_n_u8(table.symbols[code]);
                    for (codes, symbols) in codes.iter_mut().zip(symbols) {
                        *codes = vbslq_u8(vceqq_u8(symbols, symbol), vdupq_n_u8(code as u8), *codes);
                    }
                }
            } else {
                for (quarter, entries) in table.codes.as_chunks().0.iter().enumerate() {
                    if table.rows >> (4 * quarter) & 0xf == 0 {
                        continue;
                    }
                    let entries = transmute::<Group, uint8x16x4_t>(*entries);
                    let first = vdupq_n_u8(64 * quarter as u8);
                    for (codes, symbols) in codes.iter_mut().zip(symbols) {
                        *codes = vqtbx4q_u8(*codes, entries, veorq_u8(symbols, first));
                    }
                }
            }
            std::array::from_fn(|bit| gather(codes, 1 << bit))
        }
    }

    #[inline(always)]
    unsafe fn compress(group: &Group, mask: u64, escapes: &mut Group) {
        let mut count = 0;
        for (symbols, mask) in group.as_chunks().0.iter().zip(mask.to_le_bytes()) {
            // SAFETY: as in `encode`.
            let packed =
                unsafe { transmute::<uint8x8_t, [u8; 8]>(shuffle(*symbols, COMPRESS[usize::from(mask)])) };
            *escapes[count..].first_chunk_mut().expect("at most 56 so far") = packed;
            count += mask.count_ones() as usize;
        }
    }

    #[inline(always)]
    unsafe fn decode<const BITS: usize>(
        symbols: &Group,
        words: [u64; BITS],
        mut mask: u64,
        escapes: &Group,
        group: &mut Group,
    ) {
        let mut count = 0;
        for (part, output) in group.as_chunks_mut().0.iter_mut().enumerate() {
            // SAFETY: as in `encode`.
            unsafe {
                let mut halves = [vdup_n_u8(0); 2];
                for half in &mut halves {
                    let packed = escapes[count..].first_chunk().expect("at most 56 so far");
                    *half = shuffle(*packed, EXPAND[usize::from(mask as u8)]);
                    count += (mask as u8).count_ones() as usize;
                    mask >>= 8;
                }
                let mut codes = vdupq_n_u8(0);
                for word in words.iter().rev() {
                    codes = vsubq_u8(vaddq_u8(codes, codes), spread((word >> (16 * part)) as u16));
                }
                let table = transmute::<Group, uint8x16x4_t>(*symbols);
                let coded = if BITS <= 4 { vqtbl1q_u8(table.0, codes) } else { vqtbl4q_u8(table, codes) };
                *output =
                    transmute::<uint8x16_t, [u8; 16]>(vorrq_u8(coded, vcombine_u8(halves[0], halves[1])));
            }
        }
    }
}
