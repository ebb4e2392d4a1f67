//! A small deterministic random number generator.

/// SplitMix64 (Steele, Lea and Flood, OOPSLA 2014).
#[derive(Debug, Clone)]
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// The next number of 64 bits.
    #[inline]
    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a uniform value in `[0, 1)` with 53 bits of precision.
    #[inline]
    pub(crate) fn fraction(&mut self) -> f64 {
        (self.next_u64() >> 11) as f64 / (1u64 << 53) as f64
    }

    /// Returns true with this probability. A probability of 0 does not advance the generator.
    #[inline]
    pub(crate) fn chance(&mut self, probability: f64) -> bool {
        probability > 0.0 && self.fraction() < probability
    }

    /// True once in `n` calls on average.
    pub(crate) fn one_in(&mut self, n: u64) -> bool {
        self.next_u64().is_multiple_of(n)
    }

    /// Returns a uniform value in `0..end`. `end` must not be 0.
    #[inline]
    pub(crate) fn below(&mut self, end: u64) -> u64 {
        ((u128::from(self.next_u64()) * u128::from(end)) >> 64) as u64
    }

    /// Returns a log-uniform value between two positive bounds.
    pub(crate) fn log_uniform(&mut self, min: f64, max: f64) -> f64 {
        min * (max / min).powf(self.fraction())
    }

    /// Flips one to three bits.
    pub(crate) fn flip_bits(&mut self, bytes: &mut [u8]) {
        if bytes.is_empty() {
            return;
        }
        // Later flips skip the first flipped bit, so the data always changes.
        let first = self.below(bytes.len() as u64 * 8);
        bytes[(first / 8) as usize] ^= 1 << (first % 8);
        for _ in 0..self.below(3) {
            let bit = self.below(bytes.len() as u64 * 8);
            if bit != first {
                bytes[(bit / 8) as usize] ^= 1 << (bit % 8);
            }
        }
    }
}
