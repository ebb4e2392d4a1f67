//! Leaves slow peers for the server, as long as that is measurably faster.
//!
//! A node cannot see whether its peers or its own disk and link are the limit. So it downloads a few of the pieces that
//! it waits for, and goes on only if its total rate has at least doubled. A small trial has few connections, each of which
//! the server may limit, so it needs less gain. During a download, the board grants those runs like any others.

use std::ops::Range;
use std::time::{Duration, Instant};

use super::PieceRanges;

/// A wait for peers that ends within this time is not worth a second download.
const MIN_WAIT_S: f64 = 15.0;
/// The time for which the peers are measured. It is multiplied by the number of participants when this node came, because
/// the pieces that one node downloads reach all. It is also multiplied by their number now, because a large swarm starts
/// slowly, and any trial would beat its first rate.
const PATIENCE: Duration = Duration::from_millis(500);
const MAX_SWARM_FACTOR: u32 = 32;
/// Fewer pieces would overstate the rate of slow peers.
const MIN_MEASURED_PIECES: u64 = 3;
const MIN_SPEEDUP: f64 = 2.0;
/// A trial of fewer pieces is small, and succeeds with this speedup.
const SMALL_TRIAL_PIECES: u64 = 16;
const MIN_SMALL_SPEEDUP: f64 = 1.25;
/// The factor for the length of the next trial after a success, and for the patience after a failure.
const GROWTH: u32 = 4;
/// The first trial has at most 1/n of the awaited pieces.
const TRIAL_SHARE: u64 = 32;
const MIN_TRIAL_PIECES: u64 = 4;
const MAX_TRIAL_PIECES: u64 = 4096;

#[derive(Debug)]
struct Trial {
    pieces: PieceRanges,
    length: u64,
    /// The rate without the server, in pieces per second.
    usual_rate: f64,
}

/// Chooses the pieces that a node reads from the server although its peers have them.
#[derive(Debug, Default)]
pub struct Detour {
    /// The start of the measurement, and the number of pieces that were here then.
    since: Option<(Instant, u64)>,
    trial: Option<Trial>,
    fewest_participants: Option<u32>,
    failures: u32,
}

impl Detour {
    /// Returns the detour of a node that need not wait for the trials of others.
    pub fn of_first_node() -> Self {
        Self { fewest_participants: Some(1), ..Self::default() }
    }

    /// Ends the measurement and its trial. Failed trials still delay the next.
    pub fn pause(&mut self) {
        self.since = None;
        self.trial = None;
    }

    /// Returns the time at which the peers alone would have delivered as many pieces as the running trial has.
    pub fn deadline(&self) -> Option<Instant> {
        let ((since, _), trial) = self.since.zip(self.trial.as_ref())?;
        Some(since + Duration::from_secs_f64(trial.length as f64 / trial.usual_rate))
    }

    /// Returns the `awaited` pieces to download now. `present` counts the pieces that are here.
    pub fn update(
        &mut self,
        now: Instant,
        awaited: &PieceRanges,
        present: u64,
        participants: u32,
    ) -> Vec<Range<u64>> {
        let rank =
            *self.fewest_participants.insert(participants.min(self.fewest_participants.unwrap_or(u32::MAX)));
        let (since, earlier) = *self.since.get_or_insert((now, present));
        let elapsed = now.duration_since(since);
        let arrived = present.saturating_sub(earlier);
        let rate = arrived as f64 / elapsed.as_secs_f64();
        let backlog: u64 = awaited.iter().map(|range| range.end - range.start).sum();
        let patience = PATIENCE.saturating_mul(
            rank.max(2)
                .saturating_mul(participants.min(MAX_SWARM_FACTOR).max(rank).max(2))
                .saturating_mul(GROWTH.saturating_pow(self.failures)),
        );
        let next = match &self.trial {
            _ if backlog == 0 => None,
            Some(trial) => {
                let rest: Vec<_> = trial.pieces.intersection(awaited).collect();
                if !rest.is_empty() && elapsed.as_secs_f64() * trial.usual_rate < trial.length as f64 {
                    return rest;
                }
                let speedup = rate / trial.usual_rate;
                let is_faster = rest.is_empty() && speedup >= MIN_SPEEDUP
                    || trial.length < SMALL_TRIAL_PIECES && speedup >= MIN_SMALL_SPEEDUP;
                self.failures += u32::from(!is_faster);
                is_faster.then_some((trial.length * u64::from(GROWTH), trial.usual_rate))
            }
            None if elapsed < patience || arrived < MIN_MEASURED_PIECES => return Vec::new(),
            None => (backlog as f64 > rate * MIN_WAIT_S)
                .then_some(((2 * rate as u64).min(backlog / TRIAL_SHARE), rate)),
        };
        self.since = Some((now, present));
        self.trial = next.map(|(length, usual_rate)| {
            let length = length.clamp(MIN_TRIAL_PIECES, MAX_TRIAL_PIECES);
            Trial { pieces: first_pieces(awaited, length).collect(), length, usual_rate }
        });
        self.trial.iter().flat_map(|trial| trial.pieces.iter().cloned()).collect()
    }
}

