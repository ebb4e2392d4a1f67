//! One direction of a link: a queue that drains at a fixed rate, a delay, and faults.

use std::collections::VecDeque;
use std::ops::Range;

use velo_fabric::packet::port::Ecn;
use velo_fabric::packet::protocol::Timestamp;

use crate::random::Random;

/// The reordering on a link.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Reordering {
    /// The fraction of datagrams that are held back.
    pub probability: f64,
    /// Maximum number of datagrams of the same size that may overtake one.
    pub frames: u32,
}

/// The properties of a link. Probabilities are from 0 to 1.
#[derive(Debug, Clone, PartialEq)]
pub struct Link {
    /// Bytes of datagrams per second.
    pub rate_bytes_per_s: u64,
    /// The propagation delay.
    pub delay_ns: u64,
    /// The size of the queue. Datagrams that do not fit are dropped.
    pub queue_bytes: u64,
    /// The queue length from which ECN-capable datagrams are marked.
    pub mark_bytes: Option<u64>,
    /// The probability of loss.
    pub loss: f64,
    /// The probability that a datagram arrives twice.
    pub duplication: f64,
    /// The reordering, if any.
    pub reordering: Option<Reordering>,
    /// The probability that one to three bits are flipped.
    pub corruption: f64,
    /// Longer datagrams are dropped.
    pub datagram_max_bytes: usize,
    /// A time in which all datagrams are dropped.
    pub blackout: Option<Range<Timestamp>>,
}

impl Link {
    /// Creates a link without faults. Its queue holds `delay_ns` plus 100 µs of traffic.
    pub fn new(rate_bytes_per_s: u64, delay_ns: u64) -> Self {
        let queue_bytes = u128::from(rate_bytes_per_s) * u128::from(delay_ns + 100_000) / 1_000_000_000;
        Self {
            rate_bytes_per_s: rate_bytes_per_s.max(1),
            delay_ns,
            queue_bytes: (queue_bytes as u64).max(1 << 17),
            mark_bytes: None,
            loss: 0.0,
            duplication: 0.0,
            reordering: None,
            corruption: 0.0,
            datagram_max_bytes: usize::MAX,
            blackout: None,
        }
    }
}

/// Counters of a link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkCounters {
    /// Delivered datagrams.
    pub passed: u64,
    /// Their bytes.
    pub passed_bytes: u64,
    /// Lost at random.
    pub lost: u64,
    /// Dropped because the queue was full.
    pub overflowed: u64,
    /// Dropped because they were too long.
    pub too_long: u64,
    /// Dropped in a blackout.
    pub blacked_out: u64,
    /// Duplicated.
    pub duplicated: u64,
    /// Held back.
    pub reordered: u64,
    /// Damaged.
    pub corrupted: u64,
    /// Marked by ECN.
    pub marked: u64,
    /// The longest queue in bytes.
    pub queue_max_bytes: u64,
}

/// The outcome for a datagram.
pub(super) enum Outcome {
    Dropped,
    Arrives { at: Timestamp, held_back: bool, corrupted: bool, again_at: Option<Timestamp> },
}

#[derive(Debug)]
pub(super) struct LinkState {
    pub(super) link: Link,
    pub(super) counters: LinkCounters,
    /// Packets on the link that were not held back, in the order of arrival: the time, the serial number of
    /// the event, and the packet.
    pub(super) in_transit: VecDeque<(u64, u64, u32)>,
    /// When the queue will be empty, in picoseconds: at 400 Gbit/s a small frame takes less than a
    /// nanosecond.
    busy_until_ps: u64,
}

impl LinkState {
    pub(super) fn new(link: Link) -> Self {
        Self { link, counters: LinkCounters::default(), in_transit: VecDeque::new(), busy_until_ps: 0 }
    }

    /// Returns the time at which the queue has space for `bytes` more.
    pub(super) fn writable_at(&self, bytes: usize) -> Timestamp {
        let max_backlog_bytes = self.link.queue_bytes.saturating_sub(bytes as u64);
        let wait_ps = max_backlog_bytes as f64 * 1e12 / self.link.rate_bytes_per_s as f64;
        Timestamp(self.busy_until_ps.saturating_sub(wait_ps as u64).div_ceil(1_000))
    }

    pub(super) fn enqueue(
        &mut self,
        now: Timestamp,
        len: usize,
        ecn: &mut Ecn,
        random: &mut Random,
    ) -> Outcome {
        let link = &self.link;
        let counters = &mut self.counters;
        if len > link.datagram_max_bytes {
            counters.too_long += 1;
            return Outcome::Dropped;
        }
        if link.blackout.as_ref().is_some_and(|blackout| blackout.contains(&now)) {
            counters.blacked_out += 1;
            return Outcome::Dropped;
        }
        let now_ps = now.0 * 1_000;
        let backlog_ps = self.busy_until_ps.saturating_sub(now_ps);
        let queued_bytes = (backlog_ps as f64 * link.rate_bytes_per_s as f64 / 1e12) as u64;
        if backlog_ps > 0 && queued_bytes + len as u64 > link.queue_bytes {
            counters.overflowed += 1;
            return Outcome::Dropped;
        }
        counters.queue_max_bytes = counters.queue_max_bytes.max(queued_bytes + len as u64);
        if *ecn == Ecn::Capable && link.mark_bytes.is_some_and(|mark| queued_bytes >= mark) {
            *ecn = Ecn::Congested;
            counters.marked += 1;
        }
        // A datagram has less than 2^24 bytes: this does not overflow.
        let frame_ps = len as u64 * 1_000_000_000_000 / link.rate_bytes_per_s.max(1);
        self.busy_until_ps = self.busy_until_ps.max(now_ps) + frame_ps;
        // Random loss is applied after the queue, so a lost datagram still uses bandwidth.
        if random.chance(link.loss) {
            counters.lost += 1;
            return Outcome::Dropped;
        }
        let mut held_back = false;
        let mut at_ps = self.busy_until_ps + link.delay_ns * 1_000;
        if let Some(Reordering { probability, frames }) = link.reordering
            && frames > 0
            && random.chance(probability)
        {
            counters.reordered += 1;
            held_back = true;
            // Add half a frame time to avoid a tie with the last overtaking datagram.
            at_ps += (1 + random.below(frames.into())) * frame_ps + frame_ps / 2;
        }
        let corrupted = random.chance(link.corruption);
        counters.corrupted += u64::from(corrupted);
        let again_at = random.chance(link.duplication).then(|| {
            counters.duplicated += 1;
            Timestamp((at_ps + random.below(64) * frame_ps).div_ceil(1_000))
        });
        counters.passed += 1;
        counters.passed_bytes += len as u64;
        Outcome::Arrives { at: Timestamp(at_ps.div_ceil(1_000)), held_back, corrupted, again_at }
    }
}
