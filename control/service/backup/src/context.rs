//! The services that the backup uses on a node with a writable origin.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use velo_core::Core;
use velo_core::transfers::origin::Origin;
use velo_object::{Failure, FailureCode};
use velo_peers::refs::RefName;
use velo_peers::retention::NamePattern;
use velo_repositories::Repositories;

use crate::entry::Entry;
use crate::locks::Locks;
use crate::manifest::{Manifest, settings_key};
use crate::record::Settings;

/// The number of objects or entries that one operation handles at a time.
const CONCURRENT_ITEMS: usize = 16;

/// Runs `work` for several items at a time, and returns the results in order. It stops at the first failure.
pub(crate) fn for_all<'a, I: Send + 'a, T: Send + 'a, F: Future<Output = Result<T, Failure>> + Send + 'a>(
    items: Vec<I>,
    work: impl Fn(I) -> F + Send + 'a,
) -> BoxFuture<'a, Result<Vec<T>, Failure>> {
    use futures_util::TryFutureExt as _;
    let results = stream::iter(items.into_iter().enumerate())
        .map(move |(index, item)| work(item).map_ok(move |result| (index, result)));
    Box::pin(
        results
            .buffer_unordered(CONCURRENT_ITEMS)
            .try_collect::<std::collections::BTreeMap<_, _>>()
            .map_ok(|results| results.into_values().collect()),
    )
}

pub(crate) struct Context {
    pub(crate) core: Core,
    pub(crate) repositories: Arc<Repositories>,
    pub(crate) origin: Arc<Origin>,
    pub(crate) manifest: Manifest,
    pub(crate) locks: Locks,
    /// The id of this cluster.
    pub(crate) cluster: String,
    /// Keeps the writes of the settings in order.
    settings_lock: tokio::sync::Mutex<()>,
}

impl Context {
    pub(crate) fn new(core: &Core, repositories: Arc<Repositories>) -> Option<Self> {
        let origin = core.transfers.origin.clone().filter(|origin| origin.storage.is_writable())?;
        let manifest = Manifest(Arc::clone(&origin.storage));
        Some(Self {
            core: core.clone(),
            repositories,
            origin,
            locks: Locks::new(manifest.clone()),
            manifest,
            cluster: hex::encode(core.cluster.id),
            settings_lock: ().into(),
        })
    }

    pub(crate) async fn own_entries(&self, name: &RefName) -> Result<Vec<Entry>, Failure> {
        self.manifest.entries(&self.cluster, Some(&NamePattern::exactly(name))).await
    }

    pub(crate) fn settings(&self) -> Settings {
        let policies = self
            .core
            .backup
            .policies
            .lock()
            .iter()
            .map(|(names, policy, ..)| (names.clone(), *policy))
            .collect();
        let rules = self
            .core
            .retention
            .history
            .rules
            .lock()
            .iter()
            .map(|(names, rule, ..)| (names.clone(), *rule))
            .collect();
        let limits = self.core.access.prefixes.limits.lock();
        let prefixes = limits.iter().map(|(prefix, limits, _)| (prefix.clone(), *limits)).collect();
        drop(limits);
        let replicated = self.core.rollouts.policies.list().into_iter().map(|policy| policy.names).collect();
        Settings { policies, rules, prefixes, replicated }
    }

    /// Adds the saved settings that the cluster has neither set nor removed, because it may have gone back.
    fn merged_settings(&self, saved: Option<&Settings>) -> Settings {
        let mut settings = self.settings();
        let Settings { mut policies, mut rules, mut prefixes, .. } = saved.cloned().unwrap_or_default();
        policies.retain(|names, _| self.core.backup.policies.lock().version(names).is_none());
        rules.retain(|names, _| self.core.retention.history.rules.lock().version(names).is_none());
        prefixes.retain(|prefix, _| self.core.access.prefixes.limits.lock().version(prefix).is_none());
        settings.policies.extend(policies);
        settings.rules.extend(rules);
        settings.prefixes.extend(prefixes);
        settings
    }

    /// Returns a number that changes with the settings that start no pass of the names.
    pub(crate) fn setting_changes(&self) -> u64 {
        let limits = self.core.access.prefixes.limits.lock().change_count();
        limits + self.core.rollouts.policies.change_count()
    }

    /// Fails unless this node can list and write the backup.
    pub(crate) async fn check_access(&self) -> Result<(), Failure> {
        let key = settings_key(&self.cluster)?;
        if self.origin.storage.list(&key).await?.is_empty() {
            self.manifest.write(&key, &self.settings()).await?;
        }
        Ok(())
    }

    /// Writes the settings unless the origin has them. A bucket that lets nothing be overwritten still takes the versions.
    pub(crate) async fn save_settings(&self) {
        let save = async {
            self.core.transfers.folder.confirm().await?;
            let key = settings_key(&self.cluster)?;
            let saved: Option<Settings> = match self.manifest.read(&key).await {
                Err(Failure { code: FailureCode::Mismatch, .. }) => None,
                saved => saved?,
            };
            if saved != Some(self.merged_settings(saved.as_ref())) {
                let _writing = self.settings_lock.lock().await;
                self.manifest.write(&key, &self.merged_settings(saved.as_ref())).await?;
            }
            Ok::<_, Failure>(())
        };
        if let Err(error) = save.await {
            tracing::warn!(%error, "cannot back up the rules and policies");
        }
    }
}
