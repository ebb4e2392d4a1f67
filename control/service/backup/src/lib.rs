//! The backup of names and their versions in the origin. docs/reference/backup-format.md describes its objects.
//!
//! | part | task |
//! |---|---|
//! | `entry`, `record`, `manifest` | the keys and the documents of the manifest |
//! | `locks` | keeps a deletion apart from writers that rely on the same objects |
//! | `context`, `objects` | the services below; the objects of a version |
//! | `packs` | stores the small files of uploads once |
//! | `versions` | decides which versions belong into the backup, and which are released |
//! | `marks` | finds the versions that were wrongly taken for another history |
//! | `save`, `tasks`, `scheduler` | back one name up; on the right node; for all names with a policy |
//! | `status`, `restore`, `settings`, `verify`, `prune` | the commands |
//!
//! **Invariant:** a version is marked as saved only after the origin has confirmed each of its objects, and those are
//! deleted only after it was marked as released. Only a recorded rule, removal or purge releases it, or `forget`. No mark
//! is taken back, so nodes and clusters need no coordination.
#![forbid(unsafe_code)]

mod context;
mod entry;
mod locks;
mod manifest;
mod marks;
mod objects;
mod packs;
mod prune;
mod record;
mod restore;
mod save;
mod scheduler;
mod settings;
mod status;
mod tasks;
mod verify;
mod versions;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use velo_api::{BackupCheck, BackupCluster, BackupView, OriginRemoval, RestoredName};
use velo_core::Core;
use velo_core::backup::BackupService;
use velo_core::loops::Loops;
use velo_object::{Failure, ObjectId};
use velo_peers::backup::{Attempt, BackupPolicy};
use velo_peers::refs::{RefName, Value};
use velo_peers::retention::NamePattern;
use velo_repositories::Repositories;
use velo_runtime::boxed;

use self::context::Context;
use self::tasks::Tasks;

/// Time for which the lookup of an old version waits for the origin.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// The same for a search in all names.
const LISTING_TIMEOUT: Duration = Duration::from_secs(10);

/// The backup service of a node.
pub struct Backups(Arc<Tasks>);

impl Backups {
    /// Creates the service, and attaches it to the core.
    pub fn new(core: &Core, repositories: Arc<Repositories>) -> Arc<Self> {
        let this = Arc::new(Self(Tasks::new(core.clone(), Context::new(core, repositories))));
        core.backup.attach(Arc::<Self>::downgrade(&this));
        this
    }

    /// Backs up the names with a policy for as long as the node runs.
    pub fn start_loops(&self, loops: &Loops) {
        loops.start("backup", &(Arc::clone(&self.0), loops.clone()), |(tasks, loops)| async move {
            loops.caught_up().await;
            scheduler::run(tasks).await;
        });
    }

    /// Describes a missing origin, and the names whose backup is late or ahead of the cluster.
    pub fn problems(&self) -> Vec<String> {
        self.0.problems()
    }

    /// Sets or removes a policy. Setting one fails if this node cannot write to the origin.
    #[boxed]
    pub async fn set_policy(&self, names: NamePattern, policy: Option<BackupPolicy>) -> Result<(), Failure> {
        if policy.is_some() {
            self.0.confirmed_context().await?.check_access().await?;
        }
        self.0.core.backup.policies.set(names, policy).await?;
        if let Ok(context) = self.0.context() {
            let _ = tokio::time::timeout(LOOKUP_TIMEOUT, context.try_to_save_settings()).await;
        }
        Ok(())
    }

    /// Has the responsible node back a name up to this version, and waits for a moment.
    #[boxed]
    pub async fn request(&self, name: &RefName, version: u64) -> Attempt {
        self.0.request(name, version).await
    }

    /// Like [`Self::request`], on this node.
    #[boxed]
    pub async fn handle_save(&self, name: &RefName, version: u64, may_pass_on: bool) -> Attempt {
        self.0.save(name, version, may_pass_on).await
    }

    /// Returns this node's work on a name.
    pub fn attempt(&self, name: &RefName) -> Attempt {
        self.0.attempt(name)
    }

    /// Releases the saved versions of a name that was removed, even if it has no policy.
    pub fn handle_removal(&self, name: &RefName) {
        if self.0.context().is_ok() && BackupPolicy::can_cover(name) {
            self.0.start(name, false, None);
        }
    }

    /// Compares the names with their backup, or lists the backup of another cluster.
    #[boxed]
    pub async fn status(
        &self,
        cluster: Option<&str>,
        names: Option<&NamePattern>,
    ) -> Result<BackupView, Failure> {
        status::view(&self.0, cluster, names).await
    }

    /// Lists the clusters that have a backup.
    #[boxed]
    pub async fn clusters(&self) -> Result<Vec<BackupCluster>, Failure> {
        status::clusters(self.0.confirmed_context().await?).await
    }

