//! The ancestry and the conflicts of a name: a multi-value register with a version vector, as in Dynamo.
//!
//! The vector has an entry for each [`Branch`], not for each writer, so it stays empty until a write happens
//! without a quorum. A *head* is a record that no known write has replaced. The head with the highest rank is
//! current, and the others are its *siblings*. The next write replaces all heads, and keeps the siblings as
//! *losers*.
//!
//! [`join`] is commutative and idempotent. The lineage is not signed, because it never decides which record
//! is current.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};
use velo_order::Order as _;

use super::record::{Branch, CheckedRef, Position};

/// Maximum length of each list in a lineage. Beyond it, the oldest entries are dropped.
const MAX_ENTRIES: usize = 32;

/// The progress of handling a conflict. It only increases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ConflictStatus {
    /// Nobody has handled it.
    Open,
    /// It is no longer reported as a problem.
    Dismissed,
}

/// A write that lost against a concurrent one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conflict<R = CheckedRef> {
    /// The last write of the losing side.
    pub loser: R,
    /// The progress of handling it.
    pub status: ConflictStatus,
}

/// Evidence that a record took effect, for a writer that has missed the responses to its proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Receipt {
    epoch: u64,
    digest: [u8; 8],
}

impl Receipt {
    fn of(record: &CheckedRef) -> Self {
        let digest = *record.signed.digest().first_chunk().expect("8 of 32 bytes");
        Self { epoch: record.record.epoch, digest }
    }
}

/// The replicated state of a name, apart from its current record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage<R = CheckedRef> {
    pub(super) siblings: Vec<R>,
    pub(super) losers: Vec<Conflict<R>>,
    /// The version vector: all records of a branch up to this position have been replaced.
    replaced: Vec<(Branch, Position)>,
    /// The most recently replaced records.
    receipts: Vec<Receipt>,
}

impl<R> Default for Lineage<R> {
    fn default() -> Self {
        Self { siblings: Vec::new(), losers: Vec::new(), replaced: Vec::new(), receipts: Vec::new() }
    }
}

impl<R> Lineage<R> {
    fn longest_list(&self) -> usize {
        self.siblings.len().max(self.losers.len()).max(self.replaced.len()).max(self.receipts.len())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.longest_list() == 0
    }

    pub(super) fn records(&self) -> impl Iterator<Item = &R> {
        self.siblings.iter().chain(self.losers.iter().map(|conflict| &conflict.loser))
    }

    /// Converts the records.
    pub(super) fn try_map<T, E>(&self, convert: impl Fn(&R) -> Result<T, E>) -> Result<Lineage<T>, E> {
        let conflict = |old: &Conflict<R>| Ok(Conflict { loser: convert(&old.loser)?, status: old.status });
        Ok(Lineage {
            siblings: self.siblings.iter().map(&convert).collect::<Result<_, E>>()?,
            losers: self.losers.iter().map(conflict).collect::<Result<_, E>>()?,
            replaced: self.replaced.clone(),
            receipts: self.receipts.clone(),
        })
    }
}

impl Lineage {
    /// Returns whether this is within the limits, and refers only to records that `current` outranks.
    pub(super) fn is_valid_for(&self, current: &CheckedRef) -> bool {
        let epoch = current.record.epoch;
        self.longest_list() <= MAX_ENTRIES
            && self.records().all(|old| old.record.name == current.record.name && current.wins_against(old))
            && self.replaced.iter().all(|(_, position)| position.epoch <= epoch)
            && self.receipts.iter().all(|receipt| receipt.epoch <= epoch)
    }

    pub(super) fn replaced_up_to(&self, branch: Branch) -> Option<Position> {
        self.replaced.iter().filter(|(other, _)| *other == branch).map(|(_, position)| *position).max()
    }

    /// Returns whether a record took effect and was replaced, or `None` if it is too old to tell.
    pub(super) fn has_receipt(&self, record: &CheckedRef) -> Option<bool> {
        let receipt = Receipt::of(record);
        let is_too_old = self.receipts.get(MAX_ENTRIES - 1).is_some_and(|oldest| *oldest > receipt);
        (!is_too_old).then(|| self.receipts.contains(&receipt))
    }

