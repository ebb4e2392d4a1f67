//! The status of repositories: where they are, and how up to date each node is.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use velo_order::Order as _;

use velo_core::cluster::Cluster;
use velo_core::peers::CALL_TIMEOUT;
use velo_git::RepositoryName;
use velo_object::{Failure, NodeId};
use velo_peers::payloads::{CopyStatus, Progress};

use super::error::RepositoryError;
use super::heads::Heads;
use super::registry::Registry;
use super::survey::{BEHIND_FORGE, CUT_OFF, Survey, elapsed_ms};

/// Maximum number of concurrent status requests.
const MAX_CONCURRENT_REQUESTS: usize = 16;
/// Time that replicas get to apply an update before their progress is recorded.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(10);

/// Time for which a list waits for the primaries.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// Gives a replica the problem of its primary if that cannot update the mirror.
fn inherit_problem(replica: &mut CopyStatus, primary: &CopyStatus) {
    let problem = primary.problem.as_ref().filter(|problem| problem.starts_with(BEHIND_FORGE));
    replica.problem = replica.problem.take().or(problem.cloned());
}

/// Returns the status of each copy, compared with the newest update that any node reports.
fn compare(
    primary: NodeId,
    responses: Vec<(NodeId, Result<Progress, Failure>)>,
) -> Vec<(NodeId, Result<CopyStatus, String>)> {
    let progress = || responses.iter().filter_map(|(node, progress)| Some((*node, progress.as_ref().ok()?)));
    let of_primary = progress().find(|(node, _)| *node == primary).map(|(_, progress)| progress.clone());
    let newest = progress().filter_map(|(_, progress)| progress.applied).max().unwrap_or_default();
    let status = |node, progress: Progress| {
        let mut copy = progress.copy?;
        let lacks_push =
            node != primary && of_primary.as_ref().is_some_and(|primary| primary.has_unlogged_pushes);
        if progress.applied < Some(newest) || lacks_push {
            copy.behind_updates =
                copy.behind_updates.max(newest.sequence.saturating_sub(copy.sequence)).max(1);
            copy.behind_ms = copy.behind_ms.max(1);
        }
        match of_primary.as_ref().and_then(|primary| primary.copy.as_ref()) {
            Some(primary) => inherit_problem(&mut copy, primary),
            None => copy.problem = copy.problem.or_else(|| Some(CUT_OFF.to_owned())),
        }
        Some(copy)
    };
    let copies = responses.into_iter().filter_map(|(node, response)| {
        Some((
            node,
            response.map(|progress| status(node, progress)).map_err(|failure| failure.message).transpose()?,
        ))
    });
    let mut copies = Vec::from_iter(copies);
    copies.order_by_key(|(node, _)| (*node != primary, *node));
    copies
}

/// The copies of a repository in the cluster.
pub struct ClusterStatus {
    pub primary: NodeId,
    /// The status or request error of each node, the primary first.
    pub copies: Vec<(NodeId, Result<CopyStatus, String>)>,
}

/// Reports the state of local and remote copies.
pub(super) struct StatusReporter {
    pub(super) node: NodeId,
    pub(super) cluster: Arc<Cluster>,
    pub(super) heads: Arc<Heads>,
    pub(super) registry: Arc<Registry>,
    pub(super) survey: Arc<Survey>,
    /// The members that are unreachable without having stopped, with their zone and the time of detection.
    pub(super) absent: Mutex<BTreeMap<NodeId, (String, Instant)>>,
    /// Serialises background requests, so that many repositories do not flood the other nodes.
    pub(super) confirmations: tokio::sync::Mutex<()>,
}

impl StatusReporter {
    pub(super) fn track_absent_members(&self) {
        let roster = self.cluster.roster();
        let mut absent = self.absent.lock();
        let entries = roster.iter().filter(|entry| {
            !entry.member.record.left && entry.member.record.is_target() && !self.cluster.is_active(entry)
        });
        let entries = entries.map(|entry| {
            let since = absent.get(&entry.member.node()).map_or_else(Instant::now, |(_, since)| *since);
            (entry.member.node(), (entry.member.record.zone.clone(), since))
        });
        *absent = entries.collect();
    }

