//! Takeovers: another node becomes the primary of a repository.
//!
//! The writer of the log's name is the primary. A takeover starts a new epoch of that name, in which the
//! former primary cannot write. Changes that the former primary accepted in the meantime are not in the log.
//! They are kept below `refs/velo/conflict/NODE/` and sent to the new primary, which distributes them to all
//! replicas.
//!
//! In a handover, the primary logs all its changes and then appends nothing until its successor continues. A
//! task that has waited for the lock of the log must check again which node is the primary.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use velo_git::RepositoryName;
use velo_object::{BlobId, NodeId};
use velo_proto::messages::{PeerRequest, PeerResponse};
use velo_proto::questions::{RepositoryRequest, RepositoryResponse};
use velo_proto::refs::Change;

use super::etcd::Entry;
use super::{Head, Hosted, Repositories, RepositoryError, blob, ref_name};
use crate::lock;
use crate::peers::CALL_TIMEOUT;

/// Time for which a primary refuses pushes after a handover.
const CLOSED: Duration = Duration::from_secs(10);
/// Time to wait for a pushed name update before synchronising with the primary.
const NEWS: Duration = Duration::from_millis(300);
/// Timeout of requests that make the primary write to its log.
pub(super) const HAND_OVER: Duration = Duration::from_secs(30);

/// The kind of takeover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Manner {
    /// The current primary hands over.
    Asked,
    /// The operator allows it even if the primary does not respond.
    Forced,
    /// Automatic failover.
    Alone,
}

impl Repositories {
    /// Handles a request of another node.
    pub(crate) async fn answer_repository(
        self: &Arc<Self>,
        from: NodeId,
        question: RepositoryRequest,
    ) -> RepositoryResponse {
        let answered = match question {
            RepositoryRequest::Copy(name) => Ok(RepositoryResponse::Copy(self.repository_copy(&name))),
            RepositoryRequest::HandOver(name) => {
                self.hand_over(from, &name).await.map(RepositoryResponse::Last)
            }
            RepositoryRequest::Keep(name, id) => {
                self.take_offer(from, &name, id, true).await.map(RepositoryResponse::Last)
            }
            RepositoryRequest::Push(name, id) => {
                self.take_offer(from, &name, id, false).await.map(RepositoryResponse::Last)
            }
            RepositoryRequest::Reached(name, update) => {
                self.reach(&name, update).await.map(RepositoryResponse::Last)
            }
            RepositoryRequest::Acknowledge(name, level) => {
                let set = self.set_acknowledgement(&name, level).await;
                set.and_then(|()| Ok(RepositoryResponse::Last(self.repository_head(&name)?.id)))
            }
        };
        answered.unwrap_or_else(|error| RepositoryResponse::Refused(error.to_string()))
    }

    pub(super) async fn ask_repository(
        &self,
        node: NodeId,
        question: RepositoryRequest,
        timeout: Duration,
    ) -> Result<RepositoryResponse, String> {
        match self
            .peers
            .ask(node, &PeerRequest::Repository(question), timeout)
            .await
            .map_err(|error| error.to_string())?
        {
            PeerResponse::Repository(RepositoryResponse::Refused(reason)) => Err(reason),
            PeerResponse::Repository(answer) => Ok(answer),
            _ => Err("it sent an unexpected answer".to_owned()),
        }
    }

    /// Logs all local changes and briefly refuses new ones, so that the successor loses nothing. Returns the
    /// head.
    async fn hand_over(
        self: &Arc<Self>,
        to: NodeId,
        name: &RepositoryName,
    ) -> Result<BlobId, RepositoryError> {
        let hosted = self.hosted(name);
        self.reclaim(&hosted).await?;
        let taken = lock(&hosted.shown).handed_over;
        if taken.is_some_and(|(other, until)| other != to && std::time::Instant::now() < until) {
            return Err(RepositoryError::Moving(name.clone()));
        }
        // The same successor may repeat its request.
        lock(&hosted.shown).handed_over = None;
        let handed_over = self.log_and_close(&hosted, to).await;
        if handed_over.is_err() {
            lock(&hosted.intents).closed = None;
        }
        handed_over
    }

