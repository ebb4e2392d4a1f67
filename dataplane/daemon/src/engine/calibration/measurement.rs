//! Measures during the first large transfers whether UDP or TCP is faster within the zone. No I/O and no
//! clock.
//!
//! Networks differ: some limit the rate of UDP, and some cards offload segmentation only for TCP. So the two
//! alternate, in pairs of short time slices. A slice pauses while no reads are outstanding, because on a fast
//! network a transfer can be shorter than a slice. The result is UDP unless TCP is clearly faster. Until
//! there is a result TCP is used, because it copies less, and nearly all cards offload it.

use velo_config::Fabric;
use velo_object::PIECE_BYTES;

/// Bytes that a node receives before it measures. A node with few transfers has nothing to gain.
const WARMUP_BYTES: u64 = 256 << 20;
/// Time after a switch for the reads on the previous fabric to finish.
const SETTLE_US: u64 = 250_000;
/// Minimum duration and volume of a slice.
const SLICE_US: u64 = 250_000;
const SLICE_BYTES: u64 = 32 * PIECE_BYTES;
/// After a pair that TCP has won, TCP carries as much as UDP would in this time. So the measurement costs a
/// transfer only a few per cent.
const REST_S: u64 = 10;
const SLICE_PAIRS: usize = 5;
/// Measuring stops after this many consecutive slices on the wrong fabric: the peers lack one of the two.
const MAX_INVALID_SLICES: u32 = 8;
/// TCP is used if its rate is at least this percentage of UDP's.
const TCP_PERCENT: u64 = 110;

/// Measured throughput in bytes per second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Rates {
    pub(crate) udp: u64,
    pub(crate) tcp: u64,
}

impl Rates {
    pub(crate) fn preferred_fabric(self) -> Fabric {
        if self.tcp / TCP_PERCENT > self.udp / 100 { Fabric::Tcp } else { Fabric::Udp }
    }
}

/// State of the measurement.
#[derive(Debug)]
pub(super) enum Calibration {
    Off,
    Measuring(Trial),
    Done(Rates),
}

/// A measurement in progress. It continues from one transfer to the next.
#[derive(Debug, Default)]
pub(super) struct Trial {
    received_bytes: u64,
    /// The value of `received_bytes` at which the next pair may start.
    resume_at_bytes: u64,
    /// The rates of the slices so far: UDP, TCP, UDP and so on.
    rates: Vec<u64>,
    slice: Option<Slice>,
    invalid_slices: u32,
}

#[derive(Debug)]
struct Slice {
    fabric: Fabric,
    /// Start of the measurement. Earlier bytes are ignored.
    start_us: u64,
    /// Time of the last arrival, unless the node has been idle since.
    last_arrival_us: Option<u64>,
    busy_us: u64,
    bytes: u64,
    other_fabric_bytes: u64,
}

impl Calibration {
    /// Returns the fabric that reads within the zone should use now.
    pub(super) fn preferred_fabric(&self) -> Fabric {
        match self {
            Self::Measuring(Trial { slice: Some(slice), .. }) => slice.fabric,
            Self::Done(rates) => rates.preferred_fabric(),
            Self::Measuring(_) => Fabric::Tcp,
            Self::Off => Fabric::Udp,
        }
    }

    /// Records bytes received from a node in this zone.
    pub(super) fn record(&mut self, now: u64, fabric: Fabric, bytes: u64) {
        let Self::Measuring(trial) = self else { return };
        trial.received_bytes += bytes;
        if let Some(slice) = trial.slice.as_mut().filter(|slice| now > slice.start_us)
            && let Some(previous) = slice.last_arrival_us.replace(now)
        {
            slice.busy_us += now.saturating_sub(previous);
            *(if fabric == slice.fabric { &mut slice.bytes } else { &mut slice.other_fabric_bytes }) += bytes;
        }
    }

