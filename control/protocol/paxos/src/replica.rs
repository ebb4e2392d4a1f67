//! One node's part in the protocol: it handles the requests of other members, and sends its own.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use velo_object::NodeId;
use velo_peers::refs::paxos::{Era, MAX_ITEMS, Message, Proposal, Request, Response, Term, Voters};
use velo_peers::refs::{RefName, RefState, Refs};

use crate::acceptor::Acceptor;
use crate::host::{CallError, Host, StorageError, Update, VoterState};

/// Timeout of a request that normally writes nothing to storage.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a request that stores a few values.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a request that stores many names.
const BULK_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of a read from a member that failure detection considers down.
const INACTIVE_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for which a member that did not respond is skipped, so that not every write waits for it.
const SUSPICION: Duration = Duration::from_secs(10);

/// Returns the size of a quorum among these acceptors.
pub fn majority(nodes: &[NodeId]) -> usize {
    nodes.len() / 2 + 1
}

/// Takes as many states as fit into a message.
pub(crate) fn take_batch<'a>(states: &mut Peekable<impl Iterator<Item = &'a RefState>>) -> Vec<RefState> {
    let mut batch = Vec::new();
    let mut records = 0;
    while let Some(state) = states.next_if(|state| records + state.record_count() <= MAX_ITEMS) {
        records += state.record_count();
        batch.push(state.clone());
    }
    batch
}

/// The responses of several members.
pub(crate) type Responses = Vec<(NodeId, Message<Response>)>;

/// Returns whether a response grants its request.
pub(crate) fn is_granted(response: &Message<Response>) -> bool {
    !matches!(response.body, Response::Rejected(_) | Response::Busy | Response::NotVoting)
}

struct Suspicion {
    until: Duration,
    was_active: bool,
}

/// The names of one node, and its acceptor.
pub struct Replica {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) refs: Arc<Mutex<Refs>>,
    /// The lock also serialises all changes of `refs`.
    pub(crate) acceptor: tokio::sync::Mutex<Acceptor>,
    /// A copy that can be read while the acceptor waits for storage.
    voters: Mutex<Option<Voters>>,
    pub(crate) is_eligible: AtomicBool,
    suspects: Mutex<BTreeMap<NodeId, Suspicion>>,
}

impl Replica {
    /// Creates the replica from its stored state. Only an eligible node is elected as a voter.
    pub fn new(
        host: Arc<dyn Host>,
        refs: Arc<Mutex<Refs>>,
        state: VoterState,
        proposals: Vec<Proposal>,
        is_eligible: bool,
    ) -> Self {
        Self {
            voters: Mutex::new(state.voters.clone()),
            acceptor: Acceptor::new(Arc::clone(&host), Arc::clone(&refs), state, proposals).into(),
            host,
            refs,
            is_eligible: AtomicBool::new(is_eligible),
            suspects: Mutex::default(),
        }
    }

    /// Returns whether this node accepts a seat among the next voters.
    pub(crate) fn may_be_elected(&self) -> bool {
        self.is_eligible.load(Ordering::Relaxed) && !self.host.is_leaving()
    }

    /// Returns the newest known voters.
    pub fn voters(&self) -> Option<Voters> {
        self.voters.lock().clone()
    }

    pub(crate) fn term(&self) -> Option<Term> {
        self.voters.lock().as_ref().map(|voters| voters.term)
    }

    pub(crate) fn state(&self, name: &RefName) -> Option<RefState> {
        self.refs.lock().get(name).cloned()
    }

    /// Merges and stores states that have taken effect.
    ///
    /// # Errors
    /// Storage has failed, or the table is full.
    pub async fn learn(&self, states: Vec<RefState>) -> Result<(), StorageError> {
        if states.is_empty() {
            return Ok(());
        }
        self.acceptor.lock().await.learn(states).await
    }

    /// Stores the state that `change` derives from the table, with no other change in between. The inner
    /// result is that of `change`.
    ///
    /// # Errors
    /// Storage has failed.
    pub async fn change_locally<E>(
        &self,
        change: impl FnOnce(&Refs) -> Result<RefState, E>,
    ) -> Result<Result<RefState, E>, StorageError> {
        let mut acceptor = self.acceptor.lock().await;
        let result = change(&self.refs.lock());
        let states = result.iter().cloned().collect();
        acceptor.learn(states).await?;
        Ok(result)
    }

    /// Removes expired tombstones.
    ///
    /// # Errors
    /// Storage has failed.
    pub async fn expire_tombstones(&self) -> Result<(), StorageError> {
        let _guard = self.acceptor.lock().await;
        let expired = self.refs.lock().expired_tombstones(self.host.node(), self.host.now_ms());
        self.host.store(Update::RemoveStates(&expired)).await?;
        expired.iter().for_each(|name| self.refs.lock().remove_tombstone(name));
        Ok(())
    }

    pub(crate) async fn adopt(&self, voters: Voters) -> Result<(), StorageError> {
        if Some(voters.term) > self.term() {
            let mut acceptor = self.acceptor.lock().await;
            acceptor.adopt(voters).await?;
            *self.voters.lock() = acceptor.voters().cloned();
        }
        Ok(())
    }

    /// Starts an era with this node as the only voter, provided that `previous` is still the newest term.
    pub(crate) async fn start_era(&self, previous: Option<Term>) -> Result<(), StorageError> {
        let mut acceptor = self.acceptor.lock().await;
        if self.term() == previous {
            let started_ms = self.host.now_ms().max(previous.map_or(0, |term| term.era.started_ms + 1));
            let era = Era { started_ms, founder: self.host.node() };
            acceptor.adopt(Voters { term: Term { era, number: 0 }, nodes: vec![era.founder] }).await?;
            *self.voters.lock() = acceptor.voters().cloned();
        }
        Ok(())
    }

