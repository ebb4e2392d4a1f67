//! XOR and copy kernels, and bitmaps of the cache lines or pages in which two buffers differ.

use crate::vector::Vector;

/// The cache line size. One word of a line bitmap covers 64 lines, which is a 4 KiB page.
pub(crate) const LINE_BYTES: usize = 64;
pub(crate) const PAGE_BYTES: usize = 4096;
/// Prefetch distance for buffers larger than the caches.
const PREFETCH_BYTES: usize = 1024;
/// Prefetch distance for read-only comparisons.
const SCAN_PREFETCH_BYTES: usize = 512;

/// `dst = a ^ b` for `len` bytes; `dst` may be `a`, but must not overlap `a` or `b` in another way.
///
/// # Safety
/// `a` and `b` readable, `dst` writable for `len` bytes. See also [`Vector`].
#[inline(always)]
unsafe fn xor_raw<V: Vector>(dst: *mut u8, a: *const u8, b: *const u8, len: usize) {
    // SAFETY: all accesses are below `len`, by the conditions of the loops.
    unsafe {
        if len < V::BYTES {
            for at in 0..len {
                dst.add(at).write(a.add(at).read() ^ b.add(at).read());
            }
            return;
        }
        // Compute the overlapping last vector first, because `dst` may alias `a`.
        let end = len - V::BYTES;
        let last = V::load(a.add(end)).xor(V::load(b.add(end)));
        let mut at = 0;
        while at + 4 * V::BYTES <= len {
            let x0 = V::load(a.add(at)).xor(V::load(b.add(at)));
            let x1 = V::load(a.add(at + V::BYTES)).xor(V::load(b.add(at + V::BYTES)));
            let x2 = V::load(a.add(at + 2 * V::BYTES)).xor(V::load(b.add(at + 2 * V::BYTES)));
            let x3 = V::load(a.add(at + 3 * V::BYTES)).xor(V::load(b.add(at + 3 * V::BYTES)));
            x0.store(dst.add(at));
            x1.store(dst.add(at + V::BYTES));
            x2.store(dst.add(at + 2 * V::BYTES));
            x3.store(dst.add(at + 3 * V::BYTES));
            at += 4 * V::BYTES;
        }
        while at < end {
            V::load(a.add(at)).xor(V::load(b.add(at))).store(dst.add(at));
            at += V::BYTES;
        }
        last.store(dst.add(end));
    }
}

/// Passes the XOR of one line to `put`, and returns whether it is non-zero.
///
/// # Safety
/// A line at `a` and `b` must be readable; `put` gets offsets below a line. See also [`Vector`].
#[inline(always)]
unsafe fn line<V: Vector>(a: *const u8, b: *const u8, mut put: impl FnMut(usize, V)) -> bool {
    // SAFETY: all accesses are within the line.
    unsafe {
        let mut any = V::zero();
        let mut at = 0;
        while at < LINE_BYTES {
            let x = V::load(a.add(at)).xor(V::load(b.add(at)));
            put(at, x);
            any = any.or(x);
            at += V::BYTES;
        }
        !any.is_zero()
    }
}

/// Walks over whole lines in pages and writes a bitmap word for each page; `put` gets (offset, vector).
///
/// # Safety
/// `len` bytes at `a` and `b` readable, `words` long enough. See also [`Vector`].
#[inline(always)]
unsafe fn lines_raw<V: Vector>(
    a: *const u8,
    b: *const u8,
    len: usize,
    words: &mut [u64],
    use_prefetch: bool,
    mut put: impl FnMut(usize, V),
) {
    for (page, word) in words.iter_mut().enumerate() {
        let start = page * PAGE_BYTES;
        let lines = (len - start).min(PAGE_BYTES) / LINE_BYTES;
        let mut bits = 0;
        for index in 0..lines {
            let at = start + index * LINE_BYTES;
            // SAFETY: the line ends at or before `len`; a prefetch may point anywhere.
            let set = unsafe {
                if use_prefetch {
                    V::prefetch(a.wrapping_add(at + PREFETCH_BYTES));
                    V::prefetch(b.wrapping_add(at + PREFETCH_BYTES));
                }
                line::<V>(a.add(at), b.add(at), |offset, x| put(at + offset, x))
            };
            bits |= u64::from(set) << index;
        }
        *word = bits;
    }
}

/// Splits `len` into the bytes of full lines and the remainder.
fn split_at_full_lines(len: usize) -> (usize, usize) {
    (len / LINE_BYTES * LINE_BYTES, len % LINE_BYTES)
}

/// `dst = a ^ b`; all of equal length.
#[inline(always)]
pub(crate) unsafe fn xor_into<V: Vector>(dst: &mut [u8], a: &[u8], b: &[u8]) {
    // SAFETY: three slices of equal length (checked by the public function); `dst` is borrowed mutably, so it
    // overlaps none.
    unsafe { xor_raw::<V>(dst.as_mut_ptr(), a.as_ptr(), b.as_ptr(), dst.len()) }
}

