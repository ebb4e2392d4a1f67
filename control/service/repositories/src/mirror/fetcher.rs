//! The primary of a mirror: fetches refs and Git LFS files from the forge, and logs them.
//!
//! An update lists refs, downloads the missing objects, and then changes the refs. Only the last step locks the log,
//! so the updates of a mirror run concurrently.

use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use velo_git::{
    Acknowledgement, CommitFiles, DesiredRefs, Git, LfsPointer, ObjectFormat, Oid, Position, REPLICA_MODE,
    RefChange, Refs, RemoteRefs, RepositoryName, STAGING_PREFIX, Selection,
};
use velo_object::{Failure, FailureCode};
use velo_order::CollectMap as _;
use velo_runtime::bounded::BoundedCache;

use super::budget::Budget;
use super::coalesce::Coalescer;
use super::downloads::Downloads;
use super::forge::run_git;
use super::lfs::{LfsDownloads, Urgency};
use super::remote_refs::Lister;
use super::sources::Upstream;
use crate::error::{RepositoryError, blocking};
use crate::objects::STALE_LOCK_AGE;
use crate::primary::Primary;
use crate::registry::LocalRepository;

/// The refs of objects that clients have requested by id. They bring these to the replicas, and end with the next
/// update of all refs.
const WANTED: &str = "refs/velo/wanted/";
/// Number of such refs at which they are deleted earlier.
const MAX_WANTED: usize = 256;
/// After a failed first copy, clients start no other for this multiple of its duration, and for this minimum.
const RETRY_FACTOR: u32 = 10;
const MIN_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Time for which the status reports such a failure.
const PROBLEM_LIFETIME: Duration = Duration::from_mins(10);

/// The part of a mirror that is fetched.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) enum Part {
    /// All refs, because a user or the forge has asked for it.
    All,
    /// All refs, because it is time.
    Poll,
    /// The refs and objects that a client misses.
    Selected(Selection),
}

/// Updates the mirrors of which this node is the primary.
pub(super) struct Fetcher {
    primary: Arc<Primary>,
    lister: Lister,
    budget: Arc<Budget>,
    downloads: Downloads,
    creations: Coalescer<RepositoryName, Result<bool, Failure>>,
    /// The earliest time of the next attempt, and the reason.
    failed_creations: Mutex<BoundedCache<RepositoryName, (Instant, Failure), 1024>>,
    /// The mirror of the latest one, and its time.
    last_failed_creation: Mutex<Option<(RepositoryName, Instant)>>,
    updates: Coalescer<(RepositoryName, Part), Result<Position, Failure>>,
    lfs: LfsDownloads,
}

/// Returns the changes that give `refs` the forge's values.
fn plan(refs: &Refs, remote: &RemoteRefs, selection: Option<&Selection>) -> Vec<RefChange> {
    let Some(selection) = selection else { return RefChange::between(refs, &remote.refs) };
    let mut new = refs.clone();
    let has_many_wanted = refs.keys().filter(|name| name.starts_with(WANTED)).count() >= MAX_WANTED;
    new.retain(|name, _| !(selection.covers(name) || has_many_wanted && name.starts_with(WANTED)));
    for (name, oid) in &remote.refs {
        // The forge cannot have both `a` and `a/b`.
        name.match_indices('/').for_each(|(end, _)| _ = new.remove(&name[..end]));
        new.insert(name.clone(), *oid);
    }
    let mut tips: Vec<Oid> = new.values().copied().collect();
    tips.sort();
    let unnamed = selection.objects.iter().filter(|oid| tips.binary_search(oid).is_err());
    new.extend(unnamed.map(|oid| (format!("{WANTED}{oid}"), *oid)));
    RefChange::between(refs, &new)
}

async fn position(repository: &LocalRepository) -> Result<Position, RepositoryError> {
    repository
        .log
        .lock()
        .await
        .position()
        .ok_or_else(|| RepositoryError::NoLocalCopy(repository.name.clone()))
}

