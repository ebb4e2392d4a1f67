//! Scans: zeros, runs of zeros, first and last difference.

use crate::vector::Vector;

/// Returns the number of leading zero bytes.
#[inline(always)]
pub(crate) unsafe fn leading_zeros<V: Vector>(bytes: &[u8]) -> usize {
    let start = bytes.as_ptr();
    let len = bytes.len();
    let mut at = 0;
    // SAFETY: every load is within `bytes`, by the conditions of the loops; the caller guarantees the CPU
    // features.
    unsafe {
        while at + 4 * V::BYTES <= len {
            let from = start.add(at);
            let low = V::load(from).or(V::load(from.add(V::BYTES)));
            let high = V::load(from.add(2 * V::BYTES)).or(V::load(from.add(3 * V::BYTES)));
            if !low.or(high).is_zero() {
                break;
            }
            at += 4 * V::BYTES;
        }
        while at + V::BYTES <= len {
            let nonzero_mask = V::load(start.add(at)).nonzero_bytes();
            if nonzero_mask != 0 {
                return at + nonzero_mask.trailing_zeros() as usize;
            }
            at += V::BYTES;
        }
    }
    bytes[at..].iter().position(|&byte| byte != 0).map_or(len, |offset| at + offset)
}

/// Returns the first index at which two slices of equal length differ, or their length if they are equal.
#[inline(always)]
pub(crate) unsafe fn first_difference<V: Vector>(a: &[u8], b: &[u8]) -> usize {
    let len = a.len();
    let pa = a.as_ptr();
    let pb = b.as_ptr();
    let mut at = 0;
    // SAFETY: every load is within both slices, which have equal length (checked by the public function).
    unsafe {
        while at + V::BYTES <= len {
            let nonzero_mask = V::load(pa.add(at)).xor(V::load(pb.add(at))).nonzero_bytes();
            if nonzero_mask != 0 {
                return at + nonzero_mask.trailing_zeros() as usize;
            }
            at += V::BYTES;
        }
    }
    (at..len).find(|&index| a[index] != b[index]).unwrap_or(len)
}

/// Returns the index after the last difference of two slices of equal length, or 0 if they are equal.
#[inline(always)]
pub(crate) unsafe fn end_of_differences<V: Vector>(a: &[u8], b: &[u8]) -> usize {
    let pa = a.as_ptr();
    let pb = b.as_ptr();
    let mut end = a.len();
    // SAFETY: every load is within both slices, which have equal length (checked by the public function).
    unsafe {
        while end >= V::BYTES {
            let from = end - V::BYTES;
            let nonzero_mask = V::load(pa.add(from)).xor(V::load(pb.add(from))).nonzero_bytes();
            if nonzero_mask != 0 {
                return from + 64 - nonzero_mask.leading_zeros() as usize;
            }
            end = from;
        }
    }
    (0..end).rev().find(|&index| a[index] != b[index]).map_or(0, |index| index + 1)
}

/// See [`crate::Kernels::find_zero_run`].
#[inline(always)]
pub(crate) unsafe fn find_zero_run<V: Vector>(bytes: &[u8], run: usize) -> usize {
    let start = bytes.as_ptr();
    let len = bytes.len();
    // `zeros` is the length of the run of zeros that ends at `at`.
    let mut at = 0;
    let mut zeros = 0;
    // SAFETY: every load is within `bytes`, by the condition of the loop.
    unsafe {
        while at + V::BYTES <= len {
            let nonzero_mask = V::load(start.add(at)).nonzero_bytes();
            let first = (nonzero_mask.trailing_zeros() as usize).min(V::BYTES);
            if zeros + first >= run {
                return at - zeros;
            }
            if nonzero_mask == 0 {
                zeros += V::BYTES;
            } else {
                if run <= V::BYTES
                    && let Some(within) =
                        run_of_zeros(nonzero_mask | u64::MAX.checked_shl(V::BYTES as u32).unwrap_or(0), run)
                {
                    return at + within;
                }
                zeros = nonzero_mask.leading_zeros() as usize - (64 - V::BYTES);
            }
            at += V::BYTES;
        }
    }
    while at < len {
        zeros = if bytes[at] == 0 { zeros + 1 } else { 0 };
        at += 1;
        if zeros >= run {
            break;
        }
    }
    at - zeros
}

/// Finds the first run of `run` clear bits, in O(log `run`) steps.
#[inline(always)]
fn run_of_zeros(nonzero_mask: u64, run: usize) -> Option<usize> {
    let mut run_starts = !nonzero_mask;
    let mut run_len = 1;
    while run_len < run {
        let offset = run_len.min(run - run_len);
        run_starts &= run_starts >> offset;
        run_len += offset;
    }
    (run_starts != 0).then(|| run_starts.trailing_zeros() as usize)
}

/// Counts the positions at which two slices of equal length match.
#[inline(always)]
pub(crate) unsafe fn equal_bytes<V: Vector>(a: &[u8], b: &[u8]) -> usize {
    let pa = a.as_ptr();
    let pb = b.as_ptr();
    let mut at = 0;
    let mut differ = 0;
    // SAFETY: every load is within both slices, which have equal length (checked by the public function).
    unsafe {
        while at + V::BYTES <= a.len() {
            differ += V::load(pa.add(at)).xor(V::load(pb.add(at))).nonzero_bytes().count_ones() as usize;
            at += V::BYTES;
        }
    }
    a.len() - differ - a[at..].iter().zip(&b[at..]).filter(|(a, b)| a != b).count()
}
