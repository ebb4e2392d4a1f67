//! Carries out purges on this node.
//!
//! The node stores what is left of each purge, and considers only that afterwards. So it erases content once, and does not
//! touch a copy that arrives later. Files that other content needs are left over, and are erased when it has gone.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_pacing::Backoff;
use velo_proto::messages::MAX_IDS;
use velo_proto::retention::{Outcome, Purge, PurgePart, Reason};
use velo_runtime::now_ms;
use velo_socket::Request;

use super::history::History;
use super::inventory::{Inventory, Item, Standing};
use super::locator::Locator;
use crate::table::ReplicatedTable;
use crate::transfers::cache::Cache;
use crate::velod::{Velod, VelodError};

/// The table of the metadata database: the [`Progress`] of each purge, by its number.
const TABLE: &str = "purged";
/// The first and the longest pause before a purge with an obstacle is tried again.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(8)];
/// Interval at which the files that stayed for other content are checked.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// The pause after a pass is at least this multiple of its duration.
const PAUSE_FACTOR: u32 = 4;
/// Time in which the uploads of a removed name are released. A file that is pinned for longer belongs to another name.
const UPLOAD_RELEASE_MS: u64 = 45_000;
/// Maximum number of names and paths in an outcome.
const MAX_LISTED: usize = 10;

/// What is left of a purge on this node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Progress {
    cutoff_ms: u64,
    started_ms: u64,
    /// The roots that still have to be unpinned.
    roots: Vec<ObjectId>,
    files: BTreeSet<BlobId>,
    /// The files that still have to be deleted from the datacentre cache.
    cached: Vec<BlobId>,
    outcome: Outcome,
}

/// The local content, divided into the purged and the rest.
struct Survey {
    inventory: Inventory,
    /// The last time at which each root of a purge was pinned by a user, or given a name.
    put_ms: HashMap<ObjectId, u64>,
}

impl Survey {
    fn is_put_again(&self, root: &ObjectId, progress: &Progress) -> bool {
        self.put_ms.get(root).is_some_and(|ms| *ms > progress.cutoff_ms)
    }

    /// Returns the files that content other than `purged` needs, each with one of its users.
    fn needed_files(&self, purged: &HashSet<ObjectId>) -> HashMap<BlobId, &Item> {
        let is_version =
            |item: &Item| item.label.as_ref().is_some_and(|label| label.standing <= Standing::Old);
        let others = self.inventory.items.iter().filter(|item| {
            !purged.contains(&item.id)
                && (item.reason <= Reason::Named || item.is_complete && is_version(item))
        });
        others.flat_map(|item| item.files.iter().map(move |file| (*file, item))).collect()
    }
}

/// Erases content from this node and its datacentre cache.
pub(super) struct Eraser {
    velod: Velod,
    history: Arc<History>,
    locator: Arc<Locator>,
    cache: Option<Arc<Cache>>,
    table: ReplicatedTable<PurgePart>,
    progress: Mutex<BTreeMap<u64, Progress>>,
}

impl Eraser {
    pub(super) async fn open(
        history: Arc<History>,
        locator: Arc<Locator>,
        cache: Option<Arc<Cache>>,
        table: ReplicatedTable<PurgePart>,
    ) -> Result<Self, VelodError> {
        let (velod, mut progress) = (history.velod.clone(), BTreeMap::new());
        // A value can have megabytes, so they are not read in pages.
        let numbers: BTreeSet<u64> = table.lock().iter().map(|(key, ..)| key.number).collect();
        for number in numbers {
            let value = velod.metadata_get(TABLE, &number.to_be_bytes()).await?;
            progress.extend(value.and_then(|value| Some((number, postcard::from_bytes(&value).ok()?))));
        }
        Ok(Self { velod, history, locator, cache, table, progress: Mutex::new(progress) })
    }

    pub(super) fn outcomes(&self, numbers: &[u64]) -> Vec<Option<Outcome>> {
        let progress = self.progress.lock();
        numbers.iter().map(|number| progress.get(number).map(|progress| progress.outcome.clone())).collect()
    }

    /// Returns what a purge would do.
    pub(super) async fn preview(&self, purge: Purge) -> Result<Outcome, VelodError> {
        let (roots, mut progress) = (purge.roots.iter().copied().collect(), self.begin(purge).await);
        let survey = self.survey(&roots).await?;
        let needed = survey.needed_files(&roots);
        let erasable = self.erasable(&mut progress, &needed).await?;
        let stored = erasable.iter().filter(|blob| survey.inventory.files.contains_key(blob));
        progress.outcome.bytes = survey.inventory.bytes_of(stored);
        progress.outcome.pinned_ms = survey.put_ms.values().copied().max().unwrap_or_default();
        Ok(progress.outcome)
    }