impl Fetcher {
    pub(super) fn new(primary: Arc<Primary>, lister: Lister, budget: Arc<Budget>) -> Self {
        Self {
            primary,
            lister,
            budget,
            downloads: Downloads::new(),
            creations: Coalescer::new(),
            failed_creations: Mutex::default(),
            last_failed_creation: Mutex::default(),
            updates: Coalescer::new(),
            lfs: LfsDownloads::default(),
        }
    }

    /// Fetches a part of a mirror, and creates the mirror if necessary. Returns the update that has it.
    pub(super) async fn fetch(
        self: &Arc<Self>,
        upstream: &Upstream,
        part: Part,
    ) -> Result<Position, Failure> {
        let name = &upstream.name;
        if self.primary.heads.get(name).is_err() {
            let create = Arc::clone(self).create_once(upstream.clone(), part == Part::All);
            let has_objects = matches!(&part, Part::Selected(selection) if !selection.objects.is_empty());
            if self.creations.run(name.clone(), create).await? && !has_objects {
                return Ok(position(&self.primary.registry.get_or_insert(name)).await?);
            }
        }
        self.updates.run((name.clone(), part.clone()), Arc::clone(self).update(upstream.clone(), part)).await
    }

    /// Fetches Git LFS files, also if the client disconnects. Returns the update that has them.
    pub(super) async fn fetch_lfs(
        self: &Arc<Self>,
        upstream: &Upstream,
        files: Vec<LfsPointer>,
    ) -> Result<Position, Failure> {
        let this = Arc::clone(self);
        let upstream = upstream.clone();
        let download =
            velo_runtime::spawn(
                async move { this.fetch_lfs_files(&upstream, files, Urgency::Requested).await },
            );
        Ok(download.await.map_err(|error| Failure::new(FailureCode::Other, error))??)
    }

    /// Returns whether this node, which has a copy, could fetch the mirror.
    pub(super) async fn reaches_forge(&self, upstream: &Upstream) -> bool {
        let repository = self.primary.registry.get_or_insert(&upstream.name);
        let Some(format) = repository.log.lock().await.last.as_ref().map(|last| last.update.format) else {
            return false;
        };
        self.lister.check_welcome(upstream, false).is_ok()
            && self
                .lister
                .list(upstream, (&repository.git, format), Some(&Selection::default()))
                .await
                .is_ok()
    }

    /// Returns the problem of a mirror that could not be made. Its clients pass through, and do not notice it.
    pub(super) fn problem(&self) -> Option<String> {
        let (name, at) = self.last_failed_creation.lock().clone()?;
        let is_open = at.elapsed() < PROBLEM_LIFETIME && self.primary.heads.get(&name).is_err();
        let (_, failure) = self.failed_creations.lock().get(&name).filter(|_| is_open)?.clone();
        Some(format!("the mirror `{}` cannot be made: {}", name.base(), failure.message))
    }

    fn report(&self, repository: &LocalRepository, failure: &Failure) {
        self.primary.metrics.git_forge_errors.inc();
        if repository.state.lock().forge_problem.replace(failure.clone()).is_none() {
            tracing::warn!(
                repository = repository.name.base(),
                error = failure.message,
                "cannot update a mirror"
            );
        }
    }

    fn note_change(self: &Arc<Self>, upstream: &Upstream, repository: &LocalRepository) {
        self.primary.metrics.git_forge_fetches.inc();
        velo_runtime::spawn(Arc::clone(self).prefetch_lfs_files(upstream.clone(), repository.git.clone()));
    }

