//! The records of a table, and their verification.

use std::ops::Deref;

use velo_object::NodeId;

use super::{Record, Schema};
use crate::refs::TOMBSTONE_LIFETIME_MS;
use crate::signed::{self, SignatureError, Signed, Statement};

impl<V: Schema> Statement for Record<V> {
    const DOMAIN: &'static str = V::DOMAIN;
}

impl<V: Schema> Record<V> {
    /// Returns the expiry time if this is a tombstone.
    pub(super) fn expires_at_ms(&self) -> Option<u64> {
        (V::EXPIRES || self.value.is_none()).then(|| self.version.saturating_add(TOMBSTONE_LIFETIME_MS + 1))
    }

    pub(super) fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_at_ms().is_some_and(|at_ms| at_ms <= now_ms)
    }
}

/// The reason for rejecting a record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The signature or the encoding is invalid.
    #[error(transparent)]
    Signature(#[from] SignatureError),
    /// The record with this key was signed for another cluster.
    #[error("the record for `{0}` belongs to another cluster")]
    OtherCluster(String),
    /// The signer of the record with this key was never a member, as far as this node knows.
    #[error("the record for `{0}` is signed by an unknown node")]
    UnknownSigner(String),
    /// The record exceeds this number of bytes.
    #[error("the record is larger than {0} bytes")]
    TooLarge(usize),
    /// The value fails [`Schema::validate`].
    #[error("{0}")]
    Invalid(String),
    /// A write of this key loses against the present record.
    #[error("the present record for `{0}` cannot be replaced")]
    Superseded(String),
    /// The table has no space for another key.
    #[error("the cluster has reached the limit of {limit} {table}; removed ones count for 90 days")]
    Full {
        /// The name of the table.
        table: &'static str,
        /// Its maximum number of records.
        limit: usize,
    },
}

/// A record whose signature and limits have been checked.
#[derive(Debug, Clone)]
pub struct CheckedRecord<V: Schema> {
    record: Record<V>,
    signed: Signed,
    pub(super) fingerprint: u64,
}

/// Returns the first eight bytes of a record's hash.
pub(super) fn fingerprint(signed: &Signed) -> u64 {
    u64::from_be_bytes(*signed.digest().first_chunk().expect("8 of 32 bytes"))
}

impl<V: Schema> CheckedRecord<V> {
    /// Verifies and validates records. A record's flag is true if its signature is already verified.
    pub fn check_all(records: Vec<(Signed, bool)>, cluster: &[u8; 32]) -> Vec<Result<Self, RecordError>> {
        let check = |opened: Result<_, SignatureError>| {
            let (record, signed) = opened?;
            Self::from_verified(record, signed, cluster)
        };
        signed::open_unless_verified(records).into_iter().map(check).collect()
    }

    pub(super) fn from_verified(
        record: Record<V>,
        signed: Signed,
        cluster: &[u8; 32],
    ) -> Result<Self, RecordError> {
        if record.cluster != *cluster {
            return Err(RecordError::OtherCluster(record.key.to_string()));
        }
        record.value.iter().try_for_each(V::validate).map_err(RecordError::Invalid)?;
        if signed.body_bytes() > V::MAX_RECORD_BYTES {
            return Err(RecordError::TooLarge(V::MAX_RECORD_BYTES));
        }
        Ok(Self { record, fingerprint: fingerprint(&signed), signed })
    }

    /// Returns the form for messages and for the metadata database.
    pub fn signed(&self) -> &Signed {
        &self.signed
    }

    /// Returns the member that signed the record.
    pub fn writer(&self) -> NodeId {
        self.signed.signer
    }

    pub(super) fn wins_against(&self, other: &Self) -> bool {
        let by_hash = || self.signed.digest().cmp(&other.signed.digest());
        V::rank(self).cmp(&V::rank(other)).then_with(by_hash).is_gt()
    }
}

impl<V: Schema> Deref for CheckedRecord<V> {
    type Target = Record<V>;

    fn deref(&self) -> &Record<V> {
        &self.record
    }
}
