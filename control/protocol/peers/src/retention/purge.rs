//! Purges in the form of release 0.16.0, and their outcomes. Later releases wrap them in an [order](super::order).
//!
//! A purge lists the files of its content, because a member may have some of them without the table of their tree.
//! A long list is divided among several records, and a member acts when it has all of them. The records expire like
//! tombstones.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use velo_object::{BlobId, ObjectId};
use velo_order::CollectMap as _;

use crate::refs::RefName;
use crate::table::{Record, Schema, Table};

/// An order to erase content.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Purge {
    /// The name or id that the user gave.
    pub subject: String,
    /// Content that is put or named after this time is spared.
    pub cutoff_ms: u64,
    /// A name whose versions up to this number are all purged. A member may remember some that no other knows.
    pub versions: Option<(RefName, u64)>,
    /// The content, and the deltas from which it could be built.
    pub roots: Vec<ObjectId>,
    /// The files of its trees.
    pub files: Vec<BlobId>,
}

/// Identifies a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PartKey {
    /// The number of the purge. Later ones have higher numbers.
    pub number: u64,
    /// The position of the part.
    pub index: u16,
}

impl fmt::Display for PartKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.number, self.index)
    }
}

/// The value of a record: a purge with a part of its ids.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PurgePart {
    count: u16,
    /// The purge, with the ids of this record.
    pub part: Purge,
}

impl Purge {
    /// Returns the selected purges of which the table has all records, by number.
    pub fn assemble(table: &Table<PurgePart>, is_selected: impl Fn(u64) -> bool) -> BTreeMap<u64, Self> {
        let mut purges = BTreeMap::<u64, (u16, Self)>::new();
        for (key, PurgePart { count, part }, _) in table.iter().filter(|(key, ..)| is_selected(key.number)) {
            let empty = || Self {
                subject: part.subject.clone(),
                cutoff_ms: part.cutoff_ms,
                versions: part.versions.clone(),
                ..Self::default()
            };
            let (missing, purge) = purges.entry(key.number).or_insert_with(|| (*count, empty()));
            *missing = missing.saturating_sub(1);
            purge.roots.extend(&part.roots);
            purge.files.extend(&part.files);
        }
        let whole = purges.into_iter().filter(|(_, (missing, _))| *missing == 0);
        whole.map(|(number, (_, purge))| (number, purge)).collect_map()
    }
}

impl Schema for PurgePart {
    type Key = PartKey;
    /// Each record has its own digest.
    type Partition = PartKey;

    const NAME: &'static str = "purges";
    const DOMAIN: &'static str = "velo/purge/1";
    const MAX_RECORDS: usize = 10_000;
    const MAX_RECORD_BYTES: usize = 34 << 10;
    const PAGE_RECORDS: usize = 100;
    const EXPIRES: bool = true;

    fn rank(record: &Record<Self>) -> impl Ord {
        record.version
    }

    fn validate(&self) -> Result<(), String> {
        Ok(())
    }

    fn partition(key: &PartKey) -> PartKey {
        *key
    }
}

/// The result of a purge on one member, or of its preview.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// The bytes of the files that no other content needs.
    pub bytes: u64,
    /// The reason for which the member has not finished.
    pub obstacle: Option<String>,
    /// The number of files that stay for other content.
    pub kept_files: u64,
    /// The first names or ids of that content.
    pub kept_for: Vec<String>,
    /// The first paths of users' files with the content, which Velo does not delete.
    pub user_files: Vec<String>,
    /// In a preview, the time of the newest pin of the content on the member's clock.
    pub pinned_ms: u64,
}

#[cfg(test)]
mod tests {
    use velo_object::ObjectKind;

    use super::*;
    use crate::refs::TOMBSTONE_LIFETIME_MS;
    use crate::signed::tests::signer;

    /// Maximum number of roots, and of files, in one record.
    const PART_IDS: usize = 500;

    /// Divides a purge into records, as earlier releases have stored them.
    fn split(purge: &Purge, number: u64) -> Vec<(PartKey, PurgePart)> {
        let count = purge.roots.len().max(purge.files.len()).div_ceil(PART_IDS);
        let count = u16::try_from(count).unwrap_or(u16::MAX);
        let mut roots = purge.roots.chunks(PART_IDS);
        let mut files = purge.files.chunks(PART_IDS);
        let record = |index| {
            let part = Purge {
                subject: purge.subject.clone(),
                cutoff_ms: purge.cutoff_ms,
                versions: purge.versions.clone(),
                roots: roots.next().unwrap_or_default().to_vec(),
                files: files.next().unwrap_or_default().to_vec(),
            };
            (PartKey { number, index }, PurgePart { count, part })
        };
        (0..count).map(record).collect()
    }

    #[test]
    fn a_purge_counts_only_with_all_its_records_and_expires() {
        let blob = |number: u32| BlobId::of(&number.to_le_bytes());
        let roots = (0..501).map(|number| ObjectId { kind: ObjectKind::Tree, blob: blob(number) }).collect();
        let purge = Purge {
            subject: "x".repeat(300),
            cutoff_ms: 5,
            versions: Some(("x".repeat(200).parse().expect("a name"), 3)),
            roots,
            files: (0..1200).map(blob).collect(),
        };
        let mut table = Table::default();
        let signer = signer();
        for (key, part) in split(&purge, 7).into_iter().rev() {
            assert!(Purge::assemble(&table, |_| true).is_empty());
            table.insert(table.sign([0; 32], key, Some(part), &signer, 1000).expect("within the limits"));
        }
        assert_eq!(Purge::assemble(&table, |_| true), [(7, purge)].into());
        assert_eq!(table.expire(1000 + TOMBSTONE_LIFETIME_MS).len(), 0);
        assert_eq!(table.expire(1001 + TOMBSTONE_LIFETIME_MS).len(), 3);
    }
}
