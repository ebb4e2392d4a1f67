//! Fetches lost pinned content again. Cached content is fetched only on demand.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use velo_object::{NodeId, ObjectId, ObjectKind, PIECE_BYTES};
use velo_pacing::Backoff;
use velo_socket::Priority;

use super::Replication;
use crate::velod::{VelodError, store_available_bytes};

/// Interval between checks for incomplete pins.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum backoff. It doubles up to this while the number of incomplete pins stays the same.
const MAX_BACKOFF: Duration = Duration::from_mins(10);
/// Maximum backoff after a member joined or free space grew. In a large cluster that happens constantly.
const BACKOFF_AFTER_CHANGE: Duration = Duration::from_secs(60);
/// Concurrent fetches, so that unavailable content does not delay the rest.
const CONCURRENT_FETCHES: usize = 8;

/// The conditions whose change makes another attempt worthwhile.
#[derive(Debug, Clone, Default)]
struct Conditions {
    incomplete: u64,
    free_bytes: u64,
    /// The members that are up.
    members: BTreeSet<NodeId>,
}

/// The retry schedule.
#[derive(Debug)]
struct RetrySchedule {
    /// The conditions at the last attempt, minus the members that have gone down since.
    last_conditions: Conditions,
    last_attempt: Instant,
    backoff: Backoff,
}

impl RetrySchedule {
    fn new(now: Instant) -> Self {
        Self {
            last_conditions: Conditions::default(),
            last_attempt: now,
            backoff: Backoff::new(CHECK_INTERVAL, MAX_BACKOFF),
        }
    }

    /// Returns whether to try now. If so, the caller must call [`RetrySchedule::record_attempt`] afterwards.
    fn is_due(&mut self, now: Instant, conditions: &Conditions) -> bool {
        self.last_conditions.members.retain(|node| conditions.members.contains(node));
        let gained_bytes = conditions.free_bytes.saturating_sub(self.last_conditions.free_bytes);
        let changed = conditions.incomplete != self.last_conditions.incomplete;
        let improved = conditions.members.len() > self.last_conditions.members.len()
            || gained_bytes > (self.last_conditions.free_bytes / 1024).max(PIECE_BYTES);
        let backoff =
            if improved { self.backoff.peek().min(BACKOFF_AFTER_CHANGE) } else { self.backoff.peek() };
        let due = changed || now >= self.last_attempt + backoff;
        if changed {
            self.backoff.reset();
        } else if due {
            self.backoff.next_delay();
        }
        due
    }

    fn record_attempt(&mut self, now: Instant, conditions: Conditions) {
        (self.last_conditions, self.last_attempt) = (conditions, now);
    }
}

impl Replication {
    /// Refills the store for as long as the node runs.
    pub(crate) async fn refill_loop(self: Arc<Self>) {
        let mut attempts = RetrySchedule::new(Instant::now());
        loop {
            velo_runtime::tick(CHECK_INTERVAL).await;
            let Some(before) = self.refill_conditions().await else { continue };
            if before.incomplete == 0 {
                attempts = RetrySchedule::new(Instant::now());
            } else if !self.is_drained() && attempts.is_due(Instant::now(), &before) {
                if let Err(error) = self.refill().await {
                    tracing::debug!(%error, "cannot list the pins yet");
                }
                // A member or free space that appeared during the attempt still counts as a change.
                let after = self.refill_conditions().await.unwrap_or_default();
                attempts
                    .record_attempt(Instant::now(), Conditions { incomplete: after.incomplete, ..before });
            }
        }
    }

    async fn refill_conditions(&self) -> Option<Conditions> {
        let status = self.velod.status().await.ok()?;
        let incomplete = status.gauge("store_incomplete_pins");
        let members = if incomplete == 0 {
            BTreeSet::new()
        } else {
            self.cluster.reachable_members().into_iter().collect()
        };
        Some(Conditions { incomplete, free_bytes: store_available_bytes(&status), members })
    }

    async fn refill(&self) -> Result<(), VelodError> {
        let mut roots = [self.velod.pins().await?, self.velod.policy_pins().await?].concat();
        roots.extend(
            self.velod.upload_pins().await?.into_iter().map(|blob| ObjectId { kind: ObjectKind::Blob, blob }),
        );
        roots.sort();
        roots.dedup();
        stream::iter(roots).for_each_concurrent(CONCURRENT_FETCHES, |id| self.refill_one(id)).await;
        Ok(())
    }

    async fn refill_one(&self, id: ObjectId) {
        if self.is_drained() || self.is_complete(id).await.unwrap_or(true) {
            return;
        }
        let is_needed = |_| !self.is_drained();
        let fetched = self.fetch(id, Priority::Background, &is_needed).await;
        // A user's pin may rely on files in place, but a policy's copy must not. The placer checks it.
        self.damaged.lock().insert(id);
        self.changed.notify_one();
        match fetched {
            Ok(()) => tracing::info!(%id, "fetched lost pinned content again"),
            Err(error) => {
                tracing::warn!(%id, %error, "cannot fetch lost pinned content; retrying")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conditions_with(free_gib: u64, members: &[u8]) -> Conditions {
        let members = members.iter().map(|n| NodeId::from_bytes([*n; 32])).collect();
        Conditions { incomplete: 1, free_bytes: free_gib << 30, members }
    }

    /// Simulates an hour of failed attempts. Returns the schedule and the time of the last attempt.
    fn fail_for_an_hour(conditions: &Conditions) -> (RetrySchedule, Instant) {
        let start = Instant::now();
        let mut attempts = RetrySchedule::new(start);
        let mut count = 0;
        for now in (1..=1200).map(|tick| start + CHECK_INTERVAL * tick) {
            if attempts.is_due(now, conditions) {
                attempts.record_attempt(now, conditions.clone());
                count += 1;
            }
        }
        assert!(count < 15 && attempts.backoff.peek() == MAX_BACKOFF, "{count} attempts");
        let last_attempt = attempts.last_attempt;
        (attempts, last_attempt)
    }

    #[test]
    fn new_free_space_shortens_the_backoff() {
        let (mut attempts, last_attempt) = fail_for_an_hour(&conditions_with(100, &[1]));
        assert!(!attempts.is_due(last_attempt + CHECK_INTERVAL, &conditions_with(101, &[1])));
        assert!(!attempts.is_due(last_attempt + BACKOFF_AFTER_CHANGE, &conditions_with(100, &[1])));
        assert!(attempts.is_due(last_attempt + BACKOFF_AFTER_CHANGE, &conditions_with(101, &[1])));
    }

    #[test]
    fn a_returning_member_shortens_the_backoff_once() {
        let (mut attempts, last_attempt) = fail_for_an_hour(&conditions_with(100, &[1, 2]));
        let now = last_attempt + BACKOFF_AFTER_CHANGE;
        let both = conditions_with(100, &[1, 2]);
        assert!(!attempts.is_due(now, &conditions_with(100, &[1])));
        assert!(attempts.is_due(now, &both));
        attempts.record_attempt(now, both.clone());
        assert!(!attempts.is_due(now + MAX_BACKOFF - CHECK_INTERVAL, &both));
    }
}
