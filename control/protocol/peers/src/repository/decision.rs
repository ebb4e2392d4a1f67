//! The decisions of the voters about a repository. Each is the value of a name, in the 32 bytes of an id.

use serde::{Deserialize, Serialize};
use velo_object::{BlobId, NodeId};

use super::{ReplicasId, RepositoryName};
use crate::refs::{REPOSITORY_DECISIONS, RefName};

/// The distance between elected epochs. Other takeovers add 1, so they lose against a concurrent election.
const ELECTION_STEP: u64 = 1024;

/// The subject of a decision.
#[derive(Debug, Clone, Copy)]
pub enum Decision {
    /// The [`Term`].
    Term,
    /// The [`Rank`] of the first update after the last purge.
    Purge,
}

impl Decision {
    /// Returns the name that has the decision.
    pub fn name(self, repository: &RepositoryName) -> RefName {
        let subject = match self {
            Self::Term => "term",
            Self::Purge => "purge",
        };
        let key = BlobId::of(repository.as_str().as_bytes()).to_hex();
        format!("{REPOSITORY_DECISIONS}{subject}:{key}").parse().expect("a valid name")
    }
}

fn field<const N: usize>(bytes: &[u8; 32], offset: usize) -> [u8; N] {
    std::array::from_fn(|index| bytes[offset + index])
}

fn join(first: u64, second: [u8; 8], rest: [u8; 16]) -> BlobId {
    BlobId::from_bytes([&first.to_be_bytes()[..], &second, &rest].concat().try_into().expect("32 bytes"))
}

/// The order of the ends of two logs. The greater one has all acknowledged pushes of the other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Rank {
    /// The epoch of the update.
    pub epoch: u64,
    /// Its sequence number.
    pub sequence: u64,
}

impl Rank {
    /// Returns the value of a name.
    pub fn encode(self) -> BlobId {
        join(self.epoch, self.sequence.to_be_bytes(), [0; 16])
    }

    /// Reads the value of a name.
    pub fn decode(id: BlobId) -> Self {
        let number = |offset| u64::from_be_bytes(field(id.as_bytes(), offset));
        Self { epoch: number(0), sequence: number(8) }
    }
}

/// The chosen primary and the recorded replicas. A node that knows a term acknowledges nothing of an earlier epoch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Term {
    /// The epoch in which the primary writes.
    pub epoch: u64,
    /// The start of the primary's id.
    primary: [u8; 8],
    /// The replicas, if pushes need a quorum.
    pub replicas: Option<ReplicasId>,
}

impl Term {
    /// Creates a term.
    pub fn new(epoch: u64, primary: NodeId, replicas: Option<ReplicasId>) -> Self {
        Self { epoch, primary: field(primary.as_bytes(), 0), replicas }
    }

    /// Returns the term with which `primary` succeeds this one, and a log in `log_epoch`.
    pub fn successor(self, log_epoch: u64, primary: NodeId) -> Self {
        Self::new(self.epoch.max(log_epoch).saturating_add(ELECTION_STEP), primary, self.replicas)
    }

    /// Returns whether it has chosen this node.
    pub fn is_of(self, node: NodeId) -> bool {
        node.as_bytes().starts_with(&self.primary)
    }

    /// Returns whether it has replaced the primary of an epoch.
    pub fn replaces(self, epoch: u64, primary: NodeId) -> bool {
        self.epoch > epoch || self.epoch == epoch && !self.is_of(primary)
    }

    /// Returns the value of a name.
    pub fn encode(self) -> BlobId {
        join(self.epoch, self.primary, self.replicas.unwrap_or_default())
    }

    /// Reads the value of a name.
    pub fn decode(id: BlobId) -> Self {
        let bytes = id.as_bytes();
        let replicas = Some(field(bytes, 16)).filter(|id| *id != ReplicasId::default());
        Self { epoch: u64::from_be_bytes(field(bytes, 0)), primary: field(bytes, 8), replicas }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::refs::{has_single_writer, is_internal, is_package};

    #[test]
    fn the_encodings_are_stable() {
        let term = Term::new(0x102, NodeId::from_bytes([3; 32]), Some([4; 16]));
        assert_eq!(term.encode().to_hex(), format!("0000000000000102{}{}", "03".repeat(8), "04".repeat(16)));
        for term in [term, Term::default()] {
            assert_eq!(Term::decode(term.encode()), term);
        }
        let rank = Rank { epoch: 1, sequence: 2 };
        assert_eq!(rank.encode().to_hex(), format!("{:016}{:016}{:032}", 1, 2, 0));
        assert_eq!(Rank::decode(rank.encode()), rank);
    }

    #[test]
    fn the_voters_order_a_decision() {
        let name = Decision::Term.name(&"x".parse().expect("a name"));
        assert!(
            is_internal(name.as_str()) && !has_single_writer(name.as_str()) && !is_package(name.as_str())
        );
    }
}
