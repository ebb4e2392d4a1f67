//! Tiers with AVX-512 VBMI2, where a group is one register.

use core::arch::x86_64::*;
use core::mem::transmute;

use super::backend::backend;
use super::tier::{CodeTable, Group, GroupCoder};

backend!(Avx512, target_feature(enable = "avx512f,avx512bw,avx512vl,avx512vbmi,avx512vbmi2,popcnt"));

/// Whether a processor with AVX-512 also has the byte permutations. Skylake and Cascade Lake do not.
pub(super) fn is_available() -> bool {
    is_x86_feature_detected!("avx512vbmi") && is_x86_feature_detected!("avx512vbmi2")
}

struct Avx512;

impl GroupCoder for Avx512 {
    #[inline(always)]
    unsafe fn encode<const BITS: usize>(table: &CodeTable, group: &Group) -> [u64; BITS] {
        // SAFETY: the caller guarantees the instruction set. Any bytes are a valid vector.
        unsafe {
            let symbols = transmute::<Group, __m512i>(*group);
            let [a, b, c, d] = transmute::<[u8; 256], [__m512i; 4]>(table.codes);
            let lower = _mm512_permutex2var_epi8(a, symbols, b);
            let upper = _mm512_permutex2var_epi8(c, symbols, d);
            let codes = _mm512_mask_blend_epi8(_mm512_movepi8_mask(symbols), lower, upper);
            let mut words = [0; BITS];
            for (bit, word) in words.iter_mut().enumerate() {
                *word = _mm512_test_epi8_mask(codes, _mm512_set1_epi8(1 << bit));
            }
            words
        }
    }

    #[inline(always)]
    unsafe fn compress(group: &Group, mask: u64, escapes: &mut Group) {
        // SAFETY: as in `encode`.
        unsafe {
            let symbols = transmute::<Group, __m512i>(*group);
            // The form of the instruction that writes to memory is slow on Zen 4.
            *escapes = transmute::<__m512i, Group>(_mm512_mask_compress_epi8(symbols, mask, symbols));
        }
    }

    #[inline(always)]
    unsafe fn decode<const BITS: usize>(
        symbols: &Group,
        words: [u64; BITS],
        mask: u64,
        escapes: &Group,
        group: &mut Group,
    ) {
        // SAFETY: as in `encode`.
        unsafe {
            let mut codes = _mm512_setzero_si512();
            for (bit, word) in words.iter().enumerate() {
                codes = _mm512_mask_add_epi8(codes, *word, codes, _mm512_set1_epi8(1 << bit));
            }
            let coded = _mm512_permutexvar_epi8(codes, transmute::<Group, __m512i>(*symbols));
            let all = _mm512_mask_expand_epi8(coded, mask, transmute::<Group, __m512i>(*escapes));
            *group = transmute::<__m512i, Group>(all);
        }
    }
}
