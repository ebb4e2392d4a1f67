//! The state of one name, and its encodings for other members and for the metadata database.

use std::convert::Infallible;

use serde::{Deserialize, Serialize};
use velo_object::{NodeId, ObjectId};

use super::internal::has_single_writer;
use super::lineage::{self, Conflict, ConflictStatus, Lineage};
use super::name::RefName;
use super::record::{Branch, CheckedRef, Position, RefRecord};
use crate::signed::{self, Signed};

/// Precedes the lineage in a stored value. Release 0.14.0 ignores both.
const LINEAGE_MARKER: &[u8] = b"lineage1";

/// The loser of two concurrent creations of a name with a single writer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lost {
    /// Its value.
    pub id: Option<ObjectId>,
    /// Its writer.
    pub writer: NodeId,
    /// When it was created.
    pub created_ms: u64,
}

/// A node's stored state of one name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefState {
    /// The record that won.
    pub current: CheckedRef,
    /// The last single-writer creation that lost against it. This field is not replicated.
    pub lost: Option<Lost>,
    /// Its ancestry and conflicts. Empty for internal names.
    pub lineage: Lineage,
}

/// A [`RefState`] in a message, not yet verified.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SignedState {
    current: Signed,
    lineage: Lineage<Signed>,
}

/// The start of a value in the metadata database.
#[derive(Serialize, Deserialize)]
struct Stored {
    signed: Signed,
    lost: Option<Lost>,
}

impl From<CheckedRef> for RefState {
    fn from(current: CheckedRef) -> Self {
        Self { current, lost: None, lineage: Lineage::default() }
    }
}

impl RefState {
    /// The name.
    pub fn name(&self) -> &RefName {
        &self.current.record.name
    }

    /// Returns whether the name is not deleted.
    pub fn is_live(&self) -> bool {
        self.current.id().is_some()
    }

    /// Returns whether this is an expired tombstone.
    pub(super) fn is_expired(&self, now_ms: u64) -> bool {
        self.current.expires_at_ms().is_some_and(|at| at <= now_ms)
    }

    /// Returns the records that no known write has replaced.
    pub(super) fn heads(&self) -> impl Iterator<Item = &CheckedRef> {
        std::iter::once(&self.current).chain(&self.lineage.siblings)
    }

    /// Returns the number of records, as a measure of the encoded size.
    pub fn record_count(&self) -> usize {
        1 + self.lineage.records().count()
    }

    /// Returns the position of the newest known record of a branch.
    pub fn position(&self, branch: Branch) -> Position {
        let heads = self.heads().filter(|head| head.branch() == branch).map(CheckedRef::position);
        heads.max().max(self.lineage.replaced_up_to(branch)).unwrap_or_default()
    }

    /// Returns whether a record has taken effect, or `None` if it is too old to tell.
    pub fn includes(&self, record: &CheckedRef) -> Option<bool> {
        if self.heads().any(|head| head.signed == record.signed) {
            return Some(true);
        }
        self.lineage.has_receipt(record)
    }

    /// Returns whether the losing side of a conflict may have used the current version number too.
    pub fn has_ambiguous_version(&self) -> bool {
        self.lineage.siblings.iter().any(|sibling| sibling.value().version >= self.current.value().version)
    }

    /// Returns the writes that lost against concurrent ones, newest first.
    pub fn conflicts(&self) -> Vec<Conflict> {
        self.lineage.conflicts(&self.current)
    }

    /// Returns the last record of each side that has lost, even if it ended with the current value.
    pub fn losers(&self) -> Vec<RefRecord> {
        self.lineage.records().map(|loser| loser.record.clone()).collect()
    }

    /// Returns this state with the status of the selected conflicts raised.
    pub fn with_status(&self, status: ConflictStatus, is_selected: impl Fn(&CheckedRef) -> bool) -> Self {
        let selected = self.conflicts().into_iter().filter(|conflict| is_selected(&conflict.loser));
        let mut state = self.clone();
        state.lineage.losers.extend(selected.map(|conflict| Conflict { status, ..conflict }));
        state.lineage.normalise();
        state
    }

    /// Merges a received state of the same name into this one.
    pub fn join(&self, other: &Self) -> Self {
        let old = &self.current;
        let new = &other.current;
        let (winner, loser) = if new.wins_against(old) { (new, old) } else { (old, new) };
        let lost = if winner.conflicts_with(loser) {
            Some(Lost { id: loser.id(), writer: loser.writer(), created_ms: loser.record.created_ms })
        } else {
            self.lost.clone().filter(|_| winner.same_creation(old))
        };
        if has_single_writer(self.name().as_str()) {
            return Self { lost, ..winner.clone().into() };
        }
        let (current, lineage) = lineage::join([(old, &self.lineage), (new, &other.lineage)]);
        Self { current, lost, lineage }
    }

