//! A copy fused with CRC32C. The CRC instruction has a latency of three cycles and a throughput of one per
//! cycle, so three independent chains are interleaved. They are combined with tables that advance a state
//! over zeros, as in Intel's "Fast CRC Computation for iSCSI Polynomial Using CRC32 Instruction" (2011).

use core::arch::x86_64::{_MM_HINT_ET0, _MM_HINT_T0, _mm_crc32_u8, _mm_crc32_u64, _mm_prefetch};
use std::sync::OnceLock;

const WORD: usize = 8;
/// Bytes per chain and round. The shorter lengths cover most of the remainder of an Ethernet packet. Chains
/// must be close together: on uncached data, 1024 bytes took 50 % longer.
const CHAINS: [usize; 3] = [256, 128, 64];
const LINE: usize = 64;
/// Prefetch distance for source and destination. The hardware prefetcher does not follow three chains.
const PREFETCH_BYTES: usize = 768;

/// Lookup tables, one per state byte, that advance a CRC over a fixed number of zeros.
struct ShiftTable([[u32; 256]; 4]);

impl ShiftTable {
    #[target_feature(enable = "sse4.2")]
    fn of(len: usize) -> Self {
        let after =
            |state: u32| (0..len / WORD).fold(u64::from(state), |state, _| _mm_crc32_u64(state, 0)) as u32;
        let bits: [u32; 32] = std::array::from_fn(|bit| after(1 << bit));
        let state = |byte: usize, value: usize| {
            (0..8).filter(|bit| value >> bit & 1 == 1).fold(0, |state, bit| state ^ bits[8 * byte + bit])
        };
        Self(std::array::from_fn(|byte| std::array::from_fn(|value| state(byte, value))))
    }

    #[inline(always)]
    fn advance(&self, state: u64) -> u64 {
        let [a, b, c, d] = (state as u32).to_le_bytes().map(usize::from);
        u64::from(self.0[0][a] ^ self.0[1][b] ^ self.0[2][c] ^ self.0[3][d])
    }
}

/// Whether this processor has the instruction.
pub(crate) fn is_available() -> bool {
    !cfg!(miri) && is_x86_feature_detected!("sse4.2")
}

/// Copies `src` to `dst`, and returns `crc` updated with those bytes.
///
/// # Panics
/// If the lengths differ.
#[target_feature(enable = "sse4.2")]
pub(crate) fn copy(crc: u32, dst: &mut [u8], src: &[u8]) -> u32 {
    static ZEROS: OnceLock<[ShiftTable; 3]> = OnceLock::new();
    assert_eq!(dst.len(), src.len(), "dst must be as long as src");
    let zeros = ZEROS.get_or_init(|| CHAINS.map(|len| ShiftTable::of(len)));
    let mut dst = dst;
    let mut src = src;
    let mut state = u64::from(!crc);
    for (len, zeros) in CHAINS.into_iter().zip(zeros) {
        while src.len() >= 3 * len {
            let (to, dst_rest) = dst.split_at_mut(3 * len);
            let (from, src_rest) = src.split_at(3 * len);
            (dst, src) = (dst_rest, src_rest);
            let mut second = 0;
            let mut third = 0;
            let to = to.as_mut_ptr();
            let from = from.as_ptr();
            for line in (0..len).step_by(LINE) {
                for chain in 0..3 {
                    // A prefetch beyond the end is harmless.
                    _mm_prefetch::<_MM_HINT_T0>(
                        from.wrapping_add(PREFETCH_BYTES + chain * len + line).cast(),
                    );
                    _mm_prefetch::<_MM_HINT_ET0>(to.wrapping_add(PREFETCH_BYTES + chain * len + line).cast());
                }
                for at in (line..line + LINE).step_by(WORD) {
                    // SAFETY: `at + WORD` is at most `len`, and both sides have three times `len` bytes.
                    let word = |chain: usize| unsafe {
                        let word = from.add(chain * len + at).cast::<u64>().read_unaligned();
                        to.add(chain * len + at).cast::<u64>().write_unaligned(word);
                        word
                    };
                    state = _mm_crc32_u64(state, word(0));
                    second = _mm_crc32_u64(second, word(1));
                    third = _mm_crc32_u64(third, word(2));
                }
            }
            state = zeros.advance(zeros.advance(state) ^ second) ^ third;
        }
    }
    dst.copy_from_slice(src);
    update_short(!(state as u32), src)
}

/// Updates `crc` with a single chain, which is fastest for short inputs.
#[target_feature(enable = "sse4.2")]
pub(crate) fn update_short(crc: u32, bytes: &[u8]) -> u32 {
    let (words, rest) = bytes.as_chunks::<WORD>();
    let state =
        words.iter().fold(u64::from(!crc), |state, word| _mm_crc32_u64(state, u64::from_le_bytes(*word)));
    !rest.iter().fold(state as u32, |state, byte| _mm_crc32_u8(state, *byte))
}
