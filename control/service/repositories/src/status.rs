//! The status of repositories: where they are, how up to date each node is, and their problems.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use velo_api::Severity;
use velo_core::cluster::Cluster;
use velo_core::peers::CALL_TIMEOUT;
use velo_git::RepositoryName;
use velo_object::NodeId;
use velo_object::plural;
use velo_peers::payloads::{CopyStatus, RepositoryRequest, RepositoryResponse};

use super::client::Client;
use super::error::RepositoryError;
use super::heads::Heads;
use super::registry::Registry;

/// Maximum number of concurrent status requests.
const MAX_CONCURRENT_REQUESTS: usize = 16;
/// Time for which a failure must persist before the status reports it. Most failures are transient.
const REPORT_DELAY: Duration = Duration::from_secs(10);
/// Maximum number of conflicts in a status.
const MAX_CONFLICTS: usize = 100;

/// Time that replicas get to apply an update before their progress is recorded.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(10);

/// The start of the problem of a mirror whose last update has failed. Replicas recognise it.
const BEHIND_FORGE: &str = "possibly behind its forge: ";
/// Time for which a list waits for the primaries of its mirrors.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// Gives a replica the problem of its primary if that cannot update the mirror.
fn inherit_problem(replica: &mut CopyStatus, primary: &CopyStatus) {
    let problem = primary.problem.as_ref().filter(|problem| problem.starts_with(BEHIND_FORGE));
    replica.problem = replica.problem.take().or(problem.cloned());
}

fn elapsed_ms(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX)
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
    pub(super) client: Arc<Client>,
    /// The members that are unreachable without having stopped, with their zone and the time of detection.
    pub(super) absent: Mutex<BTreeMap<NodeId, (String, Instant)>>,
    /// Serialises background requests, so that many repositories do not flood the other nodes.
    pub(super) confirmations: tokio::sync::Mutex<()>,
}

