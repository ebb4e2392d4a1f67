//! The log as somebody gets to know it: from the newest update backwards, until it meets what he has.
//!
//! No socket and no clock: the caller fetches what [`Chain::wanted`] names. What holds an update in its place is its id, which the next one names;
//! the rules here are about who may have signed it, and in which order.

use serde::{Deserialize, Serialize};
use velo_object::{BlobId, NodeId};

use crate::{RepositoryName, Update};

/// How far somebody is in a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The number of an update.
    pub sequence: u64,
    /// Its id.
    pub id: BlobId,
}

/// An update whose signature was checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    /// Its id.
    pub id: BlobId,
    /// Who signed it.
    pub signer: NodeId,
    /// What it says.
    pub update: Update,
}

impl Link {
    /// Where it stands.
    pub fn position(&self) -> Position {
        Position { sequence: self.update.sequence, id: self.id }
    }

    /// Where the one before it stands; none where it is the first.
    pub fn before(&self) -> Option<Position> {
        let id = *self.update.earlier.first()?;
        Some(Position { sequence: self.update.sequence - 1, id })
    }
}

/// Why a log is not believed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChainError {
    /// It belongs elsewhere.
    #[error("update {0} belongs to another repository or cluster")]
    Foreign(BlobId),
    /// It does not stand where it should.
    #[error("update {id} is out of order: it has number {found} instead of {expected}")]
    Order {
        /// Which.
        id: BlobId,
        /// Its number.
        found: u64,
        /// The number that belongs there.
        expected: u64,
    },
    /// Its signer had no right to it.
    #[error("update {id} is signed by node {signer}, which was not the primary in epoch {epoch}")]
    Signer {
        /// Which.
        id: BlobId,
        /// Who signed.
        signer: NodeId,
        /// In which epoch.
        epoch: u64,
    },
    /// The name went back to an update that was passed long ago.
    #[error(
        "the name refers to update {found} again, though update {known} was seen in the same epoch: it was replayed"
    )]
    Replayed {
        /// What the name means.
        found: u64,
        /// What was seen.
        known: u64,
    },
}

/// How a log stands to what somebody has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Meeting {
    /// It goes on from there.
    Joined,
    /// Older updates are needed to tell.
    Further,
    /// What he has last is not in this log: that update must be taken back.
    Apart,
}

/// The newest part of a log.
#[derive(Debug, Clone)]
pub struct Chain {
    /// The newest first; never empty.
    links: Vec<Link>,
}

impl Chain {
    /// Begins with what the name means now. `writer` is who writes the name, `epoch` since when; `seen` is how far the log was seen in that epoch.
    ///
    /// # Errors
    /// [`ChainError`].
    pub fn begin(
        cluster: &[u8; 32],
        repository: &RepositoryName,
        (writer, epoch): (NodeId, u64),
        seen: Option<u64>,
        head: Link,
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
            _ => Ok(Self { links: vec![head] }),
        }
    }

    fn oldest(&self) -> &Link {
        self.links.last().expect("never empty")
    }

    /// The newest update.
    pub fn head(&self) -> &Link {
        &self.links[0]
    }

    /// The updates before the oldest one here, the newest first; none where there are none.
    pub fn wanted(&self) -> &[BlobId] {
        &self.oldest().update.earlier
    }

    /// Adds the update before the oldest one, which is the first of [`Chain::wanted`].
    ///
    /// # Errors
    /// [`ChainError`].
    pub fn extend(&mut self, link: Link) -> Result<(), ChainError> {
        let (next, update) = (self.oldest(), &link.update);
        if update.cluster != next.update.cluster || update.repository != next.update.repository {
            return Err(ChainError::Foreign(link.id));
        }
        let expected = next.update.sequence - 1;
        if update.sequence != expected || next.before() != Some(link.position()) {
            return Err(ChainError::Order { id: link.id, found: update.sequence, expected });
        }
        if update.epoch > next.update.epoch || update.epoch == next.update.epoch && link.signer != next.signer
        {
            return Err(ChainError::Signer { id: link.id, signer: link.signer, epoch: update.epoch });
        }
        self.links.push(link);
        Ok(())
    }

    /// How this log stands to who has all up to `known`; none where he has nothing.
    pub fn meets(&self, known: Option<Position>) -> Meeting {
        let oldest = self.oldest();
        if oldest.before() == known || self.links.iter().any(|link| Some(link.position()) == known) {
            return Meeting::Joined;
        }
        match known {
            Some(known) if known.sequence + 1 >= oldest.update.sequence => Meeting::Apart,
            _ => Meeting::Further,
        }
    }

    /// The updates after `known`, the oldest first.
    pub fn after(&self, known: Option<Position>) -> impl Iterator<Item = &Link> {
        let known = known.map_or(0, |known| known.sequence);
        self.links.iter().rev().filter(move |link| link.update.sequence > known)
    }
}
