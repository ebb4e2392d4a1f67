//! Finds entries on other members. A lookup asks two index holders and the members that they list, however large the
//! cluster is. Every failure is a miss.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use velo_core::Core;
use velo_core::directory::{DirectoryService, MAX_LISTED_HOLDERS};
use velo_core::peers::{PeerError, Peers, QUERY_TIMEOUT};
use velo_core::velod::Velod;
use velo_http_server::content::as_blob;
use velo_object::{BlobId, NodeId};
use velo_peers::builds::{Alias, BuildEntry, BuildRequest};
use velo_peers::directory::PER_ZONE;
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_runtime::task::run_to_completion;
use velo_socket::{JobState, Priority};

/// Maximum number of requests in flight. A member serves 64 of all nodes and services at once.
const MAX_REQUESTS: usize = 16;
/// The pauses before a request to a busy member is repeated.
const BUSY_DELAYS_MS: [u64; 3] = [5, 25, 100];
/// The number of members that a read tries.
const MAX_TRIED_HOLDERS: usize = 4;
/// The time for which a member that has not responded is left out. Gossip takes longer to declare it down.
const SILENCE: Duration = Duration::from_secs(10);
/// The time without progress after which the transfer of a large entry ends.
const STALL_TIMEOUT: Duration = Duration::from_secs(4);
const PROGRESS_INTERVAL_MS: u32 = 250;

pub(super) struct Members {
    directory: Arc<DirectoryService>,
    peers: Peers,
    velod: Velod,
    requests: Semaphore,
    silent_since: Mutex<HashMap<NodeId, Instant>>,
}

impl Members {
    pub(super) fn new(core: &Core) -> Self {
        Self {
            directory: Arc::clone(&core.directory),
            peers: core.cluster.peers(),
            velod: core.velod.clone(),
            requests: Semaphore::new(MAX_REQUESTS),
            silent_since: Mutex::default(),
        }
    }

    fn is_silent(&self, node: &NodeId) -> bool {
        let mut silent = self.silent_since.lock();
        silent.retain(|_, since| since.elapsed() < SILENCE);
        silent.contains_key(node)
    }

    async fn request(&self, node: NodeId, request: PeerRequest) -> Option<PeerResponse> {
        let _permit = self.requests.acquire().await;
        let mut delays = BUSY_DELAYS_MS.into_iter();
        while !self.is_silent(&node) {
            match self.peers.request(node, &request, QUERY_TIMEOUT).await {
                Err(error) if error.is_busy() => {
                    tokio::time::sleep(Duration::from_millis(delays.next()?)).await
                }
                Err(PeerError::Unreachable(..)) => _ = self.silent_since.lock().insert(node, Instant::now()),
                result => return result.ok(),
            }
        }
        None
    }

    /// Returns the lookups at the nearest index holders. Each gives members that have an alias.
    fn lookups(&self, alias: Alias, limit: usize) -> FuturesUnordered<impl Future<Output = Vec<NodeId>>> {
        let keys = [alias.key()];
        let own = self.directory.node;
        let lookup = move |indexer: NodeId| async move {
            if indexer == own {
                return self.directory.lookup_local(own, &keys, false, limit).nodes().to_vec();
            }
            let find = PeerRequest::Find { keys: keys.to_vec(), pulling: false, limit: limit as u16 };
            match self.request(indexer, find).await {
                Some(PeerResponse::HolderLists(lists)) => lists.nodes().to_vec(),
                _ => Vec::new(),
            }
        };
        let indexers = self.directory.index().indexers(alias.key());
        indexers.into_iter().take(PER_ZONE).map(lookup).collect()
    }

    /// Returns an entry of another member. After a `Read`, its verified content is in the result or in the store.
    pub(super) async fn find(&self, alias: Alias, request: BuildRequest) -> Option<BuildEntry> {
        let mut lookups = self.lookups(alias, MAX_TRIED_HOLDERS);
        let mut holders = Vec::new();
        // A lookup that is not polled would keep its permit, so the search for holders ends before the reads begin.
        while holders.is_empty() {
            holders = lookups.next().await?;
            holders.retain(|node| !self.is_silent(node));
        }
        drop(lookups);
        holders.sort_by_cached_key(|node| self.directory.index().is_in_other_zone(node));
        for node in holders.into_iter().take(MAX_TRIED_HOLDERS) {
            let Some(PeerResponse::Build(Some(entry))) =
                self.request(node, PeerRequest::Build(request)).await
            else {
                continue;
            };
            let is_usable = match (&entry.content, request) {
                (Some(content), _) => BlobId::of(content) == entry.blob,
                (None, BuildRequest::Read(_)) => {
                    run_to_completion(fetch(self.velod.clone(), node, entry.clone())).await.is_some()
                }
                (None, _) => true,
            };
            if is_usable {
                return Some(entry);
            }
        }
        None
    }

    /// Has the members remove an entry, unless it has this content.
    pub(super) async fn replace(&self, alias: Alias, blob: Option<BlobId>) {
        let holders: BTreeSet<NodeId> =
            self.lookups(alias, MAX_LISTED_HOLDERS).concat().await.into_iter().collect();
        let request = PeerRequest::Build(BuildRequest::Replace(alias, blob));
        join_all(holders.into_iter().map(|node| self.request(node, request.clone()))).await;
    }
}

/// Fetches a large entry into the store.
async fn fetch(velod: Velod, node: NodeId, BuildEntry { blob, size_bytes, .. }: BuildEntry) -> Option<()> {
    let job = velod
        .pull(vec![as_blob(blob)], vec![Some(size_bytes)], false, vec![node], Priority::Normal)
        .await
        .ok()?;
    let mut statuses = velod.watch(job, PROGRESS_INTERVAL_MS).await.ok()?;
    let mut progress = (0, Instant::now());
    while let Ok(Some(status)) = tokio::time::timeout(STALL_TIMEOUT, statuses.recv()).await {
        if status.state == JobState::Complete {
            return Some(());
        }
        if status.done_bytes > progress.0 {
            progress = (status.done_bytes, Instant::now());
        } else if progress.1.elapsed() > STALL_TIMEOUT {
            break;
        }
    }
    let _ = velod.cancel(job).await;
    None
}
