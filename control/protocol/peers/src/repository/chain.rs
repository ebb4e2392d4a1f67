//! Verifies a log from its newest update backwards, until it reaches the local state.
//!
//! The caller fetches the updates that [`Chain::next_ids`] returns. Each update lists the id of its
//! predecessor, which fixes the content. This module checks the signers and the order.

use serde::{Deserialize, Serialize};
use velo_object::{BlobId, NodeId};

use super::{Rank, RepositoryName, Update};

/// A position in a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// Sequence number of the update.
    pub sequence: u64,
    /// Its id.
    pub id: BlobId,
}

/// An update whose signature was checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedUpdate {
    /// Its id.
    pub id: BlobId,
    /// The node that signed it.
    pub signer: NodeId,
    /// The decoded update.
    pub update: Update,
}

impl VerifiedUpdate {
    /// Returns the position of this update.
    pub fn position(&self) -> Position {
        Position { sequence: self.update.sequence, id: self.id }
    }

    /// Returns the rank of a log that ends with this update.
    pub fn rank(&self) -> Rank {
        Rank { epoch: self.update.epoch, sequence: self.update.sequence }
    }

    /// Returns the position of the previous update, if there is one.
    pub fn previous(&self) -> Option<Position> {
        let id = *self.update.predecessors.first()?;
        Some(Position { sequence: self.update.sequence - 1, id })
    }
}

/// The reason for rejecting a log.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChainError {
    /// The update belongs to another repository or cluster.
    #[error("update {0} belongs to another repository or cluster")]
    Foreign(BlobId),
    /// The update is not the expected predecessor.
    #[error("update {id} is out of order: it has number {found} instead of {expected}")]
    Order {
        /// The update.
        id: BlobId,
        /// Its sequence number.
        found: u64,
        /// The expected sequence number.
        expected: u64,
    },
    /// The signer was not the primary.
    #[error("update {id} is signed by node {signer}, which was not the primary in epoch {epoch}")]
    Signer {
        /// The update.
        id: BlobId,
        /// Its signer.
        signer: NodeId,
        /// Its epoch.
        epoch: u64,
    },
    /// The head has moved backwards within an epoch.
    #[error(
        "the name refers to update {found} again, though update {known} was seen in the same epoch: it was replayed"
    )]
    Replayed {
        /// Sequence number of the head.
        found: u64,
        /// The highest sequence number seen before.
        known: u64,
    },
}

/// The relation of a log to a local position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ancestry {
    /// The log continues from that position.
    Continues,
    /// Older updates are needed to decide.
    Undecided,
    /// The last local update is not in the log and must be undone.
    Diverged,
}

/// The newest part of a log.
#[derive(Debug, Clone)]
pub struct Chain {
    /// The newest first; never empty.
    updates: Vec<VerifiedUpdate>,
}

impl Chain {
    /// Starts a chain at the head. `writer` and `epoch` come from the log's name; `seen` is the highest
    /// sequence number seen in that epoch.
    ///
    /// # Errors
    /// [`ChainError`].
    pub fn begin(
        cluster: &[u8; 32],
        repository: &RepositoryName,
        (writer, epoch): (NodeId, u64),
        seen: Option<u64>,
        head: VerifiedUpdate,
    ) -> Result<Self, ChainError> {
        let update = &head.update;
        if update.cluster != *cluster || update.repository != *repository {
            return Err(ChainError::Foreign(head.id));
        }
        if update.epoch > epoch || update.epoch == epoch && head.signer != writer {
            return Err(ChainError::Signer { id: head.id, signer: head.signer, epoch: update.epoch });
        }
        match seen {
            Some(known) if update.sequence < known => {
                Err(ChainError::Replayed { found: update.sequence, known })
            }
            _ => Ok(Self { updates: vec![head] }),
        }
    }

    fn oldest(&self) -> &VerifiedUpdate {
        self.updates.last().expect("never empty")
    }

    /// The newest update.
    pub fn head(&self) -> &VerifiedUpdate {
        &self.updates[0]
    }

    /// Returns the ids of the next older updates, newest first.
    pub fn next_ids(&self) -> &[BlobId] {
        &self.oldest().update.predecessors
    }

    /// Adds the update before the oldest one, which is the first of [`Chain::next_ids`].
    ///
    /// # Errors
    /// [`ChainError`].
    pub fn extend(&mut self, verified: VerifiedUpdate) -> Result<(), ChainError> {
        let next = self.oldest();
        let update = &verified.update;
        if update.cluster != next.update.cluster || update.repository != next.update.repository {
            return Err(ChainError::Foreign(verified.id));
        }
        let expected = next.update.sequence - 1;
        if update.sequence != expected || next.previous() != Some(verified.position()) {
            return Err(ChainError::Order { id: verified.id, found: update.sequence, expected });
        }
        if update.epoch > next.update.epoch
            || update.epoch == next.update.epoch && verified.signer != next.signer
        {
            return Err(ChainError::Signer { id: verified.id, signer: verified.signer, epoch: update.epoch });
        }
        self.updates.push(verified);
        Ok(())
    }

    /// Compares the chain with a local position. `None` stands for an empty repository.
    pub fn ancestry(&self, local: Option<Position>) -> Ancestry {
        let oldest = self.oldest();
        if oldest.previous() == local
            || self.updates.iter().any(|verified| Some(verified.position()) == local)
        {
            return Ancestry::Continues;
        }
        match local {
            Some(local) if local.sequence + 1 >= oldest.update.sequence => Ancestry::Diverged,
            _ => Ancestry::Undecided,
        }
    }

    /// The updates after `known`, the oldest first.
    pub fn after(&self, known: Option<Position>) -> impl Iterator<Item = &VerifiedUpdate> {
        let known = known.map_or(0, |known| known.sequence);
        self.updates.iter().rev().filter(move |verified| verified.update.sequence > known)
    }
}
