//! Searches for content: queries the index holders, and then the members that they list.
//!
//! Responses are streamed, so a transfer starts with the first holder and does not wait for an unresponsive
//! member.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{Semaphore, mpsc};
use velo_object::{BlobId, NodeId};
use velo_peers::directory::{Key, Lookup, MAX_EXTRA_RESULTS};
use velo_peers::messages::{HolderLists, Holding, MAX_IDS, PeerRequest, PeerResponse};

use super::DirectoryService;
use crate::peers::QUERY_TIMEOUT;

/// Maximum number of concurrent requests.
const MAX_CONCURRENT_REQUESTS: usize = 32;
/// Number of members requested from an index for a fetch.
const MAX_SOURCES: usize = 32;
/// Maximum number of members that one search asks.
const MAX_QUERIED: usize = 2048;
/// Number of members requested from an index for a complete listing.
pub const MAX_LISTED_HOLDERS: usize = 1024;

/// The purpose of a search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Starting a fetch. The index then lists this node as a source for other nodes.
    Pull,
    /// Continuing a fetch.
    ContinuePull,
    /// Continuing a fetch that has enough sources. Only the index is asked, so the responses have no holdings.
    RenewPull,
    /// Listing the holders.
    List,
    /// Finding any holder in few round trips, before a fetch.
    Probe,
}

/// One member's state of each blob, or `None` if it did not respond.
pub type HolderResponse = (NodeId, Option<Vec<Option<Holding>>>);

/// The result of one request.
enum Outcome {
    /// An index holder's lists for these keys.
    Listed(Vec<Key>, HolderLists),
    /// A member's holdings.
    Holdings(HolderResponse),
    /// The member is drained. It may still have the content, so its index entries are kept.
    Drained(NodeId),
}

impl DirectoryService {
    /// Queries the members that the index lists, and streams their responses. If an id has no holder, falls
    /// back to a sweep of all members. This fallback is rate-limited for [`Purpose::ContinuePull`].
    pub fn search(self: &Arc<Self>, ids: &[BlobId], purpose: Purpose) -> mpsc::Receiver<HolderResponse> {
        let ids = ids[..ids.len().min(MAX_IDS)].to_vec();
        let (responses, receiver) = mpsc::channel(MAX_CONCURRENT_REQUESTS);
        let search = Search {
            directory: Arc::clone(self),
            ids: ids.into(),
            purpose,
            queried: HashSet::new(),
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS)),
            index_entries: HashSet::new(),
            lacking: HashSet::new(),
            responses,
        };
        velo_runtime::spawn(search.run());
        receiver
    }

    /// Returns the members that any index holder lists for each key, or all members if none is listed.
    pub(crate) async fn lookup_all(self: &Arc<Self>, keys: &[Key]) -> HashMap<Key, Vec<NodeId>> {
        let mut listed: HashMap<Key, BTreeSet<NodeId>> = HashMap::new();
        let mut add_holders = |keys: &[Key], lists: &HolderLists| {
            let members =
                lists.iter(keys, MAX_LISTED_HOLDERS).filter(|(_, node)| self.cluster.was_member(node));
            members.for_each(|(key, node)| _ = listed.entry(key).or_default().insert(node));
        };
        add_holders(keys, &self.lookup_local(self.node, keys, false, MAX_LISTED_HOLDERS));
        let mut lookup = self.lookup(keys);
        let requests = lookup.next_requests(|_| true, true).into_iter();
        let requests: Vec<(NodeId, Vec<Key>)> = requests
            .flat_map(|(node, keys)| {
                keys.chunks(MAX_IDS).map(|chunk| (node, chunk.to_vec())).collect::<Vec<_>>()
            })
            .collect();
        let calls = requests.into_iter().map(|(node, keys)| async move {
            let request =
                PeerRequest::Find { keys: keys.clone(), pulling: false, limit: MAX_LISTED_HOLDERS as u16 };
            (keys, self.peers.request(node, &request, QUERY_TIMEOUT).await)
        });
        let mut replies = futures_util::stream::iter(calls).buffer_unordered(MAX_CONCURRENT_REQUESTS);
        while let Some((keys, reply)) = replies.next().await {
            if let Ok(PeerResponse::HolderLists(lists)) = reply {
                add_holders(&keys, &lists);
            }
        }
        let all_members = self.cluster.reachable_members();
        let holders_of = |key: &Key| {
            let nodes =
                listed.get(key).map_or_else(|| all_members.clone(), |nodes| nodes.iter().copied().collect());
            // An index never lists the requester.
            nodes.into_iter().chain([self.node]).collect()
        };
        keys.iter().map(|key| (*key, holders_of(key))).collect()
    }

    /// Starts a lookup over the remote index holders of these keys.
    fn lookup(&self, keys: &[Key]) -> Lookup {
        let directory = self.index();
        Lookup::new(keys.iter().map(|key| {
            let mut indexers = directory.indexers(*key);
            indexers.retain(|node| *node != self.node);
            (*key, indexers)
        }))
    }
}

