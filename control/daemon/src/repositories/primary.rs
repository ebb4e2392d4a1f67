//! The primary of a repository: writes the first entry of its log, and another one whenever refs have
//! changed. One update may cover several ref transactions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use velo_git::{
    Acknowledgement, LargeFile, Link, ObjectFormat, Oid, RefChange, RepositoryName, Update, with_symbolic,
};
use velo_object::{BlobId, Named};
use velo_proto::refs::Change;

use super::etcd::Entry;
use super::log::Log;
use super::integrity::keep_lost;
use super::{Head, Hosted, Repositories, RepositoryError, blob, blocking, ref_name};
use crate::{lock, now_ms};

/// Number of updates between two snapshots.
const SNAPSHOT_EVERY: u64 = 200;

fn joined<T>(thread: std::thread::ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// The content of the next update, without its position in the log.
pub(super) struct Next {
    pub(super) zones: Vec<String>,
    pub(super) acknowledgement: Acknowledgement,
    pub(super) format: ObjectFormat,
    pub(super) head: String,
    pub(super) pack: Option<Named>,
    pub(super) large: Vec<LargeFile>,
    pub(super) changes: Vec<RefChange>,
    pub(super) snapshot: Named,
}

impl Next {
    /// Returns a draft with the settings of the last update and no changes.
    pub(super) fn after(last: &Update) -> Self {
        Self {
            zones: last.zones.clone(),
            acknowledgement: last.acknowledgement,
            format: last.format,
            head: last.head.clone(),
            pack: None,
            large: Vec::new(),
            changes: Vec::new(),
            snapshot: last.snapshot,
        }
    }
}

impl Repositories {
    /// Starts the log of a repository in this node's directory. This node becomes its primary.
    ///
    /// # Errors
    /// [`RepositoryError`].
    pub(crate) async fn add_repository(
        self: &Arc<Self>,
        name: &RepositoryName,
        zones: Vec<String>,
        acknowledgement: Acknowledgement,
    ) -> Result<(), RepositoryError> {
        let _adding = self.additions.read().await;
        if let Ok(head) = self.repository_head(name) {
            return Err(RepositoryError::Taken {
                name: name.clone(),
                primary: self.node_called(&head.writer),
            });
        }
        let hosted = self.hosted(name);
        if !hosted.git.dir().is_dir() {
            return Err(RepositoryError::NotHere(name.clone()));
        }
        let mut log = hosted.log.lock().await;
        *log = Log::default();
        let git = hosted.git.clone();
        let look = move || {
            std::thread::scope(|scope| {
                // Replicas rely on the snapshot being complete.
                let checked = scope.spawn(|| git.check_connected());
                let format = scope.spawn(|| git.format());
                let head = scope.spawn(|| git.head());
                let refs = git.refs(None)?;
                let found = (joined(format)?, refs, joined(head));
                joined(checked).map(|()| found)
            })
        };
        let (format, refs, head) = blocking(look).await?;
        let snapshot = self.write_snapshot(&hosted, None, format, &head, &refs, None).await?;
        log.refs = refs;
        let next = Next {
            zones,
            acknowledgement,
            format,
            head,
            pack: None,
            large: Vec::new(),
            changes: Vec::new(),
            snapshot,
        };
        self.append(&hosted, &mut log, None, next).await?;
        tracing::info!(repository = %name, refs = log.refs.len(), "started the log of a repository");
        Ok(())
    }

    /// Signs, stores and publishes the next update.
    pub(super) async fn append(
        self: &Arc<Self>,
        hosted: &Hosted,
        log: &mut Log,
        head: Option<Head>,
        next: Next,
    ) -> Result<(), RepositoryError> {
        if lock(&hosted.shown).handed_over.is_some_and(|(_, until)| Instant::now() < until) {
            return Err(RepositoryError::Moving(hosted.name.clone()));
        }
        // A primary restored from a backup can learn of its later updates at any time. Appending now would
        // fork the log.
        if head.is_some_and(|head| log.last.as_ref().is_none_or(|last| last.id != head.id)) {
            let reason = format!(
                "`{}` has later updates that this node must fetch first: try again in a few seconds",
                hosted.name
            );
            return Err(RepositoryError::Refused(reason));
        }
        let Next { zones, acknowledgement, format, head: points_to, pack, large, changes, snapshot } = next;
        let update = Update {
            version: velo_git::UPDATE_VERSION,
            cluster: self.cluster.id,
            repository: hosted.name.clone(),
            epoch: head.map_or(0, |head| head.epoch),
            sequence: log.last.as_ref().map_or(0, |last| last.update.sequence) + 1,
            earlier: log.earlier(),
            written_ms: now_ms(),
            format,
            zones,
            acknowledgement,
            head: points_to,
            pack,
            large,
            changes,
            snapshot,
        };
        update.check().map_err(|error| {
            RepositoryError::Refused(format!("`{}` cannot be logged: {error}", hosted.name))
        })?;
        let entry = self.write_entry(&update).await?;
        let next_entry = Entry { primary: self.node, head: entry.blob };
        // Pin before publishing, so that the head is never evicted.
        for named in std::iter::once(entry).chain(update.content()) {
            self.velod.pin(blob(named.blob), true).await?;
        }
        if let Some(etcd) = &self.etcd {
            let before = head.map(|head| Entry { primary: self.node, head: head.id });
            let mut done = etcd.change(&hosted.name, before, next_entry, None).await?;
            if matches!(done, Err(None)) {
                // The repository was added before etcd was configured.
                done = etcd.change(&hosted.name, None, next_entry, None).await?;
            }
            if let Err(found) = done {
                // This node's last update may be in etcd but unpublished. Reloading the log repairs that.
                *log = Log::default();
                let other = found.filter(|found| found.primary != self.node);
                return Err(match other {
                    Some(found) => RepositoryError::Elsewhere {
                        name: hosted.name.clone(),
                        primary: self.node_called(&found.primary),
                    },
                    None => RepositoryError::Moving(hosted.name.clone()),
                });
            }
        }
        let expect = Some(head.map_or(0, |head| head.version));
        let change = Change { name: ref_name(&hosted.name), id: Some(blob(entry.blob)), expect };
        // If this future is cancelled, the log stays empty and is reloaded.
        let known = std::mem::take(log);
        let written = self.names.write_ref(&change).await;
        *log = known;
        if let Err(writer) = written? {
            return Err(RepositoryError::Elsewhere {
                name: hosted.name.clone(),
                primary: self.node_called(&writer),
            });
        }
        log.advance(Link { id: entry.blob, signer: self.node, update });
        self.remember_standing(hosted, log).await
    }

    /// Logs the changes since the last update: those that the hook has reported, or those of `all` refs.
    pub(super) async fn log_changes(
        self: &Arc<Self>,
        hosted: &Arc<Hosted>,
        all: bool,
    ) -> Result<(), RepositoryError> {
        let mut log = hosted.log.lock().await;
        let head = self.own_head(&hosted.name)?;
        self.recall(hosted, &mut log, head).await?;
        loop {
            // Take the intents before reading the refs, so that a later change is handled in the next
            // iteration.
            let (told, pending) = {
                let intents = lock(&hosted.intents);
                (intents.committed(), intents.pending())
            };
            let names: BTreeSet<String> = told.iter().flat_map(|(_, names)| names.iter().cloned()).collect();
            self.publish_once(hosted, &mut log, &names, all, &pending).await?;
            self.forget_intents(hosted, told.into_iter().map(|(key, _)| key).collect()).await?;
            if lock(&hosted.intents).committed().is_empty() {
                break;
            }
        }
        let last = log.last.as_ref().expect("recalled");
        // A former primary may be the only holder of its snapshot.
        if last.update.sequence - log.since >= SNAPSHOT_EVERY || log.since_by != Some(self.node) {
            self.renew_snapshot(hosted, &mut log).await?;
        }
        Ok(())
    }

    /// Returns this primary's last update. If the node was killed between writing an update to etcd and
    /// publishing it, it is published now.
    pub(super) async fn own_last(
        self: &Arc<Self>,
        hosted: &Hosted,
        head: Head,
    ) -> Result<BlobId, RepositoryError> {
        let Some(etcd) = &self.etcd else { return Ok(head.id) };
        let found = etcd.read(&hosted.name).await?.filter(|found| found.primary == self.node);
        let Some(found) = found.filter(|found| found.head != head.id) else { return Ok(head.id) };
        let next = self.read_update(&hosted.name, found.head).await?;
        if next.before().map(|before| before.id) != Some(head.id) {
            return Ok(head.id);
        }
        let change =
            Change { name: ref_name(&hosted.name), id: Some(blob(next.id)), expect: Some(head.version) };
        self.names.write_ref(&change).await?.map_err(|writer| RepositoryError::Elsewhere {
            name: hosted.name.clone(),
            primary: self.node_called(&writer),
        })?;
        Ok(next.id)
    }

    pub(super) fn own_head(&self, name: &RepositoryName) -> Result<Head, RepositoryError> {
        let head = self.repository_head(name)?;
        if head.writer != self.node {
            return Err(RepositoryError::Elsewhere {
                name: name.clone(),
                primary: self.node_called(&head.writer),
            });
        }
        Ok(head)
    }

    /// Logs the current values of the `told` refs, or of `all` refs. Other refs that are `pending` are
    /// skipped.
    async fn publish_once(
        self: &Arc<Self>,
        hosted: &Arc<Hosted>,
        log: &mut Log,
        told: &BTreeSet<String>,
        all: bool,
        pending: &BTreeSet<String>,
    ) -> Result<(), RepositoryError> {
        let (git, names) = (hosted.git.clone(), told.clone());
        let (seen, points_to) = blocking(move || {
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            Ok((git.refs((!all).then_some(&names))?, git.head()))
        })
        .await?;
        let mut changes = if all {
            RefChange::between(&log.refs, &seen)
        } else {
            let known = told.iter().filter_map(|name| Some((name.clone(), *log.refs.get(name)?))).collect();
            RefChange::between(&known, &seen)
        };
        changes.retain(|change| told.contains(&change.name) || !pending.contains(&change.name));
        if all {
            let lost = keep_lost(&log.refs, told, &mut changes);
            let before = std::mem::replace(&mut lock(&hosted.shown).lost, lost);
            if let Some((gone, all)) = lost.filter(|_| before != lost) {
                tracing::error!(repository = %hosted.name, gone, all, "refs have disappeared without a push; the log keeps them");
            }
        }
        let last = &log.last.as_ref().expect("recalled").update;
        if changes.is_empty() && last.head == points_to {
            return Ok(());
        }
        self.log_these(hosted, log, changes, points_to).await
    }

    /// Appends an update with these changes. Their objects must be in the repository.
    pub(super) async fn log_these(
        self: &Arc<Self>,
        hosted: &Arc<Hosted>,
        log: &mut Log,
        changes: Vec<RefChange>,
        points_to: String,
    ) -> Result<(), RepositoryError> {
        let changes = with_symbolic(&log.refs, changes);
        let (pack, large) = self.pack_changes(hosted, log, &changes).await?;
        let last = &log.last.as_ref().expect("recalled").update;
        let next = Next { head: points_to, pack, large, changes, ..Next::after(last) };
        let (refs, head) = (next.changes.len(), self.own_head(&hosted.name)?);
        self.append(hosted, log, Some(head), next).await?;
        self.metrics.pushed_pack_bytes.inc_by(pack.map_or(0, |pack| pack.size_bytes));
        let last = log.last.as_ref().expect("just written");
        tracing::info!(
            repository = %hosted.name,
            sequence = last.update.sequence,
            refs,
            pack_bytes = pack.map_or(0, |pack| pack.size_bytes),
            "logged"
        );
        Ok(())
    }

    /// Stores the pack and the Git LFS files that replicas need for these changes.
    pub(super) async fn pack_changes(
        &self,
        hosted: &Hosted,
        log: &Log,
        changes: &[RefChange],
    ) -> Result<(Option<Named>, Vec<LargeFile>), RepositoryError> {
        let there = log.tips();
        let mut wanted: Vec<Oid> = changes.iter().filter_map(|change| change.new).collect();
        wanted.retain(|oid| there.binary_search(oid).is_err());
        if wanted.is_empty() {
            return Ok((None, Vec::new()));
        }
        let (git, dir) = (hosted.git.clone(), self.cluster.files.repositories_dir());
        let packed = blocking(move || {
            let io = |source| velo_git::GitError::Io { path: dir.clone(), source };
            let file = tempfile::tempfile_in(&dir).map_err(io)?;
            let some = git.pack(&wanted, &there, &file)?;
            let large = git.large_files_between(&wanted, &there)?;
            let size_bytes = file.metadata().map_err(io)?.len();
            std::io::Seek::rewind(&mut &file).map_err(io)?;
            Ok((some.then_some((file, size_bytes)), large))
        });
        let (pack, large) = packed.await?;
        let pack = match pack {
            Some((file, size_bytes)) => {
                let ingested = self.velod.ingest_sized(size_bytes, file.into()).await?;
                Some(Named { blob: ingested.blob, size_bytes })
            }
            None => None,
        };
        Ok((pack, self.take_in_large(&hosted.name, large).await?))
    }
}
