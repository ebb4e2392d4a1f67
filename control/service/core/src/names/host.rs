//! Connects the protocol of `velo-paxos` to the roster, to velod's sessions and to the metadata database.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::{Notify, watch};
use velo_object::NodeId;
use velo_object::compat::Release;
use velo_order::Order as _;
use velo_paxos::{CallError, Host, Member, StorageError, Update, VoterState};
use velo_peers::membership::RosterEntry;
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::refs::paxos::{Message, Proposal, Request, Response};
use velo_peers::refs::{RefName, RefRecord, RefState, SignedState, has_single_writer};
use velo_peers::signed::Signed;
use velo_runtime::now_ms;
use velo_socket::ErrorCode;

use super::replaced::ReplacedVersions;
use crate::cluster::Cluster;
use crate::metadata::{CLUSTER, REFS};
use crate::peers::{PeerError, Peers};
use crate::velod::VelodError;

/// The table of accepted proposals: name → proposal.
const PROPOSALS: &str = "ref-proposals";
/// Key in [`CLUSTER`]: the [`VoterState`].
const VOTER_STATE: &[u8] = b"voter";
/// Maximum number of states whose signatures are verified on a thread of the runtime.
const MAX_INLINE_STATES: usize = 8;

/// Returns whether a member can have voted. The stored roster may have records from before the protocol.
fn supports_paxos(entry: &RosterEntry) -> bool {
    entry.member.record.runs_at_least(Release(0, 15))
}

/// The environment of the protocol in velo-control.
pub(super) struct NodeHost {
    cluster: Arc<Cluster>,
    peers: Peers,
    changed: Arc<Notify>,
    pub(super) replaced: Arc<ReplacedVersions>,
    /// False on a new node until it has received the roster.
    pub(super) knows_members: watch::Sender<bool>,
}

impl NodeHost {
    pub(super) fn new(cluster: Arc<Cluster>, changed: Arc<Notify>) -> Self {
        let is_other_member = |node: &NodeId| *node != cluster.node && !cluster.is_revoked(node);
        let has_seeds = cluster.profile.seeds.iter().any(|seed| is_other_member(&seed.node));
        let knows_members = watch::Sender::new(!has_seeds || cluster.roster().len() > 1);
        Self { peers: cluster.peers(), cluster, changed, replaced: Arc::default(), knows_members }
    }

    /// Loads the state of the acceptor.
    pub(super) async fn load(&self) -> Result<(VoterState, Vec<Proposal>), VelodError> {
        // A data directory can join another cluster, which has other voters.
        let stored = self.peers.velod.metadata_get(CLUSTER, VOTER_STATE).await?;
        let state = stored.and_then(|bytes| postcard::from_bytes(bytes.strip_prefix(&self.cluster.id)?).ok());
        let decode = |(_, bytes): &(Vec<u8>, Vec<u8>)| {
            let proposal = postcard::from_bytes::<Proposal<SignedState>>(bytes)
                .map_err(|_| "invalid encoding".to_owned());
            let proposal = proposal.and_then(|proposal| proposal.check(&self.cluster.id, now_ms()));
            proposal.inspect_err(|error| tracing::warn!(error, "skipped a stored proposal")).ok()
        };
        let proposals = self.peers.velod.metadata_scan(PROPOSALS).await?;
        Ok((state.unwrap_or_default(), proposals.iter().filter_map(decode).collect()))
    }

    /// Verifies a received message. Its records may be signed by a node whose member record has not arrived
    /// yet, so the sender vouches for them.
    pub(super) async fn check<B: Send + 'static>(
        &self,
        message: Message<B, SignedState>,
    ) -> Result<Message<B>, String> {
        let cluster = self.cluster.id;
        if message.learned.len() + message.proposals.len() <= MAX_INLINE_STATES {
            return message.check(&cluster, now_ms());
        }
        let checked = velo_runtime::spawn_blocking(move || message.check(&cluster, now_ms()));
        checked.await.map_err(|error| error.to_string())?
    }
}

#[async_trait]
impl Host for NodeHost {
    fn node(&self) -> NodeId {
        self.cluster.node
    }

    fn now_ms(&self) -> u64 {
        now_ms()
    }

    fn uptime(&self) -> Duration {
        self.cluster.started.elapsed()
    }

    fn random(&self) -> u64 {
        getrandom::u64().expect("the system supplied random bytes at the start")
    }

    fn sign(&self, record: &RefRecord) -> Signed {
        self.cluster.identity.load().signer.sign(record)
    }