    /// Called several times a second. `busy`: reads are outstanding. Returns the result once.
    pub(super) fn tick(&mut self, now: u64, busy: bool) -> Option<Rates> {
        let Self::Measuring(trial) = self else { return None };
        if !busy || trial.received_bytes < WARMUP_BYTES.max(trial.resume_at_bytes) {
            if let Some(slice) = &mut trial.slice {
                slice.last_arrival_us = None;
            }
            return None;
        }
        if let Some(Slice { busy_us, bytes, other_fabric_bytes: other_bytes, .. }) = trial.slice {
            let total_bytes = bytes + other_bytes;
            if busy_us < SLICE_US || total_bytes < SLICE_BYTES {
                return None;
            }
            if other_bytes * 5 <= total_bytes {
                trial.rates.push(total_bytes * 1_000_000 / busy_us);
                trial.invalid_slices = 0;
            } else {
                trial.invalid_slices += 1;
            }
        }
        if trial.invalid_slices == MAX_INVALID_SLICES {
            *self = Self::Off;
            return None;
        }
        if trial.rates.len() == 2 * SLICE_PAIRS {
            let mut pairs: Vec<Rates> =
                trial.rates.chunks(2).map(|pair| Rates { udp: pair[0].max(1), tcp: pair[1] }).collect();
            pairs.sort_by_key(|pair| u128::from(pair.tcp) * 1000 / u128::from(pair.udp));
            *self = Self::Done(pairs[SLICE_PAIRS / 2]);
            return Some(pairs[SLICE_PAIRS / 2]);
        }
        if let Some(Slice { fabric: Fabric::Tcp, .. }) = trial.slice.take()
            && let Some(&[udp, tcp]) = trial.rates.chunks(2).last()
            && (Rates { udp, tcp }).preferred_fabric() == Fabric::Tcp
        {
            trial.resume_at_bytes = trial.received_bytes + udp * REST_S;
            return None;
        }
        let fabric = if trial.rates.len().is_multiple_of(2) { Fabric::Udp } else { Fabric::Tcp };
        trial.slice = Some(Slice {
            fabric,
            start_us: now + SETTLE_US,
            last_arrival_us: None,
            busy_us: 0,
            bytes: 0,
            other_fabric_bytes: 0,
        });
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a minute of transfers. `network` maps the tick and the chosen fabric to the actual fabric
    /// and its MB/s.
    fn run(network: impl Fn(u64, Fabric) -> (Fabric, u64)) -> Calibration {
        let mut calibration = Calibration::Measuring(Trial::default());
        for tick in 1..=600 {
            let (fabric, rate) = network(tick, calibration.preferred_fabric());
            for step in (0..10).filter(|_| rate > 0) {
                calibration.record((tick - 1) * 100_000 + (step + 1) * 10_000, fabric, rate * 10_000);
            }
            calibration.tick(tick * 100_000, rate > 0);
        }
        calibration
    }

    fn steady(udp: u64, tcp: u64) -> impl Fn(u64, Fabric) -> (Fabric, u64) {
        move |_, fabric| (fabric, if fabric == Fabric::Udp { udp } else { tcp })
    }

    #[test]
    fn tcp_is_chosen_only_if_it_is_clearly_faster() {
        for (udp, tcp, choice) in [
            (100, 1000, Fabric::Tcp),
            (1000, 1150, Fabric::Tcp),
            (1000, 1050, Fabric::Udp),
            (1000, 300, Fabric::Udp),
        ] {
            let Calibration::Done(rates) = run(steady(udp, tcp)) else { panic!("no result") };
            assert_eq!(
                (rates, rates.preferred_fabric()),
                (Rates { udp: udp * 1_000_000, tcp: tcp * 1_000_000 }, choice)
            );
        }
    }

    #[test]
    fn pauses_and_brief_slowdowns_do_not_affect_the_result() {
        let paused = run(|tick, fabric| (fabric, if tick % 3 == 0 { 0 } else { 1000 }));
        assert!(matches!(paused, Calibration::Done(Rates { udp: 1_000_000_000, tcp: 1_000_000_000 })));
        let disturbed =
            run(|tick, fabric| (fabric, if tick < 10 && fabric == Fabric::Udp { 500 } else { 1000 }));
        assert!(matches!(disturbed, Calibration::Done(rates) if rates.preferred_fabric() == Fabric::Udp));
    }

    #[test]
    fn measuring_ends_if_one_fabric_carries_nothing() {
        for only in [Fabric::Udp, Fabric::Tcp] {
            assert!(matches!(run(|_, _| (only, 1000)), Calibration::Off));
        }
    }

    #[test]
    fn a_slower_udp_costs_the_first_transfer_little() {
        let first_four_seconds = std::cell::Cell::new(0);
        run(|tick, fabric| {
            let (fabric, rate) = steady(600, 1000)(tick, fabric);
            first_four_seconds.update(|sum| sum + if tick <= 40 { rate } else { 0 });
            (fabric, rate)
        });
        assert!(first_four_seconds.get() / 40 > 930, "{first_four_seconds:?}");
    }
}
