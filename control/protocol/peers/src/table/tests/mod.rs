//! Tests of the table, with a small record type and a node whose database is a map.

mod convergence;
mod released;
mod rules;

use serde::{Deserialize, Serialize};
use velo_object::{BlobId, ObjectId, ObjectKind};

use super::*;
use crate::refs::{RefName, TOMBSTONE_LIFETIME_MS};
use crate::replication::CopyRequirement;
use crate::replication::rollout::Targets;

const CLUSTER: [u8; 32] = [7; 32];
const NOW_MS: u64 = 1_800_000_000_000;

/// A value with small limits and its own merge rule: a removal is final.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Grant(u64);

impl Schema for Grant {
    type Key = u8;
    type Partition = u8;

    const NAME: &'static str = "grants";
    const DOMAIN: &'static str = "test/grant";
    const MAX_RECORDS: usize = 24;
    const MAX_RECORD_BYTES: usize = 48;
    const PAGE_RECORDS: usize = 4;

    fn rank(record: &Record<Self>) -> impl Ord {
        (record.value.is_none(), record.version)
    }

    fn validate(&self) -> Result<(), String> {
        if self.0 == 0 { Err("zero".to_owned()) } else { Ok(()) }
    }

    fn partition(key: &u8) -> u8 {
        key % 8
    }

    fn fixed_partitions() -> impl Iterator<Item = u8> {
        0..8
    }
}

/// Returns one of 26 fixed keys, so that hashes are the same in every run.
fn signer(number: u8) -> Signer {
    let seed = char::from(b'A' + number).to_string().repeat(42);
    let label = "PRIVATE KEY";
    let pem = format!("-----BEGIN {label}-----\nMC4CAQAwBQYDK2VwBCIEIA{seed}\n-----END {label}-----\n");
    Signer::from_pem(pem.as_bytes()).expect("an ed25519 key")
}

fn id(number: u16) -> ObjectId {
    let kind = if number.is_multiple_of(2) { ObjectKind::Blob } else { ObjectKind::Tree };
    ObjectId { kind, blob: BlobId::of(&number.to_le_bytes()) }
}

fn name(number: u16) -> RefName {
    format!("models/{number}").parse().expect("a name")
}

fn copies(count: u16) -> CopyRequirement {
    CopyRequirement::new(count, BTreeMap::from([("a".to_owned(), 1)])).expect("valid")
}

fn record<V: Schema>(key: V::Key, version: u64, value: Option<V>) -> Signed {
    signer(0).sign(&Record { cluster: CLUSTER, key, version, value })
}

/// Decodes records without verifying their signatures, which would take most of the time.
fn checked<V: Schema>(records: impl IntoIterator<Item = Signed>) -> Vec<CheckedRecord<V>> {
    let records = records.into_iter().map(|signed| (signed, true)).collect();
    CheckedRecord::check_all(records, &CLUSTER).into_iter().map(|record| record.expect("valid")).collect()
}

struct Node<V: Schema> {
    table: Table<V>,
    database: BTreeMap<V::Key, Signed>,
}

impl<V: Schema> Node<V> {
    fn with(records: impl IntoIterator<Item = Signed>) -> Self {
        let mut node = Self { table: Table::default(), database: BTreeMap::new() };
        node.merge(records, NOW_MS);
        node
    }

    /// Returns the number of new records.
    fn merge(&mut self, records: impl IntoIterator<Item = Signed>, now_ms: u64) -> usize {
        let batch = checked::<V>(records);
        let selected = self.table.select(&batch, now_ms);
        for record in selected.iter().map(|index| &batch[*index]) {
            self.database.insert(record.key.clone(), record.signed().clone());
            self.table.insert(record.clone());
        }
        selected.len()
    }

    fn restart(&mut self) {
        self.table = Table::default();
        checked(self.database.values().cloned()).into_iter().for_each(|record| self.table.insert(record));
    }

    fn respond(&self, remote: &[Digest], has_digests: bool) -> Page {
        Page {
            records: self.table.page(remote, NOW_MS),
            digests: has_digests.then(|| self.table.digests(NOW_MS)),
        }
    }

    /// Runs a repair without faults, and returns the records to push.
    fn repair(&mut self, callee: &Self, has_digests: bool) -> Vec<Signed> {
        let mut repair = Repair::default();
        while let Some(digests) = repair.poll_pull(&self.table, NOW_MS) {
            self.merge(repair.handle_page(callee.respond(&digests, has_digests)), NOW_MS);
        }
        repair.finish(&self.table, NOW_MS)
    }
}
