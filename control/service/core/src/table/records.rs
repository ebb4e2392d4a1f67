//! The steps of a table that depend on its record type. Behind these traits, the async code of all tables is
//! compiled once.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use velo_object::compat::Release;
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::signed::Signed;
use velo_peers::table::{CheckedRecord, RecordError, Repair, Table};
use velo_peers::table_messages::Messages;
use velo_runtime::now_ms;

use crate::cluster::Cluster;

/// A table in memory.
pub(super) trait Records: Send + Sync {
    /// Returns [`Schema::NAME`](velo_peers::table::Schema::NAME).
    fn name(&self) -> &'static str;

    /// Returns [`Messages::SINCE`].
    fn since(&self) -> Release;

    fn digest(&self) -> [u8; 32];

    fn has(&self, signed: &Signed) -> bool;

    /// Verifies the records that are not marked as known. Returns the accepted ones, and for each record its index
    /// among those.
    fn check(
        self: Arc<Self>,
        records: Vec<(Signed, bool)>,
        cluster: &Cluster,
    ) -> (Box<dyn Batch>, Vec<Result<usize, RecordError>>);

    /// Removes expired tombstones, and returns their keys in the database.
    fn expire(&self) -> Vec<Vec<u8>>;

    fn push_requests(&self, records: Vec<Signed>) -> Vec<PeerRequest>;

    fn start_repair(&self) -> Box<dyn RepairSteps + '_>;
}

/// Verified records that are not stored yet.
pub(super) trait Batch: Send {
    fn len(&self) -> usize;

    /// Returns the indexes of the records that would change the table.
    fn select(&self) -> BTreeSet<usize>;

    /// Returns a record with its key in the database.
    fn entry(&self, index: usize) -> (Vec<u8>, &Signed);

    /// Makes a record visible.
    fn insert(&self, index: usize);
}

/// A [`Repair`] with the messages of its table.
pub(super) trait RepairSteps: Send {
    /// Returns the next pull, or `None` after the last page.
    fn poll_pull(&mut self) -> Option<PeerRequest>;

    /// Returns the records to merge, or `None` if the response is no page.
    fn handle_response(&mut self, response: PeerResponse) -> Option<Vec<Signed>>;

    /// Returns the pushes of what the member lacks, page by page.
    fn finish(self: Box<Self>) -> Vec<PeerRequest>;
}

impl<V: Messages> Records for Mutex<Table<V>> {
    fn name(&self) -> &'static str {
        V::NAME
    }

    fn since(&self) -> Release {
        V::SINCE
    }

    fn digest(&self) -> [u8; 32] {
        self.lock().digest(now_ms())
    }

    fn has(&self, signed: &Signed) -> bool {
        self.lock().has(signed)
    }

    fn check(
        self: Arc<Self>,
        records: Vec<(Signed, bool)>,
        cluster: &Cluster,
    ) -> (Box<dyn Batch>, Vec<Result<usize, RecordError>>) {
        let mut accepted = Vec::new();
        let accept = |record: Result<CheckedRecord<V>, RecordError>| {
            let record = record?;
            if !cluster.was_member(&record.writer()) {
                return Err(RecordError::UnknownSigner(record.key.to_string()));
            }
            accepted.push(record);
            Ok(accepted.len() - 1)
        };
        let indexes = CheckedRecord::check_all(records, &cluster.id).into_iter().map(accept).collect();
        (Box::new(TypedBatch { table: self, records: accepted }), indexes)
    }

    fn expire(&self) -> Vec<Vec<u8>> {
        let expired = self.lock().expire(now_ms());
        expired.iter().map(|key| database_key(key)).collect()
    }

    fn push_requests(&self, records: Vec<Signed>) -> Vec<PeerRequest> {
        V::push_requests(records)
    }

    fn start_repair(&self) -> Box<dyn RepairSteps + '_> {
        Box::new(TypedRepair { table: self, repair: Repair::default() })
    }
}

pub(super) struct TypedBatch<V: Messages> {
    pub(super) table: Arc<Mutex<Table<V>>>,
    pub(super) records: Vec<CheckedRecord<V>>,
}

impl<V: Messages> Batch for TypedBatch<V> {
    fn len(&self) -> usize {
        self.records.len()
    }

    fn select(&self) -> BTreeSet<usize> {
        self.table.lock().select(&self.records, now_ms())
    }

    fn entry(&self, index: usize) -> (Vec<u8>, &Signed) {
        let record = &self.records[index];
        (database_key(&record.key), record.signed())
    }

    fn insert(&self, index: usize) {
        self.table.lock().insert(self.records[index].clone());
    }
}

struct TypedRepair<'a, V: Messages> {
    table: &'a Mutex<Table<V>>,
    repair: Repair<V>,
}

impl<V: Messages> RepairSteps for TypedRepair<'_, V> {
    fn poll_pull(&mut self) -> Option<PeerRequest> {
        self.repair.poll_pull(&self.table.lock(), now_ms()).map(V::pull_request)
    }

    fn handle_response(&mut self, response: PeerResponse) -> Option<Vec<Signed>> {
        Some(self.repair.handle_page(V::page(response)?))
    }

    fn finish(self: Box<Self>) -> Vec<PeerRequest> {
        let outgoing = self.repair.finish(&self.table.lock(), now_ms());
        outgoing.chunks(V::PAGE_RECORDS).flat_map(|page| V::push_requests(page.to_vec())).collect()
    }
}

fn database_key(key: &dyn ToString) -> Vec<u8> {
    key.to_string().into_bytes()
}
