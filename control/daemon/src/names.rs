//! The names of the cluster. The writer of a name makes each change, stores it, and sends it to all members.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OwnedRwLockWriteGuard, RwLock};
use velo_object::{NodeId, ObjectId};
use velo_proto::messages::{PeerRequest, PeerResponse, SignedRecord};
use velo_proto::refs::{Change, CheckedRef, Merged, REPOSITORIES, RefError, RefName, RefState, Refs, Step};
use velo_proto::signed::Signed;

use crate::cluster::Cluster;
use crate::metadata::REFS;
use crate::metrics::Metrics;
use crate::now_ms;
use crate::peers::{CALL_TIMEOUT, Peers};
use crate::velod::{Velod, VelodError};

/// Maximum wait for the members to confirm a change.
const BROADCAST_TIMEOUT: Duration = Duration::from_millis(500);

/// A failed change of a name.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    /// The change is not allowed.
    #[error(transparent)]
    Ref(#[from] RefError),
    /// The metadata database could not be written.
    #[error(transparent)]
    Velod(#[from] VelodError),
    /// A received record is invalid.
    #[error("{0}")]
    Record(String),
}

/// The names of the cluster.
pub(crate) struct Names {
    node: NodeId,
    velod: Velod,
    peers: Peers,
    metrics: Arc<Metrics>,
    cluster: Arc<Cluster>,
    refs: Arc<Mutex<Refs>>,
    /// Serialises changes.
    write_lock: tokio::sync::Mutex<()>,
    /// Write-locked while local changes are paused.
    change_gate: Arc<RwLock<()>>,
    /// Notified when a record from another node has changed a name.
    pub(crate) changed: Arc<Notify>,
}

impl Names {
    /// Creates the service with the stored names.
    pub(crate) fn new(cluster: Arc<Cluster>, refs: Refs) -> Self {
        let (peers, refs) = (cluster.peers(), Arc::new(Mutex::new(refs)));
        let stored = Arc::clone(&refs);
        cluster.keep_signers(move |signers| signers.extend(stored.lock().writers()));
        Self {
            node: cluster.node,
            velod: peers.velod.clone(),
            metrics: Arc::clone(&peers.metrics),
            peers,
            cluster,
            refs,
            write_lock: tokio::sync::Mutex::new(()),
            change_gate: Arc::default(),
            changed: Arc::new(Notify::new()),
        }
    }

    /// Pauses local changes until the guard is dropped. Records of other nodes are still merged.
    pub(crate) async fn pause_changes(&self) -> OwnedRwLockWriteGuard<()> {
        Arc::clone(&self.change_gate).write_owned().await
    }

    /// Changes a name, locally or through its writer. Returns its new state.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub(crate) async fn change_ref(self: &Arc<Self>, change: Change) -> Result<RefState, ChangeError> {
        let writer = match self.write_ref(&change).await? {
            Ok(state) => return Ok(state),
            Err(writer) => writer,
        };
        let writer_error = |reason: String| RefError::Writer {
            name: change.name.to_string(),
            writer: writer.to_hex(),
            reason,
        };
        let reply = self.peers.request(writer, &PeerRequest::ChangeRef(change.clone()), CALL_TIMEOUT).await;
        match reply.map_err(|error| writer_error(error.to_string()))? {
            PeerResponse::Changed(Ok(signed)) => {
                let record = CheckedRef::check(signed, &self.cluster.id).map_err(ChangeError::Record)?;
                if record.record.name != change.name || record.id() != change.id {
                    return Err(ChangeError::Record(format!(
                        "node {writer} wrote a record that does not match the request"
                    )));
                }
                self.merge_in_batches(std::slice::from_ref(&record)).await.pop().transpose()?;
                Ok(RefState { current: record, lost: None })
            }
            PeerResponse::Changed(Err(error)) => Err(error.into()),
            _ => Err(writer_error("the node sent an unexpected response".to_owned()).into()),
        }
    }

    /// Changes a name locally. If another node is its writer, the inner error is that node.
    pub(crate) async fn write_ref(
        self: &Arc<Self>,
        change: &Change,
    ) -> Result<Result<RefState, velo_object::NodeId>, ChangeError> {
        self.write_ref_where(change, |node| self.cluster.is_revoked(node)).await
    }

    /// Makes this node the writer of a name. The previous writer stops once it receives the record.
    pub(crate) async fn take_over_ref(self: &Arc<Self>, change: &Change) -> Result<(), ChangeError> {
        self.write_ref_where(change, |_| true).await.map(drop)
    }

    async fn write_ref_where(
        self: &Arc<Self>,
        change: &Change,
        may_replace_writer: impl Fn(&NodeId) -> bool,
    ) -> Result<Result<RefState, NodeId>, ChangeError> {
        drop(self.change_gate.read().await);
        let guard = self.write_lock.lock().await;
        let identity = self.cluster.identity.load_full();
        let step = self.refs().prepare_change(change, &identity.signer, now_ms(), may_replace_writer)?;
        let record = match step {
            Step::Write(record) => record,
            Step::Forward(writer) => return Ok(Err(writer)),
        };
        let (_, state) = self.refs().preview_merge(&record, now_ms());
        let state = state.ok_or(RefError::Full)?;
        let key = change.name.as_str().as_bytes();
        self.velod.metadata_put(REFS, key, Some(self.cluster.mac_key.append(REFS, state.encode()))).await?;
        self.refs().restore(state.clone());
        drop(guard);
        let (this, update) = (Arc::clone(self), SignedRecord::Ref(record.signed.clone()));
        let broadcast = tokio::spawn(async move {
            let (_, unconfirmed) = this.cluster.broadcast(vec![update]).await;
            if !unconfirmed.is_empty() {
                tracing::debug!(
                    unconfirmed = unconfirmed.len(),
                    "members will receive the name at the next synchronisation"
                );
            }
        });
        // Wait for the broadcast, so that a following read on another member sees the change. The timeout
        // keeps an unresponsive member from blocking the caller.
        let _ = tokio::time::timeout(BROADCAST_TIMEOUT, broadcast).await;
        Ok(Ok(state))
    }

    /// Merges records from a member. Returns for each whether it was new, or the reason for its failure.
    pub(crate) async fn apply_refs(&self, from: NodeId, signed: Vec<Signed>) -> Vec<Result<bool, String>> {
        let (cluster, count) = (self.cluster.id, signed.len());
        // Verifying a thousand signatures would block the runtime for too long.
        let checked = tokio::task::spawn_blocking(move || CheckedRef::check_all(signed, &cluster)).await;
        let checked = checked.unwrap_or_else(|error| vec![Err(error.to_string()); count]);
        let (mut results, mut accepted, mut indexes) = (Vec::with_capacity(count), Vec::new(), Vec::new());
        for record in checked {
            match record.and_then(|record| self.check_signer(from, record)) {
                Ok(record) => {
                    indexes.push(results.len());
                    accepted.push(record);
                    results.push(Ok(false));
                }
                Err(error) => results.push(Err(error)),
            }
        }
        for (index, result) in indexes.into_iter().zip(self.merge_in_batches(&accepted).await) {
            results[index] = result.map_err(|error| error.to_string());
        }
        results
    }

    fn check_signer(&self, from: NodeId, record: CheckedRef) -> Result<CheckedRef, String> {
        let writer = record.writer();
        // A node with a session is a member, even if its record has not arrived yet.
        if writer != from && !self.cluster.was_member(&writer) {
            return Err(format!(
                "`{}` is signed by {}, which was never a member as far as this node knows",
                record.record.name,
                writer.short()
            ));
        }
        Ok(record)
    }

    /// Merges verified records, and returns whether each was new. Each is stored before it becomes visible.
    async fn merge_in_batches(&self, records: &[CheckedRef]) -> Vec<Result<bool, ChangeError>> {
        let _guard = self.write_lock.lock().await;
        let (mut results, mut rest) = (Vec::with_capacity(records.len()), records);
        while !rest.is_empty() {
            let (batch, others) = rest.split_at(self.next_batch_len(rest));
            results.extend(self.merge_refs(batch).await);
            rest = others;
        }
        if results.iter().any(|result| matches!(result, Ok(true))) {
            self.changed.notify_one();
        }
        results
    }

    /// Returns the length of the prefix that can be merged as one batch: distinct names that all fit into the
    /// table.
    fn next_batch_len(&self, records: &[CheckedRef]) -> usize {
        if self.refs().remaining_capacity() < records.len() {
            return 1;
        }
        let mut names = HashSet::new();
        records.iter().take_while(|record| names.insert(&record.record.name)).count()
    }

    async fn merge_refs(&self, records: &[CheckedRef]) -> Vec<Result<bool, ChangeError>> {
        let (mut merges, mut entries) = (Vec::with_capacity(records.len()), Vec::new());
        for record in records {
            let merged =
                record.check_numbers(now_ms()).map_err(ChangeError::Record).and_then(|()| {
                    match self.refs().preview_merge(record, now_ms()) {
                        (Merged::Full, _) => Err(RefError::Full.into()),
                        merged => Ok(merged),
                    }
                });
            if let Ok((_, Some(state))) = &merged {
                let key = record.record.name.as_str().as_bytes().to_vec();
                entries.push((key, Some(self.cluster.mac_key.append(REFS, state.encode()))));
            }
            merges.push(merged);
        }
        let mut stored = self.velod.metadata_put_all(REFS, entries).await.into_iter();
        let commit = |(record, merged): (&CheckedRef, Result<(Merged, Option<RefState>), ChangeError>)| {
            let (merged, Some(state)) = merged? else { return Ok(false) };
            stored.next().unwrap_or(Err(VelodError::Unexpected("metadata")))?;
            self.make_visible(record, merged, state);
            Ok(true)
        };
        records.iter().zip(merges).map(commit).collect()
    }

    /// Makes the stored result of merging `record` visible, and reports conflicts.
    fn make_visible(&self, record: &CheckedRef, merged: Merged, state: RefState) {
        let was_taken_over = {
            let mut refs = self.refs();
            let local_state =
                refs.live(&record.record.name).filter(|previous| previous.current.writer() == self.node);
            let was_taken_over = local_state.is_some_and(|previous| {
                state.current.writer() != self.node
                    && state.current.record.epoch > previous.current.record.epoch
            });
            refs.restore(state);
            was_taken_over
        };
        // For a repository's log, this is a normal change of primary.
        let was_taken_over = was_taken_over && !record.record.name.as_str().starts_with(REPOSITORIES);
        if was_taken_over {
            self.metrics.ref_conflicts.inc();
            tracing::warn!(
                name = %record.record.name,
                writer = %record.writer(),
                "another node took over a name that this node writes and has not deleted"
            );
        }
        if let Merged::Lost(lost) = merged {
            self.metrics.ref_conflicts.inc();
            tracing::warn!(
                name = %record.record.name,
                writer = %lost.writer,
                "two nodes created this name; the older one is kept"
            );
        }
    }

    /// Removes expired tombstones.
    pub(crate) async fn expire_tombstones(&self) {
        let _guard = self.write_lock.lock().await;
        let expired = self.refs().expired_tombstones(self.node, now_ms());
        let entries = expired.iter().map(|name| (name.as_str().as_bytes().to_vec(), None)).collect();
        for (name, stored) in expired.iter().zip(self.velod.metadata_put_all(REFS, entries).await) {
            match stored {
                Ok(()) => self.refs().remove_tombstone(name),
                Err(error) => tracing::debug!(%error, %name, "cannot remove a tombstone; retrying later"),
            }
        }
    }

    /// Returns the content and version of a name.
    pub(crate) fn resolve_name(&self, name: &RefName) -> Option<(ObjectId, u64)> {
        let refs = self.refs();
        let state = refs.live(name)?;
        state.current.id().map(|id| (id, state.current.value().version))
    }
}

