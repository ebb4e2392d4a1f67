//! Adler-32 and Fletcher-32.

use crate::vector::Vector;

const ADLER: u64 = 65_521;
/// Block size for which the Adler sums fit in 32-bit lanes: a multiple of each vector size, below zlib's
/// 5552.
const ADLER_BLOCK: usize = 4096;
const FLETCHER: u64 = 65_535;
/// Steps after which the second sums must be reduced: 65535 * 300 * 301 / 2 < 2^32.
const FLETCHER_STEPS: usize = 300;

/// The 32-bit lanes of a vector.
///
/// # Safety
/// See [`Vector`].
#[inline(always)]
unsafe fn lanes<V: Vector>(vector: V) -> impl Iterator<Item = u64> {
    let mut bytes = [0; 64];
    // SAFETY: no vector is longer than 64 bytes.
    unsafe { vector.store(bytes.as_mut_ptr()) };
    (0..V::BYTES / 4).map(move |lane| {
        let lane = bytes[lane * 4..lane * 4 + 4].try_into().expect("four bytes");
        u64::from(u32::from_le_bytes(lane))
    })
}

/// Updates an Adler-32 (RFC 1950). The initial `state` is 1.
#[inline(always)]
pub(crate) unsafe fn adler32<V: Vector>(state: u32, bytes: &[u8]) -> u32 {
    let mut a = u64::from(state & 0xffff);
    let mut b = u64::from(state >> 16);
    let aligned_len = bytes.len() / V::BYTES * V::BYTES;
    let (vectors, rest) = bytes.split_at(aligned_len);
    for block in vectors.chunks(ADLER_BLOCK) {
        // In a block of n bytes, byte i counts n - i times in the second sum: 4, 3, 2 or 1 by its position in
        // its lane, plus the number of bytes after the lane.
        // SAFETY: every load is a full vector of `block`, and the caller guarantees the CPU features.
        unsafe {
            let mut sums = V::zero();
            let mut prefix_sums = V::zero();
            let mut weighted = V::zero();
            for vector in block.chunks_exact(V::BYTES) {
                let vector = V::load(vector.as_ptr());
                prefix_sums = prefix_sums.add32(sums);
                sums = sums.add32(vector.sum4());
                weighted = weighted.add32(vector.weighted_sum4());
            }
            b += a * block.len() as u64;
            for (lane, ((sum, prefix_sums), weighted)) in
                lanes(sums).zip(lanes(prefix_sums)).zip(lanes(weighted)).enumerate()
            {
                a += sum;
                let trailing_bytes = (V::BYTES - 4 * (lane + 1)) as u64;
                b += prefix_sums * V::BYTES as u64 + weighted + sum * trailing_bytes;
            }
        }
        a %= ADLER;
        b %= ADLER;
    }
    for &byte in rest {
        a += u64::from(byte);
        b += a;
    }
    (((b % ADLER) << 16) | (a % ADLER)) as u32
}

/// Updates a Fletcher-32 over little-endian 16-bit words. An odd last byte is zero-extended.
#[inline(always)]
pub(crate) unsafe fn fletcher32<V: Vector>(state: u32, bytes: &[u8]) -> u32 {
    let mut a = u64::from(state & 0xffff);
    let mut b = u64::from(state >> 16);
    let words = V::BYTES / 2;
    let aligned_len = bytes.len() / V::BYTES * V::BYTES;
    let (vectors, rest) = bytes.split_at(aligned_len);
    for block in vectors.chunks(FLETCHER_STEPS * V::BYTES) {
        // SAFETY: every load is a whole vector of `block`; the caller guarantees the CPU features.
        unsafe {
            let zero = V::zero();
            let mut even = zero;
            let mut even_second_sum = zero;
            let mut odd = zero;
            let mut odd_second_sum = zero;
            for vector in block.chunks_exact(V::BYTES) {
                let vector = V::load(vector.as_ptr());
                even = even.add32(vector.even16());
                even_second_sum = even_second_sum.add32(even);
                odd = odd.add32(vector.odd16());
                odd_second_sum = odd_second_sum.add32(odd);
            }
            b += a * (block.len() / 2) as u64;
            // Word p of vector s (of n) counts (n - s) * words - p times. A lane's second sum contains it n -
            // s times.
            for (lane, (sum, second_sum)) in lanes(even).zip(lanes(even_second_sum)).enumerate() {
                a += sum;
                b += second_sum * words as u64 - sum * (2 * lane as u64);
            }
            for (lane, (sum, second_sum)) in lanes(odd).zip(lanes(odd_second_sum)).enumerate() {
                a += sum;
                b += second_sum * words as u64 - sum * (2 * lane as u64 + 1);
            }
        }
        a %= FLETCHER;
        b %= FLETCHER;
    }
    for pair in rest.chunks(2) {
        a += u64::from(pair[0]) | u64::from(pair.get(1).copied().unwrap_or(0)) << 8;
        b += a;
    }
    (((b % FLETCHER) << 16) | (a % FLETCHER)) as u32
}
