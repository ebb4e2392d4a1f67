//! Rollouts: policies that follow a name. They keep its current version on a set of members.
//!
//! Any member can sign such a policy, the newest one wins, and all members hold all of them. There is no
//! coordinator: each member computes whether it is a target, and fetches as soon as the name changes. The
//! choice depends on the name and not on its content, so a target has the base of the next delta.
//!
//! Releases before 0.15.0 cannot read these records, so they have their own table and their own requests.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde::{Deserialize, Serialize};
use velo_object::{BlobId, NodeId, ObjectId};

use super::placing::{Candidate, place};
use super::policy::CopyRequirement;
use crate::refs::{RefName, TOMBSTONE_LIFETIME_MS, highest_number};
use crate::signed::{Signed, Signer, Statement};

/// Maximum number of followed names in a cluster, including those whose removal is still remembered.
pub const MAX_ROLLOUTS: usize = 10_000;
/// Maximum number of zones and nodes that one policy lists.
pub const MAX_LISTED_TARGETS: usize = 256;
/// Maximum size of a record. [`PAGE_RECORDS`] of them fit into a message.
const MAX_RECORD_BYTES: usize = 32 << 10;
/// Maximum number of records in one response.
const PAGE_RECORDS: usize = 100;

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

impl Targets {
    /// Returns the targets among `candidates`.
    pub fn choose(&self, name: &RefName, candidates: &[Candidate]) -> Vec<NodeId> {
        match self {
            Self::All => candidates.iter().map(|candidate| candidate.node).collect(),
            Self::Listed { zones, nodes } => candidates
                .iter()
                .filter(|candidate| zones.contains(&candidate.zone) || nodes.contains(&candidate.node))
                .map(|candidate| candidate.node)
                .collect(),
            Self::Copies(requirement) => {
                let seed = BlobId::of(name.as_str().as_bytes());
                place(&seed, requirement, candidates, &BTreeMap::new(), 0).chosen
            }
        }
    }

    fn is_valid(&self) -> bool {
        match self {
            Self::All => true,
            Self::Listed { zones, nodes } => (1..=MAX_LISTED_TARGETS).contains(&(zones.len() + nodes.len())),
            Self::Copies(requirement) => CopyRequirement::new(requirement.copies, requirement.zones.clone())
                .is_ok_and(|normalized| normalized == *requirement),
        }
    }
}

/// A policy as it is signed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    cluster: [u8; 32],
    name: RefName,
    /// Time of the change in ms since the Unix epoch, raised if necessary to exceed the previous version.
    version: u64,
    /// `None` if the policy is removed.
    targets: Option<Targets>,
}

impl Statement for Record {
    const DOMAIN: &'static str = "velo/rollout/1";
}

/// A policy whose signature and limits have been checked.
#[derive(Debug, Clone)]
pub struct RolloutPolicy {
    record: Record,
    digest: [u8; 8],
    /// The signed encoding.
    pub signed: Signed,
}

impl RolloutPolicy {
    /// Verifies and validates a policy.
    ///
    /// # Errors
    /// The reason for rejecting it.
    pub fn check(signed: Signed, cluster: &[u8; 32]) -> Result<Self, String> {
        let record: Record = signed.open().map_err(|error| error.to_string())?;
        if record.cluster != *cluster {
            return Err(format!("the policy for `{}` belongs to another cluster", record.name));
        }
        if signed.body_bytes() > MAX_RECORD_BYTES || !record.targets.as_ref().is_none_or(Targets::is_valid) {
            return Err(format!(
                "a policy needs a number of copies, or 1 to {MAX_LISTED_TARGETS} zones and nodes"
            ));
        }
        let digest = signed.digest();
        Ok(Self { record, digest: std::array::from_fn(|index| digest[index]), signed })
    }

    /// Returns the followed name.
    pub fn name(&self) -> &RefName {
        &self.record.name
    }

    fn is_expired(&self, now_ms: u64) -> bool {
        self.record.targets.is_none() && self.record.version.saturating_add(TOMBSTONE_LIFETIME_MS) < now_ms
    }
}

/// The policies of all followed names.
#[derive(Debug, Default)]
pub struct RolloutTable {
    policies: BTreeMap<RefName, RolloutPolicy>,
    change_count: u64,
}

impl RolloutTable {
    /// Signs a policy, or its removal, that wins against the present one.
    pub fn sign(
        &self,
        cluster: [u8; 32],
        name: RefName,
        targets: Option<Targets>,
        signer: &Signer,
        now_ms: u64,
    ) -> Signed {
        let version = self.policies.get(&name).map_or(0, |policy| policy.record.version + 1).max(now_ms);
        signer.sign(&Record { cluster, name, version, targets })
    }

    /// Returns whether a policy is new, and the table has space for it.
    pub fn should_merge(&self, policy: &RolloutPolicy, now_ms: u64) -> bool {
        let rank = |policy: &RolloutPolicy| (policy.record.version, policy.digest);
        policy.record.version <= highest_number(now_ms)
            && match self.policies.get(policy.name()) {
                Some(existing) => rank(policy) > rank(existing),
                None => !policy.is_expired(now_ms) && self.policies.len() < MAX_ROLLOUTS,
            }
    }

