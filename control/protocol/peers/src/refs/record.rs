//! One version of a name, signed by its writer, and the order that decides between two versions.
//!
//! The format and the order are those of release 0.14.0, so its nodes choose the same winner. A name without
//! a single writer uses `epoch` as a hybrid logical clock, and stores its [`Branch`] in `created_ms`.

use std::cmp::{Ordering, Reverse};

use serde::{Deserialize, Serialize};
use velo_object::rendezvous::node_key;
use velo_object::{NodeId, ObjectId};

use super::RefName;
use crate::signed::{self, Signed, Statement};

/// Number of values in a name's history, including the current one.
pub const HISTORY: usize = 10;

/// Maximum size of a record. The longest name with a full history fits, and 1,000 records fit into a message.
const MAX_RECORD_BYTES: usize = 1500;

/// A sequence of records of a name in which each replaces the previous one. The voters, a substitute for
/// them, etcd or a single writer decide on that sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Branch(u64);

impl Branch {
    /// The bits above these hold the kind. Read as times, the two kinds that appear in records are above all
    /// clocks and below [`highest_number`](super::highest_number).
    const HASH_BITS: u32 = 42;
    const SINGLE_WRITER: u64 = 0;
    const WITHOUT_QUORUM: u64 = 4;
    const WITH_QUORUM: u64 = 5;

    fn new(kind: u64, hash: u64) -> Self {
        Self((kind << Self::HASH_BITS) | (hash % (1 << Self::HASH_BITS)))
    }

    /// Returns the branch of the quorum system with this identity.
    pub fn with_quorum(identity: &[u8]) -> Self {
        let hash = *blake3::hash(identity).as_bytes().first_chunk().expect("8 of 32 bytes");
        Self::new(Self::WITH_QUORUM, u64::from_le_bytes(hash))
    }

    /// Returns a new branch for a substitute.
    pub fn without_quorum(random: u64) -> Self {
        Self::new(Self::WITHOUT_QUORUM, random)
    }

    /// Returns whether a majority of the voters, or etcd, chose its records.
    pub fn has_quorum(self) -> bool {
        self.0 >> Self::HASH_BITS == Self::WITH_QUORUM
    }

    /// Returns whether one node wrote its records without consulting others.
    pub fn has_single_writer(self) -> bool {
        !matches!(self.0 >> Self::HASH_BITS, Self::WITH_QUORUM | Self::WITHOUT_QUORUM)
    }

    pub(super) fn to_created_ms(self) -> u64 {
        self.0
    }
}

/// The position of a record in its branch. The default precedes all records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    pub(super) epoch: u64,
    version: u64,
}

/// A value that a name has or had.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Value {
    /// The content, or `None` for a deletion.
    pub id: Option<ObjectId>,
    /// The version that set it.
    pub version: u64,
    /// When it was written.
    pub written_ms: u64,
}

/// The state of a name. Its signer is its writer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefRecord {
    /// The cluster id, which prevents replay in another cluster.
    pub cluster: [u8; 32],
    /// The name.
    pub name: RefName,
    /// The epoch. It increases with each write, or for a single writer when the name is recreated or taken
    /// over.
    pub epoch: u64,
    /// The branch, or for a single writer the start time of the epoch. Within an epoch, the lower value wins.
    pub created_ms: u64,
    /// Newest first; never empty, at most [`HISTORY`].
    pub values: Vec<Value>,
}

impl RefRecord {
    /// Returns the first record of a name that continues the versions of another cluster. They are ordered from the newest.
    pub fn restored(
        cluster: [u8; 32],
        name: RefName,
        mut values: Vec<Value>,
        now_ms: u64,
        branch: Branch,
    ) -> Self {
        values.truncate(HISTORY);
        Self { cluster, name, epoch: now_ms, created_ms: branch.to_created_ms(), values }
    }
}

impl Statement for RefRecord {
    const DOMAIN: &'static str = "velo/ref/1";
}

/// A record whose signature and shape have been checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckedRef {
    /// The decoded record.
    pub record: RefRecord,
    /// The signed encoding.
    pub signed: Signed,
}

impl CheckedRef {
    /// Verifies and validates a received record.
    ///
    /// # Errors
    /// The reason for rejecting it.
    pub fn check(signed: Signed, cluster: &[u8; 32]) -> Result<Self, String> {
        let record = signed.open().map_err(|error| error.to_string())?;
        Self::from_verified(record, signed, cluster)
    }

