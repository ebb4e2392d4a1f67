//! Policies: how many copies of some content there must be, and in which zones. Each is signed by the member
//! that set it, and all members hold all policies.
//!
//! Any member can set a policy, and the newest one wins. A removed policy is remembered as long as a deleted
//! name, so that all members remove it.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use velo_object::{NodeId, ObjectId};

use crate::refs::{CLOCK_SKEW_MS, TOMBSTONE_LIFETIME_MS, highest_number};
use crate::signed::{self, Signed, Signer, Statement};

/// Maximum number of policies in a cluster.
pub const MAX_POLICIES: usize = 100_000;
/// Maximum number of copies that a policy may ask for.
pub const MAX_COPIES: u16 = 64;
/// Maximum number of zones that a policy may name.
pub const MAX_POLICY_ZONES: usize = 16;
/// Number of partitions. Anti-entropy compares one hash for each.
pub const PARTITIONS: usize = 256;
/// The longest name of a zone, in bytes.
const MAX_ZONE_BYTES: usize = 64;

/// The copies that a policy requires.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyRequirement {
    /// Total number of copies, at least the sum over `zones`.
    pub copies: u16,
    /// Minimum number of copies in each zone.
    pub zones: BTreeMap<String, u16>,
}

/// An invalid requirement.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CopyRequirementError {
    /// No copies, or too many.
    #[error("{0} copies: ask for 1 to {MAX_COPIES}")]
    Copies(u32),
    /// An invalid zone entry, or too many zones.
    #[error(
        "name 1 to {MAX_POLICY_ZONES} zones, each with 1 copy or more, of at most {MAX_ZONE_BYTES} bytes"
    )]
    Zones,
}

impl CopyRequirement {
    /// Requires `copies` in total, or the sum over `zones` if that is more.
    ///
    /// # Errors
    /// [`CopyRequirementError`].
    pub fn new(copies: u16, zones: BTreeMap<String, u16>) -> Result<Self, CopyRequirementError> {
        let in_zones: u32 = zones.values().map(|copies| u32::from(*copies)).sum();
        let total = in_zones.max(u32::from(copies));
        let is_valid_name =
            |zone: &String| zone.len() <= MAX_ZONE_BYTES && !zone.chars().any(char::is_control);
        if zones.len() > MAX_POLICY_ZONES
            || zones.values().any(|copies| *copies == 0)
            || !zones.keys().all(is_valid_name)
        {
            return Err(CopyRequirementError::Zones);
        }
        match u16::try_from(total) {
            Ok(copies @ 1..=MAX_COPIES) => Ok(Self { copies, zones }),
            _ => Err(CopyRequirementError::Copies(total)),
        }
    }
}

/// A policy as it is signed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyRecord {
    /// The cluster.
    pub cluster: [u8; 32],
    /// The content to keep.
    pub id: ObjectId,
    /// Time of the change in ms since the Unix epoch, raised if necessary to exceed the previous version.
    pub version: u64,
    /// The requirement, or `None` if the policy is removed.
    pub wanted: Option<CopyRequirement>,
}

impl Statement for PolicyRecord {
    const DOMAIN: &'static str = "velo/policy/1";
}

/// A policy whose signature and limits have been checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy {
    /// The decoded record.
    pub record: PolicyRecord,
    /// The signed encoding.
    pub signed: Signed,
}

impl Policy {
    /// Verifies and validates a received policy.
    ///
    /// # Errors
    /// The reason for rejecting it.
    pub fn check(signed: Signed, cluster: &[u8; 32]) -> Result<Self, String> {
        let record = signed.open().map_err(|error| error.to_string())?;
        Self::from_verified(record, signed, cluster)
    }

    /// Checks several policies, with batch verification of their signatures.
    pub fn check_all(signed: Vec<Signed>, cluster: &[u8; 32]) -> Vec<Result<Self, String>> {
        let opened = signed::open_unless_verified(signed.into_iter().map(|signed| (signed, false)).collect());
        let check = |opened: Result<_, signed::SignatureError>| {
            let (record, signed) = opened.map_err(|error| error.to_string())?;
            Self::from_verified(record, signed, cluster)
        };
        opened.into_iter().map(check).collect()
    }

    /// Validates a policy whose signature has been verified.
    pub fn from_verified(record: PolicyRecord, signed: Signed, cluster: &[u8; 32]) -> Result<Self, String> {
        if record.cluster != *cluster {
            return Err(format!("the policy for {} belongs to another cluster", record.id));
        }
        if let Some(requirement) = &record.wanted {
            let normalized = CopyRequirement::new(requirement.copies, requirement.zones.clone())
                .map_err(|error| error.to_string())?;
            if normalized != *requirement {
                return Err(format!("the policy for {} asks for fewer copies than its zones", record.id));
            }
        }
        Ok(Self { record, signed })
    }