    fn members(&self) -> Vec<Member> {
        if !*self.knows_members.borrow() {
            return Vec::new();
        }
        let roster = self.cluster.roster();
        let mut entries: Vec<&RosterEntry> =
            roster.iter().filter(|entry| !entry.has_left() && supports_paxos(entry)).collect();
        entries.order_by_key(|entry| entry.member.record.seniority());
        let zones: HashMap<&String, usize> =
            entries.iter().map(|entry| &entry.member.record.zone).zip(0..).collect();
        let member = |entry: &RosterEntry| Member {
            node: entry.member.node(),
            started_ms: entry.member.record.started_ms,
            is_active: self.cluster.is_active(entry),
            is_short_lived: entry.member.record.is_ephemeral(),
            is_leaving: entry.member.record.is_leaving(),
            zone: zones[&entry.member.record.zone],
        };
        entries.into_iter().map(member).collect()
    }

    fn is_leaving(&self) -> bool {
        self.cluster.is_leaving()
    }

    fn has_former_members(&self) -> bool {
        self.cluster.roster().iter().any(|entry| entry.member.record.left && supports_paxos(entry))
    }

    fn is_active(&self, node: NodeId) -> bool {
        self.cluster.roster().get(&node).is_some_and(|entry| self.cluster.is_active(entry))
    }

    fn on_change(&self, old: Option<&RefState>, new: &RefState) {
        // A node that was restored from a backup also receives records of its own.
        if new.current.writer() != self.node() || new.current.value().written_ms < self.cluster.started_ms {
            self.changed.notify_one();
        }
        self.replaced.record(old, new);
        let known = old.map(RefState::conflicts).unwrap_or_default();
        let conflicts = new.conflicts().into_iter().map(|conflict| conflict.loser);
        let losers =
            conflicts.filter(|loser| old.is_some() && known.iter().all(|known| known.loser != *loser));
        let lost_creation = new.lost.iter().filter(|_| {
            has_single_writer(new.name().as_str()) && old.is_some_and(|old| old.lost != new.lost)
        });
        let losers = losers.map(|loser| (loser.writer(), loser.id()));
        for (writer, id) in losers.chain(lost_creation.map(|lost| (lost.writer, lost.id))) {
            self.peers.metrics.ref_conflicts.inc();
            let id = id.map(|id| id.to_string());
            tracing::warn!(name = %new.name(), %writer, id, "a change of a name lost against a concurrent one");
        }
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    async fn call(
        &self,
        node: NodeId,
        request: Message<Request>,
        timeout: Duration,
    ) -> Result<Message<Response>, CallError> {
        let peers = self.peers.clone();
        let request = PeerRequest::Paxos(Box::new(request.into_signed()));
        // Dropping a request would close its connection to velod.
        let reply = velo_runtime::spawn(async move { peers.request(node, &request, timeout).await });
        match reply.await.map_err(|error| CallError::Failed(error.to_string()))? {
            Ok(PeerResponse::Paxos(response)) => self.check(*response).await.map_err(CallError::Failed),
            Ok(_) => Err(CallError::Failed(self.peers.unexpected(node).to_string())),
            Err(error) if error.is_busy() => Ok(Response::Busy.into()),
            Err(PeerError::Unreachable(_, VelodError::Refused(error)))
                if error.code == ErrorCode::TimedOut =>
            {
                Err(CallError::TimedOut)
            }
            Err(error) => Err(CallError::Failed(error.to_string())),
        }
    }

    async fn store(&self, update: Update<'_>) -> Result<(), StorageError> {
        let key = |name: &RefName| name.as_str().as_bytes().to_vec();
        let removals = |names: &[RefName]| names.iter().map(|name| (key(name), None)).collect();
        let (table, entries) = match update {
            Update::Voter(state) => {
                let value =
                    postcard::serialize_with_flavor(state, self.cluster.id.to_vec()).expect("plain data");
                (CLUSTER, vec![(VOTER_STATE.to_vec(), Some(value))])
            }
            Update::States(states) => {
                let value = |state: &RefState| self.cluster.mac_key.append(REFS, state.encode());
                (REFS, states.iter().map(|state| (key(state.name()), Some(value(state)))).collect())
            }
            Update::Proposals(proposals) => {
                let entry = |proposal: &Proposal| {
                    let value = postcard::to_vec(&proposal.to_signed()).expect("plain data");
                    (key(proposal.state.name()), Some(value))
                };
                (PROPOSALS, proposals.iter().map(entry).collect())
            }
            Update::RemoveStates(names) => (REFS, removals(names)),
            Update::RemoveProposals(names) => (PROPOSALS, removals(names)),
        };
        let results = self.peers.velod.metadata_put_all(table, entries).await;
        Ok(results.into_iter().collect::<Result<(), VelodError>>()?)
    }
}
