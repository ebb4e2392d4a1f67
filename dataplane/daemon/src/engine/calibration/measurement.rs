//! Measures during the first large transfers whether UDP or TCP is faster within the zone. No I/O and no
//! clock.
//!
//! Networks differ: some limit the rate of UDP, and some cards offload segmentation only for TCP. So the two
//! alternate, in pairs of short time slices. A slice pauses while no reads are outstanding, because on a fast
//! network a transfer can be shorter than a slice.
//!
//! TCP is used unless UDP is clearly and repeatedly faster. A tie or noise must not select UDP, because it yields to
//! the queues that TCP builds: on the full links of a swarm, a few nodes with UDP would finish long after the others.

use velo_config::Fabric;
use velo_object::PIECE_BYTES;

/// Bytes that a node receives before it measures. A node with few transfers has nothing to gain.
const WARMUP_BYTES: u64 = 256 << 20;
/// Time that it receives before. The first pair then costs even a node's first transfer only a few per cent.
const WARMUP_US: u64 = 5_000_000;
/// Time after a switch for the reads on the previous fabric to finish.
const SETTLE_US: u64 = 250_000;
/// Minimum duration and volume of a slice.
const SLICE_US: u64 = 250_000;
const SLICE_BYTES: u64 = 32 * PIECE_BYTES;
/// After a pair that TCP has won, TCP carries as much as UDP would in this time. So the measurement costs a
/// transfer only a few per cent.
const REST_S: u64 = 10;
/// The number of pairs that each fabric must win. One disturbed pair decides nothing.
const UDP_WINS: usize = 4;
const TCP_WINS: usize = 2;
/// Measuring stops after this many consecutive slices on the wrong fabric: the peers lack one of the two.
const MAX_INVALID_SLICES: u32 = 8;
/// UDP wins a pair if its rate exceeds this percentage of TCP's.
const UDP_PERCENT: u64 = 110;

/// Measured throughput in bytes per second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Rates {
    pub(crate) udp: u64,
    pub(crate) tcp: u64,
}

impl Rates {
    pub(crate) fn preferred_fabric(self) -> Fabric {
        if self.udp / UDP_PERCENT > self.tcp / 100 { Fabric::Udp } else { Fabric::Tcp }
    }
}

/// State of the measurement.
#[derive(Debug)]
pub(super) enum Calibration {
    /// The configured order applies.
    Off,
    Measuring(Trial),
    /// One fabric carried too little for a comparison.
    Inconclusive,
    Done(Rates),
}

/// A measurement in progress. It continues from one transfer to the next.
#[derive(Debug, Default)]
pub(super) struct Trial {
    received_bytes: u64,
    /// The time of the ticks that ended with outstanding reads.
    busy_us: u64,
    last_tick_us: Option<u64>,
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

impl Trial {
    /// Returns the deciding pair, once a fabric has won enough of them.
    fn result(&self) -> Option<Rates> {
        let pairs = self.rates.as_chunks().0.iter().map(|&[udp, tcp]| Rates { udp: udp.max(1), tcp });
        let (udp, tcp): (Vec<_>, Vec<_>) = pairs.partition(|pair| pair.preferred_fabric() == Fabric::Udp);
        udp.get(UDP_WINS - 1).or(tcp.get(TCP_WINS - 1)).copied()
    }
}

impl Calibration {
    /// Returns the fabric that reads within the zone should use now.
    pub(super) fn preferred_fabric(&self) -> Fabric {
        match self {
            Self::Measuring(Trial { slice: Some(slice), .. }) => slice.fabric,
            Self::Done(rates) => rates.preferred_fabric(),
            Self::Measuring(_) | Self::Inconclusive => Fabric::Tcp,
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
        let previous = trial.last_tick_us.replace(now);
        trial.busy_us +=
            previous.filter(|_| busy).map_or(0, |previous| now.saturating_sub(previous).min(SLICE_US));
        if !busy
            || trial.busy_us < WARMUP_US
            || trial.received_bytes < WARMUP_BYTES.max(trial.resume_at_bytes)
        {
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
            *self = Self::Inconclusive;
            return None;
        }
        if let Some(rates) = trial.result() {
            *self = Self::Done(rates);
            return Some(rates);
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
    fn udp_is_chosen_only_if_it_is_clearly_faster() {
        for (udp, tcp, choice) in [
            (100, 1000, Fabric::Tcp),
            (1000, 1000, Fabric::Tcp),
            (1050, 1000, Fabric::Tcp),
            (1150, 1000, Fabric::Udp),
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
        let disturbed = run(|tick, fabric| steady(if tick < 60 { 500 } else { 1500 }, 1000)(tick, fabric));
        assert!(matches!(disturbed, Calibration::Done(rates) if rates.preferred_fabric() == Fabric::Udp));
    }

    #[test]
    fn three_lucky_pairs_do_not_select_udp() {
        let result = |udp: [u64; 5]| {
            let rates = udp.into_iter().flat_map(|udp| [udp, 1000]).collect();
            Trial { rates, ..Trial::default() }.result().map(Rates::preferred_fabric)
        };
        assert_eq!(result([1500, 1500, 1500, 900, 1000]), Some(Fabric::Tcp));
        assert_eq!(result([1500, 1500, 1500, 900, 1500]), Some(Fabric::Udp));
    }

    #[test]
    fn measuring_ends_if_one_fabric_carries_nothing() {
        for only in [Fabric::Udp, Fabric::Tcp] {
            let calibration = run(|_, _| (only, 1000));
            assert!(matches!(calibration, Calibration::Inconclusive));
            assert_eq!(calibration.preferred_fabric(), Fabric::Tcp);
        }
    }

    #[test]
    fn a_slower_udp_costs_a_first_transfer_of_any_length_little() {
        let received = std::cell::Cell::new(0);
        run(|tick, fabric| {
            let (fabric, rate) = steady(600, 1000)(tick, fabric);
            received.update(|sum| sum + rate);
            assert!(received.get() / tick > 950, "{received:?} after {tick} ticks");
            (fabric, rate)
        });
    }
}
