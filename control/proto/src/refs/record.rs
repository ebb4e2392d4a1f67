//! One version of a name, signed by its writer, and the order that decides between two versions.

use std::cmp::{Ordering, Reverse};

use serde::{Deserialize, Serialize};
use velo_object::{NodeId, ObjectId};

use super::RefName;
use crate::signed::{self, Signed, Statement};

/// Number of values in a name's history, including the current one.
pub const HISTORY: usize = 10;

/// Maximum size of a record. The longest name with a full history fits, and 1,000 records fit into a message.
const MAX_RECORD_BYTES: usize = 1500;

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
    /// The epoch. It increases when the name is recreated or taken over.
    pub epoch: u64,
    /// Start time of this epoch. Of two creations in the same epoch, the older wins.
    pub created_ms: u64,
    /// Newest first; never empty, at most [`HISTORY`].
    pub values: Vec<Value>,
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
        let (record, value) = (&self.record, self.value());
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

    /// Returns the sort key for merging; the greater record wins. The order is total, so the result does not
    /// depend on the order of arrival.
    fn rank(&self) -> impl Ord + use<> {
        let record = &self.record;
        (
            record.epoch,
            Reverse(record.created_ms),
            Reverse(self.writer()),
            self.value().version,
            self.signed.digest(),
        )
    }

    /// Whether this wins against another record of the same name.
    pub fn wins_against(&self, other: &Self) -> bool {
        self.rank().cmp(&other.rank()) == Ordering::Greater
    }

    /// Returns whether both records have the same epoch, creation time and writer.
    pub fn same_creation(&self, other: &Self) -> bool {
        let key = |of: &Self| (of.record.epoch, of.record.created_ms, of.writer());
        key(self) == key(other)
    }

    /// Returns whether the records come from concurrent creations of the name.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        self.record.epoch == other.record.epoch && !self.same_creation(other)
    }
}