/// A running search.
struct Search {
    directory: Arc<DirectoryService>,
    ids: Arc<[BlobId]>,
    purpose: Purpose,
    /// The members queried so far.
    queried: HashSet<NodeId>,
    permits: Arc<Semaphore>,
    /// The entries that indexes have returned.
    index_entries: HashSet<(NodeId, Key)>,
    /// The content that members have reported as missing.
    lacking: HashSet<(NodeId, Key)>,
    responses: mpsc::Sender<HolderResponse>,
}

type Requests = FuturesUnordered<BoxFuture<'static, Outcome>>;

impl Search {
    fn pulling(&self) -> bool {
        matches!(self.purpose, Purpose::Pull | Purpose::ContinuePull | Purpose::RenewPull)
    }

    /// Whether a member's holding ends the search for its blob. A fetch can start with any pieces. Other callers want a
    /// complete copy, and the index lists a fetching member at once, but a new holder only after its announcement.
    fn is_enough(&self, holding: &Holding) -> bool {
        holding.complete || (self.pulling() && holding.pieces > 0)
    }

    fn limit(&self) -> usize {
        if self.pulling() { MAX_SOURCES } else { MAX_LISTED_HOLDERS }
    }

    async fn run(mut self) {
        let directory = Arc::clone(&self.directory);
        let keys: Vec<Key> = self.ids.iter().map(Key::of).collect();
        let local_lists = directory.lookup_local(directory.node, &keys, self.pulling(), self.limit());
        let mut lookup = directory.lookup(&keys);
        let mut requests = Requests::new();
        let mut located = HashSet::new();
        let mut has_broadcast = false;
        self.query_listed(&mut requests, &keys, &local_lists);
        loop {
            if requests.is_empty() || self.pulling() {
                // A fetch registers with all index holders, even if the content is already found.
                let mut next: Vec<_> =
                    lookup.next_requests(|key| !located.contains(&key), self.pulling()).into_iter().collect();
                if self.purpose == Purpose::Probe
                    && next.iter().any(|(node, _)| directory.index().is_in_other_zone(node))
                {
                    // Each further step costs a long round trip. So all other zones are queried at once, and
                    // their index holders also for their own copy, which is likely in a small zone.
                    next.extend(lookup.next_requests(|_| true, true));
                    next.iter().for_each(|(node, _)| self.query_member(&mut requests, *node));
                }
                for (node, keys) in next {
                    requests.push(self.query_index(node, keys));
                }
            }
            match requests.next().await {
                Some(Outcome::Listed(keys, listed)) => self.query_listed(&mut requests, &keys, &listed),
                Some(Outcome::Holdings((node, holdings))) => {
                    for (key, holding) in keys.iter().zip(holdings.iter().flatten()) {
                        match holding {
                            Some(holding) if self.is_enough(holding) => _ = located.insert(*key),
                            Some(_) => {}
                            None => _ = self.lacking.insert((node, *key)),
                        }
                    }
                    if self.responses.send((node, holdings)).await.is_err() {
                        break;
                    }
                }
                Some(Outcome::Drained(node)) => {
                    // A fetch must not wait for it, but a listing must not claim that it has nothing.
                    let holdings = (self.purpose != Purpose::List).then(|| vec![None; keys.len()]);
                    if self.responses.send((node, holdings)).await.is_err() {
                        break;
                    }
                }
                None if self.purpose == Purpose::RenewPull => break,
                None => {
                    let missing: Vec<Key> =
                        keys.iter().filter(|key| !located.contains(key)).copied().collect();
                    let may_broadcast = || {
                        let within_rate_limit = directory.index().may_broadcast(Instant::now(), &missing);
                        within_rate_limit || self.purpose != Purpose::ContinuePull
                    };
                    if has_broadcast || missing.is_empty() || !may_broadcast() {
                        break;
                    }
                    has_broadcast = true;
                    let ids = self.ids.iter().copied().filter(|id| !located.contains(&Key::of(id))).collect();
                    let indexers = directory.index().indexers(missing[0]);
                    let is_repeated = self.purpose == Purpose::ContinuePull;
                    for node in directory.sweeper.candidates(ids, &indexers, is_repeated).await {
                        self.query_member(&mut requests, node);
                    }
                }
            }
        }
        for (node, key) in self.index_entries.intersection(&self.lacking) {
            directory.invalidate(*node, &[*key]);
        }
    }

