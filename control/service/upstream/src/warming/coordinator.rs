//! The coordinator's side of a warm request: chooses the target nodes, starts their tasks, and polls them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;
use velo_core::directory::Purpose;
use velo_core::peers::CALL_TIMEOUT;
use velo_core::velod::VelodError;
use velo_http_server::ApiError;
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind};
use velo_order::CollectMap as _;
use velo_peers::membership::MemberRecord;
use velo_peers::messages::{Holding, PeerRequest, PeerResponse};
use velo_peers::replication::{Candidate, CopyRequirement, CopyStage, place};
use velo_peers::warming::{WarmContent, WarmEnd, WarmState, WarmingRequest};
use velo_runtime::boxed;
use velo_socket::ErrorCode;

use super::Warming;

/// A target fails after this time without a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after its last response for which a target counts in the overview, like the record of a transfer.
const SHOWN_TIME: Duration = Duration::from_hours(1);
/// Maximum number of remembered requests.
const MAX_REQUESTS: usize = 256;

/// An invalid choice of nodes.
#[derive(Debug, thiserror::Error)]
pub enum WarmError {
    /// No available node has this zone or name.
    #[error(
        "no running node is in the zone {zone:?}, or has that name: the zones are {zones}; write `all`, a number, or zones and nodes"
    )]
    Zone {
        /// The requested zone.
        zone: String,
        /// The zones that exist.
        zones: String,
    },
    /// Fewer nodes are available than were requested.
    #[error(
        "{requested} nodes were requested, but the number of nodes that are up and take copies is {available}"
    )]
    TooFew {
        /// The requested number.
        requested: String,
        /// The number of available nodes.
        available: usize,
    },
}

impl From<WarmError> for ApiError {
    fn from(error: WarmError) -> Self {
        Self::invalid(error)
    }
}

/// A target node.
#[derive(Debug, Clone)]
pub struct Target {
    /// The id of the node.
    pub node: NodeId,
    /// The node's zone.
    pub zone: String,
    /// The last reported progress.
    pub state: WarmState,
    /// Whether the node has acknowledged the task.
    started: bool,
    last_response: Instant,
}

impl Target {
    fn new(candidate: Candidate, ended: Option<WarmEnd>) -> Self {
        Self {
            node: candidate.node,
            zone: candidate.zone,
            state: WarmState { number: 0, done_bytes: 0, total_bytes: 0, waiting: None, ended },
            started: false,
            last_response: Instant::now(),
        }
    }
}

/// A warm request that this node coordinates.
#[derive(Debug)]
pub struct Warm {
    /// The number by which the API refers to the request.
    pub number: u64,
    /// The id, name or URL that the user gave.
    pub reference: String,
    /// Members that are down.
    pub down: Vec<NodeId>,
    content: WarmContent,
    nodes: Mutex<Vec<Target>>,
    /// Serialises the polling rounds.
    polling: tokio::sync::Mutex<()>,
}

impl Warm {
    /// Returns the targets with their last reported state.
    pub fn nodes(&self) -> Vec<Target> {
        self.nodes.lock().clone()
    }
}

