//! Lists the earlier updates of a repository, and returns it to one of them.

use std::sync::Arc;
use std::time::Duration;

use velo_api::{RefChangeView, RepositoryUpdateView};
use velo_core::cluster::Cluster;
use velo_git::{Quarantine, RefChange, RepositoryName, VerifiedUpdate, is_reserved};
use velo_object::{Failure, FailureCode};
use velo_peers::payloads::{RepositoryRequest, RepositoryResponse};
use velo_runtime::{boxed, now_ms};

use super::client::Client;
use super::error::{RepositoryError, blocking};
use super::heads::Heads;
use super::log::Log;
use super::offer::Offers;
use super::registry::{LocalRepository, Registry};
use super::replica::Follower;

/// Maximum number of the changes of one update in a response.
const MAX_CHANGES: usize = 100;
/// Timeout of a return through another node, which may send a large pack.
const REVERT_TIMEOUT: Duration = Duration::from_mins(10);

fn view(update: u64, written_ms: u64, changed_refs: u64, changes: &[RefChange]) -> RepositoryUpdateView {
    let view = |change: &RefChange| RefChangeView {
        name: change.name.clone(),
        old: change.old.map(|oid| oid.to_string()),
        new: change.new.map(|oid| oid.to_string()),
    };
    RepositoryUpdateView {
        update,
        written_ms,
        changed_refs,
        changes: changes.iter().take(MAX_CHANGES).map(view).collect(),
    }
}

/// Returns whether a deleted ref is above or below a created one. Git cannot make both changes at once.
fn is_in_the_way(deleted: &str, created: &[&str]) -> bool {
    let below = format!("{deleted}/");
    created.get(created.partition_point(|name| **name < *below)).is_some_and(|name| name.starts_with(&below))
        || deleted.match_indices('/').any(|(end, _)| created.binary_search(&&deleted[..end]).is_ok())
}

/// The histories of the local copies.
pub struct History {
    pub(super) cluster: Arc<Cluster>,
    pub(super) heads: Arc<Heads>,
    pub(super) registry: Arc<Registry>,
    pub(super) client: Arc<Client>,
    pub(super) follower: Arc<Follower>,
    pub(super) offers: Arc<Offers>,
}

impl History {
    fn local(&self, name: &RepositoryName) -> Result<Arc<LocalRepository>, RepositoryError> {
        self.heads.get(name)?;
        if name.is_mirror() {
            return Err(RepositoryError::Refused(format!(
                "`{}` is a mirror, and keeps no history: use its forge",
                name.base()
            )));
        }
        self.registry
            .find(name)
            .filter(|repository| repository.git.dir().is_dir())
            .ok_or_else(|| RepositoryError::NoLocalCopy(name.clone()))
    }

    async fn last(
        &self,
        repository: &LocalRepository,
        log: &mut Log,
    ) -> Result<VerifiedUpdate, RepositoryError> {
        self.follower.ensure_loaded(repository, log, self.heads.get(&repository.name)?).await?;
        log.last.clone().ok_or_else(|| RepositoryError::NoLocalCopy(repository.name.clone()))
    }

    fn first_sequence(&self, name: &RepositoryName) -> u64 {
        self.heads.last_purge(name).map_or(1, |first| first.sequence)
    }

    /// Returns the newest updates that this node has.
    #[boxed]
    pub async fn list(
        &self,
        name: &RepositoryName,
        limit: usize,
    ) -> Result<Vec<RepositoryUpdateView>, RepositoryError> {
        let repository = self.local(name)?;
        let last = self.last(&repository, &mut *repository.log.lock().await).await?;
        let first = self.first_sequence(name);
        let mut views = Vec::new();
        let visit = |VerifiedUpdate { update, .. }: &VerifiedUpdate| {
            let is_listed = views.len() < limit && update.sequence >= first;
            views.extend(is_listed.then(|| {
                let mut changes = update.changes.clone();
                changes.retain(|change| !change.name.starts_with(velo_git::RULE_ENTRIES));
                view(update.sequence, update.written_ms, changes.len() as u64, &changes)
            }));
            is_listed
        };
        self.follower.store.walk_back(&last, visit).await;
        Ok(views)
    }