    /// Stores the voters and the learned states of a message.
    async fn absorb<B>(&self, from: NodeId, message: &mut Message<B>) -> Result<(), StorageError> {
        self.suspects.lock().remove(&from);
        if let Some(voters) = message.voters.take() {
            self.adopt(voters).await?;
        }
        self.learn(std::mem::take(&mut message.learned)).await
    }

    /// Handles the request of a member.
    ///
    /// # Errors
    /// Storage has failed, or the request is invalid.
    pub async fn handle(
        &self,
        from: NodeId,
        mut request: Message<Request>,
    ) -> Result<Message<Response>, StorageError> {
        self.absorb(from, &mut request).await?;
        let is_eligible = || self.may_be_elected();
        let response: Message<Response> = match request.body {
            Request::Learn => Response::Done.into(),
            Request::Status => {
                let digest = self.refs.lock().state_digest(self.host.now_ms());
                Response::Status { digest, is_eligible: is_eligible() }.into()
            }
            Request::Compare { after, page, last } => {
                let refs = self.refs.lock();
                let (differing, want) = refs.compare_states(after.as_ref(), &page, last, self.host.now_ms());
                let mut differing = differing.peekable();
                let learned = take_batch(&mut differing);
                let truncated_at = differing.peek().and(learned.last()).map(|state| state.name().clone());
                Message { learned, ..Response::Differences { want, truncated_at }.into() }
            }
            Request::Begin { name, term, above } => {
                self.acceptor.lock().await.begin(from, name, term, above).await?
            }
            Request::Prepare(name, ballot) => self.acceptor.lock().await.prepare(&name, ballot).await?,
            Request::Accept => {
                let proposal = request.proposals.pop().ok_or("the request has no proposal")?;
                self.acceptor.lock().await.accept(proposal).await?.into()
            }
            Request::Release(name) => {
                self.acceptor.lock().await.end_leases(&name, |holder| holder == from);
                Response::Done.into()
            }
            Request::Bootstrap => {
                self.start_era(None).await?;
                Response::Done.into()
            }
            Request::Stop(ballot) => self.acceptor.lock().await.stop(ballot).await?,
            Request::Transfer(term) => {
                let mut acceptor = self.acceptor.lock().await;
                // The check is under the lock, so a node that leaves either declines or sees its nomination.
                if is_eligible() {
                    acceptor.transfer(term, request.proposals).await?.into()
                } else {
                    Response::NotVoting.into()
                }
            }
            Request::Elect(ballot, nodes) => self.acceptor.lock().await.elect(ballot, nodes).await?.into(),
        };
        Ok(Message { voters: self.voters(), ..response })
    }

    /// Returns whether a member has recently failed to respond, with no sign of life since.
    pub(crate) fn is_suspected(&self, node: NodeId) -> bool {
        self.suspects.lock().get(&node).is_some_and(|suspicion| {
            self.host.uptime() < suspicion.until && (suspicion.was_active || !self.host.is_active(node))
        })
    }

    async fn send(&self, node: NodeId, request: Message<Request>) -> Result<Message<Response>, CallError> {
        if node == self.host.node() {
            return self.handle(node, request).await.map_err(|error| CallError::Failed(error.to_string()));
        }
        let was_active = self.host.is_active(node);
        let timeout = match request.body {
            Request::Compare { .. } | Request::Transfer(_) => BULK_TIMEOUT,
            Request::Learn if request.learned.len() > 1 => BULK_TIMEOUT,
            Request::Learn | Request::Accept | Request::Stop(_) | Request::Elect(..) => WRITE_TIMEOUT,
            _ if was_active => READ_TIMEOUT,
            _ => INACTIVE_TIMEOUT,
        };
        let result = self.host.call(node, Message { voters: self.voters(), ..request }, timeout).await;
        if result.as_ref().is_err_and(|error| !was_active || matches!(error, CallError::TimedOut)) {
            let mut suspects = self.suspects.lock();
            let now = self.host.uptime();
            suspects.retain(|_, suspicion| now < suspicion.until);
            suspects.insert(node, Suspicion { until: now + SUSPICION, was_active });
        }
        result
    }

    /// Sends a request to a member, which may be this node, and stores the voters and states of the response.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn call(
        &self,
        node: NodeId,
        request: Message<Request>,
    ) -> Result<Message<Response>, CallError> {
        let mut response = self.send(node, request).await?;
        self.absorb(node, &mut response).await.map_err(|error| CallError::Failed(error.to_string()))?;
        Ok(response)
    }

    /// Sends a request to several members at once, and returns after `enough` responses.
    pub(crate) async fn gather(
        &self,
        nodes: &[NodeId],
        request: Message<Request>,
        enough: usize,
    ) -> Responses {
        let mut calls = FuturesUnordered::new();
        for &node in nodes {
            let request = request.clone();
            calls.push(async move { (node, self.send(node, request).await) });
        }
        // The local call writes to storage, so it must not be dropped.
        let mut awaits_local = nodes.contains(&self.host.node());
        let mut received = Vec::new();
        while (received.len() < enough || awaits_local)
            && let Some((node, result)) = calls.next().await
        {
            awaits_local &= node != self.host.node();
            received.extend(result.ok().map(|response| (node, response)));
        }
        drop(calls);
        let mut responses = Vec::new();
        for (node, mut response) in received {
            if self.absorb(node, &mut response).await.is_ok() {
                responses.push((node, response));
            }
        }
        responses
    }
}