impl Warming {
    /// Chooses `all` nodes, a number of them, a list, or a zone. Returns the targets, and the skipped nodes that are
    /// down. A node that does not run and was chosen by its name is a target that has failed.
    async fn choose_targets(
        &self,
        content: &WarmContent,
        selector: &str,
    ) -> Result<(Vec<Target>, Vec<NodeId>), WarmError> {
        let mut candidates = Vec::new();
        let mut down = Vec::new();
        let mut stopped = Vec::new();
        let mut missed = Vec::new();
        let silent = self.cluster.silent_members().await;
        let count = selector.parse::<u16>().ok();
        let is_eligible =
            |record: &MemberRecord| if count.is_some() { record.is_target() } else { record.takes_content() };
        for entry in self.cluster.roster().iter().filter(|entry| is_eligible(&entry.member.record)) {
            let node = entry.member.node();
            let record = &entry.member.record;
            let candidate = Candidate { node, zone: record.zone.clone(), free_bytes: record.available_bytes };
            if entry.has_left() {
                stopped.push(candidate);
            } else if self.cluster.tenure(entry).is_up() && !silent.contains(&node) {
                candidates.push(candidate);
            } else if !record.is_ephemeral() {
                down.push(candidate);
            }
        }
        if let Some(count) = count {
            if usize::from(count) > candidates.len() || count == 0 {
                return Err(WarmError::TooFew {
                    requested: selector.to_owned(),
                    available: candidates.len(),
                });
            }
            let (subject, copies) = match content {
                WarmContent::Url { url, .. } | WarmContent::Selection { url, .. } => {
                    (BlobId::of(url.as_bytes()), BTreeMap::new())
                }
                WarmContent::Id(id) => (id.blob, self.find_complete_copies(*id).await),
            };
            // Enough nodes are warm already, in whichever zones.
            if candidates.iter().filter(|candidate| copies.contains_key(&candidate.node)).count()
                >= count.into()
            {
                candidates.retain(|candidate| copies.contains_key(&candidate.node));
            }
            let requirement = CopyRequirement { copies: count, zones: BTreeMap::new() };
            let chosen = place(&subject, &requirement, &candidates, &copies, 0).chosen;
            candidates.retain(|candidate| chosen.contains(&candidate.node));
            down.clear();
        } else if let Ok(listed) =
            selector.split(',').map(NodeId::from_hex).collect::<Result<BTreeSet<_>, _>>()
        {
            candidates.retain(|candidate| listed.contains(&candidate.node));
            down.append(&mut stopped);
            down.retain(|candidate| listed.contains(&candidate.node));
            if candidates.is_empty() {
                return Err(WarmError::TooFew { requested: listed.len().to_string(), available: 0 });
            }
        } else if selector != "all" {
            let zones: BTreeSet<&str> = candidates.iter().map(|candidate| candidate.zone.as_str()).collect();
            let parts = if zones.contains(selector) {
                vec![selector]
            } else {
                selector.split(',').map(str::trim).collect()
            };
            // A zone outranks a node of the same name.
            let is_meant = |part: &str, candidate: &Candidate| match zones.contains(part) {
                true => candidate.zone == part,
                false => self.cluster.name_of(&candidate.node) == part,
            };
            for part in &parts {
                if candidates.iter().any(|candidate| is_meant(part, candidate)) {
                    continue;
                }
                // A node that is absent does not keep the others from being warmed.
                let Some(absent) = down.iter().chain(&stopped).find(|candidate| is_meant(part, candidate))
                else {
                    let zones = zones.iter().copied().collect::<Vec<_>>().join(", ");
                    return Err(WarmError::Zone { zone: (*part).to_owned(), zones });
                };
                if !missed.contains(absent) {
                    missed.push(absent.clone());
                }
            }
            let is_chosen = |candidate: &&Candidate| parts.iter().any(|part| is_meant(part, candidate));
            let chosen = candidates.iter().chain(&down).filter(is_chosen);
            let chosen = BTreeSet::from_iter(chosen.map(|candidate| candidate.node));
            candidates.retain(|candidate| chosen.contains(&candidate.node));
            down.retain(|candidate| chosen.contains(&candidate.node) && !missed.contains(candidate));
        }
        let failure =
            WarmEnd::Failed { code: ErrorCode::Unreachable, reason: "the node is not running".to_owned() };
        let missed = missed.into_iter().map(|candidate| Target::new(candidate, Some(failure.clone())));
        let targets = candidates.into_iter().map(|candidate| Target::new(candidate, None)).chain(missed);
        Ok((targets.collect(), down.into_iter().map(|candidate| candidate.node).collect()))
    }

    /// Finds the complete holders. Members are queried directly, because the directory learns of new content
    /// with a delay.
    async fn find_complete_copies(&self, id: ObjectId) -> BTreeMap<NodeId, CopyStage> {
        let mut search = self.directory.search(&[id.blob], Purpose::List);
        let mut responses = vec![(self.node, self.transfers.holdings(&[id.blob]).await.ok())];
        while let Some(response) = search.recv().await {
            responses.push(response);
        }
        let has_complete_copy = |holdings: Option<Vec<Option<Holding>>>| {
            holdings.into_iter().flatten().flatten().any(|holding| holding.complete)
        };
        let mut holders: BTreeSet<NodeId> = responses
            .into_iter()
            .filter_map(|(node, holdings)| has_complete_copy(holdings).then_some(node))
            .collect();
        if id.kind == ObjectKind::Tree {
            // These nodes have the table, but may lack files.
            let trees = self.transfers.query_trees(&[id.blob], &holders).await;
            holders.retain(|node| {
                trees.get(&(*node, id.blob)).is_some_and(|parts| parts.complete == parts.total)
            });
        }
        holders.into_iter().map(|node| (node, CopyStage::Complete)).collect_map()
    }

    /// Chooses the targets and starts their tasks.
    #[boxed]
    pub async fn warm(
        &self,
        reference: String,
        content: WarmContent,
        nodes: &str,
    ) -> Result<Arc<Warm>, WarmError> {
        let (targets, down) = self.choose_targets(&content, nodes).await?;
        let nodes = Mutex::new(targets);
        let warm = {
            let mut requests = self.requests.lock();
            // A caller from before a restart must not get the result of another's request.
            let number = requests.last_key_value().map_or_else(velo_runtime::now_ms, |(last, _)| last + 1);
            if requests.len() >= MAX_REQUESTS {
                let has_ended =
                    |warm: &&Arc<Warm>| warm.nodes.lock().iter().all(|target| target.state.ended.is_some());
                let dropped =
                    requests.values().find(has_ended).or(requests.values().next()).map(|warm| warm.number);
                dropped.map(|number| requests.remove(&number));
            }
            let warm =
                Arc::new(Warm { number, reference, down, content, nodes, polling: Default::default() });
            requests.insert(number, Arc::clone(&warm));
            warm
        };
        self.poll_nodes(&warm).await;
        Ok(warm)
    }

    /// Returns the request with this number.
    pub fn find(&self, number: u64) -> Option<Arc<Warm>> {
        self.requests.lock().get(&number).cloned()
    }

