//! Maintains the directory: reports what this node holds and which members are alive, sends its
//! announcements, and answers other nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot};
use velo_object::{Failure, FailureCode, NodeId};
use velo_peers::directory::{Delivery, Directory, Indexer, Key, Refusal};
use velo_peers::messages::{HolderLists, PeerRequest, PeerResponse};
use velo_peers::signed::Signed;
use velo_runtime::task::joined;
use velo_runtime::{boxed, now_ms};

use super::aliases::{self, Aliases};
use super::sweep::Sweeper;
use crate::cluster::events::HotHoldings;
use crate::cluster::service::LIVENESS_GRACE;
use crate::cluster::{Cluster, stamp};
use crate::peers::{CALL_TIMEOUT, Peers};
use crate::velod::{Velod, VelodError};

/// Interval of the check for changes of the store and the members.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after listing the store is at least this multiple of the listing's duration.
const LISTING_PAUSE_FACTOR: u32 = 20;
/// Maximum number of announcements that await verification.
const MAX_PENDING_ANNOUNCEMENTS: usize = 4096;

/// The requests that wait for their announcement's result.
pub(crate) type Tickets = std::collections::HashMap<u64, oneshot::Sender<Result<(), Refusal>>>;

static NEXT_TICKET: AtomicU64 = AtomicU64::new(0);

/// Drives this node's [`Directory`].
pub struct DirectoryService {
    /// The id of the node.
    pub node: NodeId,
    /// The aliases of this node's blobs. Lock it before the index.
    pub aliases: Mutex<Aliases>,
    velod: Velod,
    pub(super) peers: Peers,
    pub(super) cluster: Arc<Cluster>,
    pub(crate) sweeper: Arc<Sweeper>,
    /// Locked only by [`DirectoryService::index`].
    machine: Mutex<Directory>,
    /// The roster version that the state machine has seen.
    roster_version: AtomicU64,
    wakeup: Notify,
    tickets: Mutex<Tickets>,
}

impl DirectoryService {
    /// Creates the service with an empty index.
    ///
    /// # Errors
    /// The system has no randomness.
    pub fn new(cluster: Arc<Cluster>) -> Result<Self, getrandom::Error> {
        let mut jitter = [0; 1];
        getrandom::fill(&mut jitter)?;
        let jitter = f64::from(jitter[0]) / 256.0;
        let zone = &cluster.profile.zone;
        let mut machine = Directory::new(Instant::now(), cluster.node, zone, &cluster.id, jitter);
        machine.set_min_timestamp(cluster.started_ms, now_ms());
        let peers = cluster.peers();
        Ok(Self {
            node: cluster.node,
            aliases: Mutex::default(),
            velod: peers.velod.clone(),
            peers,
            sweeper: Sweeper::new(Arc::clone(&cluster)),
            cluster,
            machine: Mutex::new(machine),
            roster_version: AtomicU64::new(u64::MAX),
            wakeup: Notify::new(),
            tickets: Mutex::default(),
        })
    }

