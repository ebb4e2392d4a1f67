//! Carries out purges on this node.
//!
//! The node stores what is left of each purge, and considers only that afterwards. Files that other content needs are left
//! over, and are erased when it has gone. A purge begins again if one of its roots reappears, because it may have been
//! fetched from a member that had not erased it yet. A root stays if it was pinned, named or given a policy after the purge.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_pacing::Backoff;
use velo_peers::messages::MAX_IDS;
use velo_peers::retention::{Outcome, Purge, PurgePart, Reason};
use velo_peers::versions::{published, target_prefix};
use velo_runtime::now_ms;
use velo_socket::{JobStatus, Request};

use super::history::History;
use super::inventory::{Inventory, Item, Standing};
use super::locator::{Locator, as_blob};
use crate::table::ReplicatedTable;
use crate::transfers::cache::Cache;
use crate::velod::{Velod, VelodError};

/// The table of the metadata database: the [`Progress`] of each purge, by its number.
const TABLE: &str = "purged";
/// The table with the members that have confirmed each purge to this node.
pub(super) const CONFIRMATIONS: &str = "purge-confirmations";
/// The first and the longest pause before a purge with an obstacle is tried again.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(8)];
/// Interval at which the store is searched for roots that have reappeared.
const WATCH_INTERVAL: Duration = Duration::from_secs(3);
/// Interval at which the files that stayed for other content are checked.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// The pause after a pass is at least this multiple of its duration.
const PAUSE_FACTOR: u32 = 4;
/// Time in which the uploads of a removed name are released. A file that is pinned for longer belongs to another name.
const UPLOAD_RELEASE_MS: u64 = 45_000;
/// Maximum number of names and paths in an outcome.
const MAX_LISTED: usize = 10;

/// The remainder of a purge on this node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Progress {
    cutoff_ms: u64,
    started_ms: u64,
    roots: Vec<ObjectId>,
    /// The roots that were in the store after the last pass. `None` before the first.
    present: Option<BTreeSet<BlobId>>,
    files: BTreeSet<BlobId>,
    /// The files that still have to be deleted from the datacentre cache.
    cached: Vec<BlobId>,
    outcome: Outcome,
}

/// The local content, divided into the purged and the rest.
struct Survey {
    inventory: Inventory,
    /// The last time at which each root of a purge was pinned by a user, or given a name or a policy.
    put_ms: HashMap<ObjectId, u64>,
}

impl Survey {
    fn is_put_again(&self, root: &ObjectId, progress: &Progress) -> bool {
        self.put_ms.get(root).is_some_and(|ms| *ms > progress.cutoff_ms)
    }

    /// Returns the files that content other than `purged` needs, each with the user that is closest to a name.
    fn needed_files(&self, purged: &HashSet<ObjectId>) -> HashMap<BlobId, &Item> {
        let is_version =
            |item: &Item| item.label.as_ref().is_some_and(|label| label.standing <= Standing::Old);
        let others = self.inventory.items.iter().filter(|item| {
            !purged.contains(&item.id)
                && (item.reason <= Reason::Named || item.is_complete && is_version(item))
        });
        let mut others = Vec::from_iter(others);
        others.sort_by_key(|item| {
            Reverse(item.label.as_ref().map_or(Standing::Removed, |label| label.standing))
        });
        others.into_iter().flat_map(|item| item.files.iter().map(move |file| (*file, item))).collect()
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
        let mut progress = self.begin(purge).await;
        let roots = progress.roots.iter().copied().collect();
        let survey = self.survey(&roots).await?;
        self.erasable(&mut progress, &survey, &survey.needed_files(&roots)).await?;
        progress.outcome.pinned_ms = survey.put_ms.values().copied().max().unwrap_or_default();
        Ok(Outcome { obstacle: None, ..progress.outcome })
    }

