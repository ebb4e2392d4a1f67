//! Schedules the calls that carry gossip over sessions.
//!
//! Each member has at most one call in progress, and its next datagrams are batched meanwhile. A call to an
//! unreachable member takes seconds, so calls that may have to dial have their own limits, and back off.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use velo_object::NodeId;

use super::network::MAX_BATCH;

const MIN_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF_ALIVE: Duration = Duration::from_secs(30);
const MAX_BACKOFF_LOST: Duration = Duration::from_mins(10);

/// The roster's view of the recipient of a datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Recipient {
    /// The member.
    pub node: NodeId,
    /// Whether it is alive.
    pub alive: bool,
    /// The version of its record.
    pub version: u64,
}

/// A class of calls with its own concurrency limit.
#[derive(Debug, Clone, Copy)]
enum Lane {
    Connected,
    Alive,
    Lost,
}

/// Maximum number of concurrent calls in each [`Lane`].
const MAX_CALLS: [usize; 3] = [16, 16, 4];

#[derive(Debug, Default)]
struct Queue {
    recipient: Option<Recipient>,
    /// The next call. It is `Some` exactly while the member is in [`Outbox::waiting`].
    batch: Option<Vec<Vec<u8>>>,
    call: Option<Lane>,
    /// Whether the last call in either direction has arrived.
    connected: bool,
    /// Whether the member has ever sent gossip over the session.
    has_called: bool,
    /// The times of the first and the last of consecutive failures.
    failures: Option<(Instant, Instant)>,
}

impl Queue {
    fn lane(&self) -> Lane {
        match self.recipient {
            _ if self.connected => Lane::Connected,
            Some(Recipient { alive: true, .. }) => Lane::Alive,
            _ => Lane::Lost,
        }
    }
}

/// The gossip that waits for sessions.
#[derive(Debug, Default)]
pub struct Outbox {
    queues: HashMap<NodeId, Queue>,
    waiting: VecDeque<NodeId>,
    calls: [usize; 3],
}

impl Outbox {
    /// Returns whether a member has ever sent gossip over the session.
    pub fn has_called(&self, node: &NodeId) -> bool {
        self.queues.get(node).is_some_and(|queue| queue.has_called)
    }

    /// Returns whether calls over working sessions are in progress.
    pub fn is_delivering(&self) -> bool {
        self.calls[Lane::Connected as usize] > 0
    }

    /// Queues a datagram, or with `None` a call that only opens the session. Drops it during a backoff.
    pub fn push(&mut self, now: Instant, recipient: Recipient, datagram: Option<Vec<u8>>) {
        let queue = self.queues.entry(recipient.node).or_default();
        // A member that has restarted or moved deserves a new attempt.
        if queue.recipient.replace(recipient) != Some(recipient) {
            queue.failures = None;
        }
        let max = if recipient.alive { MAX_BACKOFF_ALIVE } else { MAX_BACKOFF_LOST };
        if queue
            .failures
            .is_some_and(|(first, last)| now < last + ((last - first) / 4).clamp(MIN_BACKOFF, max))
        {
            return;
        }
        if queue.batch.is_none() {
            self.waiting.push_back(recipient.node);
        }
        let batch = queue.batch.get_or_insert_default();
        batch.extend(datagram);
        if batch.len() > MAX_BATCH {
            batch.remove(0);
        }
    }

    /// Handles a call from a member, which shows that its session works.
    pub fn handle_incoming(&mut self, node: NodeId) {
        let queue = self.queues.entry(node).or_default();
        (queue.connected, queue.has_called, queue.failures) = (true, true, None);
    }

    /// Handles the end of a call from [`poll_call`](Self::poll_call).
    pub fn handle_result(&mut self, now: Instant, node: NodeId, arrived: bool) {
        let Some(queue) = self.queues.get_mut(&node) else { return };
        let Some(lane) = queue.call.take() else { return };
        self.calls[lane as usize] -= 1;
        // The member may have connected while this node was dialling in vain.
        queue.connected = arrived || queue.connected && !matches!(lane, Lane::Connected);
        queue.failures = (!queue.connected).then(|| (queue.failures.map_or(now, |(first, _)| first), now));
        if !queue.connected && queue.batch.take().is_some() {
            self.waiting.retain(|waiting| *waiting != node);
        }
    }

    /// Removes the state of all other nodes, once their calls have ended.
    pub fn retain(&mut self, is_member: impl Fn(&NodeId) -> bool) {
        self.queues.retain(|node, queue| is_member(node) || queue.call.is_some() || queue.batch.is_some());
    }

    /// Returns the next call to make.
    pub fn poll_call(&mut self) -> Option<(NodeId, Vec<Vec<u8>>)> {
        let is_ready = |queue: &Queue| {
            let lane = queue.lane() as usize;
            queue.call.is_none() && self.calls[lane] < MAX_CALLS[lane]
        };
        let position = self.waiting.iter().position(|node| self.queues.get(node).is_some_and(is_ready))?;
        let node = self.waiting.remove(position)?;
        let queue = self.queues.get_mut(&node)?;
        queue.call = Some(queue.lane());
        self.calls[queue.lane() as usize] += 1;
        Some((node, queue.batch.take()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(number: u8, alive: bool) -> Recipient {
        Recipient { node: NodeId::from_bytes([number; 32]), alive, version: 1 }
    }

    #[test]
    fn unreachable_members_do_not_delay_connected_ones() {
        let mut outbox = Outbox::default();
        let now = Instant::now();
        (0..200).for_each(|number| outbox.push(now, member(number, number < 100), None));
        assert_eq!(std::iter::from_fn(|| outbox.poll_call()).count(), MAX_CALLS[1] + MAX_CALLS[2]);
        let caller = member(199, false);
        outbox.handle_incoming(caller.node);
        assert_eq!(outbox.poll_call(), Some((caller.node, vec![])));
        (0..100).for_each(|number| outbox.push(now, caller, Some(vec![number])));
        assert_eq!(outbox.poll_call(), None, "one call at a time");
        outbox.handle_result(now, caller.node, true);
        assert_eq!(outbox.poll_call(), Some((caller.node, (84..100).map(|number| vec![number]).collect())));
    }

    #[test]
    fn dials_back_off_until_the_record_changes() {
        let mut outbox = Outbox::default();
        let start = Instant::now();
        let lost = member(1, false);
        let mut dials = |second, recipient| {
            let now = start + Duration::from_secs(second);
            outbox.push(now, recipient, None);
            outbox.poll_call().inspect(|(node, _)| outbox.handle_result(now, *node, false)).is_some()
        };
        assert!((20..40).contains(&(0..3600).filter(|second| dials(*second, lost)).count()));
        assert!(dials(3599, Recipient { version: 2, ..lost }));
    }
}