    /// Returns the member that set the policy.
    pub fn writer(&self) -> NodeId {
        self.signed.signer
    }

    fn rank(&self) -> (u64, [u8; 32]) {
        (self.record.version, self.signed.digest())
    }

    fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_at_ms().is_some_and(|at| at <= now_ms)
    }

    /// Returns the expiry time if this is a tombstone.
    fn expires_at_ms(&self) -> Option<u64> {
        let version = self.record.version;
        self.record.wanted.is_none().then(|| version.saturating_add(TOMBSTONE_LIFETIME_MS + 1))
    }
}

/// All policies that this node knows, partitioned for anti-entropy.
#[derive(Debug)]
pub struct Policies {
    partitions: Vec<Partition>,
    count: usize,
    change_count: u64,
}

/// The policies whose ids have the same first byte.
#[derive(Debug, Default)]
struct Partition {
    policies: BTreeMap<ObjectId, Policy>,
    cached_digest: Cell<Option<CachedDigest>>,
}

/// The cached hash of a partition. It is valid only for a period, because tombstones expire.
#[derive(Debug, Clone, Copy)]
struct CachedDigest {
    digest: [u8; 8],
    from_ms: u64,
    until_ms: u64,
}

impl Partition {
    fn digest(&self, now_ms: u64) -> [u8; 8] {
        if let Some(cached) = self.cached_digest.get()
            && (cached.from_ms..cached.until_ms).contains(&now_ms)
        {
            return cached.digest;
        }
        let mut computed = CachedDigest { digest: [0; 8], from_ms: 0, until_ms: u64::MAX };
        for policy in self.policies.values() {
            match policy.expires_at_ms() {
                Some(at) if at <= now_ms => computed.from_ms = at.max(computed.from_ms),
                expiry => {
                    computed.until_ms = expiry.unwrap_or(u64::MAX).min(computed.until_ms);
                    computed
                        .digest
                        .iter_mut()
                        .zip(policy.signed.digest())
                        .for_each(|(byte, other)| *byte ^= other);
                }
            }
        }
        self.cached_digest.set(Some(computed));
        computed.digest
    }
}

impl Default for Policies {
    fn default() -> Self {
        let partitions = std::iter::repeat_with(Partition::default).take(PARTITIONS).collect();
        Self { partitions, count: 0, change_count: 0 }
    }
}

impl Policies {
    /// Returns a counter that increases with every merge.
    pub fn change_count(&self) -> u64 {
        self.change_count
    }

    /// Signs a new policy. The caller stores, merges and broadcasts it.
    ///
    /// # Errors
    /// Fails if the table is full.
    pub fn sign_policy(
        &self,
        cluster: [u8; 32],
        id: ObjectId,
        requirement: Option<CopyRequirement>,
        signer: &Signer,
        now_ms: u64,
    ) -> Result<Policy, String> {
        let existing = self.get_with_tombstones(&id);
        if existing.is_none() && self.remaining_capacity() == 0 {
            return Err(format!("the cluster has reached the limit of {MAX_POLICIES} policies: remove some"));
        }
        let last_version = existing.map_or(0, |policy| policy.record.version);
        let record = PolicyRecord { cluster, id, version: now_ms.max(last_version + 1), wanted: requirement };
        let signed = signer.sign(&record);
        Ok(Policy { record, signed })
    }

    /// Returns the number of policies that can still be added.
    pub fn remaining_capacity(&self) -> usize {
        MAX_POLICIES.saturating_sub(self.count)
    }

    /// Returns whether a policy should be merged.
    pub fn should_merge(&self, policy: &Policy, now_ms: u64) -> bool {
        let existing = self.get_with_tombstones(&policy.record.id);
        // A removal may look old because the clock of its writer is behind.
        let is_needed = existing.is_some_and(|existing| existing.record.wanted.is_some())
            || !self.can_expire(policy, now_ms);
        let is_current = policy.record.version <= highest_number(now_ms) && is_needed;
        let has_capacity = existing.is_some() || self.remaining_capacity() > 0;
        is_current && has_capacity && existing.is_none_or(|existing| policy.rank() > existing.rank())
    }