    /// Returns the losers and the siblings, newest first. A sibling with the current value has lost nothing.
    pub(super) fn conflicts(&self, current: &CheckedRef) -> Vec<Conflict> {
        let siblings = self.siblings.iter().filter(|sibling| sibling.id() != current.id());
        let open = siblings.map(|sibling| Conflict { loser: sibling.clone(), status: ConflictStatus::Open });
        let mut conflicts = open.chain(self.losers.iter().cloned()).collect();
        sort_conflicts(&mut conflicts);
        conflicts
    }

    /// Returns the lineage of a write on `branch` that replaces `current` and its siblings.
    pub(super) fn after_write(&self, current: &CheckedRef, branch: Branch) -> Self {
        let mut next = Self {
            siblings: Vec::new(),
            losers: self.conflicts(current),
            replaced: self.replaced.clone(),
            receipts: self.receipts.clone(),
        };
        self.siblings.iter().chain([current]).for_each(|head| next.note_replaced(head, branch));
        next.normalise();
        next
    }

    fn note_replaced(&mut self, head: &CheckedRef, by: Branch) {
        // Within a branch, the positions imply the order.
        if head.branch() != by {
            self.replaced.push((head.branch(), head.position()));
        }
        if !head.branch().has_single_writer() {
            self.receipts.push(Receipt::of(head));
        }
    }

    /// Brings the lists into their canonical order and length.
    pub(super) fn normalise(&mut self) {
        self.siblings.truncate(MAX_ENTRIES);
        sort_conflicts(&mut self.losers);
        self.losers.truncate(MAX_ENTRIES);
        self.replaced.sort_unstable_by_key(|entry| Reverse(*entry));
        self.replaced.dedup_by_key(|(branch, _)| *branch);
        // A dropped entry can cause a false conflict, but never hides one. Those of a quorum stay, because
        // they number its Paxos instances.
        self.replaced.order_by_key(|(branch, position)| Reverse((branch.has_quorum(), *position)));
        self.replaced.truncate(MAX_ENTRIES);
        self.receipts.order_by(|a, b| b.cmp(a));
        self.receipts.dedup();
        self.receipts.truncate(MAX_ENTRIES);
        self.receipts.shrink_to_fit();
    }
}

/// Sorts newest first, and keeps the highest status of each loser.
fn sort_conflicts(conflicts: &mut Vec<Conflict>) {
    conflicts.order_by(|a, b| b.loser.compare_rank(&a.loser).then(b.status.cmp(&a.status)));
    conflicts.dedup_by(|a, b| a.loser.signed == b.loser.signed);
}

/// Merges two states of a name, each given as its current record and its lineage.
pub(super) fn join(states: [(&CheckedRef, &Lineage); 2]) -> (CheckedRef, Lineage) {
    let mut joined = Lineage::<CheckedRef>::default();
    let mut candidates = Vec::new();
    for (current, lineage) in states {
        candidates.push(current);
        candidates.extend(&lineage.siblings);
        joined.losers.extend_from_slice(&lineage.losers);
        joined.replaced.extend_from_slice(&lineage.replaced);
        joined.receipts.extend_from_slice(&lineage.receipts);
    }
    candidates.order_by(|a, b| b.compare_rank(a));
    candidates.dedup_by(|a, b| a.signed == b.signed);
    let mut heads = vec![candidates[0]];
    for candidate in candidates.into_iter().skip(1) {
        // Single writers record no ancestry. Among them, a higher epoch is a takeover or a recreation.
        let is_of_earlier_epoch = candidate.branch().has_single_writer()
            && heads
                .iter()
                .any(|head| head.branch().has_single_writer() && head.record.epoch > candidate.record.epoch);
        if is_of_earlier_epoch || joined.replaced_up_to(candidate.branch()) >= Some(candidate.position()) {
            continue;
        }
        match heads.iter().find(|head| head.replaces(candidate)) {
            Some(head) => joined.note_replaced(candidate, head.branch()),
            None => heads.push(candidate),
        }
    }
    joined.siblings = heads[1..].iter().copied().cloned().collect();
    joined.normalise();
    (heads[0].clone(), joined)
}
