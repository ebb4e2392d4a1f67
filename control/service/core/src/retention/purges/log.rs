//! The purges that this node knows, and their ages.
//!
//! An age counts the time for which members were running, on their monotonic clocks. It is never too high.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use velo_object::ObjectId;
use velo_peers::refs::{RefName, TOMBSTONE_LIFETIME_MS};
use velo_peers::retention::order::{Order, OrderPart};
use velo_peers::retention::{Purge, PurgePart};
use velo_runtime::now_ms;

use crate::cluster::Cluster;
use crate::table::{ReplicatedTable, TableError};
use crate::velod::{Velod, VelodError};

/// The table and the key of all ages in the metadata database.
const AGES: &str = "purge-ages";
/// Maximum number of stored ages. They take 2 MB.
const MAX_AGES: usize = 100_000;
/// The age at which a purge ends.
const LIFETIME: Duration = Duration::from_millis(TOMBSTONE_LIFETIME_MS);
/// The number of a purge is a hybrid logical time in milliseconds, followed by this many values that tell nodes apart.
const NUMBERS_PER_MS: u64 = 256;

/// The decoded records.
#[derive(Default)]
struct Index {
    change_counts: [u64; 2],
    orders: BTreeMap<u64, Arc<Order>>,
    by_root: HashMap<ObjectId, BTreeSet<u64>>,
    by_name: HashMap<RefName, BTreeSet<u64>>,
    /// The age of each purge at some instant. That of an ended one stays, in case a member brings it back.
    ages: BTreeMap<u64, (Duration, Instant)>,
}

impl Index {
    fn insert(&mut self, number: u64, order: Order) {
        for root in &order.purge.roots {
            self.by_root.entry(*root).or_default().insert(number);
        }
        if let Some(name) = order.name() {
            self.by_name.entry(name.clone()).or_default().insert(number);
        }
        self.ages.entry(number).or_insert((Duration::ZERO, Instant::now()));
        self.orders.insert(number, Arc::new(order));
    }

    fn retain(&mut self, is_kept: impl Fn(&u64) -> bool) {
        if self.orders.keys().all(&is_kept) {
            return;
        }
        self.orders.retain(|number, _| is_kept(number));
        for numbers in self.by_root.values_mut().chain(self.by_name.values_mut()) {
            numbers.retain(&is_kept);
        }
        self.by_root.retain(|_, numbers| !numbers.is_empty());
        self.by_name.retain(|_, numbers| !numbers.is_empty());
    }

    fn age(&self, number: u64) -> Duration {
        self.ages.get(&number).map_or(Duration::ZERO, |(age, at)| age.saturating_add(at.elapsed()))
    }
}

/// The replicated purges.
pub(crate) struct Log {
    cluster: Arc<Cluster>,
    velod: Velod,
    pub(crate) orders: ReplicatedTable<OrderPart>,
    /// The purges that members of 0.16.0 have started, and the copies of orders that 0.17.0 has made for them.
    pub(crate) timed: ReplicatedTable<PurgePart>,
    index: Mutex<Index>,
    appending: tokio::sync::Mutex<()>,
}

impl Log {
    pub(super) async fn open(cluster: &Arc<Cluster>) -> Result<Self, VelodError> {
        let velod = cluster.peers().velod;
        let stored = velod.metadata_get(AGES, AGES.as_bytes()).await?.unwrap_or_default();
        let ages: Vec<(u64, Duration)> = postcard::from_bytes(&stored).unwrap_or_default();
        let ages = ages.into_iter().map(|(number, age)| (number, (age, Instant::now()))).collect();
        Ok(Self {
            cluster: Arc::clone(cluster),
            velod,
            orders: ReplicatedTable::open(Arc::clone(cluster)).await?,
            timed: ReplicatedTable::open(Arc::clone(cluster)).await?,
            index: Mutex::new(Index { ages, ..Index::default() }),
            appending: tokio::sync::Mutex::default(),
        })
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        let mut index = self.index.lock();
        let orders = self.orders.lock();
        let timed = self.timed.lock();
        let change_counts = [orders.change_count(), timed.change_count()];
        if std::mem::replace(&mut index.change_counts, change_counts) == change_counts {
            return index;
        }
        let ordered: BTreeSet<u64> = orders.iter().map(|(key, ..)| key.number).collect();
        let others: BTreeSet<u64> = timed.iter().map(|(key, ..)| key.number).collect();
        index.retain(|number| ordered.contains(number) || others.contains(number));
        for number in &ordered {
            if index.orders.get(number).is_none_or(|known| known.is_timed)
                && let Some(order) = Order::assemble(&orders, *number)
            {
                index.insert(*number, order);
            }
        }
        for (number, purge) in Purge::assemble(&timed, |number| !index.orders.contains_key(&number)) {
            index.insert(number, Order::timed(purge, number / NUMBERS_PER_MS));
        }
        index
    }

    /// Returns the purges that have not ended, by number.
    pub(super) fn all(&self) -> BTreeMap<u64, Arc<Order>> {
        let index = self.index();
        let mut orders = index.orders.clone();
        orders.retain(|number, _| index.age(*number) < LIFETIME);
        orders
    }

    /// Returns the purges that list some content, and those of a whole name.
    pub(super) fn concerning(&self, id: ObjectId, name: Option<&RefName>) -> Vec<(u64, Arc<Order>)> {
        let index = self.index();
        let numbers = index.by_root.get(&id).into_iter().chain(name.and_then(|name| index.by_name.get(name)));
        numbers.flatten().map(|number| (*number, Arc::clone(&index.orders[number]))).collect()
    }

    /// Waits for a new record. Only one task may wait.
    pub(super) async fn changed(&self) {
        tokio::select! {
            () = self.orders.changed() => {}
            () = self.timed.changed() => {}
        }
    }

    /// Sends an order to all members, and returns its number.
    pub(super) async fn append(&self, order: &Order) -> Result<u64, TableError> {
        let _guard = self.appending.lock().await;
        let next_ms = self.index().ages.keys().next_back().map_or(0, |last| last / NUMBERS_PER_MS + 1);
        let number =
            now_ms().max(next_ms).saturating_mul(NUMBERS_PER_MS) | u64::from(self.cluster.node.as_bytes()[0]);
        self.raise_age(number, Duration::ZERO);
        for (key, part) in order.split(number) {
            self.orders.set(key, Some(part)).await?;
        }
        Ok(number)
    }

    pub(super) fn age(&self, number: u64) -> Duration {
        self.index().age(number)
    }

    /// Adopts the age that another member has counted, if it is higher.
    pub(super) fn raise_age(&self, number: u64, age: Duration) {
        let mut index = self.index();
        let age = index.age(number).max(age);
        index.ages.insert(number, (age, Instant::now()));
    }

    /// Stores the ages, and removes the purges that have ended.
    pub(super) async fn retire(&self) -> Result<(), TableError> {
        let ages: BTreeMap<u64, Duration> = {
            // The expiry of a timed purge is not counted as a change.
            self.index.lock().change_counts = [u64::MAX; 2];
            let index = self.index();
            index.ages.keys().rev().take(MAX_AGES).map(|number| (*number, index.age(*number))).collect()
        };
        if ages.is_empty() {
            return Ok(());
        }
        self.velod.metadata_put(AGES, AGES.as_bytes(), postcard::to_vec(&ages).ok()).await?;
        let keys = Vec::from_iter(self.orders.lock().iter().map(|(key, ..)| *key));
        for key in keys.into_iter().filter(|key| ages.get(&key.number) >= Some(&LIFETIME)) {
            self.orders.set(key, None).await?;
        }
        Ok(())
    }
}