    /// Returns whether this is a tombstone that may be dropped. Tombstones with a future timestamp are kept
    /// only while half of the table is free, so that they cannot fill it permanently.
    fn can_expire(&self, policy: &Policy, now_ms: u64) -> bool {
        let is_ahead = policy.record.version > now_ms.saturating_add(CLOCK_SKEW_MS);
        policy.is_expired(now_ms)
            || policy.record.wanted.is_none() && is_ahead && self.remaining_capacity() < MAX_POLICIES / 2
    }

    /// Inserts a policy that has passed [`Policies::should_merge`].
    pub fn merge(&mut self, policy: Policy) {
        self.change_count += 1;
        let partition = &mut self.partitions[partition_of(&policy.record.id)];
        partition.cached_digest.set(None);
        self.count += usize::from(partition.policies.insert(policy.record.id, policy).is_none());
    }

    /// Returns whether an identical signed policy is stored.
    pub fn has(&self, signed: &Signed) -> bool {
        let id = signed.decode_unverified::<PolicyRecord>().map(|record| record.id);
        id.is_ok_and(|id| self.get_with_tombstones(&id).is_some_and(|existing| existing.signed == *signed))
    }

    /// Returns the policy or tombstone of an id.
    fn get_with_tombstones(&self, id: &ObjectId) -> Option<&Policy> {
        self.partitions[partition_of(id)].policies.get(id)
    }

    /// Returns the policy of an id, unless it is removed.
    pub fn get(&self, id: &ObjectId) -> Option<&Policy> {
        self.get_with_tombstones(id).filter(|policy| policy.record.wanted.is_some())
    }

    /// Returns all policies and tombstones.
    fn all(&self) -> impl Iterator<Item = &Policy> {
        self.partitions.iter().flat_map(|partition| partition.policies.values())
    }

    /// Returns all active policies, each with its version, which is a time in ms.
    pub fn iter(&self) -> impl Iterator<Item = (ObjectId, &CopyRequirement, u64)> {
        self.all()
            .filter_map(|Policy { record, .. }| Some((record.id, record.wanted.as_ref()?, record.version)))
    }

    /// Returns the signers of all records.
    pub fn writers(&self) -> impl Iterator<Item = NodeId> {
        self.all().map(Policy::writer)
    }

    /// Removes expired tombstones, and returns their ids.
    pub fn expire_tombstones(&mut self, now_ms: u64) -> Vec<ObjectId> {
        let expired: Vec<ObjectId> = self
            .all()
            .filter(|policy| self.can_expire(policy, now_ms))
            .map(|policy| policy.record.id)
            .collect();
        for id in &expired {
            let partition = &mut self.partitions[partition_of(id)];
            partition.cached_digest.set(None);
            self.count -= usize::from(partition.policies.remove(id).is_some());
        }
        expired
    }

    /// Returns the hash of each partition.
    pub fn digests(&self, now_ms: u64) -> Vec<[u8; 8]> {
        self.partitions.iter().map(|partition| partition.digest(now_ms)).collect()
    }

    /// Returns a hash of all partitions.
    pub fn digest(&self, now_ms: u64) -> [u8; 32] {
        *blake3::hash(self.digests(now_ms).as_flattened()).as_bytes()
    }

    /// Returns at most `max` policies of the partitions whose hashes differ from `theirs`. They are ordered
    /// by partition, newest first, so that partitions converge one after the other.
    pub fn differing(&self, theirs: &[[u8; 8]], max: usize, now_ms: u64) -> Vec<Signed> {
        let mut policies: Vec<Signed> = Vec::new();
        for (number, partition) in self.partitions.iter().enumerate() {
            if policies.len() >= max {
                break;
            }
            if theirs.get(number) == Some(&partition.digest(now_ms)) {
                continue;
            }
            let mut differing: Vec<&Policy> =
                partition.policies.values().filter(|policy| !policy.is_expired(now_ms)).collect();
            differing.sort_by_key(|policy| Reverse(policy.record.version));
            policies
                .extend(differing.into_iter().take(max - policies.len()).map(|policy| policy.signed.clone()));
        }
        policies
    }
}

/// Returns the partition of an id.
fn partition_of(id: &ObjectId) -> usize {
    usize::from(id.blob.as_bytes()[0])
}

#[cfg(test)]
mod tests {
    use velo_object::{BlobId, ObjectKind};

    use super::*;
    use crate::signed::tests::signer;

