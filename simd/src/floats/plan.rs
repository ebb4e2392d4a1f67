//! Chooses the tiers of a plane from a sample, by dynamic programming over the symbols in order of frequency.

use super::tier::{GROUP, MAX_BITS, Tier};

pub(super) const MAX_TIERS: usize = 16;

/// Occurrences of each symbol in a sample.
pub(super) type Histogram = [u32; 256];

const SAMPLES: usize = 2048;
/// A first, small sample rejects mantissas. Uniform bytes have about 162 distinct values in it.
const PRETEST_SAMPLES: usize = 256;
const MAX_PRETEST_SYMBOLS: usize = 136;
/// A sample with more distinct symbols is too flat to gain from tiers.
const MAX_SYMBOLS: usize = 208;
/// The time of a tier, expressed in bits for each symbol that enters it.
const TIME_BITS: f32 = 0.03;
/// A plane that needs more bits for a symbol is stored as literals.
const MAX_BITS_PER_SYMBOL: f32 = 7.5;

/// The tiers of one plane.
pub(super) struct Plan {
    /// Distinct symbols, most frequent first. The tiers take consecutive runs of them.
    symbols: [u8; MAX_SYMBOLS],
    /// The code length of each tier, followed by zeros.
    tier_bits: [u8; MAX_TIERS],
    /// The expected size.
    pub(super) bits_per_symbol: f32,
}

impl Plan {
    const LITERALS: Self =
        Self { symbols: [0; MAX_SYMBOLS], tier_bits: [0; MAX_TIERS], bits_per_symbol: 8.0 };

    pub(super) fn for_plane(plane: &[u8]) -> Self {
        if distinct_symbols(&sample(plane, PRETEST_SAMPLES)) > MAX_PRETEST_SYMBOLS {
            return Self::LITERALS;
        }
        Self::new(&sample(plane, SAMPLES), plane.len())
    }

    /// Plans a plane of `len` symbols from a sample that is not empty.
    pub(super) fn new(histogram: &Histogram, len: usize) -> Self {
        let distinct = distinct_symbols(histogram);
        if distinct > MAX_SYMBOLS {
            return Self::LITERALS;
        }
        let mut ranked = [0; MAX_SYMBOLS];
        let ranked = &mut ranked[..distinct];
        let present = histogram.iter().zip(0u32..).filter(|(count, _)| **count > 0);
        ranked.iter_mut().zip(present).for_each(|(key, (count, symbol))| *key = count << 8 | symbol);
        ranked.sort_unstable_by(|a, b| b.cmp(a));

        // For each rank: the least size in bits of all symbols from it on, and the code length of their first
        // tier.
        let mut best = [(0.0, 0); MAX_SYMBOLS + 1];
        let scale = len as f32 / histogram.iter().sum::<u32>() as f32;
        let mut remaining = 0.0;
        for rank in (0..distinct).rev() {
            remaining += (ranked[rank] >> 8) as f32 * scale;
            best[rank] = (8.0 * remaining, 0);
            for bits in (1..=MAX_BITS).take_while(|bits| rank + (1 << bits) - 1 <= distinct) {
                let symbols = (1 << bits) - 1;
                let header_and_padding = (8 * (3 + symbols) + bits * GROUP / 2) as f32;
                let size =
                    remaining * (bits as f32 + TIME_BITS) + header_and_padding + best[rank + symbols].0;
                if size < best[rank].0 {
                    best[rank] = (size, bits as u8);
                }
            }
        }
        let mut plan = Self { bits_per_symbol: best[0].0 / len as f32, ..Self::LITERALS };
        if plan.bits_per_symbol > MAX_BITS_PER_SYMBOL {
            return Self::LITERALS;
        }
        plan.symbols.iter_mut().zip(ranked).for_each(|(symbol, key)| *symbol = *key as u8);
        let mut rank = 0;
        for bits in &mut plan.tier_bits {
            *bits = best[rank].1;
            rank += (1 << *bits) - 1;
        }
        plan
    }

    pub(super) fn tiers(&self) -> impl Iterator<Item = Tier<'_>> {
        let mut symbols = &self.symbols[..];
        let lengths = self.tier_bits.iter().map(|bits| usize::from(*bits)).take_while(|bits| *bits > 0);
        lengths.map_while(move |bits| Some(Tier { bits, symbols: symbols.split_off(..(1 << bits) - 1)? }))
    }
}

/// Counts about `count` symbols. The step is odd, because rows of tensors mostly have even lengths.
fn sample(plane: &[u8], count: usize) -> Histogram {
    let mut histogram = [0; 256];
    for symbol in plane.iter().step_by((plane.len() / count) | 1) {
        histogram[usize::from(*symbol)] += 1;
    }
    histogram
}

fn distinct_symbols(histogram: &Histogram) -> usize {
    histogram.iter().filter(|count| **count > 0).count()
}
