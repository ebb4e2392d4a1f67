//! The connections of a port. At the limit, the one that has been idle for longest makes way for a new one.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tokio::sync::Notify;
use velo_runtime::host::Budget;

/// The bounds of the limit of one port.
const LIMITS: [usize; 2] = [64, 16_384];
/// The memory of a connection without a request.
const CONNECTION_BYTES: u64 = 128 << 10;
/// The time for which a connection can rely on being kept: enough for a handshake, or for the next request.
const MIN_IDLE_TIME: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Returns the limit of one port. It leaves descriptors for files and other ports.
pub(crate) fn max_connections() -> usize {
    let by_descriptors = getrlimit(Resource::Nofile).current.map_or(u64::MAX, |files| files / 4) as usize;
    Budget::Service.count(by_descriptors, CONNECTION_BYTES).clamp(LIMITS[0], LIMITS[1])
}

/// The state of one connection.
pub(crate) struct Connection {
    closed: Notify,
    requests: AtomicUsize,
    progressed_at: Mutex<Instant>,
}

impl Connection {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            closed: Notify::new(),
            requests: AtomicUsize::new(0),
            progressed_at: Mutex::new(Instant::now()),
        })
    }

    /// Tells its task to end.
    pub(crate) fn close(&self) {
        self.closed.notify_one();
    }

    pub(crate) async fn closed(&self) {
        self.closed.notified().await;
    }

    pub(crate) fn record_progress(&self) {
        *self.progressed_at.lock() = Instant::now();
    }

    pub(crate) fn progressed_at(&self) -> Instant {
        *self.progressed_at.lock()
    }
}

/// Marks a connection as busy until it is dropped.
pub(crate) struct InUse(pub(crate) Arc<Connection>);

impl InUse {
    pub(crate) fn new(connection: Arc<Connection>) -> Self {
        connection.requests.fetch_add(1, Ordering::Relaxed);
        connection.record_progress();
        Self(connection)
    }
}

impl Drop for InUse {
    fn drop(&mut self) {
        self.0.record_progress();
        self.0.requests.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The open connections, by number.
#[derive(Default)]
pub(crate) struct Connections(Mutex<HashMap<u64, Arc<Connection>>>);

impl Connections {
    /// Adds a connection as soon as there is room.
    pub(crate) async fn insert(&self, number: u64, limit: usize) -> Arc<Connection> {
        while !self.make_room(limit) {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Arc::clone(self.0.lock().entry(number).or_insert_with(Connection::new))
    }

    fn make_room(&self, limit: usize) -> bool {
        let mut open = self.0.lock();
        if open.len() < limit {
            return true;
        }
        let idle = open.iter().filter(|(_, connection)| connection.requests.load(Ordering::Relaxed) == 0);
        let oldest = idle.map(|(number, connection)| (connection.progressed_at(), *number)).min();
        let oldest = oldest.filter(|(since, _)| since.elapsed() >= MIN_IDLE_TIME);
        oldest.and_then(|(_, number)| open.remove(&number)).inspect(|connection| connection.close()).is_some()
    }

    pub(crate) fn remove(&self, number: u64) {
        self.0.lock().remove(&number);
    }
}