    /// Returns the start of a purge. This node may know versions and files that its writer could not find out.
    async fn begin(&self, mut purge: Purge) -> Progress {
        if let Some((name, last_version)) = &purge.versions {
            // After a failure, the versions that have just left the record are missed.
            let _ = self.history.update().await;
            let versions =
                self.history.local(name).into_iter().filter(|value| value.version <= *last_version);
            let mut ids: BTreeSet<ObjectId> = versions.filter_map(|value| value.id).collect();
            purge.roots.iter().for_each(|root| _ = ids.remove(root));
            self.history.keepers(&ids, Some(name)).iter().for_each(|(_, id)| _ = ids.remove(id));
            for id in ids {
                let (refs, prefix) = (self.history.refs.lock(), target_prefix(id.blob));
                purge.roots.extend(published(&refs, &prefix).map(|link| as_blob(link.delta)).chain([id]));
            }
        }
        let mut files: BTreeSet<BlobId> =
            purge.roots.iter().map(|root| root.blob).chain(purge.files).collect();
        for root in purge.roots.iter().filter(|root| root.kind == ObjectKind::Tree) {
            files.extend(self.locator.local_parts(root.blob).await.unwrap_or_default().files);
        }
        Progress {
            cutoff_ms: purge.cutoff_ms,
            started_ms: now_ms(),
            roots: purge.roots,
            present: None,
            cached: if self.cache.is_some() { files.iter().copied().collect() } else { Vec::new() },
            files,
            outcome: Outcome { obstacle: Some("it is erasing the files".to_owned()), ..Outcome::default() },
        }
    }