    fn id(n: u8) -> ObjectId {
        ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(&[n]) }
    }

    fn wanted(copies: u16) -> Option<CopyRequirement> {
        Some(CopyRequirement::new(copies, BTreeMap::new()).expect("valid"))
    }

    #[test]
    fn rejects_invalid_requirements() {
        let zones = |list: &[(&str, u16)]| list.iter().map(|(zone, n)| ((*zone).to_owned(), *n)).collect();
        assert_eq!(CopyRequirement::new(1, zones(&[("a", 2), ("b", 1)])).expect("valid").copies, 3);
        assert_eq!(CopyRequirement::new(0, BTreeMap::new()), Err(CopyRequirementError::Copies(0)));
        assert_eq!(CopyRequirement::new(65, BTreeMap::new()), Err(CopyRequirementError::Copies(65)));
        assert_eq!(
            CopyRequirement::new(1, zones(&[("a", u16::MAX), ("b", u16::MAX)])),
            Err(CopyRequirementError::Copies(131_070))
        );
        assert_eq!(CopyRequirement::new(1, zones(&[("a", 0)])), Err(CopyRequirementError::Zones));
        assert_eq!(CopyRequirement::new(1, zones(&[("a\n", 1)])), Err(CopyRequirementError::Zones));
        let signer = signer();
        let record = |copies, cluster| PolicyRecord {
            cluster,
            id: id(1),
            version: 1,
            wanted: Some(CopyRequirement { copies, zones: zones(&[("a", 2)]) }),
        };
        assert!(Policy::check(signer.sign(&record(2, [0; 32])), &[0; 32]).is_ok());
        assert!(Policy::check(signer.sign(&record(1, [0; 32])), &[0; 32]).is_err());
        assert!(Policy::check(signer.sign(&record(2, [1; 32])), &[0; 32]).is_err());
    }

    #[test]
    fn the_newest_policy_or_removal_wins() {
        let (a, b) = (signer(), signer());
        let (mut one, mut two) = (Policies::default(), Policies::default());
        for n in 0..20 {
            let policy = one.sign_policy([0; 32], id(n), wanted(2), &a, 5).expect("enough space");
            assert!(one.should_merge(&policy, 5));
            one.merge(policy);
        }
        let theirs = two.sign_policy([0; 32], id(3), wanted(3), &b, 9).expect("enough space");
        two.merge(theirs);
        let exchange = |from: &Policies, to: &mut Policies| {
            for signed in from.differing(&to.digests(9), 1000, 9) {
                let policy = Policy::check(signed, &[0; 32]).expect("signed");
                if to.should_merge(&policy, 9) {
                    to.merge(policy);
                }
            }
        };
        exchange(&one, &mut two);
        exchange(&two, &mut one);
        assert_eq!((one.digests(9), one.iter().count()), (two.digests(9), 20));
        assert_eq!(one.get(&id(3)).expect("exists").writer(), b.public());
        let removed = one.sign_policy([0; 32], id(3), None, &a, 7).expect("enough space");
        assert!(two.should_merge(&removed, 9), "the removal wins despite a slow clock");
        two.merge(removed.clone());
        assert!(two.get(&id(3)).is_none() && !two.should_merge(&removed, 9));
        let late = 11 + TOMBSTONE_LIFETIME_MS;
        assert_eq!(two.expire_tombstones(late), [id(3)]);
        assert!(!two.should_merge(&removed, late), "an expired tombstone is not merged");
        let future_record = PolicyRecord { version: u64::MAX, ..removed.record };
        assert!(!two.should_merge(&Policy { signed: a.sign(&future_record), record: future_record }, 9));
    }

    #[test]
    fn future_dated_policy_is_merged_and_can_be_removed() {
        let (mut policies, now, writer) = (Policies::default(), 1_800_000_000_000, signer());
        for (requirement, clock_ms) in [(wanted(2), now + 10 * TOMBSTONE_LIFETIME_MS), (None, now)] {
            let policy =
                policies.sign_policy([0; 32], id(1), requirement, &writer, clock_ms).expect("enough space");
            assert!(policies.should_merge(&policy, now));
            policies.merge(policy);
        }
        assert!(policies.get(&id(1)).is_none());
        assert_eq!(policies.expire_tombstones(now), []);
        policies.count += MAX_POLICIES / 2;
        assert_eq!(
            policies.expire_tombstones(now),
            [id(1)],
            "a future tombstone expires in a half-full table"
        );
    }

    #[test]
    fn backdated_removal_applies_to_an_old_policy() {
        let (mut policies, now, writer) = (Policies::default(), 1_800_000_000_000, signer());
        let set = policies.sign_policy([0; 32], id(1), wanted(2), &writer, now - 2 * TOMBSTONE_LIFETIME_MS);
        policies.merge(set.expect("enough space"));
        let removal = policies.sign_policy([0; 32], id(1), None, &writer, 1).expect("enough space");
        assert!(policies.should_merge(&removal, now));
    }
}
