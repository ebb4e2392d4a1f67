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
use crate::marks::Marks;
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
    pub(crate) marks: Marks,
    /// The id of this cluster.
    pub(crate) cluster: String,
    /// Keeps the writes of the settings in order.
    settings_lock: tokio::sync::Mutex<()>,
    saved_settings: parking_lot::Mutex<Settings>,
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
            marks: Marks::default(),
            manifest,
            cluster: hex::encode(core.cluster.id),
            settings_lock: ().into(),
            saved_settings: Default::default(),
        })
    }

    pub(crate) async fn own_entries(&self, name: &RefName) -> Result<Vec<Entry>, Failure> {
        self.manifest.entries(&self.cluster, Some(&NamePattern::exactly(name))).await
    }

    /// Fails unless this node can list and write the backup.
    pub(crate) async fn check_access(&self) -> Result<(), Failure> {
        let key = settings_key(&self.cluster)?;
        if self.origin.storage.list(&key).await?.is_empty() {
            self.manifest.write(&key, &Settings::of(&self.core)).await?;
        }
        Ok(())
    }

    /// Returns the cluster's settings, with those that only the origin has.
    pub(crate) async fn newest_settings(&self) -> Result<Settings, Failure> {
        let saved = self.read_settings().await?;
        Ok(Settings::of(&self.core).merged(&saved.unwrap_or_default()))
    }

    async fn read_settings(&self) -> Result<Option<Settings>, Failure> {
        let saved: Option<Settings> = match self.manifest.read(&settings_key(&self.cluster)?).await {
            Err(Failure { code: FailureCode::Mismatch, .. }) => None,
            saved => saved?,
        };
        *self.saved_settings.lock() = saved.clone().unwrap_or_default();
        Ok(saved)
    }

    /// Names the settings that were newer in the origin when it was last read.
    pub(crate) fn lost_settings(&self) -> Vec<String> {
        Settings::of(&self.core).lost(&self.saved_settings.lock())
    }

    /// Writes the settings unless the origin has them.
    pub(crate) async fn save_settings(&self) -> Result<(), Failure> {
        self.core.transfers.folder.confirm().await?;
        let saved = self.read_settings().await?;
        let merged = || Settings::of(&self.core).merged(&saved.clone().unwrap_or_default());
        if saved != Some(merged()) {
            let _writing = self.settings_lock.lock().await;
            self.manifest.write(&settings_key(&self.cluster)?, &merged()).await?;
        }
        Ok(())
    }

    /// Like [`Self::save_settings`], but only logs a failure. A bucket that lets nothing be overwritten still takes versions.
    pub(crate) async fn try_to_save_settings(&self) -> bool {
        let saved = self.save_settings().await;
        saved.inspect_err(|error| tracing::warn!(%error, "cannot back up the rules and policies")).is_ok()
    }
}
