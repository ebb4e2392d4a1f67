//! The Paxos acceptor and learner of one node. Every change is stored before it becomes visible.
//!
//! Promises for names are kept only in memory. Instead the node stores an upper bound of their rounds, and
//! after a restart treats that bound as promised for all names. An accepted proposal is dropped once its
//! instance is decided. So a name that nobody changes has no acceptor state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use velo_object::NodeId;
use velo_peers::refs::paxos::{Ballot, MAX_ITEMS, Message, Proposal, Response, Term, Voters};
use velo_peers::refs::{Branch, RefError, RefName, RefState, Refs, highest_number};

use crate::host::{Host, StorageError, Update, VoterState};

/// Time for which the first acceptor admits no other proposer for a name. The lease only keeps proposers
/// from preempting each other; safety does not depend on it.
const LEASE: Duration = Duration::from_secs(2);
/// Time after which a promise is folded into the floor.
const PROMISE_LIFETIME: Duration = Duration::from_secs(30);
/// Number of rounds that one write to storage reserves.
const RESERVED_ROUNDS: u64 = 1 << 16;
/// Maximum number of records in undecided proposals, so that those of a majority fit into one message.
const MAX_UNDECIDED_RECORDS: usize = MAX_ITEMS / 4;

struct Promise {
    ballot: Ballot,
    since: Duration,
    lease_holder: Option<NodeId>,
}

pub(crate) struct Acceptor {
    host: Arc<dyn Host>,
    refs: Arc<Mutex<Refs>>,
    /// The branch of this node as a substitute. It is new at each start, which may be from a backup.
    own_branch: Branch,
    durable: VoterState,
    /// The highest round seen.
    round: u64,
    /// The round that counts as promised for names without an entry in `promises`.
    floor: u64,
    /// The flag distinguishes promises as a voter from those as a substitute.
    promises: BTreeMap<(RefName, bool), Promise>,
    /// Undecided proposals, with the time of their acceptance.
    accepted: BTreeMap<RefName, (Proposal, Duration)>,
    /// Names whose stored proposal is no longer needed.
    obsolete: BTreeSet<RefName>,
    /// A name for which storing a decision has failed, so that storage may or may not have it.
    in_doubt: Option<RefName>,
    stopped_at: Duration,
    /// Whether a running handover may make this node a voter.
    pub is_nominated: bool,
}

impl Acceptor {
    pub fn new(
        host: Arc<dyn Host>,
        refs: Arc<Mutex<Refs>>,
        durable: VoterState,
        proposals: Vec<Proposal>,
    ) -> Self {
        let now = host.uptime();
        let mut acceptor = Self {
            own_branch: Branch::without_quorum(host.random()),
            host,
            refs,
            round: durable.max_round,
            floor: durable.max_round,
            durable,
            promises: BTreeMap::new(),
            accepted: BTreeMap::new(),
            obsolete: BTreeSet::new(),
            in_doubt: None,
            stopped_at: now,
            is_nominated: false,
        };
        for proposal in proposals {
            let name = proposal.state.name().clone();
            if acceptor.is_acceptable(&proposal) && acceptor.is_of_this_era(proposal.ballot.term) {
                acceptor.accepted.insert(name, (proposal, now));
            } else {
                acceptor.obsolete.insert(name);
            }
        }
        acceptor
    }

    pub fn voters(&self) -> Option<&Voters> {
        self.durable.voters.as_ref()
    }

    fn term(&self) -> Option<Term> {
        self.voters().map(|voters| voters.term)
    }

    fn is_of_this_era(&self, term: Option<Term>) -> bool {
        term.map(|term| term.era) == self.term().map(|term| term.era)
    }

    fn is_voter_in(&self, term: Option<Term>) -> bool {
        self.voters()
            .is_some_and(|voters| Some(voters.term) == term && voters.nodes.contains(&self.host.node()))
    }

    /// Returns the time since the last attempt at a handover, if one has stopped this voter.
    pub fn stopped_for(&self) -> Option<Duration> {
        self.durable.stopped.map(|_| self.host.uptime().saturating_sub(self.stopped_at))
    }

    /// Returns the names whose proposal has been undecided for this long.
    pub fn undecided_for(&self, age: Duration) -> Vec<RefName> {
        let old = self.accepted.iter().filter(|(_, (_, since))| *since + age <= self.host.uptime());
        old.map(|(name, _)| name.clone()).collect()
    }

    async fn save(&mut self, durable: VoterState) -> Result<(), StorageError> {
        self.host.store(Update::Voter(&durable)).await?;
        self.durable = durable;
        Ok(())
    }

    /// Switches to newer voters.
    pub async fn adopt(&mut self, voters: Voters) -> Result<(), StorageError> {
        if Some(voters.term) <= self.term() {
            return Ok(());
        }
        let needs_proposals =
            self.is_of_this_era(Some(voters.term)) && voters.nodes.contains(&self.host.node());
        let max_round = self.durable.max_round;
        self.save(VoterState { voters: Some(voters), max_round, stopped: None, elected: None }).await?;
        self.is_nominated = false;
        if !needs_proposals {
            self.obsolete.extend(std::mem::take(&mut self.accepted).into_keys());
        }
        Ok(())
    }

