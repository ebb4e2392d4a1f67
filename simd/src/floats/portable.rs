//! Tiers for any processor, with eight symbols in a `u64`.

use super::backend::backend;
use super::tier::{CodeTable, GROUP, Group, GroupCoder};

backend!(Portable, inline(never));

/// The lowest bit of each byte.
const LOW_BITS: u64 = 0x0101_0101_0101_0101;
/// A factor that collects these bits in the highest byte.
const GATHER: u64 = 0x0102_0408_1020_4080;

/// For each byte, a word with its bit `i` as byte `i`.
static SPREAD: [u64; 256] = {
    let mut table = [0; 256];
    let mut byte = 1;
    while byte < 256 {
        table[byte] = table[byte >> 1] << 8 | (byte & 1) as u64;
        byte += 1;
    }
    table
};

struct Portable;

impl GroupCoder for Portable {
    #[inline(always)]
    unsafe fn encode<const BITS: usize>(table: &CodeTable, group: &Group) -> [u64; BITS] {
        let mut words = [0; BITS];
        for symbols in group.as_chunks::<8>().0.iter().rev() {
            let codes = symbols
                .iter()
                .rfold(0, |codes, symbol| codes << 8 | u64::from(table.codes[usize::from(*symbol)]));
            for (bit, word) in words.iter_mut().enumerate() {
                *word = *word << 8 | (codes >> bit & LOW_BITS).wrapping_mul(GATHER) >> 56;
            }
        }
        words
    }

    #[inline(always)]
    unsafe fn compress(group: &Group, mut mask: u64, escapes: &mut Group) {
        for escape in &mut escapes[..mask.count_ones() as usize] {
            *escape = group[mask.trailing_zeros() as usize % GROUP];
            mask &= mask.wrapping_sub(1);
        }
    }

    #[inline(always)]
    unsafe fn decode<const BITS: usize>(
        symbols: &Group,
        mut words: [u64; BITS],
        mut mask: u64,
        escapes: &Group,
        group: &mut Group,
    ) {
        for output in group.as_chunks_mut::<8>().0 {
            let bits = words.map(|word| SPREAD[usize::from(word as u8)]);
            words = words.map(|word| word >> 8);
            let select = |bytes: u64, code: usize| bytes.wrapping_mul(u64::from(symbols[code]));
            *output = match bits[..] {
                [_] => [symbols[1]; 8],
                [low, high] => {
                    (select(low & !high, 1) | select(high & !low, 2) | select(low & high, 3)).to_le_bytes()
                }
                _ => {
                    let codes = bits.iter().rfold(0u64, |codes, bit| codes << 1 | bit);
                    codes.to_le_bytes().map(|code| symbols[usize::from(code) % GROUP])
                }
            };
        }
        for escape in &escapes[..mask.count_ones() as usize] {
            group[mask.trailing_zeros() as usize % GROUP] = *escape;
            mask &= mask.wrapping_sub(1);
        }
    }
}