    fn query_index(&self, node: NodeId, keys: Vec<Key>) -> BoxFuture<'static, Outcome> {
        let directory = Arc::clone(&self.directory);
        let pulling = self.pulling();
        let max = u16::try_from(self.limit()).unwrap_or(u16::MAX);
        Box::pin(async move {
            let request = PeerRequest::Find { keys: keys.clone(), pulling, limit: max };
            let reply = directory.peers.request(node, &request, QUERY_TIMEOUT).await;
            let listed = match reply {
                Ok(PeerResponse::HolderLists(listed)) => listed,
                _ => HolderLists::default(),
            };
            Outcome::Listed(keys, listed)
        })
    }

    fn query_listed(&mut self, requests: &mut Requests, keys: &[Key], listed: &HolderLists) {
        let directory = Arc::clone(&self.directory);
        for (key, node) in listed
            .iter(keys, self.limit() + MAX_EXTRA_RESULTS)
            .filter(|(_, node)| directory.cluster.was_member(node))
        {
            self.index_entries.insert((node, key));
            self.query_member(requests, node);
        }
    }

    fn query_member(&mut self, requests: &mut Requests, node: NodeId) {
        let is_eligible = node != self.directory.node
            && !self.directory.cluster.is_revoked(&node)
            && self.queried.len() < MAX_QUERIED;
        if !is_eligible || !self.queried.insert(node) {
            return;
        }
        if self.purpose == Purpose::RenewPull {
            return requests.push(Box::pin(std::future::ready(Outcome::Holdings((node, None)))));
        }
        let directory = Arc::clone(&self.directory);
        let ids = Arc::clone(&self.ids);
        let pulling = self.pulling();
        let permits = Arc::clone(&self.permits);
        requests.push(Box::pin(async move {
            let _permit = permits.acquire().await;
            let count = ids.len();
            let request = PeerRequest::Have { ids: ids.to_vec(), pulling };
            // A fetch asks again in its next round, and must not delay its fallback to the origin.
            let timeout = if pulling { QUERY_TIMEOUT } else { directory.cluster.query_timeout(&node) };
            let reply = directory.peers.request(node, &request, timeout).await;
            let holdings = match reply {
                Ok(PeerResponse::Have(holdings)) if holdings.len() == count => Some(holdings),
                Ok(PeerResponse::Drained) => return Outcome::Drained(node),
                Ok(_) => None,
                Err(error) => {
                    tracing::debug!(%error, "directory: cannot query a holder");
                    None
                }
            };
            Outcome::Holdings((node, holdings))
        }));
    }
}
