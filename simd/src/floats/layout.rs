//! Finds the values in a piece, and converts between values and byte planes.

use super::plan::{Histogram, Plan};

/// Plain bytes of a block. Its planes stay in the L2 cache, and its tiers adapt to the scale of a tensor.
pub(super) const BLOCK_BYTES: usize = 128 << 10;

/// The detection samples this many runs of words.
const RUNS: usize = 128;
const RUN_WORDS: usize = 8;
/// Advantage in bits per byte from which a width of 4 is more than sampling noise.
const WIDE_MARGIN_BITS: f32 = 0.1;

/// The position of the values in a piece.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Layout {
    /// Bytes of a value: 2 or 4. Values of one byte are coded in pairs.
    pub(super) width: usize,
    /// Offset of the first value.
    pub(super) phase: usize,
}

impl Layout {
    /// Returns the layout that codes a sample of `plain` best, and its expected ratio of coded to plain size.
    /// Returns `None` if `plain` is shorter than the sample.
    pub(crate) fn detect(plain: &[u8]) -> Option<(Self, f32)> {
        let step = plain.len().checked_sub(1)? / RUNS / 4 * 4;
        if step < 4 * RUN_WORDS {
            return None;
        }
        // For each offset in a word: the byte itself, and both bytes of the rotated pair that starts there.
        let mut histograms: [[Histogram; 3]; 4] = [[[0; 256]; 3]; 4];
        for run in 0..RUNS {
            for (offset, pair) in plain[run * step..][..=4 * RUN_WORDS].windows(2).enumerate() {
                let [mantissa, exponent] = rotate([pair[0], pair[1]]);
                for (histogram, symbol) in
                    histograms[offset % 4].iter_mut().zip([pair[0], mantissa, exponent])
                {
                    histogram[usize::from(symbol)] += 1;
                }
            }
        }
        let plane_len = plain.len().min(BLOCK_BYTES) / 4;
        let bits = histograms.each_ref().map(|histograms| {
            histograms.each_ref().map(|histogram| Plan::new(histogram, plane_len).bits_per_symbol)
        });
        let byte = |offset: usize| bits[offset % 4][0];
        let pair = |offset: usize| bits[offset % 4][1] + bits[offset % 4][2];
        // With a width of 2, both halves of a word share their tiers, so the worse half decides.
        let narrow = (0..2).map(|phase| (Self { width: 2, phase }, pair(phase).max(pair(phase + 2)) / 2.0));
        let wide = (0..4)
            .map(|phase| (Self { width: 4, phase }, (byte(phase) + byte(phase + 1) + pair(phase + 2)) / 4.0));
        let cost =
            |(layout, bits): &(Self, f32)| bits + if layout.width == 4 { WIDE_MARGIN_BITS } else { 0.0 };
        let (layout, bits) = narrow.chain(wide).min_by(|a, b| cost(a).total_cmp(&cost(b)))?;
        Some((layout, bits / 8.0))
    }
}

/// Converts the upper bytes of a value to its mantissa with the sign, and its exponent.
#[inline(always)]
fn rotate(pair: [u8; 2]) -> [u8; 2] {
    u16::from_le_bytes(pair).rotate_left(1).to_le_bytes()
}

#[inline(always)]
fn rotate_back(mantissa: u8, exponent: u8) -> u16 {
    (u16::from(mantissa) | u16::from(exponent) << 8).rotate_right(1)
}

/// Writes the planes of `block` to equal parts of `planes`. The compiler vectorises these loops.
#[inline(always)]
pub(super) fn split(width: usize, block: &[u8], planes: &mut [u8]) {
    let (lower, upper) = planes.split_at_mut(BLOCK_BYTES / 2);
    if width == 2 {
        for ((value, mantissa), exponent) in block.as_chunks().0.iter().zip(lower).zip(upper) {
            [*mantissa, *exponent] = rotate(*value);
        }
        return;
    }
    let (first, second) = lower.split_at_mut(BLOCK_BYTES / 4);
    let (mantissas, exponents) = upper.split_at_mut(BLOCK_BYTES / 4);
    let planes = first.iter_mut().zip(second).zip(mantissas.iter_mut().zip(exponents));
    for (value, ((first, second), (mantissa, exponent))) in block.as_chunks().0.iter().zip(planes) {
        let value = u32::from_le_bytes(*value);
        [*first, *second] = (value as u16).to_le_bytes();
        [*mantissa, *exponent] = rotate(((value >> 16) as u16).to_le_bytes());
    }
}

/// The inverse of [`split`], for two or four planes.
#[inline(always)]
pub(super) fn join(planes: &[&[u8]], block: &mut [u8]) {
    let upper = planes[planes.len() - 2].iter().zip(planes[planes.len() - 1]);
    if planes.len() == 2 {
        for (value, (mantissa, exponent)) in block.as_chunks_mut().0.iter_mut().zip(upper) {
            *value = rotate_back(*mantissa, *exponent).to_le_bytes();
        }
        return;
    }
    let planes = planes[0].iter().zip(planes[1]).zip(upper);
    for (value, ((first, second), (mantissa, exponent))) in block.as_chunks_mut().0.iter_mut().zip(planes) {
        let upper = u32::from(rotate_back(*mantissa, *exponent));
        *value = (u32::from(*first) | u32::from(*second) << 8 | upper << 16).to_le_bytes();
    }
}
