//! Routes a change of a name to the voters, to etcd, or to the name's single writer.

use std::sync::Arc;

use velo_object::{Failure, NodeId};
use velo_paxos::{Host as _, Write, WriteError};
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::refs::{
    Branch, Change, CheckedRef, REPOSITORIES, RefError, RefName, RefRecord, RefState, Refs, Step, Value,
    has_single_writer,
};
use velo_peers::signed::{Signed, Signer};
use velo_runtime::{boxed, now_ms};

use super::error::ChangeError;
use super::{Names, run_to_completion};
use crate::peers::CALL_TIMEOUT;

/// The written state, or the single writer to which the change must be forwarded.
type Written = Result<RefState, NodeId>;

/// Returns the ordinary form of a change, which needs a quorum only if it expects an existing version.
fn ordinary(change: Change) -> Write {
    Write { needs_quorum: change.expect.is_some_and(|version| version > 0), change, last_version: None }
}

impl Names {
    fn writer_error(&self, change: &Change, writer: NodeId, reason: impl ToString) -> RefError {
        let writer = self.cluster.describe(&writer);
        RefError::Writer { name: change.name.to_string(), writer, reason: reason.to_string() }
    }

    /// Changes a name, and returns its new state.
    ///
    /// # Errors
    /// [`ChangeError`].
    #[boxed]
    pub async fn change_ref(self: &Arc<Self>, change: Change) -> Result<RefState, ChangeError> {
        self.write_or_forward(ordinary(change)).await
    }

    /// Like [`Names::change_ref`], but fails unless `last_version` is the number of the last version or removal.
    /// Without a quorum, it compares the conditions with the name on this side of the partition.
    #[boxed]
    pub async fn update_ref(
        self: &Arc<Self>,
        change: Change,
        last_version: u64,
    ) -> Result<RefState, ChangeError> {
        self.write_or_forward(Write { change, needs_quorum: false, last_version: Some(last_version) }).await
    }

    /// Like [`Names::change_ref`], but even the creation of the name needs a majority of the voters.
    #[boxed]
    pub async fn decide_ref(self: &Arc<Self>, change: Change) -> Result<RefState, ChangeError> {
        self.write_or_forward(Write { change, needs_quorum: true, last_version: None }).await
    }

    /// Creates a name with the versions of a backup, the newest first. It begins a branch of its own, like a write without
    /// a quorum, so a concurrent creation becomes a conflict.
    #[boxed]
    pub async fn restore_ref(
        self: &Arc<Self>,
        name: &RefName,
        values: Vec<Value>,
    ) -> Result<(), ChangeError> {
        drop(self.change_gate.read().await);
        let _guard = self.name_locks.lock(name.as_str()).await;
        let branch = Branch::without_quorum(getrandom::u64().unwrap_or_else(|_| now_ms()));
        let record = RefRecord::restored(self.cluster.id, name.clone(), values, now_ms(), branch);
        let signed = self.cluster.identity.load().signer.sign(&record);
        let record = CheckedRef::check(signed, &self.cluster.id).map_err(ChangeError::Record)?;
        record.check_numbers(now_ms()).map_err(ChangeError::Record)?;
        self.refs().check_change(&Change { name: name.clone(), id: record.id(), expect: Some(0) })?;
        self.learn(vec![record.clone().into()]).await?;
        self.broadcast(record.into()).await;
        Ok(())
    }

    async fn write_or_forward(self: &Arc<Self>, write: Write) -> Result<RefState, ChangeError> {
        let mut take_over_from = None;
        loop {
            let writer = match self.write(write.clone(), take_over_from).await? {
                Ok(state) => return Ok(state),
                Err(writer) => writer,
            };
            let change = &write.change;
            // A writer that is only cut off continues, so taking its name is a write without a quorum.
            let has_left = self.cluster.roster().get(&writer).is_some_and(|entry| entry.member.record.left);
            let may_take_over = take_over_from.is_none()
                && !change.name.as_str().starts_with(REPOSITORIES)
                && (has_left || !(write.needs_quorum || self.is_fenced(&change.name)));
            if !may_take_over || self.host.is_active(writer) {
                match self.peers.request(writer, &PeerRequest::ChangeRef(change.clone()), CALL_TIMEOUT).await
                {
                    Ok(PeerResponse::Changed(result)) => return self.accept_forwarded(change, result?).await,
                    Ok(_) => {
                        return Err(self
                            .writer_error(change, writer, "the node sent an unexpected response")
                            .into());
                    }
                    Err(error) if may_take_over && !error.is_busy() => {}
                    Err(error) => return Err(self.writer_error(change, writer, error).into()),
                }
            }
            take_over_from = Some(writer);
        }
    }