impl Names {
    pub(crate) fn refs(&self) -> MutexGuard<'_, Refs> {
        self.refs.lock()
    }

    /// Returns the table for reading. Only this service may change it, because each change must be stored
    /// first.
    pub(crate) fn table(&self) -> Arc<Mutex<Refs>> {
        Arc::clone(&self.refs)
    }
}

/// The interface for services that change names.
#[async_trait]
pub(crate) trait WriteNames: Send + Sync {
    /// [`Names::refs`].
    fn refs(&self) -> MutexGuard<'_, Refs>;

    /// [`Names::changed`].
    fn changed(&self) -> Arc<Notify>;

    /// [`Names::change_ref`].
    async fn change_ref(&self, change: Change) -> Result<RefState, ChangeError>;

    /// [`Names::write_ref`].
    async fn write_ref(&self, change: &Change) -> Result<Result<RefState, NodeId>, ChangeError>;

    /// [`Names::take_over_ref`].
    async fn take_over_ref(&self, change: &Change) -> Result<(), ChangeError>;
}

#[async_trait]
impl WriteNames for Arc<Names> {
    fn refs(&self) -> MutexGuard<'_, Refs> {
        Names::refs(self)
    }

    fn changed(&self) -> Arc<Notify> {
        Arc::clone(&self.changed)
    }

    async fn change_ref(&self, change: Change) -> Result<RefState, ChangeError> {
        Names::change_ref(self, change).await
    }

    async fn write_ref(&self, change: &Change) -> Result<Result<RefState, NodeId>, ChangeError> {
        Names::write_ref(self, change).await
    }

    async fn take_over_ref(&self, change: &Change) -> Result<(), ChangeError> {
        Names::take_over_ref(self, change).await
    }
}
