//! Finds the number of connections that gives the best rate from one server. It has no I/O and no clock.
//!
//! The number doubles for as long as the rate grows with it. It then stays, and is tested now and then in
//! both directions, because the limit may be this host, the path or the server, and each can change.

/// The number of connections to a server that has not been measured. A test never goes below it.
const INITIAL_CONNECTIONS: usize = 16;
/// The factor by which twice the connections must raise the rate.
const MIN_GAIN: f64 = 1.2;
/// The share of the rate that half the connections must keep. The gap to [`MIN_GAIN`] prevents oscillation.
const MIN_KEPT: f64 = 0.9;
/// Intervals between two tests.
const HOLD_INTERVALS: u8 = 25;
/// Intervals before the next test after the server has asked for fewer requests.
const BUSY_INTERVALS: u8 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    More,
    Fewer,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    Hold {
        intervals: u8,
        next: Direction,
    },
    /// A new number is being compared with the previous one. In its first interval, connections are still
    /// starting or ending.
    Test {
        previous: usize,
        previous_rate: f64,
        is_settled: bool,
    },
}

/// The search for one server.
#[derive(Debug)]
pub(super) struct Concurrency {
    target: usize,
    phase: Phase,
}

impl Default for Concurrency {
    fn default() -> Self {
        Self { target: INITIAL_CONNECTIONS, phase: Phase::Hold { intervals: 0, next: Direction::More } }
    }
}

impl Concurrency {
    /// Returns the number of connections to use.
    pub(super) fn target(&self) -> usize {
        self.target
    }

    /// Handles the rate of an interval in which the connections were in use. The target stays within `max`.
    pub(super) fn handle_rate(&mut self, rate: f64, max: usize) {
        match self.phase {
            Phase::Hold { intervals: 0, next } => self.start_test(next, rate, max),
            Phase::Hold { intervals, next } => self.phase = Phase::Hold { intervals: intervals - 1, next },
            Phase::Test { previous, previous_rate, is_settled } => {
                let has_more = self.target > previous;
                if has_more && rate >= previous_rate * MIN_GAIN {
                    return self.start_test(Direction::More, rate, max);
                }
                if !is_settled {
                    self.phase = Phase::Test { previous, previous_rate, is_settled: true };
                    return;
                }
                if has_more || rate < previous_rate * MIN_KEPT {
                    self.target = previous;
                }
                let next = if has_more { Direction::Fewer } else { Direction::More };
                self.phase = Phase::Hold { intervals: HOLD_INTERVALS, next };
            }
        }
    }

    /// Halves the connections that were in use when the server asked for fewer requests.
    pub(super) fn handle_busy(&mut self, max: usize) {
        self.target = self.target.min(max).div_ceil(2);
        self.phase = Phase::Hold { intervals: BUSY_INTERVALS, next: Direction::More };
    }

    fn start_test(&mut self, direction: Direction, rate: f64, max: usize) {
        let previous = self.target.min(max);
        self.target = match direction {
            Direction::Fewer if previous > INITIAL_CONNECTIONS => (previous / 2).max(INITIAL_CONNECTIONS),
            _ => (previous * 2).min(max),
        };
        self.phase = if self.target == previous {
            Phase::Hold { intervals: HOLD_INTERVALS, next: Direction::Fewer }
        } else {
            Phase::Test { previous, previous_rate: rate, is_settled: false }
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the target after each interval, on a path that `useful` connections fill.
    fn run(concurrency: &mut Concurrency, useful: usize, max: usize, intervals: usize) -> Vec<usize> {
        let interval = |_| {
            concurrency.handle_rate(concurrency.target().min(useful).min(max) as f64, max);
            concurrency.target()
        };
        (0..intervals).map(interval).collect()
    }

    fn count(targets: &[usize], target: usize) -> usize {
        targets.iter().filter(|other| **other == target).count()
    }

    #[test]
    fn connections_double_until_the_path_is_full() {
        let mut concurrency = Concurrency::default();
        assert_eq!(run(&mut concurrency, 60, 256, 6), [32, 64, 128, 128, 64, 64]);
        assert!(count(&run(&mut concurrency, 60, 256, 1000), 64) > 900);
    }

    #[test]
    fn connections_follow_a_path_that_changes() {
        let mut concurrency = Concurrency::default();
        for (useful, expected) in [(1000, 256), (4, INITIAL_CONNECTIONS), (128, 128)] {
            run(&mut concurrency, useful, 256, 300);
            assert!(count(&run(&mut concurrency, useful, 256, 100), expected) > 90, "{useful}");
        }
    }

    #[test]
    fn the_limit_holds_and_may_rise() {
        let mut concurrency = Concurrency::default();
        assert!(run(&mut concurrency, 1000, 5, 100).iter().all(|target| *target == 5));
        assert_eq!(run(&mut concurrency, 1000, 40, 100).iter().max(), Some(&40));
    }

    #[test]
    fn a_busy_server_gets_fewer_connections_for_a_while() {
        let mut concurrency = Concurrency::default();
        for expected in [8, 4, 2, 1, 1] {
            concurrency.handle_busy(256);
            assert_eq!(concurrency.target(), expected);
        }
        let targets = run(&mut concurrency, 32, 256, 20);
        assert_eq!((count(&targets, 1), targets.last()), (BUSY_INTERVALS.into(), Some(&32)));
    }
}
