//! Takeovers: another node becomes the primary of a repository.
//!
//! The writer of the log's name is the primary. A takeover starts a new life of that name, in which the former primary cannot write. Changes that
//! the former primary accepted in the meantime are not in the log. They are kept below `refs/velo/conflict/NODE/` and sent to the new primary,
//! which distributes them to all replicas.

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

/// How long a primary that hands over takes no pushes.
const CLOSED: Duration = Duration::from_secs(10);
/// How long news of a name are on their way; then the primary is asked.
const NEWS: Duration = Duration::from_millis(300);
/// How long it may take to log what it has.
pub(super) const HAND_OVER: Duration = Duration::from_secs(30);

/// How a node becomes the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Manner {
    /// The present one hands over.
    Asked,
    /// Also where that one does not answer: a person says that it may.
    Forced,
    /// By itself, because that one is gone.
    Alone,
}

impl Repositories {
    /// Answers another node.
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

    /// Logs all that is here. Then this node begins no change and adds nothing to the log for a moment, so that nothing is lost when the caller goes on.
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
        // One that is asked again says the same again.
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
                // Its process may be gone.
                self.finish_intents(hosted).await?;
            }
            if lock(&hosted.intents).is_busy() {
                break;
            }
            self.log_changes(hosted, true).await?;
            // Nobody else writes to the log while this is held. A takeover by this node may have let changes begin again.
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

    /// Waits until this node knows the name of a log at least as the primary has told of it.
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
        // The news was lost, or a later update has come already.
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
        // Before the present primary closes: this may take long.
        self.make_sure_it_is_sound(&hosted).await?;
        // Who is cut off should not be waited for as long as who has much to log.
        let there = self.ask_repository(primary, RepositoryRequest::Copy(name.clone()), CALL_TIMEOUT).await;
        let handed_over = match there {
            Ok(_) => self.ask_repository(primary, RepositoryRequest::HandOver(name.clone()), HAND_OVER).await,
            Err(reason) => Err(reason),
        };
        let began = Instant::now();
        // Git is about to make what the present primary has taken for this node.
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
            // Nobody here knows of another log than this node's own, and what it has not logged stays.
            _ if before.writer == self.node => {}
            _ => {
                // What has come here must not be left out because git holds a lock for a moment. After any other error, that is what there is.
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
            // Two have asked for it at once.
            return Ok(());
        }
        // The former primary waits only so long, and takes pushes again then: this node must have all that it had.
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
        // The blobs of the log so far may lie on the former primary alone.
        self.renew_snapshot(&hosted, &mut log).await?;
        // What is kept here and in no log is logged at once.
        lock(&hosted.shown).scanned = None;
        self.news.notify_one();
        Ok(())
    }

    /// Writes the name of a log as its new primary. It takes pushes from then on, also if it has just handed them over.
    async fn begin_as_primary(
        self: &Arc<Self>,
        hosted: &Hosted,
        change: &Change,
    ) -> Result<(), RepositoryError> {
        lock(&hosted.intents).closed = None;
        lock(&hosted.shown).handed_over = None;
        Ok(self.names.take_over_ref(change).await?)
    }

    /// What the name of a log says, and who the primary is. Where those differ, etcd knows of a takeover that this node has not heard of.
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

    /// Writes the name of a log anew where etcd says that this node is the primary and the name says another: this node was killed in the middle of a
    /// takeover, or two took over while they could not hear each other. Whether it did.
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
        // Heard meanwhile, or written by whoever held the log.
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