    /// Returns the start of a purge. The local tables may list files that its writer could not find out.
    async fn begin(&self, purge: Purge) -> Progress {
        let mut files: BTreeSet<BlobId> =
            purge.roots.iter().map(|root| root.blob).chain(purge.files).collect();
        for root in purge.roots.iter().filter(|root| root.kind == ObjectKind::Tree) {
            files.extend(self.locator.local_parts(root.blob).await.unwrap_or_default().files);
        }
        let cached = if self.cache.is_some() { files.iter().copied().collect() } else { Vec::new() };
        Progress {
            cutoff_ms: purge.cutoff_ms,
            started_ms: now_ms(),
            roots: purge.roots,
            files,
            cached,
            outcome: Outcome::default(),
        }
    }

    async fn survey(&self, roots: &HashSet<ObjectId>) -> Result<Survey, VelodError> {
        let inventory = Inventory::take(&self.history, &HashSet::new()).await?;
        let pins = self.velod.roots().await?.into_iter().filter(|root| root.by_user || root.by_watch);
        let pins = pins.filter_map(|root| Some((root.id, root.since_ms?)));
        let values = self.history.names().into_iter().flat_map(|name| self.history.local(&name));
        let mut put_ms = HashMap::<ObjectId, u64>::new();
        for (id, ms) in pins.chain(values.filter_map(|value| Some((value.id?, value.written_ms)))) {
            if roots.contains(&id) {
                put_ms.entry(id).and_modify(|newest| *newest = ms.max(*newest)).or_insert(ms);
            }
        }
        Ok(Survey { inventory, put_ms })
    }

    /// Returns the files of a purge that can go, with the packs that contain them. Notes the others in its outcome.
    async fn erasable(
        &self,
        progress: &mut Progress,
        needed: &HashMap<BlobId, &Item>,
    ) -> Result<Vec<BlobId>, VelodError> {
        let files = Vec::from_iter(progress.files.iter().copied());
        let (mut erasable, mut kept_for, outcome) = (BTreeSet::new(), BTreeSet::new(), &mut progress.outcome);
        outcome.kept_files = 0;
        for (blob, stored) in files.iter().zip(self.velod.locate(&files).await?) {
            let file = stored.map_or(*blob, |stored| stored.file);
            if let Some(item) = needed.get(&file) {
                outcome.kept_files += 1;
                kept_for.insert(item.describe());
            } else {
                erasable.extend([*blob, file]);
            }
        }
        outcome.kept_for = kept_for.into_iter().take(MAX_LISTED).collect();
        let erasable = Vec::from_iter(erasable);
        for batch in erasable.chunks(MAX_IDS) {
            for location in self.velod.locations(batch.to_vec()).await? {
                if outcome.user_files.len() < MAX_LISTED && !outcome.user_files.contains(&location.path) {
                    outcome.user_files.push(location.path);
                }
            }
        }
        Ok(erasable)
    }

