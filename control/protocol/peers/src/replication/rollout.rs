//! Rollouts: policies that follow a name. They keep its current version on a set of members.
//!
//! Any member can sign such a policy, the newest one wins, and all members hold all of them. There is no
//! coordinator: each member computes whether it is a target, and fetches as soon as the name changes. The
//! choice depends on the name and not on its content, so a target has the base of the next delta.
//!
//! These records have their own table and their own requests. So does a [`Placement`]: a policy for a prefix, or
//! one that delays acknowledgements.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use velo_object::{NodeId, ObjectId};

use super::policy::CopyRequirement;
use crate::refs::RefName;
use crate::retention::NamePattern;
use crate::signed::Signed;
use crate::table::{Digest, Record, Schema};

/// Maximum number of zones and nodes that one policy lists.
pub const MAX_LISTED_TARGETS: usize = 256;

/// The members that keep the current version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Targets {
    /// Every member.
    All,
    /// These members, and all members of these zones.
    Listed {
        /// The zones.
        zones: BTreeSet<String>,
        /// The members.
        nodes: BTreeSet<NodeId>,
    },
    /// A number of members, chosen by rendezvous hashing of the name.
    Copies(CopyRequirement),
}

impl Schema for Targets {
    type Key = RefName;
    /// Each record has its own digest.
    type Partition = RefName;

    const NAME: &'static str = "rollouts";
    const DOMAIN: &'static str = "velo/rollout/1";
    const MAX_RECORDS: usize = 10_000;
    const MAX_RECORD_BYTES: usize = 32 << 10;
    const PAGE_RECORDS: usize = 100;

    fn rank(record: &Record<Self>) -> impl Ord {
        record.version
    }

    fn validate(&self) -> Result<(), String> {
        match self {
            Self::Listed { zones, nodes }
                if !(1..=MAX_LISTED_TARGETS).contains(&(zones.len() + nodes.len())) =>
            {
                Err(format!(
                    "a policy needs a number of copies, or 1 to {MAX_LISTED_TARGETS} zones and nodes"
                ))
            }
            Self::All | Self::Listed { .. } => Ok(()),
            Self::Copies(requirement) => requirement.validate(),
        }
    }

    fn partition(name: &RefName) -> RefName {
        name.clone()
    }
}

/// A policy for a name or a prefix, which can delay acknowledgements.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The members that keep the current version of each name.
    pub targets: Targets,
    /// The number of copies that must count before a write is acknowledged. One may be on the writer.
    pub ack: u16,
}

impl Placement {
    /// The highest [`Self::ack`].
    pub const MAX_ACK: u16 = 16;
}

impl Schema for Placement {
    type Key = NamePattern;
    /// Each record has its own digest.
    type Partition = NamePattern;

    const NAME: &'static str = "placements";
    const DOMAIN: &'static str = "velo/placement/1";
    const MAX_RECORDS: usize = Targets::MAX_RECORDS;
    const MAX_RECORD_BYTES: usize = Targets::MAX_RECORD_BYTES;
    const PAGE_RECORDS: usize = Targets::PAGE_RECORDS;

    fn rank(record: &Record<Self>) -> impl Ord {
        record.version
    }

    fn validate(&self) -> Result<(), String> {
        match &self.targets {
            _ if self.ack > Self::MAX_ACK => {
                Err(format!("a write can wait for at most {} copies", Self::MAX_ACK))
            }
            Targets::Copies(CopyRequirement { copies, .. }) if self.ack > *copies => Err(format!(
                "a write cannot wait for {} copies if the policy keeps {copies}: raise the number of copies",
                self.ack
            )),
            targets => targets.validate(),
        }
    }

    fn partition(pattern: &NamePattern) -> NamePattern {
        pattern.clone()
    }
}

/// One version of a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameVersion {
    /// Its content.
    pub id: ObjectId,
    /// Its number.
    pub version: u64,
}

/// The report of a program that serves a name, such as an inference engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerState {
    /// A label that is unique on its node.
    pub server: String,
    /// The version that it runs, if any.
    pub running: Option<NameVersion>,
    /// The length of the pause for its last update.
    pub pause_ms: Option<u64>,
    /// The reason for which its last update failed.
    pub error: Option<String>,
}

/// A member's state of one name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberState {
    /// The newest version that is complete on the member.
    pub complete: Option<NameVersion>,
    /// Whether the policy has pinned that version.
    pub is_pinned: bool,
    /// The version that the policy is fetching.
    pub fetching: Option<NameVersion>,
    /// The local bytes of the current version.
    pub done_bytes: u64,
    /// The size of the current version, as far as it is known.
    pub total_bytes: u64,
    /// The reason for which the last fetch failed.
    pub error: Option<String>,
    /// The servers on the member's host.
    pub servers: Vec<ServerState>,
}

/// A request about rollouts.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum RolloutRequest {
    /// Delivers a policy. [`RolloutResponse::Done`].
    Push(Signed),
    /// Anti-entropy: the caller's digest of each record. [`RolloutResponse::Policies`].
    Pull(Vec<Digest>),
    /// Queries the callee's state of a name. [`RolloutResponse::State`].
    State(RefName),
    /// Like [`Self::Push`], for a [`Placement`].
    PushPlacement(Signed),
    /// Like [`Self::Pull`], for placements.
    PullPlacements(Vec<Digest>),
}

impl RolloutRequest {
    pub(crate) fn within_limits(&self) -> bool {
        !matches!(self, Self::Pull(digests) | Self::PullPlacements(digests) if digests.len() > Targets::MAX_RECORDS)
    }
}

/// The response to a [`RolloutRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum RolloutResponse {
    /// The policy is stored.
    Done,
    /// Policies that the caller lacks.
    Policies(Vec<Signed>),
    /// The callee's state.
    State(MemberState),
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn invalid_targets_are_rejected() {
        let listed = |count| Targets::Listed {
            zones: (0..count).map(|zone| format!("z{zone}")).collect(),
            nodes: BTreeSet::new(),
        };
        assert_eq!(
            [0, 1, 256, 257].map(|count| listed(count).validate().is_ok()),
            [false, true, true, false]
        );
        let zones = BTreeMap::from([("a".to_owned(), 2)]);
        assert!(Targets::Copies(CopyRequirement { copies: 1, zones }).validate().is_err());
    }

    #[test]
    fn the_encoding_is_stable() {
        let key: RefName = "models/1".parse().expect("a name");
        let record = Record { cluster: [0; 32], key, version: 5, value: Some(Targets::All) };
        assert_eq!(postcard::to_vec(&record).expect("plain data")[32..], *b"\x08models/1\x05\x01\x00");
    }
}