    /// Returns false if the mirror exists already.
    async fn create_once(self: Arc<Self>, upstream: Upstream, is_explicit: bool) -> Result<bool, Failure> {
        let name = &upstream.name;
        if self.primary.heads.get(name).is_ok() {
            return Ok(false);
        }
        self.lister.check_welcome(&upstream, is_explicit)?;
        if !is_explicit {
            self.budget.check_room(&upstream)?;
            if let Some((_, failure)) =
                self.failed_creations.lock().get(name).filter(|(at, _)| Instant::now() < *at)
            {
                return Err(failure.clone());
            }
        }
        self.lister.check_route(&upstream).await?;
        let _permit = self.downloads.permit().await;
        let started = Instant::now();
        let result = self.create(&upstream).await;
        let repository = self.primary.registry.get_or_insert(name);
        if let Err(error) = result {
            let failure = Failure::from(error);
            let delay = MIN_RETRY_DELAY.max(started.elapsed() * RETRY_FACTOR);
            self.report(&repository, &failure);
            *self.last_failed_creation.lock() = Some((name.clone(), Instant::now()));
            self.failed_creations.lock().insert(name.clone(), (Instant::now() + delay, failure.clone()));
            return Err(failure);
        }
        repository.state.lock().forge_problem = None;
        self.note_change(&upstream, &repository);
        Ok(true)
    }

    async fn update(self: Arc<Self>, upstream: Upstream, part: Part) -> Result<Position, Failure> {
        let repository = self.primary.registry.get_or_insert(&upstream.name);
        self.lister
            .check_welcome(&upstream, part == Part::All)
            .inspect_err(|failure| self.report(&repository, failure))?;
        let selection = if let Part::Selected(selection) = &part { Some(selection) } else { None };
        let mut result = self.update_refs(&upstream, &repository, selection).await;
        // The winner of a second race has listed its refs after the start of this update.
        if let Ok(raced @ [_, ..]) = result.as_deref() {
            result =
                self.update_refs(&upstream, &repository, Selection::of_refs(raced.to_vec()).as_ref()).await;
        }
        // A selection says little about the whole mirror: its client may have asked for an unknown commit.
        match &result {
            Ok(_) if selection.is_none() => repository.state.lock().forge_problem = None,
            Err(failure) if selection.is_none() => self.report(&repository, failure),
            _ => {}
        }
        result?;
        Ok(position(&repository).await?)
    }

    /// Returns the refs in the log, and their format.
    async fn logged(&self, repository: &LocalRepository) -> Result<(Refs, ObjectFormat), RepositoryError> {
        let mut log = repository.log.lock().await;
        let head = self.primary.heads.head_as_primary(&repository.name)?;
        self.primary.follower.ensure_loaded(repository, &mut log, head).await?;
        let last = log.last.as_ref().ok_or_else(|| RepositoryError::NoLocalCopy(repository.name.clone()))?;
        Ok((log.refs.clone(), last.update.format))
    }

    /// Returns the refs that were skipped because another update has changed them meanwhile.
    async fn update_refs(
        self: &Arc<Self>,
        upstream: &Upstream,
        repository: &Arc<LocalRepository>,
        selection: Option<&Selection>,
    ) -> Result<Vec<String>, Failure> {
        let (before, format) = self.logged(repository).await?;
        let listed = self.lister.list(upstream, (&repository.git, format), selection).await;
        let remote =
            listed.inspect_err(|failure| selection.iter().for_each(|_| self.report(repository, failure)))?;
        let objects = plan(&before, &remote, selection).into_iter().filter_map(|change| change.new).collect();
        self.downloads.ensure(upstream, &repository.git, objects).await?;

        let mut log = repository.log.lock().await;
        let head = self.primary.heads.head_as_primary(&upstream.name)?;
        self.primary.follower.ensure_loaded(repository, &mut log, head).await?;
        let (changes, mut raced): (Vec<_>, Vec<_>) = plan(&log.refs, &remote, selection)
            .into_iter()
            .partition(|change| before.get(&change.name) == change.old.as_ref());
        raced.retain(|change| !change.name.starts_with(WANTED));
        let logged_head = log.last.as_ref().map(|last| last.update.head.clone()).unwrap_or_default();
        let target = remote.head.unwrap_or_else(|| logged_head.clone());
        if !changes.is_empty() || target != logged_head {
            let refs = changes.iter().map(|change| (change.name.clone(), change.new)).collect_map();
            let git = repository.git.clone();
            let head = target.clone();
            blocking(move || {
                // With the present values as the baseline, none of them is kept as a conflict.
                let baseline = &git.refs(Some(&Vec::from_iter(refs.keys().map(String::as_str))))?;
                git.apply(&DesiredRefs {
                    baseline,
                    refs,
                    head: &head,
                    node: "",
                    stale_lock_age: STALE_LOCK_AGE,
                })
            })
            .await?;
            self.primary.append_changes(repository, &mut log, changes, target).await?;
            self.note_change(upstream, repository);
        }
        Ok(raced.into_iter().map(|change| change.name).collect())
    }