    /// Carries out each purge when it arrives, and until nothing of it is left. Never returns.
    pub(super) async fn erase_loop(&self) {
        let mut backoff = Backoff::new(RETRY_DELAYS[0], RETRY_DELAYS[1]);
        loop {
            let started = Instant::now();
            let result = self
                .pass()
                .await
                .inspect_err(|error| tracing::warn!(%error, "cannot purge content; retrying"));
            let delay = match result {
                Ok(false) => RECHECK_INTERVAL,
                _ => backoff.next_delay().max(started.elapsed() * PAUSE_FACTOR),
            };
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = self.table.changed() => backoff.reset(),
            }
        }
    }

    /// Works on all unfinished purges. Returns whether one of them has met an obstacle.
    async fn pass(&self) -> Result<bool, VelodError> {
        let mut pending = self.pending().await?;
        if pending.is_empty() {
            return Ok(false);
        }
        let survey =
            self.survey(&pending.values().flat_map(|progress| &progress.roots).copied().collect()).await?;
        let items: HashMap<ObjectId, &Item> =
            survey.inventory.items.iter().map(|item| (item.id, item)).collect();
        // The removal of the name may not have arrived yet.
        let current_item = |root: &ObjectId| items.get(root).filter(|item| item.is_current());
        let mut purged = HashSet::new();
        for progress in pending.values_mut() {
            for root in std::mem::take(&mut progress.roots) {
                if survey.is_put_again(&root, progress) {
                    let files = items.get(&root).into_iter().flat_map(|item| &item.files);
                    files.chain([&root.blob]).for_each(|file| _ = progress.files.remove(file));
                } else {
                    purged.extend(current_item(&root).is_none().then_some(root));
                    progress.roots.push(root);
                }
            }
        }
        for job in self.velod.jobs().await? {
            if job.state.is_active() && job.roots.iter().any(|root| purged.contains(root)) {
                let _ = self.velod.cancel(job.job).await;
            }
        }
        let (needed, mut has_obstacle) = (survey.needed_files(&purged), false);
        for (number, mut progress) in pending {
            for root in progress.roots.iter().filter(|root| purged.contains(root)) {
                self.velod.unpin_older(*root, progress.cutoff_ms).await?;
            }
            progress.roots.retain(|root| !purged.contains(root));
            let named = progress.roots.first().and_then(current_item);
            let named = named.map(|item| format!("{} still points to it", item.describe()));
            progress.outcome.obstacle = named.or(self.erase(&mut progress, &survey, &needed).await?);
            has_obstacle |= progress.outcome.obstacle.is_some();
            self.save(number, Some(progress)).await?;
        }
        Ok(has_obstacle)
    }

    /// Returns the new purges and the unfinished ones, and forgets those that have expired.
    async fn pending(&self) -> Result<BTreeMap<u64, Progress>, VelodError> {
        let numbers: BTreeSet<u64> = self.table.lock().iter().map(|(key, ..)| key.number).collect();
        let known: BTreeSet<u64> = self.progress.lock().keys().copied().collect();
        for expired in &known - &numbers {
            self.save(expired, None).await?;
        }
        let new = Purge::assemble(&self.table.lock(), |number| !known.contains(&number));
        for (number, purge) in new {
            tracing::info!(number, subject = purge.subject, "purging content");
            let mut progress = self.begin(purge).await;
            progress.outcome.obstacle = Some("it is erasing the files".to_owned());
            // The list must outlive the tables, but a full disk must not prevent the purge.
            let _ = self.save(number, Some(progress)).await;
        }
        let all = self.progress.lock();
        let unfinished = all
            .iter()
            .filter(|(_, progress)| progress.outcome.obstacle.is_some() || !progress.files.is_empty());
        Ok(unfinished.map(|(number, progress)| (*number, progress.clone())).collect())
    }

    /// Erases what it can, and returns the obstacle if there is one.
    async fn erase(
        &self,
        progress: &mut Progress,
        survey: &Survey,
        needed: &HashMap<BlobId, &Item>,
    ) -> Result<Option<String>, VelodError> {
        let mut erased = HashSet::new();
        // A small file may be in several packs, of which only the first is found.
        loop {
            let mut erasable = self.erasable(progress, needed).await?;
            erasable.retain(|blob| erased.insert(*blob));
            if erasable.is_empty() {
                break;
            }
            for batch in erasable.chunks(MAX_IDS) {
                progress.outcome.bytes += self.velod.delete(Request::Erase(batch.to_vec())).await?.bytes;
            }
        }
        let mut obstacle = None;
        for batch in Vec::from_iter(std::mem::take(&mut progress.files)).chunks(MAX_IDS) {
            let stats = self.velod.stat(batch.to_vec()).await?;
            for ((blob, stat), stored) in batch.iter().zip(stats).zip(self.velod.locate(batch).await?) {
                progress.files.extend(stat.is_some().then_some(*blob));
                if stat.is_none() || !erased.contains(blob) {
                    continue;
                }
                let file = survey.inventory.files.get(&stored.map_or(*blob, |stored| stored.file));
                if needed.contains_key(&stored.map_or(*blob, |stored| stored.file)) {
                    continue;
                }
                match file.and_then(|file| file.root_reason()) {
                    Some(Reason::Policy) => obstacle = Some("a policy has not released it yet"),
                    Some(Reason::Upload) if now_ms() < progress.started_ms + UPLOAD_RELEASE_MS => {
                        obstacle = Some("its uploads have not been released yet");
                    }
                    Some(Reason::Upload) => {
                        progress.outcome.kept_files += 1;
                        progress.outcome.kept_for.push("uploads".to_owned());
                        progress.outcome.kept_for.dedup();
                    }
                    _ => obstacle = Some("a mount or a transfer uses it"),
                }
            }
        }
        progress.cached.retain(|blob| !needed.contains_key(blob));
        match &self.cache {
            Some(cache) if !cache.delete(&progress.cached).await => {
                obstacle = Some("its datacentre cache does not accept deletions")
            }
            _ => progress.cached.clear(),
        }
        Ok(obstacle.map(str::to_owned))
    }

    async fn save(&self, number: u64, progress: Option<Progress>) -> Result<(), VelodError> {
        let value = progress.as_ref().map(|progress| postcard::to_stdvec(progress).expect("plain data"));
        match progress {
            Some(progress) => self.progress.lock().insert(number, progress),
            None => self.progress.lock().remove(&number),
        };
        self.velod.metadata_put(TABLE, &number.to_be_bytes(), value).await
    }
}
