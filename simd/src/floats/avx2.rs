//! Tiers with AVX2. Escapes are moved eight symbols at a time, by byte shuffles from a table.

use core::arch::x86_64::*;
use core::mem::transmute;

use super::backend::backend;
use super::shuffles::{COMPRESS, EXPAND};
use super::tier::{CodeTable, Group, GroupCoder};

backend!(Avx2, target_feature(enable = "avx2,popcnt"));

#[inline]
#[target_feature(enable = "avx2")]
fn shuffle(bytes: [u8; 8], order: [u8; 8]) -> __m128i {
    _mm_shuffle_epi8(
        _mm_cvtsi64_si128(i64::from_le_bytes(bytes)),
        _mm_cvtsi64_si128(i64::from_le_bytes(order)),
    )
}

/// Looks up the indices that fall into one row of 16 entries. The others give zero.
#[inline]
#[target_feature(enable = "avx2")]
fn look_up(table: &[u8], row: usize, indices: __m256i) -> __m256i {
    // SAFETY: any bytes are a valid vector.
    let entries = unsafe { transmute::<[u8; 16], __m128i>(table.as_chunks().0[row]) };
    let in_row = _mm256_xor_si256(indices, _mm256_set1_epi8((row << 4) as i8));
    _mm256_shuffle_epi8(
        _mm256_broadcastsi128_si256(entries),
        _mm256_adds_epu8(in_row, _mm256_set1_epi8(0x70)),
    )
}

/// Returns a vector in which byte `i` is -1 if bit `i` is set, and otherwise 0.
#[inline]
#[target_feature(enable = "avx2")]
fn spread(bits: u32) -> __m256i {
    const ONES: i64 = 0x0101_0101_0101_0101;
    let bytes =
        _mm256_shuffle_epi8(_mm256_set1_epi32(bits as i32), _mm256_setr_epi64x(0, ONES, 2 * ONES, 3 * ONES));
    let selectors = _mm256_set1_epi64x(0x8040_2010_0804_0201_u64 as i64);
    _mm256_cmpeq_epi8(_mm256_and_si256(bytes, selectors), selectors)
}

/// Collects the highest bit of each byte.
#[inline]
#[target_feature(enable = "avx2")]
fn high_bits(lower: __m256i, upper: __m256i) -> u64 {
    u64::from(_mm256_movemask_epi8(lower) as u32) | u64::from(_mm256_movemask_epi8(upper) as u32) << 32
}

struct Avx2;

impl GroupCoder for Avx2 {
    #[inline(always)]
    unsafe fn encode<const BITS: usize>(table: &CodeTable, group: &Group) -> [u64; BITS] {
        let mut words = [0; BITS];
        // SAFETY: the caller guarantees the instruction set. Any bytes are a valid vector.
        unsafe {
            let [lower, upper] = transmute::<Group, [__m256i; 2]>(*group);
            if BITS <= 2 {
                // Three comparisons are faster than a lookup.
                for (code, &symbol) in table.symbols[..1 << BITS].iter().enumerate().skip(1) {
                    let symbol = _mm256_set1_epi8(symbol as i8);
                    let equal = high_bits(_mm256_cmpeq_epi8(lower, symbol), _mm256_cmpeq_epi8(upper, symbol));
                    for (bit, word) in words.iter_mut().enumerate() {
                        *word |= if code >> bit & 1 == 1 { equal } else { 0 };
                    }
                }
                return words;
            }
            let mut rows = table.rows;
            let mut codes = [_mm256_setzero_si256(); 2];
            while rows != 0 {
                let row = rows.trailing_zeros() as usize;
                codes[0] = _mm256_or_si256(codes[0], look_up(&table.codes, row, lower));
                codes[1] = _mm256_or_si256(codes[1], look_up(&table.codes, row, upper));
                rows &= rows - 1;
            }
            for (bit, word) in words.iter_mut().enumerate() {
                let shift = _mm_cvtsi32_si128(7 - bit as i32);
                *word = high_bits(_mm256_sll_epi16(codes[0], shift), _mm256_sll_epi16(codes[1], shift));
            }
        }
        words
    }

    #[inline(always)]
    unsafe fn compress(group: &Group, mask: u64, escapes: &mut Group) {
        let mut count = 0;
        for (part, symbols) in group.as_chunks().0.iter().enumerate() {
            let mask = (mask >> (8 * part)) as u8;
            // SAFETY: the caller guarantees the instruction set.
            let packed = unsafe { _mm_cvtsi128_si64(shuffle(*symbols, COMPRESS[usize::from(mask)])) };
            *escapes[count..].first_chunk_mut().expect("at most 56 so far") = packed.to_le_bytes();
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
        for (half, output) in group.as_chunks_mut().0.iter_mut().enumerate() {
            // SAFETY: as in `encode`.
            unsafe {
                let mut parts = [_mm_setzero_si128(); 4];
                for part in &mut parts {
                    let packed = escapes[count..].first_chunk().expect("at most 56 so far");
                    *part = shuffle(*packed, EXPAND[usize::from(mask as u8)]);
                    count += (mask as u8).count_ones() as usize;
                    mask >>= 8;
                }
                let [a, b, c, d] = parts;
                let mut all = _mm256_setr_m128i(_mm_unpacklo_epi64(a, b), _mm_unpacklo_epi64(c, d));
                let mut codes = _mm256_setzero_si256();
                for word in words.iter().rev() {
                    codes =
                        _mm256_sub_epi8(_mm256_add_epi8(codes, codes), spread((word >> (32 * half)) as u32));
                }
                for row in 0..(1usize << BITS).div_ceil(16) {
                    all = _mm256_or_si256(all, look_up(symbols, row, codes));
                }
                *output = transmute::<__m256i, [u8; 32]>(all);
            }
        }
    }
}