    async fn log_and_close(
        self: &Arc<Self>,
        hosted: &Arc<Hosted>,
        to: NodeId,
    ) -> Result<BlobId, RepositoryError> {
        let began = Instant::now();
        while began.elapsed() < HAND_OVER {
            // Logging may take long; the caller waits no longer than this.
            lock(&hosted.intents).closed = Some(Instant::now() + HAND_OVER);
            while lock(&hosted.intents).is_busy() && began.elapsed() < CLOSED / 2 {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            if lock(&hosted.intents).is_busy() {
                // The process of a pending transaction may be dead.
                self.finish_intents(hosted).await?;
            }
            if lock(&hosted.intents).is_busy() {
                break;
            }
            self.log_changes(hosted, true).await?;
            // The lock keeps other writers out. A concurrent takeover by this node may have allowed changes
            // again.
            let _log = hosted.log.lock().await;
            let last = self.own_head(&hosted.name)?.id;
            let all_logged = {
                let mut intents = lock(&hosted.intents);
                let all = intents.is_closed() && !intents.is_busy() && intents.committed().is_empty();
                intents.closed = Some(Instant::now() + CLOSED);
                all
            };
            if all_logged {
                lock(&hosted.shown).handed_over = Some((to, std::time::Instant::now() + CLOSED));
                return Ok(last);
            }
        }
        Err(RepositoryError::Busy(hosted.name.clone()))
    }

    /// Waits until the head is `last`. After a timeout, synchronises with the primary instead.
    pub(super) async fn wait_for_name(
        &self,
        name: &RepositoryName,
        last: BlobId,
        primary: NodeId,
    ) -> Result<(), RepositoryError> {
        let began = Instant::now();
        while began.elapsed() < NEWS {
            if self.repository_head(name)?.id == last {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        // The name update was lost, or a later one has arrived already.
        if let Err(error) = self.sync.sync_with(primary).await {
            tracing::debug!(repository = %name, %error, "cannot get the names from the primary");
        }
        Ok(())
    }

    /// Makes this node the primary.
    ///
    /// # Errors
    /// [`RepositoryError`].
    pub(crate) async fn promote_repository(
        self: &Arc<Self>,
        name: &RepositoryName,
        manner: Manner,
    ) -> Result<(), RepositoryError> {
        let (before, primary) = self.primary_now(name).await?;
        if before.writer == self.node && primary == self.node {
            return Ok(());
        }
        let hosted = self.hosted(name);
        if !hosted.git.dir().is_dir() {
            return Err(RepositoryError::NotHere(name.clone()));
        }
        if self.reclaim(&hosted).await? {
            return Ok(());
        }
        // This may take long, so it comes before the primary stops accepting pushes.
        self.make_sure_it_is_sound(&hosted).await?;
        // Probe first, so that an unreachable primary does not cost the long handover timeout.
        let there = self.ask_repository(primary, RepositoryRequest::Copy(name.clone()), CALL_TIMEOUT).await;
        let handed_over = match there {
            Ok(_) => self.ask_repository(primary, RepositoryRequest::HandOver(name.clone()), HAND_OVER).await,
            Err(reason) => Err(reason),
        };
        let began = Instant::now();
        // Let Git finish the pushes that this node has forwarded.
        while lock(&hosted.intents).is_held() && began.elapsed() < CLOSED / 4 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let mut whole = None;
        match handed_over {
            Ok(RepositoryResponse::Last(last)) => {
                whole = Some(last);
                self.wait_for_name(name, last, primary).await?;
                _ = self.follow_log(&hosted, false).await?;
            }
            Err(reason) if manner == Manner::Asked => {
                let primary = self.node_called(&primary);
                return Err(RepositoryError::Silent { name: name.clone(), primary, why: reason });
            }
            // This node knows only its own log, and keeps its unlogged changes.
            _ if before.writer == self.node => {}
            _ => {
                // A local failure, such as a ref lock, must not drop updates that have arrived. After other
                // errors, continue with the current state.
                let followed = self.follow_log(&hosted, false).await;
                if let Err(error @ (RepositoryError::Git(_) | RepositoryError::Velod(_))) = followed {
                    return Err(error);
                }
            }
        }
        let mut log = hosted.log.lock().await;
        self.recall(&hosted, &mut log, before).await?;
        let last = log.position().ok_or_else(|| RepositoryError::NotHere(name.clone()))?;
        let head = self.repository_head(name)?;
        if head.writer == self.node && before.writer != self.node {
            // A concurrent promotion has succeeded.
            return Ok(());
        }
        // This node must have the complete log before the former primary accepts pushes again.
        let all = |whole| whole == last.id && head.id == last.id && began.elapsed() <= CLOSED / 2;
        if !whole.is_none_or(all) {
            return Err(RepositoryError::Busy(name.clone()));
        }
        if let Some(etcd) = &self.etcd {
            let found = etcd.read(name).await?;
            let next = Entry { primary: self.node, head: last.id };
            if manner == Manner::Alone && found.is_some_and(|found| found.head != last.id) {
                return Err(RepositoryError::Refused(format!(
                    "the newest update of `{name}` has not reached this node: `velo repo promote --force {name}` continues without it"
                )));
            }
            let other = found.map(|found| found.primary).filter(|primary| *primary != self.node);
            let absent = other.filter(|_| manner == Manner::Alone);
            if let Err(left) = etcd.change(name, found, next, absent.as_ref()).await? {
                if absent.is_some() && left == found {
                    return Err(RepositoryError::Refused(
                        "it contacted etcd in the last few seconds".to_owned(),
                    ));
                }
                let primary = left.map_or(primary, |left| left.primary);
                return Err(RepositoryError::Elsewhere {
                    name: name.clone(),
                    primary: self.node_called(&primary),
                });
            }
        }
        let change = Change { name: ref_name(name), id: Some(blob(last.id)), expect: Some(head.version) };
        self.begin_as_primary(&hosted, &change).await?;
        tracing::warn!(repository = %name, sequence = last.sequence, "this node is the primary now");
        // The former primary may be the only holder of the log so far.
        self.renew_snapshot(&hosted, &mut log).await?;
        // Force a full scan, which logs local refs that the log lacks.
        lock(&hosted.shown).scanned = None;
        self.news.notify_one();
        Ok(())
    }

    /// Takes over the log's name. This node accepts pushes from then on, even right after a handover.
    async fn begin_as_primary(
        self: &Arc<Self>,
        hosted: &Hosted,
        change: &Change,
    ) -> Result<(), RepositoryError> {
        lock(&hosted.intents).closed = None;
        lock(&hosted.shown).handed_over = None;
        Ok(self.names.take_over_ref(change).await?)
    }

    /// Returns the head and the primary. They disagree if etcd records a takeover that this node has not
    /// seen.
    async fn primary_now(self: &Arc<Self>, name: &RepositoryName) -> Result<(Head, NodeId), RepositoryError> {
        let head = self.repository_head(name)?;
        let Some(etcd) = &self.etcd else { return Ok((head, head.writer)) };
        let primary = etcd.read(name).await?.map_or(head.writer, |found| found.primary);
        if primary == head.writer || primary == self.node {
            return Ok((head, primary));
        }
        if let Err(error) = self.sync.sync_with(primary).await {
            tracing::debug!(repository = %name, %error, "cannot get the names from the primary");
        }
        Ok((self.repository_head(name)?, primary))
    }

    /// Takes over the log's name if etcd lists this node as primary but the name does not. That happens after
    /// a crash during a takeover, or after two takeovers during a partition. Returns whether the name is now
    /// this node's again.
    pub(super) async fn reclaim(self: &Arc<Self>, hosted: &Arc<Hosted>) -> Result<bool, RepositoryError> {
        let Some(etcd) = &self.etcd else { return Ok(false) };
        let name = &hosted.name;
        if self.repository_head(name)?.writer == self.node {
            return Ok(false);
        }
        let mut log = hosted.log.lock().await;
        let Some(found) = etcd.read(name).await?.filter(|found| found.primary == self.node) else {
            return Ok(false);
        };
        // The head may have changed during the wait for the lock or for etcd.
        let head = self.repository_head(name)?;
        if head.writer == self.node {
            return Ok(true);
        }
        if log.position().is_none_or(|last| last.id != found.head) {
            *log = self.load_log(hosted, found.head, &self.log_sources(head.writer)).await?;
        }
        let change = Change { name: ref_name(name), id: Some(blob(found.head)), expect: Some(head.version) };
        self.begin_as_primary(hosted, &change).await?;
        tracing::warn!(repository = %name, "this node is the primary according to etcd");
        self.renew_snapshot(hosted, &mut log).await.map(|()| true)
    }
}
