//! The protocol's interface to clocks, membership, network and storage.

use std::time::Duration;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use velo_object::NodeId;
use velo_peers::refs::paxos::{Ballot, Message, Proposal, Request, Response, Voters};
use velo_peers::refs::{RefName, RefRecord, RefState};
use velo_peers::signed::Signed;

/// A failed write to storage. It may still have taken effect.
pub type StorageError = Box<dyn std::error::Error + Send + Sync>;

/// A member that supports the protocol and has not left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    /// Its id.
    pub node: NodeId,
    /// Its start time.
    pub started_ms: u64,
    /// The result of failure detection. Safety never depends on it.
    pub is_active: bool,
    /// Whether it may go at any time.
    pub is_short_lived: bool,
    /// Whether it hands over its roles.
    pub is_leaving: bool,
    /// A number that it shares with the members of its zone in the same list.
    pub zone: usize,
}

/// A request without a response. It may still be executed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CallError {
    /// The timeout has passed.
    #[error("the node does not respond")]
    TimedOut,
    /// Any other failure.
    #[error("{0}")]
    Failed(String),
}

/// The durable state of an acceptor that concerns all names.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct VoterState {
    /// The newest known voters.
    pub voters: Option<Voters>,
    /// An upper bound of all rounds that this node has issued or promised.
    pub max_round: u64,
    /// The ballot that it has promised for the election of the next voters.
    pub stopped: Option<Ballot>,
    /// The next voters that it has accepted.
    pub elected: Option<(Ballot, Vec<NodeId>)>,
}

/// A change of durable state.
#[derive(Debug, Clone, Copy)]
pub enum Update<'a> {
    /// Replaces the voter state.
    Voter(&'a VoterState),
    /// Replaces the states of names.
    States(&'a [RefState]),
    /// Removes the states of names.
    RemoveStates(&'a [RefName]),
    /// Replaces the accepted proposals of names.
    Proposals(&'a [Proposal]),
    /// Removes the accepted proposals of names.
    RemoveProposals(&'a [RefName]),
}

/// The environment of one node.
#[async_trait]
pub trait Host: Send + Sync {
    /// Returns the node's id.
    fn node(&self) -> NodeId;

    /// Returns the milliseconds since the Unix epoch.
    fn now_ms(&self) -> u64;

    /// Returns the time of a monotonic clock.
    fn uptime(&self) -> Duration;

    /// Returns a random number.
    fn random(&self) -> u64;

    /// Signs a record with the node's key.
    fn sign(&self, record: &RefRecord) -> Signed;

    /// Returns the members including this node, most senior first. The list is empty while a new node does
    /// not know them yet.
    fn members(&self) -> Vec<Member>;

    /// Returns whether this node hands over its roles.
    fn is_leaving(&self) -> bool;

    /// Returns whether a node that supports the protocol has left.
    fn has_former_members(&self) -> bool;

    /// Returns whether failure detection considers a node alive.
    fn is_active(&self, node: NodeId) -> bool;

    /// Reports a stored change of a name. The table of names is locked during the call.
    fn on_change(&self, old: Option<&RefState>, new: &RefState);

    /// Waits.
    async fn sleep(&self, duration: Duration);

    /// Sends a request to another member. The future may be dropped.
    async fn call(
        &self,
        node: NodeId,
        request: Message<Request>,
        timeout: Duration,
    ) -> Result<Message<Response>, CallError>;

    /// Stores an update durably. It need not be atomic across names.
    async fn store(&self, update: Update<'_>) -> Result<(), StorageError>;
}