    /// Inserts a policy that has passed [`Self::should_merge`].
    pub fn merge(&mut self, policy: RolloutPolicy) {
        self.change_count += 1;
        self.policies.insert(policy.name().clone(), policy);
    }

    /// Returns a counter that increases with every merge.
    pub fn change_count(&self) -> u64 {
        self.change_count
    }

    /// Returns the targets of a followed name.
    pub fn get(&self, name: &RefName) -> Option<&Targets> {
        self.policies.get(name)?.record.targets.as_ref()
    }

    /// Returns all followed names, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&RefName, &Targets)> {
        self.policies.iter().filter_map(|(name, policy)| Some((name, policy.record.targets.as_ref()?)))
    }

    /// Returns the signers of all records.
    pub fn writers(&self) -> impl Iterator<Item = NodeId> {
        self.policies.values().map(|policy| policy.signed.signer)
    }

    /// Returns the hash of each record.
    pub fn digests(&self) -> Vec<[u8; 8]> {
        self.policies.values().map(|policy| policy.digest).collect()
    }

    /// Returns the newest records that a member with these digests lacks.
    pub fn missing_from(&self, digests: &[[u8; 8]]) -> Vec<Signed> {
        let known: HashSet<&[u8; 8]> = digests.iter().collect();
        let mut missing: Vec<_> =
            self.policies.values().filter(|policy| !known.contains(&policy.digest)).collect();
        missing.sort_by_key(|policy| std::cmp::Reverse(policy.record.version));
        missing.into_iter().take(PAGE_RECORDS).map(|policy| policy.signed.clone()).collect()
    }

    /// Removes expired tombstones, and returns their names.
    pub fn expire_tombstones(&mut self, now_ms: u64) -> Vec<RefName> {
        let expired = self.policies.values().filter(|policy| policy.is_expired(now_ms));
        let expired = expired.map(|policy| policy.name().clone()).collect();
        self.policies.retain(|_, policy| !policy.is_expired(now_ms));
        expired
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
    /// Anti-entropy: the caller's [`RolloutTable::digests`]. [`RolloutResponse::Policies`].
    Pull(Vec<[u8; 8]>),
    /// Queries the callee's state of a name. [`RolloutResponse::State`].
    State(RefName),
}

impl RolloutRequest {
    pub(crate) fn within_limits(&self) -> bool {
        !matches!(self, Self::Pull(digests) if digests.len() > MAX_ROLLOUTS)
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
    use super::*;
    use crate::signed::tests::signer;

    const CLUSTER: [u8; 32] = [0; 32];

    fn name(number: usize) -> RefName {
        format!("models/{number}").parse().expect("a name")
    }

    fn merge(table: &mut RolloutTable, signed: Signed, now_ms: u64) -> bool {
        let policy = RolloutPolicy::check(signed, &CLUSTER).expect("valid");
        table.should_merge(&policy, now_ms).then(|| table.merge(policy)).is_some()
    }

    #[test]
    fn tables_converge_and_a_removal_wins_despite_a_slow_clock() {
        let (signer, mut one, mut two) = (signer(), RolloutTable::default(), RolloutTable::default());
        for number in 0..=PAGE_RECORDS {
            let signed = one.sign(CLUSTER, name(number), Some(Targets::All), &signer, 100);
            assert!(merge(&mut one, signed, 100));
        }
        for _ in 0..2 {
            assert!(one.missing_from(&two.digests()).into_iter().all(|signed| merge(&mut two, signed, 100)));
        }
        assert_eq!(one.digests(), two.digests());
        let removal = two.sign(CLUSTER, name(0), None, &signer, 1);
        assert!(merge(&mut one, removal.clone(), 100) && one.get(&name(0)).is_none());
        let outdated = two.missing_from(&one.digests()).remove(0);
        assert!(!merge(&mut one, outdated, 100));
        let later = TOMBSTONE_LIFETIME_MS + 200;
        assert_eq!(one.expire_tombstones(later), [name(0)]);
        assert!(!merge(&mut one, removal, later));
    }

    #[test]
    fn invalid_policies_are_rejected() {
        let is_accepted = |cluster, targets| {
            let signed = RolloutTable::default().sign(cluster, name(0), Some(targets), &signer(), 1);
            RolloutPolicy::check(signed, &CLUSTER).is_ok()
        };
        assert!(!is_accepted([1; 32], Targets::All));
        assert!(!is_accepted(CLUSTER, Targets::Listed { zones: BTreeSet::new(), nodes: BTreeSet::new() }));
        let zones = BTreeMap::from([("a".to_owned(), 2)]);
        assert!(!is_accepted(CLUSTER, Targets::Copies(CopyRequirement { copies: 1, zones })));
    }

    #[test]
    fn the_encoding_is_stable() {
        let record = Record { cluster: CLUSTER, name: name(1), version: 5, targets: Some(Targets::All) };
        assert_eq!(postcard::to_stdvec(&record).expect("plain data")[32..], *b"\x08models/1\x05\x01\x00");
    }
}
