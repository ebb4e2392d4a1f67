//! The status of repositories: where they are, how up to date each node is, and whether they are sound.

use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use velo_git::{CONFLICTS, Oid, RefChange, RepositoryName};
use velo_object::NodeId;
use velo_proto::questions::{Copy, RepositoryRequest, RepositoryResponse};

use super::{Repositories, RepositoryError, blocking};
use crate::lock;
use crate::peers::CALL_TIMEOUT;

/// Maximum number of concurrent status requests.
const AT_ONCE: usize = 16;
/// Maximum number of conflicts in a status.
const MOST_CONFLICTS: usize = 100;

/// The copies of a repository in the cluster.
pub(crate) struct Whereabouts {
    pub(crate) primary: NodeId,
    /// The status or request error of each node, the primary first.
    pub(crate) copies: Vec<(NodeId, Result<Copy, String>)>,
}

impl Repositories {
    /// Returns the status of the local copy, if there is one.
    pub(super) fn repository_copy(&self, name: &RepositoryName) -> Option<Copy> {
        let hosted = lock(&self.here).get(name).cloned()?;
        let shown = lock(&hosted.shown);
        if !hosted.git.dir().is_dir() && shown.problem.is_none() {
            return None;
        }
        // A damaged copy reports sequence 0, so that failover skips it, even on nodes of version 0.1.0.
        let sequence = if shown.damage.is_some() { 0 } else { shown.sequence };
        let lost = || {
            let (gone, all) = shown.lost?;
            Some(format!("{gone} of {all} refs have disappeared here without a push; the replicas keep them"))
        };
        Some(Copy {
            sequence,
            behind_updates: shown.newest.saturating_sub(sequence),
            behind_ms: shown
                .behind_since
                .map_or(0, |since| u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX)),
            acknowledgement: shown.acknowledgement.unwrap_or_default(),
            problem: shown.damage.clone().or_else(lost).or_else(|| shown.problem.clone()),
            conflicts: shown.conflicts.iter().take(MOST_CONFLICTS).cloned().collect(),
        })
    }

    /// Returns all repositories, each with its primary and the status of the local copy.
    pub(crate) fn repositories_known(&self) -> Vec<(RepositoryName, NodeId, Option<Copy>)> {
        let heads = self.repository_heads().into_iter();
        heads.map(|(name, head)| (name.clone(), head.writer, self.repository_copy(&name))).collect()
    }

    /// Collects the status of a repository from all reachable nodes.
    ///
    /// # Errors
    /// [`RepositoryError::Absent`].
    pub(crate) async fn repository_status(
        self: &Arc<Self>,
        name: &RepositoryName,
    ) -> Result<Whereabouts, RepositoryError> {
        let primary = self.repository_head(name)?.writer;
        let others = self.cluster.reachable();
        let asked = others.into_iter().map(|node| async move {
            let copy = self.ask_repository(node, RepositoryRequest::Copy(name.clone()), CALL_TIMEOUT).await;
            match copy {
                Ok(RepositoryResponse::Copy(copy)) => Some((node, Ok(copy?))),
                Ok(_) => None,
                Err(reason) => Some((node, Err(reason))),
            }
        });
        let asked: Vec<_> = stream::iter(asked).buffer_unordered(AT_ONCE).collect().await;
        let own = self.repository_copy(name).map(|copy| (self.node, Ok(copy)));
        let mut copies: Vec<_> = own.into_iter().chain(asked.into_iter().flatten()).collect();
        copies.sort_by_key(|(node, _)| (*node != primary, *node));
        Ok(Whereabouts { primary, copies })
    }

    /// Enables the object index of the local copy. Returns the number of objects.
    ///
    /// # Errors
    /// [`RepositoryError`].
    pub(crate) async fn index_repository(&self, name: &RepositoryName) -> Result<u64, RepositoryError> {
        self.repository_head(name)?;
        let git = self.hosted(name).git.clone();
        if !git.dir().is_dir() {
            return Err(RepositoryError::NotHere(name.clone()));
        }
        blocking(move || git.index()).await
    }

    /// Compares all local refs with the log and runs `git fsck`. Returns the problems found.
    ///
    /// # Errors
    /// [`RepositoryError`] if the check could not run.
    pub(crate) async fn verify_repository(
        self: &Arc<Self>,
        name: &RepositoryName,
    ) -> Result<Vec<String>, RepositoryError> {
        let head = self.repository_head(name)?;
        let hosted = self.hosted(name);
        if !hosted.git.dir().is_dir() {
            return Err(RepositoryError::NotHere(name.clone()));
        }
        if head.writer == self.node {
            self.log_changes(&hosted, true).await?;
        }
        let mut log = hosted.log.lock().await;
        self.recall(&hosted, &mut log, head).await?;
        // Refs with a transaction in progress may differ.
        let mut changing = lock(&hosted.intents).pending();
        let (git, known, own) =
            (hosted.git.clone(), log.refs.clone(), format!("{CONFLICTS}{}/", self.node.short()));
        let differing = blocking(move || Ok(RefChange::between(&known, &git.refs(None)?))).await?;
        drop(log);
        changing.extend(lock(&hosted.intents).pending());
        let value = |oid: Option<Oid>| oid.map_or("gone".to_owned(), |oid| oid.to_string());
        let differing = differing
            .into_iter()
            .filter(|change| !change.name.starts_with(&own) && !changing.contains(&change.name));
        let mut wrong: Vec<String> = differing
            .map(|change| {
                format!("{} is {} here, and {} in the log", change.name, value(change.new), value(change.old))
            })
            .collect();
        wrong.extend(self.check_objects(&hosted).await?);
        Ok(wrong)
    }
}