    async fn survey(&self, roots: &HashSet<ObjectId>) -> Result<Survey, VelodError> {
        let inventory = Inventory::take(&self.history, &HashSet::new()).await?;
        let pins = self.velod.roots().await?.into_iter().filter(|root| root.by_user || root.by_watch);
        let pins = pins.filter_map(|root| Some((root.id, root.since_ms?)));
        let values = self.history.names().into_iter().flat_map(|name| self.history.local(&name));
        let mut put_ms = HashMap::<ObjectId, u64>::new();
        let policies = Vec::from_iter(
            self.locator.replication.policies.lock().iter().map(|(id, _, set_ms)| (*id, set_ms)),
        );
        for (id, ms) in
            pins.chain(policies).chain(values.filter_map(|value| Some((value.id?, value.written_ms))))
        {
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
        survey: &Survey,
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
        let stored = erasable.iter().filter(|blob| survey.inventory.files.contains_key(blob));
        outcome.bytes = outcome.bytes.max(survey.inventory.bytes_of(stored));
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
        let (mut backoff, mut next_pass) = (Backoff::new(RETRY_DELAYS[0], RETRY_DELAYS[1]), Instant::now());
        loop {
            let started = Instant::now();
            let result = async {
                if self.begin_due().await? || started >= next_pass {
                    let delay = if self.pass().await? { backoff.next_delay() } else { RECHECK_INTERVAL };
                    next_pass = Instant::now() + delay;
                }
                Ok::<(), VelodError>(())
            };
            if let Err(error) = result.await {
                tracing::debug!(%error, "cannot purge content; retrying");
                next_pass = Instant::now() + RETRY_DELAYS[1];
            }
            let delay = next_pass.saturating_duration_since(Instant::now()).min(WATCH_INTERVAL);
            tokio::select! {
                () = tokio::time::sleep(delay.max(started.elapsed() * PAUSE_FACTOR)) => {}
                () = self.table.changed() => backoff.reset(),
            }
        }
    }

    /// Begins the new purges and those with a root that has reappeared, and returns whether there are any. Forgets the
    /// expired ones.
    async fn begin_due(&self) -> Result<bool, VelodError> {
        let numbers: BTreeSet<u64> = self.table.lock().iter().map(|(key, ..)| key.number).collect();
        let known: BTreeSet<u64> = self.progress.lock().keys().copied().collect();
        for expired in &known - &numbers {
            self.velod.metadata_put(CONFIRMATIONS, &expired.to_be_bytes(), None).await?;
            self.save(expired, None).await?;
        }
        let mut absent = Vec::new();
        for (number, progress) in self.progress.lock().iter() {
            let is_absent = |root: &&ObjectId| {
                progress.present.as_ref().is_some_and(|present| !present.contains(&root.blob))
            };
            absent.extend(progress.roots.iter().filter(is_absent).map(|root| (*number, root.blob)));
        }
        let present = self.present(absent.iter().map(|(_, blob)| *blob).collect()).await?;
        let mut due = &numbers - &known;
        due.extend(absent.iter().filter(|(_, blob)| present.contains(blob)).map(|(number, _)| number));
        let purges = Purge::assemble(&self.table.lock(), |number| due.contains(&number));
        let has_begun = !purges.is_empty();
        for (number, purge) in purges {
            tracing::info!(number, subject = purge.subject, "purging content");
            let mut progress = self.begin(purge).await;
            if let Some(earlier) = self.progress.lock().get(&number) {
                progress.files.extend(&earlier.files);
                (progress.present, progress.outcome) = (earlier.present.clone(), earlier.outcome.clone());
            }
            // The list must outlive the tables, but a full disk must not prevent the purge.
            let _ = self.save(number, Some(progress)).await;
        }
        Ok(has_begun)
    }

    /// Returns the complete blobs among these.
    async fn present(&self, blobs: Vec<BlobId>) -> Result<BTreeSet<BlobId>, VelodError> {
        let mut present = BTreeSet::new();
        for batch in blobs.chunks(MAX_IDS) {
            let stats = batch.iter().zip(self.velod.stat(batch.to_vec()).await?);
            present.extend(
                stats
                    .filter(|(_, stat)| stat.as_ref().is_some_and(|stat| stat.complete))
                    .map(|(blob, _)| blob),
            );
        }
        Ok(present)
    }

    /// Works on all unfinished purges. Returns whether one of them has met an obstacle.
    async fn pass(&self) -> Result<bool, VelodError> {
        let mut purges = self.progress.lock().clone();
        let is_unfinished =
            |progress: &Progress| progress.outcome.obstacle.is_some() || !progress.files.is_empty();
        if !purges.values().any(is_unfinished) {
            return Ok(false);
        }
        let survey =
            self.survey(&purges.values().flat_map(|progress| &progress.roots).copied().collect()).await?;
        let items: HashMap<ObjectId, &Item> =
            survey.inventory.items.iter().map(|item| (item.id, item)).collect();
        let (mut purged, mut named) = (HashSet::new(), HashMap::new());
        for (number, progress) in &mut purges {
            for root in &progress.roots {
                match items.get(root) {
                    item if survey.is_put_again(root, progress) => {
                        let files = item.into_iter().flat_map(|item| &item.files);
                        files.chain([&root.blob]).for_each(|file| _ = progress.files.remove(file));
                    }
                    // The removal of the name may not have arrived yet.
                    Some(item) if item.is_current() => {
                        _ = named.insert(*number, format!("{} still points to it", item.describe()))
                    }
                    _ => _ = purged.insert(*root),
                }
            }
        }
        let (needed, jobs, mut has_obstacle) =
            (survey.needed_files(&purged), self.velod.jobs().await?, false);
        for (number, mut progress) in purges {
            if !self.progress.lock().get(&number).is_some_and(is_unfinished) {
                continue;
            }
            for root in progress.roots.iter().filter(|root| purged.contains(root)) {
                // A later transfer may read content that was put again on another node.
                let is_cancelled = |job: &&JobStatus| {
                    progress.present.is_none() && job.state.is_active() && job.roots.contains(root)
                };
                for job in Vec::from_iter(jobs.iter().filter(is_cancelled).map(|job| job.job)) {
                    let _ = self.velod.cancel(job).await;
                }
                self.velod.unpin_older(*root, progress.cutoff_ms).await?;
            }
            progress.outcome.obstacle =
                named.remove(&number).or(self.erase(&mut progress, &survey, &needed).await?);
            let remaining = progress
                .roots
                .iter()
                .filter(|root| !purged.contains(root) || progress.files.contains(&root.blob));
            progress.present = Some(self.present(remaining.map(|root| root.blob).collect()).await?);
            has_obstacle |= progress.outcome.obstacle.is_some();
            self.save(number, Some(progress)).await?;
        }
        Ok(has_obstacle)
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
            let mut erasable = self.erasable(progress, survey, needed).await?;
            erasable.retain(|blob| erased.insert(*blob));
            if erasable.is_empty() {
                break;
            }
            for batch in erasable.chunks(MAX_IDS) {
                self.velod.delete(Request::Erase(batch.to_vec())).await?;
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
                let file = stored.map_or(*blob, |stored| stored.file);
                if needed.contains_key(&file) {
                    continue;
                }
                match survey.inventory.files.get(&file).and_then(|file| file.root_reason()) {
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
