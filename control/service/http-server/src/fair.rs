//! Divides a resource, such as memory or disk space, among the parties that want it.
//!
//! - A party that is alone may take everything.
//! - While others are active, a party above its equal share leaves an eighth free for them.
//! - A party below its share that finds too little takes it from the largest party, whose slowest connections are closed.
//!   Otherwise stalled clients would keep it for as long as they like.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use velo_peers::access::TokenId;

use crate::connection::Connection;

/// The time after its last lease for which a party counts as active.
const ACTIVE_TIME: Duration = Duration::from_secs(10);
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
const HEADROOM_DIVISOR: u64 = 8;

/// The callers that have one share together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Party {
    /// A token, and all that it has created.
    Team(TokenId),
    /// The callers without a token at one address.
    Address(Option<IpAddr>),
}

/// A request for units of a pool.
pub(crate) struct Claim {
    pub(crate) party: Party,
    pub(crate) connection: Option<Arc<Connection>>,
    pub(crate) units: u64,
    /// The present size of the pool.
    pub(crate) capacity: u64,
}

struct Usage {
    units: u64,
    leases: HashMap<u64, (u64, Option<Arc<Connection>>)>,
    active_at: Instant,
    /// Orders the claims that wait.
    queue: Arc<tokio::sync::Mutex<()>>,
    /// See [`Lease::turns`].
    turns: Arc<Semaphore>,
}

#[derive(Default)]
struct State {
    used: u64,
    parties: HashMap<Party, Usage>,
    lease_count: u64,
    swept_at: Option<Instant>,
}

impl State {
    fn sweep(&mut self) {
        if self.swept_at.is_none_or(|at| at.elapsed() >= SWEEP_INTERVAL) {
            self.swept_at = Some(Instant::now());
            self.parties
                .retain(|_, usage| !usage.leases.is_empty() || usage.active_at.elapsed() < ACTIVE_TIME);
        }
    }

    fn activate(&mut self, party: Party) -> &mut Usage {
        self.sweep();
        let active_at = Instant::now();
        self.parties.entry(party).and_modify(|usage| usage.active_at = active_at).or_insert_with(|| Usage {
            units: 0,
            leases: HashMap::new(),
            active_at,
            queue: Arc::default(),
            turns: Arc::new(Semaphore::new(velo_runtime::host::runtime_workers())),
        })
    }

    /// Changes the units of a lease, unless it was taken away. One without units ends.
    fn resize(&mut self, party: Party, number: u64, change: impl FnOnce(u64) -> u64) {
        let usage = self.activate(party);
        let Some((units, _)) = usage.leases.get_mut(&number) else { return };
        let new = change(*units);
        let old = std::mem::replace(units, new);
        if new == 0 {
            usage.leases.remove(&number);
        }
        usage.units = usage.units - old + new;
        self.used = self.used - old + new;
    }

    /// Ends the slowest lease of the largest party, if that has more than `floor`.
    fn preempt(&mut self, floor: u64) -> Option<()> {
        let (party, usage) = self
            .parties
            .iter()
            .max_by_key(|(_, usage)| usage.units)
            .filter(|(_, usage)| usage.units > floor)?;
        let leases =
            usage.leases.iter().filter_map(|(number, (_, connection))| Some((*number, connection.as_ref()?)));
        let (number, connection) = leases.min_by_key(|(_, connection)| connection.progressed_at())?;
        connection.close();
        self.resize(*party, number, |_| 0);
        Some(())
    }

    fn take(&mut self, claim: &Claim) -> Option<u64> {
        let own = self.activate(claim.party).units;
        let share = claim.capacity / self.parties.len() as u64;
        if own == 0 || own + claim.units <= share {
            while self.used + claim.units > claim.capacity {
                self.preempt(share.max(own + claim.units))?;
            }
        } else if self.used + claim.units + claim.capacity / HEADROOM_DIVISOR > claim.capacity {
            return None;
        }
        self.lease_count += 1;
        let number = self.lease_count;
        self.activate(claim.party).leases.insert(number, (0, claim.connection.clone()));
        self.resize(claim.party, number, |_| claim.units);
        Some(number)
    }
}

/// A resource that callers share.
#[derive(Default)]
pub struct Pool {
    state: Mutex<State>,
    released: Notify,
}

impl Pool {
    pub(crate) fn try_take(self: &Arc<Self>, claim: &Claim) -> Option<Lease> {
        let number = self.state.lock().take(claim)?;
        Some(Lease { pool: Arc::clone(self), party: claim.party, number })
    }

    /// Waits for the units, behind the party's earlier claims.
    pub(crate) async fn take(self: &Arc<Self>, claim: &Claim) -> Lease {
        let queue = Arc::clone(&self.state.lock().activate(claim.party).queue);
        let _first = queue.lock().await;
        loop {
            let released = self.released.notified();
            if let Some(lease) = self.try_take(claim) {
                return lease;
            }
            // The share also grows when another party stops being active.
            let _ = tokio::time::timeout(SWEEP_INTERVAL, released).await;
        }
    }
}

/// Units of a pool, which return to it when this is dropped.
pub struct Lease {
    pool: Arc<Pool>,
    party: Party,
    number: u64,
}

impl Lease {
    /// Changes the units without waiting.
    pub(crate) fn resize(&self, change: impl FnOnce(u64) -> u64) {
        self.pool.state.lock().resize(self.party, self.number, change);
    }

    /// Returns the permits for the tasks of this party that may be ready to run, unless it is alone.
    pub(crate) fn turns(&self) -> Option<Arc<Semaphore>> {
        let mut state = self.pool.state.lock();
        (state.parties.len() > 1).then(|| Arc::clone(&state.activate(self.party).turns))
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.resize(|_| 0);
        self.pool.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn claim(party: u8) -> Claim {
        Claim {
            party: Party::Address(Some([party; 4].into())),
            connection: Some(Connection::new()),
            units: 1,
            capacity: 16,
        }
    }

    fn take_all(pool: &Arc<Pool>, party: u8) -> Vec<(Lease, Arc<Connection>)> {
        std::iter::repeat_with(|| claim(party))
            .map_while(|claim| pool.try_take(&claim).zip(claim.connection))
            .collect()
    }

    #[test]
    fn a_lone_party_gets_everything_and_loses_its_slowest_half_to_a_second() {
        let pool = Arc::<Pool>::default();
        let first = take_all(&pool, 1);
        assert_eq!(first.len(), 16);
        std::thread::sleep(Duration::from_millis(2));
        first[..8].iter().for_each(|(_, connection)| connection.record_progress());
        let second = take_all(&pool, 2);
        assert_eq!(second.len(), 8);
        for (index, (_, connection)) in first.iter().enumerate() {
            assert_eq!(connection.closed().now_or_never().is_some(), index >= 8);
        }
        drop((first, second));
        assert_eq!(pool.state.lock().used, 0);
    }

    #[tokio::test]
    async fn a_large_party_leaves_room_for_an_active_one_and_waits() {
        let pool = Arc::<Pool>::default();
        let _small = pool.try_take(&claim(1)).expect("room");
        let mut large = take_all(&pool, 2);
        assert_eq!(large.len(), 13);
        let next = claim(2);
        let mut waiting = Box::pin(pool.take(&next));
        assert!(waiting.as_mut().now_or_never().is_none());
        large.pop();
        assert!(waiting.now_or_never().is_some());
    }
}