    /// Returns the form for messages.
    pub fn to_signed(&self) -> SignedState {
        SignedState { current: self.current.signed.clone(), lineage: self.signed_lineage() }
    }

    fn signed_lineage(&self) -> Lineage<Signed> {
        let Ok(lineage) = self.lineage.try_map(|record| Ok::<_, Infallible>(record.signed.clone()));
        lineage
    }

    /// Appends the lineage to `bytes`, unless it is empty.
    pub(super) fn append_lineage(&self, mut bytes: Vec<u8>) -> Vec<u8> {
        if self.lineage.is_empty() {
            return bytes;
        }
        bytes.extend_from_slice(LINEAGE_MARKER);
        postcard::serialize_with_flavor(&self.signed_lineage(), bytes).expect("plain data")
    }

    /// Encodes the state for the metadata database.
    pub fn encode(&self) -> Vec<u8> {
        let stored = Stored { signed: self.current.signed.clone(), lost: self.lost.clone() };
        self.append_lineage(postcard::to_vec(&stored).expect("plain data"))
    }

    /// Decodes stored values. A value's flag is true if its signatures are already verified; the remaining
    /// signatures are verified in batches.
    ///
    /// # Errors
    /// The reason for each invalid value.
    pub fn decode_all(values: &[(&[u8], bool)], cluster: &[u8; 32]) -> Vec<Result<Self, String>> {
        let mut signed = Vec::with_capacity(values.len());
        let decode = |&(bytes, is_verified): &(&[u8], bool)| {
            let (stored, rest) = postcard::take_from_bytes::<Stored>(bytes).ok()?;
            let lineage: Option<Lineage<Signed>> =
                rest.strip_prefix(LINEAGE_MARKER).map(postcard::from_bytes).transpose().ok()?;
            signed.push((stored.signed, is_verified));
            Some((stored.lost, lineage.unwrap_or_default(), is_verified))
        };
        let decoded: Vec<Option<_>> = values.iter().map(decode).collect();
        let mut records = signed::open_unless_verified(signed).into_iter();
        let states = decoded.into_iter().map(|decoded| {
            let (lost, lineage, is_verified) = decoded.ok_or("invalid encoding")?;
            let record = records.next().ok_or_else(|| "a record is missing".to_owned())?;
            let (record, signed) = record.map_err(|error| error.to_string())?;
            let current = CheckedRef::from_verified(record, signed, cluster)?;
            Ok(Self { lost, ..Self::assemble(current, &lineage, is_verified)? })
        });
        states.collect()
    }

    /// Validates the lineage of a checked record.
    fn assemble(current: CheckedRef, lineage: &Lineage<Signed>, is_verified: bool) -> Result<Self, String> {
        let lineage = lineage.try_map(|signed| {
            let record = if is_verified { signed.decode_unverified() } else { signed.open() };
            let record = record.map_err(|error| error.to_string())?;
            CheckedRef::from_verified(record, signed.clone(), &current.record.cluster)
        })?;
        if !lineage.is_valid_for(&current) {
            return Err(format!("the state of `{}` has an invalid lineage", current.record.name));
        }
        Ok(Self { current, lost: None, lineage })
    }
}

impl SignedState {
    /// Verifies and validates a received state.
    ///
    /// # Errors
    /// The reason for rejecting it.
    pub fn check(self, cluster: &[u8; 32], now_ms: u64) -> Result<RefState, String> {
        Self::check_all(vec![self], cluster, now_ms).remove(0)
    }

    /// Checks several states, with batch verification of their signatures.
    pub fn check_all(states: Vec<Self>, cluster: &[u8; 32], now_ms: u64) -> Vec<Result<RefState, String>> {
        let (records, lineages): (Vec<_>, Vec<_>) =
            states.into_iter().map(|state| (state.current, state.lineage)).unzip();
        let states =
            CheckedRef::check_all(records, cluster).into_iter().zip(lineages).map(|(current, lineage)| {
                let state = RefState::assemble(current?, &lineage, false)?;
                state.heads().try_for_each(|head| head.check_numbers(now_ms))?;
                Ok(state)
            });
        states.collect()
    }
}