    /// Gives the refs the values that they had after an update. Another node does it if this one lacks that state.
    #[boxed]
    pub async fn revert(
        &self,
        name: &RepositoryName,
        sequence: u64,
        is_dry_run: bool,
    ) -> Result<RepositoryUpdateView, RepositoryError> {
        let error = match self.revert_here(name, sequence, is_dry_run).await {
            Ok((count, changes)) => return Ok(view(sequence, now_ms(), count, &changes)),
            Err(error @ (RepositoryError::NoLocalCopy(_) | RepositoryError::NoUpdate { .. })) => error,
            Err(error) => return Err(error),
        };
        for node in self.cluster.reachable_members() {
            let request = RepositoryRequest::Revert { name: name.clone(), sequence, is_dry_run };
            match self.client.request(node, request, REVERT_TIMEOUT).await {
                Ok(RepositoryResponse::Reverted(count, changes)) => {
                    return Ok(view(sequence, now_ms(), count, &changes));
                }
                Ok(_) | Err(Failure { code: FailureCode::NotFound, .. }) => {}
                Err(failure) => return Err(RepositoryError::Refused(failure.message)),
            }
        }
        Err(error)
    }

    /// Returns the number of changed refs, and the first changes.
    pub(super) async fn revert_here(
        &self,
        name: &RepositoryName,
        sequence: u64,
        is_dry_run: bool,
    ) -> Result<(u64, Vec<RefChange>), RepositoryError> {
        let repository = self.local(name)?;
        let primary = self.heads.get(name)?.primary;
        if primary == self.cluster.node {
            self.offers.primary.log_changes(&repository, true).await?;
        } else {
            self.heads.catch_up(primary).await;
            self.follower.follow_log(&repository, false).await?;
        }
        let changes = self.changes_to(&repository, sequence).await?;
        if !is_dry_run {
            self.follower.repairs.restore_lost_refs(&repository, &*repository.log.lock().await).await?;
        }
        let created = Vec::from_iter(
            changes.iter().filter(|change| change.old.is_none()).map(|change| change.name.as_str()),
        );
        let steps: (Vec<_>, Vec<_>) = changes
            .iter()
            .cloned()
            .partition(|change| change.new.is_none() && is_in_the_way(&change.name, &created));
        for step in <[_; 2]>::from(steps) {
            if !is_dry_run && !step.is_empty() {
                self.offers.submit(&repository, step).await?;
                self.follower.follow_log(&repository, false).await?;
            }
        }
        Ok((changes.len() as u64, changes.into_iter().take(MAX_CHANGES).collect()))
    }

    async fn changes_to(
        &self,
        repository: &LocalRepository,
        sequence: u64,
    ) -> Result<Vec<RefChange>, RepositoryError> {
        let name = &repository.name;
        let mut log = repository.log.lock().await;
        let last = self.last(repository, &mut log).await?;
        let current = log.refs.clone();
        drop(log);
        let unavailable = |reason| RepositoryError::NoUpdate { name: name.clone(), sequence, reason };
        if !(1..=last.update.sequence).contains(&sequence) {
            return Err(unavailable("there is none with this number"));
        }
        if sequence < self.first_sequence(name) {
            return Err(unavailable("it was purged"));
        }
        let mut earlier = current.clone();
        let mut reached = last.update.sequence;
        let visit = |verified: &VerifiedUpdate| {
            if reached > sequence {
                verified.update.undo(&mut earlier);
                reached -= 1;
            }
            reached > sequence
        };
        self.follower.store.walk_back(&last, visit).await;
        if reached > sequence {
            return Err(unavailable("no reachable node has the history back to it"));
        }
        let mut changes = RefChange::between(&current, &earlier);
        changes.retain(|change| !is_reserved(&change.name));
        let git = repository.git.clone();
        let tips = Vec::from_iter(changes.iter().filter_map(|change| change.new));
        match blocking(move || Ok(Quarantine::new(&git)?.check_connected(&tips))).await? {
            Ok(()) => Ok(changes),
            Err(_) => Err(unavailable("no reachable node has its objects")),
        }
    }
}