/// Returns the ranges of the `count` lowest pieces.
pub(super) fn first_pieces(pieces: &PieceRanges, mut count: u64) -> impl Iterator<Item = Range<u64>> {
    pieces.iter().map_while(move |range| {
        let length = count.min(range.end - range.start);
        count -= length;
        (length > 0).then_some(range.start..range.start + length)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds for 1000 pieces, and the number from the server. The limits are pieces in each quarter second.
    fn fetch(from_peers: usize, total: usize) -> (u32, usize) {
        let start = Instant::now();
        let mut detour = Detour::default();
        let mut missing: Vec<u64> = (0..1000).collect();
        let mut downloaded = 0;
        let mut steps = 0;
        while !missing.is_empty() {
            let awaited = missing.iter().map(|index| *index..index + 1).collect();
            let due = detour.update(
                start + Duration::from_millis(250) * steps,
                &awaited,
                1000 - missing.len() as u64,
                2,
            );
            let due: Vec<u64> = due.into_iter().flatten().take(total).collect();
            missing.retain(|index| !due.contains(index));
            missing.truncate(missing.len().saturating_sub(from_peers.min(total - due.len())));
            downloaded += due.len();
            steps += 1;
        }
        (steps / 4, downloaded)
    }

    #[test]
    fn the_server_is_used_only_while_it_helps() {
        assert!(matches!(fetch(1, 50), (..=9, _)), "a slow peer");
        assert!(matches!(fetch(1, 1), (250, ..=32)), "this node is the limit");
        assert_eq!(fetch(25, 500), (10, 0), "the peers are quick enough");
    }

    /// A peer sends a piece every 8 s. Each connection to the server takes two pieces, and needs 10 s for each.
    #[test]
    fn a_server_that_limits_each_connection_gets_enough_of_them() {
        let start = Instant::now();
        let mut detour = Detour::default();
        let mut missing: Vec<u64> = (0..100).collect();
        let mut due_at = std::collections::HashMap::new();
        let end_s = (1..1000).find(|&second| {
            let awaited = missing.iter().map(|index| *index..index + 1).collect();
            let present = 100 - missing.len() as u64;
            let due = detour.update(start + Duration::from_secs(second), &awaited, present, 2);
            for index in due.into_iter().flatten() {
                due_at.entry(index).or_insert(second + 10 * (1 + index % 2));
            }
            missing.retain(|index| due_at.get(index).is_none_or(|at| *at > second));
            missing.truncate(missing.len().saturating_sub(usize::from(second % 8 == 2)));
            missing.is_empty()
        });
        assert!(matches!(end_s, Some(..=120)), "{end_s:?}; the peer alone needs 800 s");
    }

    #[test]
    fn the_first_node_of_a_large_swarm_lets_it_start() {
        let start = Instant::now();
        let awaited: PieceRanges = std::iter::once(100..1000).collect();
        let first_trial_s = |participants| {
            let mut detour = Detour::default();
            detour.update(start, &awaited, 0, 1);
            (1..100).find(|&second| {
                !detour.update(start + Duration::from_secs(second), &awaited, second, participants).is_empty()
            })
        };
        assert_eq!([2, 24, 500].map(first_trial_s), [Some(3), Some(24), Some(32)]);
    }
}