    /// Checks several records, with batch verification of their signatures.
    pub fn check_all(signed: Vec<Signed>, cluster: &[u8; 32]) -> Vec<Result<Self, String>> {
        let opened = signed::open_unless_verified(signed.into_iter().map(|signed| (signed, false)).collect());
        let check = |opened: Result<_, signed::SignatureError>| {
            let (record, signed) = opened.map_err(|error| error.to_string())?;
            Self::from_verified(record, signed, cluster)
        };
        opened.into_iter().map(check).collect()
    }

    /// Validates a record whose signature has been verified.
    pub(super) fn from_verified(
        record: RefRecord,
        signed: Signed,
        cluster: &[u8; 32],
    ) -> Result<Self, String> {
        if signed.body_bytes() > MAX_RECORD_BYTES {
            return Err("the name record is too long".to_owned());
        }
        let descending = record.values.windows(2).all(|pair| pair[0].version > pair[1].version);
        if record.cluster != *cluster {
            return Err(format!("the record of `{}` belongs to another cluster", record.name));
        }
        if record.values.is_empty() || record.values.len() > HISTORY || !descending {
            return Err(format!("the record of `{}` has an invalid history", record.name));
        }
        Ok(Self { record, signed })
    }

    /// Checks that all numbers and times are plausible. A received record must pass before it is merged.
    ///
    /// # Errors
    /// The reason for rejecting it.
    pub fn check_numbers(&self, now_ms: u64) -> Result<(), String> {
        let max = super::highest_number(now_ms);
        let record = &self.record;
        let value = self.value();
        let numbers = [record.epoch, record.created_ms, value.version, value.written_ms];
        if numbers.into_iter().any(|number| number > max) {
            return Err(format!("the record of `{}` has an impossibly high number", record.name));
        }
        Ok(())
    }

    /// The writer.
    pub fn writer(&self) -> NodeId {
        self.signed.signer
    }

    /// The present value.
    pub fn value(&self) -> &Value {
        &self.record.values[0]
    }

    /// Returns the current content, or `None` if the name is deleted.
    pub fn id(&self) -> Option<ObjectId> {
        self.value().id
    }

    /// The branch.
    pub fn branch(&self) -> Branch {
        let RefRecord { epoch, created_ms, .. } = self.record;
        if !Branch(created_ms).has_single_writer() {
            return Branch(created_ms);
        }
        Branch::new(Branch::SINGLE_WRITER, node_key(&self.writer()) ^ created_ms ^ epoch.rotate_left(32))
    }

    /// The position in its branch.
    pub fn position(&self) -> Position {
        Position { epoch: self.record.epoch, version: self.value().version }
    }

    /// Returns the expiry time if this is a tombstone.
    pub(super) fn expires_at_ms(&self) -> Option<u64> {
        self.id().is_none().then(|| self.latest_ms().saturating_add(super::TOMBSTONE_LIFETIME_MS + 1))
    }

    /// Returns the time of the change, or the epoch if a fast clock has made that higher. A tombstone must
    /// last until new names get a higher epoch.
    pub(super) fn latest_ms(&self) -> u64 {
        self.value().written_ms.max(self.record.epoch)
    }

    /// Returns whether the two records alone prove that this one follows `other`.
    pub(super) fn replaces(&self, other: &Self) -> bool {
        (self.branch() == other.branch() && self.position() > other.position())
            || self.record.values.contains(other.value())
            || other.expires_at_ms().is_some_and(|at| at <= self.latest_ms())
    }

    /// Compares records for merging; the greater one wins. The order is total, so the result does not depend
    /// on the order of arrival.
    pub(super) fn compare_rank(&self, other: &Self) -> Ordering {
        if self.signed == other.signed {
            return Ordering::Equal;
        }
        let key = |of: &Self| {
            (of.record.epoch, Reverse(of.record.created_ms), Reverse(of.writer()), of.value().version)
        };
        key(self).cmp(&key(other)).then_with(|| self.signed.digest().cmp(&other.signed.digest()))
    }

    /// Whether this wins against another record of the same name.
    pub fn wins_against(&self, other: &Self) -> bool {
        self.compare_rank(other) == Ordering::Greater
    }

    /// Returns whether both records have the same epoch, creation time and writer.
    pub fn same_creation(&self, other: &Self) -> bool {
        let key = |of: &Self| (of.record.epoch, of.record.created_ms, of.writer());
        key(self) == key(other)
    }

    /// Returns whether the records come from concurrent creations of the name by single writers.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        self.record.epoch == other.record.epoch
            && !self.same_creation(other)
            && self.branch().has_single_writer()
            && other.branch().has_single_writer()
    }
}