    async fn create(&self, upstream: &Upstream) -> Result<(), RepositoryError> {
        let Primary { registry, heads, .. } = &*self.primary;
        let path = registry.repository_path(&upstream.name);
        let parent = path.parent().unwrap_or(&path);
        std::fs::create_dir_all(parent)?;
        let mut builder = tempfile::Builder::new();
        let staging = builder
            .prefix(STAGING_PREFIX)
            .permissions(PermissionsExt::from_mode(REPLICA_MODE))
            .tempdir_in(parent)?;
        let clone = ["clone", "--quiet", "--mirror", "--template=", "--", &upstream.url, "."];
        run_git(&Git::new(staging.path()), &upstream.source, &clone, "").await?;
        let _adding = registry.begin_addition().await;
        // If another node was faster, the directory is its replica, and the addition below fails.
        if heads.get(&upstream.name).is_err() {
            let _ = tokio::fs::remove_dir_all(&path).await;
            std::fs::rename(staging.path(), &path)?;
        }
        self.primary
            .add_repository(
                &upstream.name,
                upstream.source.settings.zones.clone(),
                Acknowledgement::Local,
                Default::default(),
            )
            .await
    }

    /// Downloads the files of the default branch, so that it can be checked out while the forge is down.
    async fn prefetch_lfs_files(self: Arc<Self>, upstream: Upstream, git: Git) {
        let files = blocking(move || CommitFiles::missing_lfs_files(&git)).await.unwrap_or_default();
        if !files.is_empty()
            && let Err(error) = self.fetch_lfs_files(&upstream, files, Urgency::Prefetch).await
        {
            tracing::warn!(repository = upstream.name.base(), %error, "cannot download Git LFS files");
        }
    }

    async fn fetch_lfs_files(
        &self,
        upstream: &Upstream,
        files: Vec<LfsPointer>,
        urgency: Urgency,
    ) -> Result<Position, RepositoryError> {
        self.primary.heads.head_as_primary(&upstream.name)?;
        let repository = self.primary.registry.get_or_insert(&upstream.name);
        self.lfs.ensure(upstream, &repository.git, files, urgency).await?;
        self.primary.log_lfs_files(&repository).await?;
        position(&repository).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selection_changes_only_its_own_refs() {
        let id = |digit: u8| -> Oid { digit.to_string().repeat(40).parse().expect("an id") };
        let refs = |entries: &[(&str, u8)]| {
            entries.iter().map(|(name, digit)| (format!("refs/{name}"), id(*digit))).collect()
        };
        let local: Refs = refs(&[("heads/a", 1), ("heads/other", 1), ("tags/gone", 1)]);
        let remote = RemoteRefs { refs: refs(&[("heads/a/b", 2)]), head: None };
        let names = ["refs/heads/a/b", "refs/tags/"].map(str::to_owned).into();
        let changes = plan(&local, &remote, Some(&Selection { refs: names, objects: vec![id(2), id(3)] }));
        let mut changes: Vec<_> = changes.into_iter().map(|change| (change.name, change.new)).collect();
        changes.sort();
        let wanted = format!("velo/wanted/{}", id(3));
        let expected =
            [("heads/a", None), ("heads/a/b", Some(id(2))), ("tags/gone", None), (&wanted, Some(id(3)))];
        assert_eq!(changes, expected.map(|(name, new)| (format!("refs/{name}"), new)));
    }
}
