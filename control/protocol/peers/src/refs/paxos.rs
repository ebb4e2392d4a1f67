//! The messages with which members agree on the versions of names. The crate `velo-paxos` has the protocol.

use serde::{Deserialize, Serialize};
use velo_object::NodeId;

use super::{Branch, Position, RefDigest, RefName, RefState, SignedState, highest_number};

/// Maximum number of voters.
pub const MAX_VOTERS: usize = 5;
/// Maximum number of records, digests or proposals in a message.
pub const MAX_ITEMS: usize = 1000;

/// An unbroken succession of voter sets. A later era replaces an earlier one without its consent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Era {
    /// Its start, raised if necessary to exceed that of the previous era.
    pub started_ms: u64,
    /// Its first voter.
    pub founder: NodeId,
}

impl Era {
    /// Returns the branch of the records that its voters choose.
    pub fn branch(&self) -> Branch {
        Branch::with_quorum(&[&self.started_ms.to_le_bytes()[..], self.founder.as_bytes()].concat())
    }
}

/// The identity of a voter set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Term {
    /// The era.
    pub era: Era,
    /// Number of earlier handovers in the era.
    pub number: u64,
}

/// The Paxos acceptors of all names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Voters {
    /// Their term.
    pub term: Term,
    /// The members, most senior first.
    pub nodes: Vec<NodeId>,
}

/// A unique Paxos ballot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ballot {
    /// The term of the voters, or `None` for a substitute.
    pub term: Option<Term>,
    /// A Lamport timestamp of the issuer.
    pub round: u64,
    /// The acceptor that issued it.
    pub issuer: NodeId,
}

/// A candidate for the next version of a name.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Proposal<S = RefState> {
    /// The position of the previous record of its branch, which identifies the Paxos instance.
    pub parent: Position,
    /// The ballot.
    pub ballot: Ballot,
    /// The proposed state.
    pub state: S,
}

/// The body of a request. Each variant links to its response in case of success.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Request {
    /// Only delivers the message's voters and states. [`Response::Done`].
    Learn,
    /// [`Response::Status`].
    Status,
    /// Anti-entropy for one page of names. [`Response::Differences`].
    Compare {
        /// Begin after this name.
        after: Option<RefName>,
        /// Digests of states, sorted by name.
        page: Vec<RefDigest>,
        /// Whether the caller knows no names after these.
        last: bool,
    },
    /// Phase 1 at the first acceptor, which issues the ballot and a lease. [`Response::Promised`].
    Begin {
        /// The name.
        name: RefName,
        /// The term of the voters, or `None` if the callee acts as their substitute.
        term: Option<Term>,
        /// A round that the ballot must exceed.
        above: u64,
    },
    /// Phase 1 at the other acceptors. [`Response::Promised`].
    Prepare(RefName, Ballot),
    /// Phase 2 for the message's proposal. [`Response::Done`].
    Accept,
    /// Ends the caller's lease. [`Response::Done`].
    Release(RefName),
    /// Makes the callee the first voter, unless it knows voters. [`Response::Done`].
    Bootstrap,
    /// Phase 1 for the next voters, which also ends all voting on names in this term. [`Response::Stopped`].
    Stop(Ballot),
    /// Gives undecided proposals of this term to a future voter. [`Response::Done`].
    Transfer(Term),
    /// Phase 2 for the next voters. [`Response::Done`].
    Elect(Ballot, Vec<NodeId>),
}

/// The body of a response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// Success.
    Done,
    /// The callee's status.
    Status {
        /// The hash of all states.
        digest: [u8; 32],
        /// Whether it may become a voter.
        is_eligible: bool,
    },
    /// The message has the states that differ.
    Differences {
        /// The names for the caller to send.
        want: Vec<RefName>,
        /// The last name that was sent, if others did not fit.
        truncated_at: Option<RefName>,
    },
    /// The promised ballot, and the branch to write on. The message has the state of the name, and the
    /// accepted proposal if it is undecided.
    Promised(Ballot, Branch),
    /// The next voters, if the callee has accepted any. The message has all undecided proposals.
    Stopped(Option<(Ballot, Vec<NodeId>)>),
    /// The ballot, its term or its instance is outdated. The next ballot must exceed this round.
    Rejected(u64),
    /// Another node has the lease, or the callee is overloaded.
    Busy,
    /// The callee has stopped for a handover, or declines to become a voter.
    NotVoting,
}