    /// Merges states that have taken effect.
    pub async fn learn(&mut self, states: Vec<RefState>) -> Result<(), StorageError> {
        let mut changed = BTreeMap::<RefName, RefState>::new();
        for state in states {
            let refs = self.refs.lock();
            if !refs.has_capacity_for(state.name()) {
                return Err(RefError::Full.into());
            }
            if let Some(earlier) = changed.get_mut(state.name()) {
                *earlier = earlier.join(&state);
            } else if let Some(joined) = refs.preview_join(state, self.host.now_ms()) {
                changed.insert(joined.name().clone(), joined);
            }
        }
        if changed.is_empty() {
            return Ok(());
        }
        let (names, states): (Vec<_>, Vec<_>) = changed.into_iter().unzip();
        self.host.store(Update::States(&states)).await?;
        for (name, state) in names.into_iter().zip(states) {
            self.end_leases(&name, |_| true);
            if self.accepted.get(&name).is_some_and(|(proposal, _)| is_decided(proposal, &state)) {
                self.accepted.remove(&name);
                self.obsolete.insert(name.clone());
            }
            let mut refs = self.refs.lock();
            self.host.on_change(refs.get(&name), &state);
            refs.restore(state);
        }
        Ok(())
    }

    /// Ends the leases of the selected holders.
    pub fn end_leases(&mut self, name: &RefName, is_selected: impl Fn(NodeId) -> bool) {
        for (_, promise) in self.promises.range_mut((name.clone(), false)..=(name.clone(), true)) {
            promise.lease_holder.take_if(|holder| is_selected(*holder));
        }
    }

    /// Ensures that future ballots of this node exceed `round`, also after a restart.
    pub async fn observe_round(&mut self, round: u64) -> Result<(), StorageError> {
        if round > self.durable.max_round {
            if round > highest_number(self.host.now_ms()) {
                return Err("the ballot has an impossibly high number".into());
            }
            self.save(VoterState { max_round: round + RESERVED_ROUNDS, ..self.durable.clone() }).await?;
        }
        self.round = self.round.max(round);
        Ok(())
    }

    /// Returns a new ballot with a round above `above`.
    pub async fn issue(&mut self, term: Option<Term>, above: u64) -> Result<Ballot, StorageError> {
        let round = self.round.max(above).saturating_add(1);
        self.observe_round(round).await?;
        Ok(Ballot { term, round, issuer: self.host.node() })
    }

    /// Removes a decision that is in doubt from storage. This must precede any further vote, or the decision
    /// could reappear at a restart, after another value was chosen.
    async fn roll_back(&mut self) -> Result<(), StorageError> {
        let Some(name) = self.in_doubt.clone() else { return Ok(()) };
        let state = self.refs.lock().get(&name).cloned();
        match state {
            Some(state) => self.host.store(Update::States(&[state])).await?,
            None => self.host.store(Update::RemoveStates(&[name])).await?,
        }
        self.in_doubt = None;
        Ok(())
    }

    /// Promises a ballot. Returns the refusal if that is not allowed.
    async fn promise(&mut self, name: &RefName, ballot: Ballot) -> Result<Option<Response>, StorageError> {
        self.roll_back().await?;
        let key = (name.clone(), ballot.term.is_some());
        let is_highest =
            self.promises.get(&key).map_or(ballot.round > self.floor, |old| ballot >= old.ballot);
        if !is_highest || (ballot.term.is_some() && !self.is_voter_in(ballot.term)) {
            return Ok(Some(Response::Rejected(self.round)));
        }
        if ballot.term.is_some() && self.durable.stopped.is_some() {
            return Ok(Some(Response::NotVoting));
        }
        self.observe_round(ballot.round).await?;
        let lease_holder =
            self.promises.get(&key).filter(|old| old.ballot == ballot).and_then(|old| old.lease_holder);
        self.promises.insert(key, Promise { ballot, since: self.host.uptime(), lease_holder });
        Ok(None)
    }

    pub async fn begin(
        &mut self,
        proposer: NodeId,
        name: RefName,
        term: Option<Term>,
        above: u64,
    ) -> Result<Message<Response>, StorageError> {
        let key = (name, term.is_some());
        if let Some(promise) = self.promises.get(&key)
            && promise.ballot.term == term
            && promise.lease_holder.is_some_and(|holder| holder != proposer)
            && self.host.uptime() < promise.since + LEASE
        {
            return Ok(Response::Busy.into());
        }
        let ballot = self.issue(term, above).await?;
        let response = self.prepare(&key.0, ballot).await?;
        if let Some(promise) = self.promises.get_mut(&key).filter(|promise| promise.ballot == ballot) {
            promise.lease_holder = Some(proposer);
        }
        Ok(response)
    }