    /// Returns the short ids of the targets that have not finished or have been lost, by the id or URL of their content.
    pub fn unfinished_targets(&self) -> BTreeMap<String, BTreeSet<String>> {
        let mut unfinished = BTreeMap::<String, BTreeSet<String>>::new();
        for warm in self.requests.lock().values() {
            let content = match &warm.content {
                WarmContent::Id(id) => id.to_string(),
                WarmContent::Url { url, .. } | WarmContent::Selection { url, .. } => {
                    velo_api::redact_url(url)
                }
            };
            // A later request replaces an earlier one.
            let nodes = unfinished.entry(content).or_default();
            let is_open = |target: &&Target| {
                matches!(
                    target.state.ended,
                    None | Some(WarmEnd::Failed { code: ErrorCode::Unreachable, .. })
                ) && target.last_response.elapsed() < SHOWN_TIME
            };
            *nodes = warm.nodes.lock().iter().filter(is_open).map(|target| target.node.short()).collect();
        }
        unfinished.retain(|_, nodes| !nodes.is_empty());
        unfinished
    }

    /// Polls all unfinished targets, and drops the short-lived ones that have gone.
    #[boxed]
    pub async fn poll_nodes(&self, warm: &Warm) {
        let _guard = warm.polling.lock().await;
        let unfinished =
            warm.nodes().into_iter().enumerate().filter(|(_, target)| target.state.ended.is_none());
        let requests =
            unfinished.map(|(index, target)| async move { (index, self.poll_node(warm, target).await) });
        for (index, target) in join_all(requests).await {
            warm.nodes.lock()[index] = target;
        }
        let mut remaining = warm.nodes();
        remaining.retain(|target| {
            matches!(target.state.ended, Some(WarmEnd::Complete { .. })) || !self.has_gone(&target.node)
        });
        // Without any target, the request must fail.
        if !remaining.is_empty() {
            *warm.nodes.lock() = remaining;
        }
    }

    /// Returns whether a node is short-lived, and has stopped or died.
    fn has_gone(&self, node: &NodeId) -> bool {
        self.cluster
            .roster()
            .get(node)
            .is_some_and(|entry| entry.member.record.is_ephemeral() && !self.cluster.is_active(entry))
    }

    async fn poll_node(&self, warm: &Warm, mut target: Target) -> Target {
        let request = match target.started {
            true => WarmingRequest::Status(target.state.number),
            false => WarmingRequest::Begin(warm.content.clone()),
        };
        let failed = |code, reason| Some(WarmEnd::Failed { code, reason });
        match self.send(target.node, request).await {
            Ok(Some(state)) => {
                (target.state, target.started, target.last_response) = (state, true, Instant::now())
            }
            // The node has restarted and lost the task.
            Ok(None) => target.started = false,
            Err(Failure::Permanent(code, reason)) => target.state.ended = failed(code, reason),
            Err(Failure::Transient(reason)) => {
                target.state.waiting = Some("the node does not answer".to_owned());
                if target.last_response.elapsed() >= RESPONSE_TIMEOUT {
                    target.state.ended = failed(ErrorCode::Unreachable, reason);
                }
            }
        }
        target
    }

    async fn send(&self, node: NodeId, request: WarmingRequest) -> Result<Option<WarmState>, Failure> {
        let to_failure = |error: VelodError| match error {
            VelodError::Refused(error) => Failure::Permanent(error.code, error.message),
            other => Failure::Transient(other.to_string()),
        };
        let drained = || {
            Failure::Permanent(ErrorCode::Denied, "the node is drained and starts no transfers".to_owned())
        };
        if node == self.node {
            if self.is_drained() && matches!(request, WarmingRequest::Begin(_)) {
                return Err(drained());
            }
            return self.handle(request).await.map_err(to_failure);
        }
        match self.peers.request(node, &PeerRequest::Warm(request), CALL_TIMEOUT).await {
            Ok(PeerResponse::Warm(state)) => Ok(state),
            Ok(PeerResponse::Drained) => Err(drained()),
            Ok(_) => Err(Failure::Transient("the node sent an unexpected response".to_owned())),
            Err(error) => Err(Failure::Transient(error.to_string())),
        }
    }

    pub(crate) fn is_drained(&self) -> bool {
        self.cluster.drained.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Cancels all tasks. Received data is kept.
    #[boxed]
    pub async fn stop(&self, warm: &Warm) {
        let _guard = warm.polling.lock().await;
        let unfinished =
            warm.nodes().into_iter().filter(|target| target.started && target.state.ended.is_none());
        let stop_requests =
            unfinished.map(|target| self.send(target.node, WarmingRequest::Stop(target.state.number)));
        join_all(stop_requests).await;
        for target in warm.nodes.lock().iter_mut().filter(|target| target.state.ended.is_none()) {
            let code = ErrorCode::Cancelled;
            let reason = "the request was stopped".to_owned();
            target.state.ended = Some(WarmEnd::Failed { code, reason });
        }
    }
}

/// A failed request to a target.
enum Failure {
    /// Another attempt would not help.
    Permanent(ErrorCode, String),
    /// The node may respond later.
    Transient(String),
}