    /// Locks the state machine, and updates its members from the roster.
    pub fn index(&self) -> parking_lot::MutexGuard<'_, Directory> {
        let mut directory = self.machine.lock();
        let roster = self.cluster.roster();
        // The end of the grace period for unknown liveness is a change too.
        let changes =
            roster.change_count() << 1 | u64::from(self.cluster.started.elapsed() >= LIVENESS_GRACE);
        if self.roster_version.swap(changes, Ordering::Relaxed) != changes {
            let live = roster.iter().filter(|entry| self.cluster.is_active(entry));
            let indexers = live.map(|entry| Indexer {
                node: entry.member.node(),
                zone: entry.member.record.zone.clone(),
                started_ms: entry.member.record.started_ms,
            });
            directory.handle_members(Instant::now(), indexers);
        }
        directory
    }

    /// Runs the timers and sends announcements. Never returns.
    pub(crate) async fn directory_loop(self: Arc<Self>) {
        loop {
            let due = {
                let mut directory = self.index();
                directory.handle_timeout(Instant::now());
                self.send_verdicts(&mut directory);
                while let Some((node, announcement)) = directory.poll_transmit(Instant::now(), now_ms()) {
                    let signed = self.cluster.identity.load().signer.sign(&announcement);
                    velo_runtime::spawn(Arc::clone(&self).deliver(node, signed));
                }
                if let (Some(gossip), Some(hot)) =
                    (self.cluster.gossip.get(), directory.poll_hot(Instant::now(), now_ms()))
                {
                    gossip.broadcast_holdings(self.cluster.identity.load().signer.sign(&hot));
                }
                directory.poll_timeout()
            };
            let due = due.max(Instant::now() + Duration::from_millis(5));
            tokio::select! {
                () = tokio::time::sleep(due.saturating_duration_since(Instant::now())) => {}
                () = self.wakeup.notified() => {}
                // The members may have changed.
                () = velo_runtime::tick(POLL_INTERVAL) => {}
            }
        }
    }

    fn send_verdicts(&self, directory: &mut Directory) {
        let mut tickets = self.tickets.lock();
        while let Some((ticket, verdict)) = directory.poll_verdict() {
            if let Some(sender) = tickets.remove(&ticket) {
                let _ = sender.send(verdict);
            }
        }
    }

    async fn deliver(self: Arc<Self>, node: NodeId, signed: Signed) {
        let reply = self.peers.request(node, &PeerRequest::Announce(signed), CALL_TIMEOUT).await;
        let delivery = match reply {
            Ok(PeerResponse::Done) => Delivery::Accepted,
            Ok(PeerResponse::RetryAfter(ms)) => Delivery::RetryAfter(Duration::from_millis(ms)),
            Ok(_) | Err(_) => Delivery::RetryAfter(Duration::ZERO),
        };
        self.index().handle_delivery(Instant::now(), node, delivery);
        self.wakeup.notify_one();
    }

    /// Verifies and indexes another node's announcement.
    #[boxed]
    pub async fn accept_announcement(&self, from: NodeId, signed: Signed) -> Result<PeerResponse, Failure> {
        let (verdict, receiver) = oneshot::channel();
        let ticket = NEXT_TICKET.fetch_add(1, Ordering::Relaxed);
        {
            let mut tickets = self.tickets.lock();
            if tickets.len() >= MAX_PENDING_ANNOUNCEMENTS {
                return Ok(PeerResponse::RetryAfter(1000));
            }
            tickets.insert(ticket, verdict);
        }
        self.index().receive(Instant::now(), ticket, from, signed);
        self.wakeup.notify_one();
        match receiver.await {
            Ok(Ok(())) => Ok(PeerResponse::Done),
            Ok(Err(Refusal::TooFast(delay))) => {
                Ok(PeerResponse::RetryAfter(u64::try_from(delay.as_millis()).unwrap_or(u64::MAX)))
            }
            Ok(Err(refusal)) => {
                tracing::debug!(%refusal, from = %from.short(), "rejected an announcement");
                let code = match refusal {
                    Refusal::Signature => FailureCode::Invalid,
                    Refusal::Replay => FailureCode::Conflict,
                    Refusal::TooFast(_) => FailureCode::Busy,
                    Refusal::Full => FailureCode::Full,
                };
                Err(Failure::new(code, refusal))
            }
            Err(_) => Err(Failure::unavailable("this node is shutting down")),
        }
    }

    /// Reports the local content to the state machine whenever it changes.
    pub(crate) async fn holdings_loop(self: Arc<Self>) {
        let mut last_counters = None;
        loop {
            let start = Instant::now();
            match self.velod.count_content().await {
                Ok(changes) if last_counters.as_ref() != Some(&changes) => match self.list_holdings().await {
                    Ok(()) => last_counters = Some(changes),
                    Err(error) => tracing::debug!(%error, "cannot list the store"),
                },
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, "cannot query the store"),
            }
            velo_runtime::tick(POLL_INTERVAL.max(start.elapsed() * LISTING_PAUSE_FACTOR)).await;
        }
    }

    async fn list_holdings(self: &Arc<Self>) -> Result<(), VelodError> {
        let started = self.aliases.lock().clock();
        let blobs = self.velod.list_with(|blob, stat| aliases::listed(blob, &stat)).await?;
        let this = Arc::clone(self);
        joined(velo_runtime::spawn_blocking(move || {
            let mut aliases = this.aliases.lock();
            let keys = aliases.keys(blobs, started);
            let mut index = this.index();
            drop(aliases);
            index.handle_holdings(Instant::now(), keys);
        }))
        .await;
        self.wakeup.notify_one();
        Ok(())
    }

    /// Announces new aliases without waiting for the next listing of the store.
    pub fn announce(&self, keys: Vec<Key>) {
        self.index().add_holdings(Instant::now(), keys);
        self.wakeup.notify_one();
    }

    /// Looks up keys in the local index.
    pub fn lookup_local(&self, requester: NodeId, keys: &[Key], pulling: bool, max: usize) -> HolderLists {
        let mut listed = HolderLists::default();
        let mut directory = self.index();
        let now = Instant::now();
        for key in keys {
            listed.push(&directory.find(now, *key, requester, pulling, max));
        }
        listed
    }

    /// Removes the entries of a member that lacks this content, here and at the index holders.
    pub fn invalidate(self: &Arc<Self>, node: NodeId, keys: &[Key]) {
        let mut by_indexer: std::collections::HashMap<NodeId, Vec<Key>> = Default::default();
        {
            let mut directory = self.index();
            for &key in keys {
                directory.invalidate(self.node, node, key);
                for indexer in directory.indexers(key).into_iter().filter(|indexer| *indexer != self.node) {
                    by_indexer.entry(indexer).or_default().push(key);
                }
            }
        }
        for (indexer, keys) in by_indexer {
            let this = Arc::clone(self);
            velo_runtime::spawn(async move {
                // Best effort: index entries are only hints.
                let _ =
                    this.peers.request(indexer, &PeerRequest::Invalidate { node, keys }, CALL_TIMEOUT).await;
            });
        }
    }

    /// Indexes gossiped announcements, and periodically saves the latest timestamp.
    pub(crate) async fn gossiped_holdings_loop(self: Arc<Self>, mut holdings: mpsc::Receiver<HotHoldings>) {
        let mut save_timer = tokio::time::interval(stamp::SAVE_INTERVAL);
        save_timer.tick().await;
        loop {
            tokio::select! {
                received = holdings.recv() => match received {
                    Some((node, announcement)) => self.index().note_hot_holdings(Instant::now(), node, &announcement),
                    None => return,
                },
                _ = save_timer.tick() => self.save_timestamp().await,
            }
        }
    }

    /// Saves the latest timestamp that this node has signed.
    #[boxed]
    pub async fn save_timestamp(&self) {
        let latest_ms = self.index().last_ms().max(self.cluster.started_ms).max(now_ms());
        if let Err(error) = stamp::save(&self.velod, latest_ms).await {
            tracing::debug!(%error, "cannot save the latest timestamp");
        }
    }
}