    /// Releases all versions of another cluster.
    #[boxed]
    pub async fn forget(&self, cluster: &str) -> Result<(), Failure> {
        versions::release_cluster(self.0.confirmed_context().await?, cluster).await
    }

    /// Restores names from the backup of a cluster.
    #[boxed]
    pub async fn restore(
        &self,
        cluster: &str,
        names: Vec<RefName>,
        dry_run: bool,
    ) -> Result<Vec<RestoredName>, Failure> {
        restore::names(self.0.confirmed_context().await?, cluster, names, dry_run).await
    }

    /// Checks the saved versions of a name, and repairs them. `is_quick` compares only sizes.
    #[boxed]
    pub async fn verify(
        &self,
        name: &RefName,
        is_quick: bool,
        dry_run: bool,
    ) -> Result<BackupCheck, Failure> {
        let check = verify::name(self.0.confirmed_context().await?, name, is_quick, dry_run).await?;
        if !dry_run && !check.damaged.is_empty() && self.0.core.backup.policy(name).is_some() {
            // The responsible node raises the alert.
            self.0.request(name, 0).await;
        }
        Ok(check)
    }

    /// Deletes the objects that only those versions need which were released at least `min_age_ms` ago.
    #[boxed]
    pub async fn prune(&self, min_age_ms: u64, dry_run: bool) -> Result<OriginRemoval, Failure> {
        let removal = prune::released(self.0.confirmed_context().await?, min_age_ms, dry_run).await?;
        if !dry_run {
            self.0.core.retention.leftovers.after_deletion().await;
        }
        Ok(removal)
    }

    /// Like [`BackupService::content_of`], but waits for the origin, and fails if that cannot be listed.
    #[boxed]
    pub async fn list_content(&self, name: &RefName) -> Result<Vec<ObjectId>, Failure> {
        let entries = self.0.confirmed_context().await?.own_entries(name).await?;
        Ok(entries.iter().map(|entry| entry.id).collect())
    }

    /// Saves the images that build on this content without it, so that a purge can erase it.
    #[boxed]
    pub async fn detach(&self, ids: &BTreeSet<ObjectId>) -> Result<(), Failure> {
        prune::detach(self.0.confirmed_context().await?, ids).await
    }

    /// Deletes the objects of purged content that nothing else needs. `name` is purged with all its versions.
    #[boxed]
    pub async fn erase(
        &self,
        name: Option<&RefName>,
        ids: &BTreeSet<ObjectId>,
        dry_run: bool,
    ) -> Result<OriginRemoval, Failure> {
        prune::purged(self.0.confirmed_context().await?, name, ids, dry_run).await
    }
}

#[async_trait]
impl BackupService for Backups {
    async fn wait(&self, name: &RefName) -> Result<(), Failure> {
        let Some(current) = versions::current(&self.0.core, name) else { return Ok(()) };
        loop {
            match self.0.request(name, current.version).await {
                Attempt { saved_version, .. } if saved_version >= Some(current.version) => return Ok(()),
                Attempt { failure: Some(failure), .. } => return Err(failure),
                Attempt { .. } => {}
            }
        }
    }

    async fn versions_with(&self, id: ObjectId) -> Vec<(RefName, Value)> {
        let Ok(context) = self.0.context() else { return Vec::new() };
        let entries =
            tokio::time::timeout(LISTING_TIMEOUT, context.manifest.entries(&context.cluster, None)).await;
        let mut entries = entries.ok().and_then(Result::ok).unwrap_or_default();
        entries.retain(|entry| entry.id == id && (entry.is_in_history() || entry.was_in_history()));
        entries.iter().map(|entry| (entry.name.clone(), entry.value())).collect()
    }

    async fn content_of(&self, name: &RefName) -> Option<Vec<ObjectId>> {
        if self.0.context().is_err() {
            return Some(Vec::new());
        }
        tokio::time::timeout(LOOKUP_TIMEOUT, self.list_content(name)).await.ok()?.ok()
    }

    async fn saved_versions(&self, name: &RefName, with_released: bool) -> Option<Vec<Value>> {
        let entries = look_up(&self.0, name).await?;
        let released = entries.iter().filter(|entry| with_released && entry.was_in_history());
        Some(entry::saved(&entries).into_iter().chain(released).map(|entry| entry.value()).collect())
    }
}

/// Returns this cluster's entries of a name, or `None` if the origin does not respond soon.
async fn look_up(tasks: &Tasks, name: &RefName) -> Option<Vec<entry::Entry>> {
    let context = tasks.context().ok()?;
    tokio::time::timeout(LOOKUP_TIMEOUT, context.own_entries(name)).await.ok()?.ok()
}