    /// Records the progress of the replicas, in case they are cut off later.
    pub(super) async fn confirm_replicas(self: Arc<Self>, name: RepositoryName) {
        tokio::time::sleep(CONFIRMATION_DELAY).await;
        let _guard = self.confirmations.lock().await;
        let _ = self.repository_status(&name).await;
    }

    /// Returns the replicas that are cut off. Each counts as lacking all updates that it has not confirmed.
    pub(super) fn absent_copies(&self, name: &RepositoryName, primary: NodeId) -> Vec<(NodeId, CopyStatus)> {
        let Some(repository) = self.registry.find(name) else { return Vec::new() };
        let mut absent = self.absent.lock().clone();
        let state = repository.state.lock();
        absent.retain(|node, (zone, _)| {
            *node != primary && (state.zones.is_empty() || state.zones.contains(zone))
        });
        let copies = absent.into_iter().map(|(node, (_, since))| {
            let sequence = state.confirmed.get(&node).copied().unwrap_or(0);
            let behind_updates = state.sequence.saturating_sub(sequence);
            let copy = CopyStatus {
                sequence,
                behind_updates,
                behind_ms: if behind_updates > 0 { elapsed_ms(since) } else { 0 },
                acknowledgement: state.acknowledgement.unwrap_or_default(),
                problem: Some(format!("unreachable for {} s", since.elapsed().as_secs())),
                conflicts: Vec::new(),
            };
            (node, copy)
        });
        copies.collect()
    }

    /// Returns all repositories, each with its primary and the status of the local copy.
    pub(super) fn list(&self) -> Vec<(RepositoryName, NodeId, Option<CopyStatus>)> {
        let heads = self.heads.all().into_iter();
        heads.map(|(name, head)| (name.clone(), head.primary, self.survey.local_copy(&name))).collect()
    }

    /// Like [`Self::list`], and compares each copy with its primary.
    pub(super) async fn confirmed_list(&self) -> Vec<(RepositoryName, NodeId, Option<CopyStatus>)> {
        let deadline = tokio::time::Instant::now() + LIST_TIMEOUT;
        let confirm = |(name, primary, mut copy): (RepositoryName, NodeId, Option<CopyStatus>)| async move {
            if primary != self.node && copy.as_ref().is_some_and(|copy| copy.problem.is_none()) {
                let mut responses = tokio::select! {
                    biased;
                    () = tokio::time::sleep_until(deadline) => Vec::new(),
                    responses = self.survey.ask(&name, vec![primary], 0, CALL_TIMEOUT) => responses,
                };
                responses.push((self.node, Ok(self.survey.local(&name))));
                copy = compare(primary, responses)
                    .pop()
                    .filter(|(node, _)| *node == self.node)
                    .and_then(|(_, copy)| copy.ok());
            }
            (name, primary, copy)
        };
        stream::iter(self.list()).map(confirm).buffered(MAX_CONCURRENT_REQUESTS).collect().await
    }

    /// Collects the status of a repository from all reachable nodes.
    ///
    /// # Errors
    /// [`RepositoryError::NotFound`].
    pub(super) async fn repository_status(
        &self,
        name: &RepositoryName,
    ) -> Result<ClusterStatus, RepositoryError> {
        self.heads.get(name)?;
        let mut responses = self.survey.ask(name, self.cluster.reachable_members(), 0, CALL_TIMEOUT).await;
        responses.push((self.node, Ok(self.survey.local(name))));
        let primary = self.heads.get(name)?.primary;
        let mut copies = compare(primary, responses);
        if let Some(repository) = self.registry.find(name) {
            let sequences =
                copies.iter().filter_map(|(node, copy)| Some((*node, copy.as_ref().ok()?.sequence)));
            repository.state.lock().confirmed.extend(sequences);
        }
        // Such a primary may have been restored from a snapshot, or been replaced.
        if let [(_, Ok(copy)), others @ ..] = &mut copies[..]
            && !name.is_mirror()
            && others.iter().all(|(_, other)| other.is_err())
            && !(others.is_empty() && self.absent_copies(name, primary).is_empty())
        {
            copy.problem.get_or_insert_with(|| "possibly behind: no replica responds".to_owned());
        }
        Ok(ClusterStatus { primary, copies })
    }
}