/// `dst ^= b`; both of equal length.
#[inline(always)]
pub(crate) unsafe fn xor_in_place<V: Vector>(dst: &mut [u8], b: &[u8]) {
    let to = dst.as_mut_ptr();
    // SAFETY: two slices of equal length (checked by the public function); source and target are the same,
    // which is allowed.
    unsafe { xor_raw::<V>(to, to, b.as_ptr(), b.len()) }
}

/// Like [`xor_into`] with non-temporal stores, for buffers larger than the caches.
#[inline(always)]
pub(crate) unsafe fn xor_stream<V: Vector>(dst: &mut [u8], a: &[u8], b: &[u8]) {
    let head_len = dst.as_ptr().align_offset(LINE_BYTES).min(dst.len());
    let (aligned_len, rest) = split_at_full_lines(dst.len() - head_len);
    let pd = dst.as_mut_ptr();
    let pa = a.as_ptr();
    let pb = b.as_ptr();
    // SAFETY: three slices of equal length (checked by the public function); `pd + head_len` is aligned to a
    // line, which is a multiple of every vector.
    unsafe {
        xor_raw::<V>(pd, pa, pb, head_len);
        let mut at = head_len;
        while at < head_len + aligned_len {
            V::prefetch(pa.wrapping_add(at + PREFETCH_BYTES));
            V::prefetch(pb.wrapping_add(at + PREFETCH_BYTES));
            line::<V>(pa.add(at), pb.add(at), |offset, x| x.stream(pd.add(at + offset)));
            at += LINE_BYTES;
        }
        V::fence();
        xor_raw::<V>(pd.add(at), pa.add(at), pb.add(at), rest);
    }
}

/// Copies with vector instructions. See [`crate::Kernels::copy`] for the reason.
#[inline(always)]
pub(crate) unsafe fn copy_into<V: Vector>(dst: &mut [u8], src: &[u8]) {
    let to = dst.as_mut_ptr();
    let from = src.as_ptr();
    let mut at = 0;
    // SAFETY: two slices of equal length (checked by the public function); all accesses are below it, by the
    // condition of the loop.
    unsafe {
        while at + 4 * V::BYTES <= dst.len() {
            let x0 = V::load(from.add(at));
            let x1 = V::load(from.add(at + V::BYTES));
            let x2 = V::load(from.add(at + 2 * V::BYTES));
            let x3 = V::load(from.add(at + 3 * V::BYTES));
            x0.store(to.add(at));
            x1.store(to.add(at + V::BYTES));
            x2.store(to.add(at + 2 * V::BYTES));
            x3.store(to.add(at + 3 * V::BYTES));
            at += 4 * V::BYTES;
        }
    }
    dst[at..].copy_from_slice(&src[at..]);
}

/// Copies with non-temporal stores. The source is expected to be cached.
#[inline(always)]
pub(crate) unsafe fn copy_stream<V: Vector>(dst: &mut [u8], src: &[u8]) {
    let head_len = dst.as_ptr().align_offset(LINE_BYTES).min(dst.len());
    let (aligned_len, _) = split_at_full_lines(dst.len() - head_len);
    let to = dst.as_mut_ptr();
    let from = src.as_ptr();
    let mut at = head_len;
    // SAFETY: two slices of equal length (checked by the public function); `to + head_len` is aligned to a
    // line, which is a multiple of every vector.
    unsafe {
        while at < head_len + aligned_len {
            V::load(from.add(at)).stream(to.add(at));
            at += V::BYTES;
        }
        V::fence();
    }
    dst[..head_len].copy_from_slice(&src[..head_len]);
    dst[at..].copy_from_slice(&src[at..]);
}

/// Sets bit `bit` if the partial last line differs. Does nothing for an empty line.
#[inline(always)]
unsafe fn mark_partial_line<V: Vector>(a: &[u8], b: &[u8], bit: usize, words: &mut [u64]) {
    if !a.is_empty() {
        // SAFETY: both slices have equal length; the caller guarantees the CPU features.
        let same = unsafe { crate::scan::first_difference::<V>(a, b) } == a.len();
        let before = if bit.is_multiple_of(64) { 0 } else { words[bit / 64] };
        words[bit / 64] = before | u64::from(!same) << (bit % 64);
    }
}

/// Sets the bit of every 64-byte line in which `a` and `b` differ, and clears the others.
#[inline(always)]
pub(crate) unsafe fn differing_lines<V: Vector>(a: &[u8], b: &[u8], words: &mut [u64]) {
    let (aligned_len, _) = split_at_full_lines(a.len());
    let full = &mut words[..aligned_len.div_ceil(PAGE_BYTES)];
    // SAFETY: slices of equal length, and enough words (checked by the public function).
    unsafe {
        lines_raw::<V>(a.as_ptr(), b.as_ptr(), aligned_len, full, true, |_, _| {});
        mark_partial_line::<V>(&a[aligned_len..], &b[aligned_len..], aligned_len / LINE_BYTES, words);
    }
}