    pub async fn prepare(
        &mut self,
        name: &RefName,
        ballot: Ballot,
    ) -> Result<Message<Response>, StorageError> {
        if let Some(refusal) = self.promise(name, ballot).await? {
            return Ok(refusal.into());
        }
        let branch = ballot.term.map_or(self.own_branch, |term| term.era.branch());
        let mut response = Message::from(Response::Promised(ballot, branch));
        response.learned.extend(self.refs.lock().get(name).cloned());
        if ballot.term.is_some() {
            response.proposals.extend(self.accepted.get(name).map(|(proposal, _)| proposal.clone()));
        }
        Ok(response)
    }

    /// Returns whether a proposal's instance is undecided, and no later proposal has been accepted.
    fn is_acceptable(&self, proposal: &Proposal) -> bool {
        let name = proposal.state.name();
        let accepted = self.accepted.get(name).filter(|_| proposal.ballot.term.is_some());
        accepted.is_none_or(|(accepted, _)| accepted.rank() <= proposal.rank())
            && !self.refs.lock().get(name).is_some_and(|state| is_decided(proposal, state))
    }

    pub async fn accept(&mut self, proposal: Proposal) -> Result<Response, StorageError> {
        if let Some(refusal) = self.promise(proposal.state.name(), proposal.ballot).await? {
            return Ok(refusal);
        }
        if !self.is_acceptable(&proposal) {
            return Ok(Response::Rejected(self.round));
        }
        let undecided: usize = self.accepted.values().map(|(old, _)| old.state.record_count()).sum();
        if proposal.ballot.term.is_none() || self.voters().is_some_and(|voters| voters.nodes.len() == 1) {
            // The only acceptor chooses a proposal by accepting it.
            self.in_doubt = Some(proposal.state.name().clone());
            self.learn(vec![proposal.state]).await?;
            self.in_doubt = None;
        } else if undecided < MAX_UNDECIDED_RECORDS || self.accepted.contains_key(proposal.state.name()) {
            self.store_proposals(vec![proposal]).await?;
        } else {
            return Ok(Response::Busy);
        }
        Ok(Response::Done)
    }

    async fn store_proposals(&mut self, proposals: Vec<Proposal>) -> Result<(), StorageError> {
        self.host.store(Update::Proposals(&proposals)).await?;
        for proposal in proposals {
            self.obsolete.remove(proposal.state.name());
            self.accepted.insert(proposal.state.name().clone(), (proposal, self.host.uptime()));
        }
        Ok(())
    }

    /// Promises a ballot for the election of the next voters, and accepts `nodes` if given. Returns whether
    /// that was allowed.
    async fn vote_on_successors(
        &mut self,
        ballot: Ballot,
        nodes: Option<Vec<NodeId>>,
    ) -> Result<bool, StorageError> {
        self.roll_back().await?;
        if !self.is_voter_in(ballot.term) || Some(ballot) < self.durable.stopped {
            return Ok(false);
        }
        self.observe_round(ballot.round).await?;
        let elected = nodes.map(|nodes| (ballot, nodes)).or_else(|| self.durable.elected.clone());
        self.save(VoterState { stopped: Some(ballot), elected, ..self.durable.clone() }).await?;
        self.stopped_at = self.host.uptime();
        Ok(true)
    }

    pub async fn stop(&mut self, ballot: Ballot) -> Result<Message<Response>, StorageError> {
        if !self.vote_on_successors(ballot, None).await? {
            return Ok(Response::Rejected(self.round).into());
        }
        let proposals = self.accepted.values().map(|(proposal, _)| proposal.clone()).collect();
        Ok(Message { proposals, ..Response::Stopped(self.durable.elected.clone()).into() })
    }

    pub async fn elect(&mut self, ballot: Ballot, nodes: Vec<NodeId>) -> Result<Response, StorageError> {
        let is_accepted = self.vote_on_successors(ballot, Some(nodes)).await?;
        Ok(if is_accepted { Response::Done } else { Response::Rejected(self.round) })
    }

    /// Copies proposals of the outgoing voters. They keep their ballots, so their order is preserved.
    pub async fn transfer(
        &mut self,
        term: Term,
        mut proposals: Vec<Proposal>,
    ) -> Result<Response, StorageError> {
        if Some(term) != self.term() {
            return Ok(Response::Rejected(self.round));
        }
        proposals.retain(|proposal| self.is_acceptable(proposal));
        self.store_proposals(proposals).await?;
        self.is_nominated = true;
        Ok(Response::Done)
    }

    /// Drops old promises, and removes decided proposals from storage.
    pub async fn collect_garbage(&mut self) -> Result<(), StorageError> {
        let now = self.host.uptime();
        self.promises.retain(|_, promise| {
            let is_old = promise.since + PROMISE_LIFETIME <= now;
            if is_old {
                self.floor = self.floor.max(promise.ballot.round);
            }
            !is_old
        });
        if !self.obsolete.is_empty() {
            let names: Vec<RefName> = self.obsolete.iter().cloned().collect();
            self.host.store(Update::RemoveProposals(&names)).await?;
            self.obsolete.clear();
        }
        Ok(())
    }
}

/// Returns whether `state` includes the result of a proposal's instance.
pub(crate) fn is_decided(proposal: &Proposal, state: &RefState) -> bool {
    state.position(proposal.state.current.branch()) > proposal.parent
}
