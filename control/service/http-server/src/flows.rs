//! Counts the large bodies of HTTP clients. The requests of one client for one name or URL form a *flow*.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use velo_runtime::bounded::BoundedCache;

/// The size from which a body counts.
pub(crate) const MIN_BYTES: u64 = 1_000_000;
/// Maximum number of flows. Further ones are not shown.
const MAX_FLOWS: usize = 256;
/// The pause between two requests that ends a flow.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// A caller's description and address.
pub(crate) type Client = (String, Option<IpAddr>);

/// The state of a flow.
#[derive(Debug, Clone)]
pub struct Flow {
    /// A number that no other flow has.
    pub number: u64,
    /// The name or URL, or else the request.
    pub subject: String,
    /// The caller.
    pub who: String,
    /// Whether the client sends.
    pub is_upload: bool,
    /// The size of its bodies so far.
    pub total_bytes: u64,
    /// The bytes that have passed.
    pub done_bytes: u64,
    /// The start of its first request.
    pub started: Instant,
    /// The end of its last request, unless one is running.
    pub ended: Option<Instant>,
    /// The client's ends of the connections with a request.
    pub peers: HashSet<SocketAddr>,
    requests: usize,
}

/// One request of a flow.
pub(crate) struct Part {
    flow: Arc<Mutex<Flow>>,
    peer: Option<SocketAddr>,
}

impl Part {
    pub(crate) fn add(&self, bytes: usize) {
        self.flow.lock().done_bytes += bytes as u64;
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        let mut flow = self.flow.lock();
        self.peer.iter().for_each(|peer| _ = flow.peers.remove(peer));
        flow.requests -= 1;
        flow.ended = (flow.requests == 0).then(Instant::now);
    }
}

type Key = (Client, String, bool);

/// The flows of all ports.
#[derive(Default)]
pub struct Flows {
    open: Mutex<HashMap<Key, Arc<Mutex<Flow>>>>,
    /// The last name that each client has used. Velo's own clients then transfer by id.
    last_names: Mutex<BoundedCache<Client, String, MAX_FLOWS>>,
    count: AtomicU64,
}

impl Flows {
    pub(crate) fn set_last_name(&self, client: Client, name: String) {
        self.last_names.lock().insert(client, name);
    }

    pub(crate) fn last_name(&self, client: &Client) -> Option<String> {
        self.last_names.lock().get(client).cloned()
    }

    pub(crate) fn join(&self, key: Key, peer: Option<SocketAddr>, bytes: u64) -> Option<Part> {
        let mut open = self.open.lock();
        if open.len() >= MAX_FLOWS && !open.contains_key(&key) {
            return None;
        }
        let shared = open.entry(key).or_insert_with_key(|((who, _), subject, is_upload)| {
            Arc::new(Mutex::new(Flow {
                number: self.count.fetch_add(1, Relaxed),
                subject: subject.clone(),
                who: who.clone(),
                is_upload: *is_upload,
                total_bytes: 0,
                done_bytes: 0,
                started: Instant::now(),
                ended: None,
                peers: HashSet::new(),
                requests: 0,
            }))
        });
        let mut flow = shared.lock();
        flow.total_bytes = flow.total_bytes.saturating_add(bytes);
        flow.requests += 1;
        flow.ended = None;
        flow.peers.extend(peer);
        Some(Part { flow: Arc::clone(shared), peer })
    }

    /// Returns all flows, and forgets those that have ended.
    pub fn collect(&self) -> Vec<Flow> {
        let mut flows = Vec::new();
        self.open.lock().retain(|_, flow| {
            let flow = flow.lock();
            flows.push(flow.clone());
            flow.ended.is_none_or(|at| at.elapsed() < MAX_PAUSE)
        });
        flows
    }
}