    /// Stores the record with which a single writer has answered a change.
    async fn accept_forwarded(&self, change: &Change, signed: Signed) -> Result<RefState, ChangeError> {
        let record = CheckedRef::check(signed, &self.cluster.id).map_err(ChangeError::Record)?;
        record.check_numbers(now_ms()).map_err(ChangeError::Record)?;
        if record.record.name != change.name || record.id() != change.id {
            let writer = self.cluster.describe(&record.writer());
            return Err(ChangeError::Record(format!(
                "node {writer} wrote a record that does not match the request"
            )));
        }
        self.learn(vec![record.clone().into()]).await?;
        Ok(record.into())
    }

    /// Handles a change from a member that regards this node as the name's single writer.
    pub(crate) async fn handle_forwarded(self: &Arc<Self>, change: Change) -> Result<PeerResponse, Failure> {
        let changed = match self.write(ordinary(change.clone()), None).await {
            Ok(Ok(state)) => Ok(state.current.signed),
            Ok(Err(writer)) => Err(self.writer_error(
                &change,
                writer,
                format!("node {} is not its writer", self.cluster.describe(&self.cluster.node)),
            )),
            Err(ChangeError::Ref(error)) => Err(error),
            Err(error) => return Err(error.into()),
        };
        Ok(PeerResponse::Changed(changed))
    }

    /// Changes a name without forwarding. If another node is its single writer, the inner error is that node.
    #[boxed]
    pub async fn write_ref(self: &Arc<Self>, change: &Change) -> Result<Written, ChangeError> {
        self.write(ordinary(change.clone()), None).await
    }

    /// Makes this node the writer of an internal name in the given or the next epoch. The previous writer
    /// stops once it receives the record.
    #[boxed]
    pub async fn take_over_ref(
        self: &Arc<Self>,
        change: &Change,
        epoch: Option<u64>,
    ) -> Result<(), ChangeError> {
        drop(self.change_gate.read().await);
        let this = Arc::clone(self);
        let change = change.clone();
        let takeover = async move {
            this.write_internal(&change, |refs, signer| {
                refs.prepare_takeover(&change, signer, now_ms(), epoch)
            })
            .await
            .map(drop)
        };
        run_to_completion(takeover).await
    }

    /// `take_over_from` is a single writer from which an internal name may be taken.
    async fn write(
        self: &Arc<Self>,
        write: Write,
        take_over_from: Option<NodeId>,
    ) -> Result<Written, ChangeError> {
        drop(self.change_gate.read().await);
        let this = Arc::clone(self);
        if has_single_writer(write.change.name.as_str()) {
            return run_to_completion(async move {
                let may_replace =
                    |node: &NodeId| take_over_from == Some(*node) || this.cluster.is_revoked(node);
                this.write_internal(&write.change, |refs, signer| {
                    refs.prepare_change(&write.change, signer, now_ms(), may_replace)
                })
                .await
            })
            .await;
        }
        let guard = self.name_locks.lock(write.change.name.as_str()).await;
        let permit = Arc::clone(&self.proposer_permits).acquire_owned().await;
        run_to_completion(async move {
            let state = this.write_shared(&write).await?;
            drop((guard, permit));
            this.broadcast(state.clone()).await;
            Ok(Ok(state))
        })
        .await
    }

    async fn write_shared(&self, write: &Write) -> Result<RefState, ChangeError> {
        let name = &write.change.name;
        if let Some(fence) = self.fence.as_ref().filter(|fence| fence.covers(name)) {
            return fence.write(&write.change, &*self.host, &self.replica, &self.refs).await;
        }
        match velo_paxos::write(&self.replica, write).await {
            Ok(state) => {
                self.peers
                    .metrics
                    .ref_writes_without_quorum
                    .inc_by((!state.current.branch().has_quorum()).into());
                Ok(state)
            }
            Err(error) => Err(ChangeError::from_write(name, error)),
        }
    }

    /// Writes an internal name, which costs one flush and no vote.
    async fn write_internal(
        self: &Arc<Self>,
        change: &Change,
        step: impl FnOnce(&Refs, &Signer) -> Result<Step, RefError>,
    ) -> Result<Written, ChangeError> {
        let identity = self.cluster.identity.load_full();
        let prepare = |refs: &Refs| match step(refs, &identity.signer) {
            Ok(Step::Write(record)) => Ok(RefState::from(*record)),
            Ok(Step::Forward(writer)) => Err(WriteError::SingleWriter(writer)),
            Err(error) => Err(error.into()),
        };
        match self.replica.change_locally(prepare).await.map_err(ChangeError::from_storage)? {
            Ok(state) => {
                self.broadcast(state.clone()).await;
                Ok(Ok(state))
            }
            Err(WriteError::SingleWriter(writer)) => Ok(Err(writer)),
            Err(error) => Err(ChangeError::from_write(&change.name, error)),
        }
    }
}
