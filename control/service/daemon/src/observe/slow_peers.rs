//! Finds peers that send much more slowly than the others. This module has no clock; the caller passes in one
//! sample at a time.

use std::collections::HashMap;

/// Minimum total rate, in bytes per second, at which peers are compared.
const MIN_TOTAL_RATE: u64 = 5_000_000;
/// The weight of the newest sample.
const EWMA_WEIGHT: f64 = 0.2;
/// Minimum number of samples before a peer can count as slow.
const MIN_SAMPLES: u32 = 5;
/// A peer is slow if the fastest one exceeds its rate by this factor.
const SLOW_FACTOR: f64 = 5.0;

/// The moving average of each peer's rate under load, and its number of samples.
#[derive(Debug, Default)]
pub(crate) struct PeerRates(HashMap<String, (f64, u32)>);

impl PeerRates {
    /// Adds a sample of rates in bytes per second, and returns the slow peers. Returns none under light load.
    pub(crate) fn sample(&mut self, received: &[(String, u64)]) -> Vec<String> {
        if received.iter().map(|(_, rate)| rate).sum::<u64>() < MIN_TOTAL_RATE {
            return Vec::new();
        }
        self.0.retain(|node, _| received.iter().any(|(other, _)| other == node));
        for (node, rate) in received {
            // A peer that was never used is not slow.
            if *rate > 0 || self.0.contains_key(node) {
                let (average_rate, samples) = self.0.entry(node.clone()).or_insert((*rate as f64, 0));
                *average_rate += EWMA_WEIGHT * (*rate as f64 - *average_rate);
                *samples += 1;
            }
        }
        let max_rate = self.0.values().map(|(average_rate, _)| *average_rate).fold(0.0, f64::max);
        // Ignore peers that have stopped sending: they have no more data, or are down.
        let slow = |node: &String, average_rate: f64, samples: u32| {
            let is_sending = received.iter().any(|(other, rate)| other == node && *rate > 0);
            is_sending && samples >= MIN_SAMPLES && average_rate * SLOW_FACTOR < max_rate
        };
        let slow =
            self.0.iter().filter(|(node, (average_rate, samples))| slow(node, *average_rate, *samples));
        slow.map(|(node, _)| node.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_at_a_tenth_of_the_rate_is_slow_but_an_unused_one_is_not() {
        let node = |number: u8| number.to_string();
        let mut peer_rates = PeerRates::default();
        let rates = [(node(1), 100_000_000), (node(2), 90_000_000), (node(3), 9_000_000), (node(4), 0)];
        for _ in 1..MIN_SAMPLES {
            assert!(peer_rates.sample(&rates).is_empty(), "too few samples");
        }
        assert_eq!(peer_rates.sample(&rates), [node(3)]);
        assert!(
            peer_rates.sample(&[(node(1), 1000), (node(3), 10)]).is_empty(),
            "the load is too low to compare"
        );
        let recovered = [(node(1), 100_000_000), (node(3), 100_000_000)];
        assert!(peer_rates.sample(&recovered).is_empty(), "the slow peer has recovered");
    }
}