/// [`xor_into`] and [`differing_lines`] in one pass.
#[inline(always)]
pub(crate) unsafe fn xor_into_lines<V: Vector>(dst: &mut [u8], a: &[u8], b: &[u8], words: &mut [u64]) {
    let (aligned_len, rest) = split_at_full_lines(a.len());
    let full = &mut words[..aligned_len.div_ceil(PAGE_BYTES)];
    let to = dst.as_mut_ptr();
    // SAFETY: slices of equal length, and enough words (checked by the public function).
    unsafe {
        lines_raw::<V>(a.as_ptr(), b.as_ptr(), aligned_len, full, false, |at, x| x.store(to.add(at)));
        xor_raw::<V>(to.add(aligned_len), a.as_ptr().add(aligned_len), b.as_ptr().add(aligned_len), rest);
        mark_partial_line::<V>(&a[aligned_len..], &b[aligned_len..], aligned_len / LINE_BYTES, words);
    }
}

/// [`xor_stream`] and [`differing_lines`] in one pass. `dst` must be aligned to a line.
#[inline(always)]
pub(crate) unsafe fn xor_stream_lines<V: Vector>(dst: &mut [u8], a: &[u8], b: &[u8], words: &mut [u64]) {
    let (aligned_len, rest) = split_at_full_lines(a.len());
    let full = &mut words[..aligned_len.div_ceil(PAGE_BYTES)];
    let to = dst.as_mut_ptr();
    // SAFETY: slices of equal length, enough words and an aligned `dst` (checked by the public function).
    unsafe {
        lines_raw::<V>(a.as_ptr(), b.as_ptr(), aligned_len, full, true, |at, x| x.stream(to.add(at)));
        V::fence();
        xor_raw::<V>(to.add(aligned_len), a.as_ptr().add(aligned_len), b.as_ptr().add(aligned_len), rest);
        mark_partial_line::<V>(&a[aligned_len..], &b[aligned_len..], aligned_len / LINE_BYTES, words);
    }
}

/// [`xor_in_place`] and [`differing_lines`] in one pass.
#[inline(always)]
pub(crate) unsafe fn xor_in_place_lines<V: Vector>(dst: &mut [u8], b: &[u8], words: &mut [u64]) {
    let (aligned_len, _) = split_at_full_lines(b.len());
    let full = &mut words[..aligned_len.div_ceil(PAGE_BYTES)];
    let to = dst.as_mut_ptr();
    // SAFETY: slices of equal length, and enough words (checked by the public function). Each vector is read
    // before it is written.
    unsafe {
        lines_raw::<V>(to, b.as_ptr(), aligned_len, full, false, |at, x| x.store(to.add(at)));
        mark_partial_line::<V>(&dst[aligned_len..], &b[aligned_len..], aligned_len / LINE_BYTES, words);
        xor_in_place::<V>(&mut dst[aligned_len..], &b[aligned_len..]);
    }
}

/// Sets the bit of every 4 KiB page in which `a` and `b` differ, and clears the others; returns their number.
#[inline(always)]
pub(crate) unsafe fn differing_pages<V: Vector>(a: &[u8], b: &[u8], words: &mut [u64]) -> usize {
    let mut count = 0;
    words.fill(0);
    for (page, (page_a, page_b)) in a.chunks(PAGE_BYTES).zip(b.chunks(PAGE_BYTES)).enumerate() {
        // SAFETY: chunks of equal length.
        let differ = unsafe { page_differs::<V>(page_a, page_b) };
        words[page / 64] |= u64::from(differ) << (page % 64);
        count += usize::from(differ);
    }
    count
}

/// # Safety
/// Slices of equal length. See also [`Vector`].
#[inline(always)]
unsafe fn page_differs<V: Vector>(a: &[u8], b: &[u8]) -> bool {
    let pa = a.as_ptr();
    let pb = b.as_ptr();
    let len = a.len();
    let mut at = 0;
    // SAFETY: all accesses are below `len`, by the condition of the loop.
    unsafe {
        while at + 4 * V::BYTES <= len {
            for line in (at..at + 4 * V::BYTES).step_by(LINE_BYTES) {
                V::prefetch(pa.wrapping_add(line + SCAN_PREFETCH_BYTES));
                V::prefetch(pb.wrapping_add(line + SCAN_PREFETCH_BYTES));
            }
            let x = |step: usize| {
                V::load(pa.add(at + step * V::BYTES)).xor(V::load(pb.add(at + step * V::BYTES)))
            };
            if !x(0).or(x(1)).or(x(2).or(x(3))).is_zero() {
                return true;
            }
            at += 4 * V::BYTES;
        }
        crate::scan::first_difference::<V>(&a[at..], &b[at..]) < len - at
    }
}