impl StatusReporter {
    pub(super) fn track_absent_members(&self) {
        let (roster, mut absent) = (self.cluster.roster(), self.absent.lock());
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

    /// Returns the status of the local copy, if there is one.
    pub(super) fn local_copy(&self, name: &RepositoryName) -> Option<CopyStatus> {
        let repository = self.registry.find(name)?;
        let primary = self.heads.get(name).ok().map(|head| head.primary);
        let cut_off_since = primary.and_then(|primary| Some(self.absent.lock().get(&primary)?.1));
        let cut_off = || cut_off_since.map(|_| "possibly behind: the primary is unreachable".to_owned());
        let state = repository.state.lock();
        if !repository.git.dir().is_dir() && state.problem.is_none() {
            return None;
        }
        // A damaged copy reports sequence 0, so that failover skips it.
        let sequence = if state.damage.is_some() { 0 } else { state.sequence };
        let lost = || {
            let (missing, total) = state.lost_refs?;
            let (total, have) =
                (plural::count(total as u64, "ref"), plural::agree(missing as u64, "has", "have"));
            Some(format!(
                "{missing} of {total} {have} disappeared here without a push; the replicas keep them"
            ))
        };
        Some(CopyStatus {
            sequence,
            behind_updates: state.newest_sequence.saturating_sub(sequence),
            behind_ms: state.behind_since.or(cut_off_since).map_or(0, elapsed_ms),
            acknowledgement: state.acknowledgement.unwrap_or_default(),
            problem: state
                .damage
                .clone()
                .or_else(lost)
                .or_else(|| state.problem.clone())
                .or_else(cut_off)
                .or_else(|| {
                    let failure = state.forge_problem.as_ref().filter(|_| primary == Some(self.node))?;
                    Some(format!("{BEHIND_FORGE}{}", failure.message))
                }),
            conflicts: state.conflicts.iter().take(MAX_CONFLICTS).cloned().collect(),
        })
    }

    /// Returns all repositories, each with its primary and the status of the local copy.
    pub(super) fn list(&self) -> Vec<(RepositoryName, NodeId, Option<CopyStatus>)> {
        let heads = self.heads.all().into_iter();
        heads.map(|(name, head)| (name.clone(), head.primary, self.local_copy(&name))).collect()
    }

    /// Like [`Self::list`], and asks the primaries of mirrors whether they are current.
    pub(super) async fn confirmed_list(&self) -> Vec<(RepositoryName, NodeId, Option<CopyStatus>)> {
        let deadline = tokio::time::Instant::now() + LIST_TIMEOUT;
        let confirm = |(name, primary, mut copy): (RepositoryName, NodeId, Option<CopyStatus>)| async move {
            if let Some(copy) = copy
                .as_mut()
                .filter(|copy| name.is_mirror() && primary != self.node && copy.problem.is_none())
            {
                let request =
                    self.client.request(primary, RepositoryRequest::CopyStatus(name.clone()), CALL_TIMEOUT);
                let response = tokio::select! {
                    biased;
                    () = tokio::time::sleep_until(deadline) => None,
                    response = request => response.ok(),
                };
                match response {
                    Some(RepositoryResponse::CopyStatus(Some(status))) => inherit_problem(copy, &status),
                    _ => {
                        copy.problem =
                            Some("possibly behind: the primary has not responded in time".to_owned())
                    }
                }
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
        let primary = self.heads.get(name)?.primary;
        let others = self.cluster.reachable_members();
        let responses = others.into_iter().map(|node| async move {
            let copy =
                self.client.request(node, RepositoryRequest::CopyStatus(name.clone()), CALL_TIMEOUT).await;
            match copy {
                Ok(RepositoryResponse::CopyStatus(copy)) => Some((node, Ok(copy?))),
                Ok(_) => None,
                Err(failure) => Some((node, Err(failure.message))),
            }
        });
        let responses: Vec<_> =
            stream::iter(responses).buffer_unordered(MAX_CONCURRENT_REQUESTS).collect().await;
        let local = self.local_copy(name).map(|copy| (self.node, Ok(copy)));
        let mut copies: Vec<_> = local.into_iter().chain(responses.into_iter().flatten()).collect();
        if let Some(repository) = self.registry.find(name) {
            let sequences =
                copies.iter().filter_map(|(node, copy)| Some((*node, copy.as_ref().ok()?.sequence)));
            repository.state.lock().confirmed.extend(sequences);
        }
        copies.sort_by_key(|(node, _)| (*node != primary, *node));
        if let [(_, Ok(first)), others @ ..] = &mut copies[..] {
            others
                .iter_mut()
                .filter_map(|(_, copy)| copy.as_mut().ok())
                .for_each(|copy| inherit_problem(copy, first));
        }
        Ok(ClusterStatus { primary, copies })
    }

    /// Returns the problems of the local repositories, each with its remedy.
    pub(super) fn repository_problems(&self) -> Vec<(Severity, String)> {
        let mut problems = Vec::new();
        for (name, head) in self.heads.all() {
            let Some(repository) = self.registry.find(&name) else { continue };
            let (path, is_primary) = (repository.git.dir(), head.primary == self.node);
            if is_primary && !path.is_dir() {
                let target = std::fs::read_link(path).unwrap_or_else(|_| path.to_owned());
                problems.push((
                    Severity::Error,
                    format!(
                        "the repository `{name}`, whose primary is this node, is gone from {}: restore it (check that its disk is mounted), or run `velo repo promote --force {name}` on a node that has a replica; the replicas keep what they have",
                        target.display()
                    ),
                ));
                continue;
            }
            let state = repository.state.lock();
            if let Some((missing, total)) = state.lost_refs.filter(|_| is_primary) {
                let (total, have) =
                    (plural::count(total as u64, "ref"), plural::agree(missing as u64, "has", "have"));
                problems.push((
                    Severity::Error,
                    format!(
                        "{missing} of {total} of the repository `{name}` {have} disappeared from {} without a push (is `packed-refs` damaged?): the replicas keep them, and `velo repo promote {name}` on another node brings them back here; to give them up, remove the repository from Velo and add it again",
                        path.display()
                    ),
                ));
            }
            if let Some(problem) = state.forge_problem.as_ref().filter(|_| is_primary) {
                problems.push((
                    Severity::Warning,
                    format!("the mirror `{}` is {BEHIND_FORGE}{}", name.base(), problem.message),
                ));
            }
            let persists = state.failing_since.is_some_and(|since| since.elapsed() >= REPORT_DELAY);
            if let Some(damage) = &state.damage {
                let text = format!(
                    "the repository `{name}` is damaged on this node ({damage}): repair it, then run `velo repo verify {name}`"
                );
                problems.push((Severity::Error, text));
            } else if let Some(problem) = state.problem.as_ref().filter(|_| persists) {
                let severity = if is_primary { Severity::Error } else { Severity::Warning };
                problems.push((severity, format!("the repository `{name}`: {problem}")));
            }
        }
        problems
    }
}
