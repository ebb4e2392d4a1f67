//! Lists the blobs of a repository for its backup, and creates a repository from them in another cluster.
//!
//! A backup is the newest snapshot and the updates after it. Their signers belong to the lost cluster, so the restored
//! repository starts a new log.

use std::collections::BTreeSet;
use std::sync::Arc;

use velo_core::cluster::Cluster;
use velo_core::transfers::origin;
use velo_git::{DesiredRefs, Git, Refs, RepositoryName, Snapshot, Update, VerifiedUpdate};
use velo_object::{BlobId, NodeId, SizedBlob};
use velo_peers::signed::{Signed, Statement};
use velo_runtime::boxed;

use super::error::{RepositoryError, blocking};
use super::objects::{Objects, STALE_LOCK_AGE};
use super::primary::Primary;

/// The repositories' part in the backup.
pub struct Backups {
    pub(super) cluster: Arc<Cluster>,
    pub(super) objects: Arc<Objects>,
    pub(super) primary: Arc<Primary>,
}

/// A snapshot, and the updates after it, oldest first.
struct Entries {
    snapshot: Snapshot,
    updates: Vec<VerifiedUpdate>,
    blobs: Vec<SizedBlob>,
}

impl Entries {
    fn head(&self) -> &VerifiedUpdate {
        self.updates.last().expect("the head")
    }

    fn refs(&self) -> Refs {
        let mut refs = self.snapshot.refs();
        self.updates.iter().for_each(|verified| verified.update.apply(&mut refs));
        refs
    }
}

impl Backups {
    /// Brings an entry into the store, adds it to `blobs`, and decodes it. The head's id vouches for it.
    async fn entry<T: Statement>(
        &self,
        name: &RepositoryName,
        id: BlobId,
        blobs: &mut Vec<SizedBlob>,
    ) -> Result<(NodeId, T), RepositoryError> {
        let velod = self.cluster.peers().velod;
        let store = &self.objects.store;
        match store.archive(name).read(id) {
            _ if velod.has(id).await? => {}
            Some(bytes) => drop(velod.ingest_bytes(id, bytes).await?),
            None => store.fetch_blobs(name, "a part of the log", &[(id, None)], &[]).await?,
        }
        let bytes = origin::read(&velod, id, origin::MAX_TABLE_BYTES).await?;
        blobs.push(SizedBlob { blob: id, size_bytes: bytes.len() as u64 });
        let entry = postcard::from_bytes::<Signed>(&bytes)
            .ok()
            .and_then(|signed| Some((signed.signer, signed.open().ok()?)));
        entry.ok_or_else(|| RepositoryError::Refused(format!("{id} is not an entry of the log of `{name}`")))
    }

    async fn entries(&self, name: &RepositoryName, head: BlobId) -> Result<Entries, RepositoryError> {
        let invalid = |id| move |source| RepositoryError::Update { name: name.clone(), id, source };
        let mut blobs = Vec::new();
        let (_, last) = self.entry::<Update>(name, head, &mut Vec::new()).await?;
        let (_, snapshot) = self.entry::<Snapshot>(name, last.snapshot.blob, &mut blobs).await?;
        snapshot.check().map_err(invalid(last.snapshot.blob))?;
        let mut updates = Vec::new();
        let mut next = Some(head);
        while let Some(id) = next {
            let (signer, update) = self.entry::<Update>(name, id, &mut blobs).await?;
            update.check().map_err(invalid(id))?;
            blobs.extend(update.content());
            next = update.predecessors.first().copied().filter(|_| update.sequence - 1 > snapshot.sequence);
            updates.push(VerifiedUpdate { id, signer, update });
        }
        updates.reverse();
        blobs.extend(snapshot.content());
        Ok(Entries { snapshot, updates, blobs })
    }

    /// Returns the blobs from which [`Self::restore`] can create the repository as it was after the update `head`.
    #[boxed]
    pub async fn blobs(
        &self,
        name: &RepositoryName,
        head: BlobId,
    ) -> Result<Vec<SizedBlob>, RepositoryError> {
        Ok(self.entries(name, head).await?.blobs)
    }

    /// Sets the refs of a repository to a state whose snapshot is installed. `before` has its present refs. Those that
    /// differ from `baseline`, and that the state does not contain, become conflicts.
    async fn set_refs(
        &self,
        git: &Git,
        state: &Entries,
        before: &Refs,
        baseline: Refs,
    ) -> Result<(), RepositoryError> {
        let quarantine = self.objects.index(git, &state.updates).await?;
        let refs = state.refs();
        let wanted = before.keys().chain(refs.keys()).map(|name| (name.clone(), refs.get(name).copied()));
        let wanted = wanted.collect();
        let head = state.head().update.head.clone();
        let git = git.clone();
        blocking(move || {
            quarantine.check_connected(&Vec::from_iter(refs.values().copied()))?;
            let _kept = quarantine.migrate()?;
            git.apply(&DesiredRefs {
                baseline: &baseline,
                refs: wanted,
                head: &head,
                node: "restored",
                stale_lock_age: STALE_LOCK_AGE,
            })
        })
        .await?;
        Ok(())
    }

    /// Creates a repository from blobs in the store, with this node as its primary. An interrupted call can be repeated.
    ///
    /// `lost` has the heads of histories that the old cluster had lost, oldest first. Their refs become conflicts, unless
    /// a later one contains them.
    #[boxed]
    pub async fn restore(
        &self,
        name: &RepositoryName,
        head: BlobId,
        lost: &[BlobId],
    ) -> Result<(), RepositoryError> {
        self.primary.heads.check_may_be_primary()?;
        let state = self.entries(name, head).await?;
        let repository = self.primary.registry.get_or_insert(name);
        let _guard = repository.term_lock.lock().await;
        let git = repository.git.clone();
        let marker = git.dir().with_extension("git+restoring");
        if git.dir().symlink_metadata().is_ok() {
            if !marker.exists() || self.primary.heads.get(name).is_ok() {
                return Err(RepositoryError::Refused(format!(
                    "{} exists: move it away first",
                    git.dir().display()
                )));
            }
            std::fs::remove_dir_all(git.dir())?;
        }
        std::fs::create_dir_all(&marker)?;
        let mut before = self.objects.install(&repository, state.snapshot.clone()).await?.refs();
        // Only the refs of the first snapshot may be replaced without a conflict.
        let mut baseline = before.clone();
        for head in lost {
            let other = self.entries(name, *head).await?;
            self.objects.install(&repository, other.snapshot.clone()).await?;
            self.set_refs(&git, &other, &before, std::mem::take(&mut baseline)).await?;
            before = other.refs();
        }
        self.set_refs(&git, &state, &before, baseline).await?;
        let mut rules = velo_git::Rules::of(&state.refs());
        rules.disown();
        let Update { mut zones, acknowledgement, .. } = state.head().update.clone();
        // Zones that this cluster lacks would leave the repository without replicas.
        let existing: BTreeSet<String> =
            self.cluster.roster().iter().map(|entry| entry.member.record.zone.clone()).collect();
        if !zones.iter().any(|zone| existing.contains(zone)) {
            zones.clear();
        }
        self.primary.add_repository(name, zones, acknowledgement, rules).await?;
        Ok(std::fs::remove_dir(marker)?)
    }
}