/// A request or a response. The receiver stores `voters` and `learned` before it acts on the body.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Message<B, S = RefState> {
    /// The request or response.
    pub body: B,
    /// The newest voters that the sender knows.
    pub voters: Option<Voters>,
    /// States that have taken effect.
    pub learned: Vec<S>,
    /// Proposals that may not have been chosen.
    pub proposals: Vec<Proposal<S>>,
}

impl<B> From<B> for Message<B> {
    fn from(body: B) -> Self {
        Self { body, voters: None, learned: Vec::new(), proposals: Vec::new() }
    }
}

impl Proposal {
    /// Returns the form for messages and for storage.
    pub fn to_signed(&self) -> Proposal<SignedState> {
        Proposal { parent: self.parent, ballot: self.ballot, state: self.state.to_signed() }
    }

    /// Returns the order in which proposals for one name supersede each other.
    pub fn rank(&self) -> (Position, Ballot) {
        (self.parent, self.ballot)
    }
}

impl Proposal<SignedState> {
    /// Verifies and validates a proposal.
    ///
    /// # Errors
    /// The reason for rejecting it.
    pub fn check(self, cluster: &[u8; 32], now_ms: u64) -> Result<Proposal, String> {
        let state = self.state.check(cluster, now_ms)?;
        if self.parent >= state.current.position() {
            return Err(format!("the proposal for `{}` does not follow its parent", state.name()));
        }
        Ok(Proposal { parent: self.parent, ballot: self.ballot, state })
    }
}

impl<B> Message<B> {
    /// Returns the form for sending.
    pub fn into_signed(self) -> Message<B, SignedState> {
        let learned = self.learned.iter().map(RefState::to_signed).collect();
        let proposals = self.proposals.iter().map(Proposal::to_signed).collect();
        Message { body: self.body, voters: self.voters, learned, proposals }
    }
}

impl<B> Message<B, SignedState> {
    /// Verifies and validates a received message. Invalid learned states are skipped, so that one of them
    /// cannot block the synchronisation of all names.
    ///
    /// # Errors
    /// The reason for rejecting it.
    pub fn check(self, cluster: &[u8; 32], now_ms: u64) -> Result<Message<B>, String> {
        if let Some(Voters { term, nodes }) = &self.voters
            && (!is_voter_set(nodes) || term.era.started_ms.max(term.number) > highest_number(now_ms))
        {
            return Err("the list of voters is invalid".to_owned());
        }
        let learned = SignedState::check_all(self.learned, cluster, now_ms).into_iter().filter_map(|state| {
            state.inspect_err(|error| tracing::debug!(error, "rejected a name from another node")).ok()
        });
        let proposals = self.proposals.into_iter().map(|proposal| proposal.check(cluster, now_ms));
        let proposals = proposals.collect::<Result<_, _>>()?;
        Ok(Message { body: self.body, voters: self.voters, learned: learned.collect(), proposals })
    }
}

impl Message<Request, SignedState> {
    /// Returns whether the request is within the size limits.
    pub fn within_limits(&self) -> bool {
        self.learned.len().max(self.proposals.len()) <= MAX_ITEMS
            && match &self.body {
                Request::Compare { page, .. } => page.len() <= MAX_ITEMS,
                Request::Elect(_, nodes) => is_voter_set(nodes),
                _ => true,
            }
    }
}

fn is_voter_set(nodes: &[NodeId]) -> bool {
    (1..=MAX_VOTERS).contains(&nodes.len())
        && nodes.iter().enumerate().all(|(index, node)| !nodes[..index].contains(node))
}
