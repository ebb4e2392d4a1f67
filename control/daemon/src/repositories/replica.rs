//! A replica of a repository: follows the log back to its own state, fetches and checks what is new, and updates all refs in one transaction.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use velo_git::{
    Applied, CONFLICTS, Chain, ChainError, Link, Meeting, Oid, Position, Quarantine, Refs, Snapshot, Source,
    Update, UpdateError, Wanted, install,
};
use velo_object::{BlobId, Named, NodeId};

use super::log::{Log, UNKNOWN_SIGNER};
use super::offer::OWN;
use super::{Head, Hosted, Repositories, RepositoryError, blocking};
use crate::lock;

/// Only this process writes to a replica, one change at a time: a lock of this age was left by one that was killed.
const STALE_LOCK: Duration = Duration::from_secs(10);

/// What leads from what is here to the end of the log.
struct Way {
    /// What refs were where both agreed last.
    base: Refs,
    /// The update there.
    from: Option<Link>,
    /// The updates since.
    links: Vec<Link>,
    /// Refs that were changed here, and not there.
    undone: BTreeSet<String>,
}

impl Repositories {
    /// Takes over what the log has and this replica lacks; with `all`, compares all refs, also those that no update names. Whether something of this
    /// node had to be kept as a conflict. The primary follows nobody: its refs are ahead of the log.
    pub(super) async fn follow_log(
        self: &Arc<Self>,
        hosted: &Arc<Hosted>,
        all: bool,
    ) -> Result<bool, RepositoryError> {
        let mut log = hosted.log.lock().await;
        // Before the name is read: the log that it means has these, or never will.
        let told = lock(&hosted.intents).committed();
        let head = self.repository_head(&hosted.name)?;
        // Whoever held the log may have made this node the primary.
        if head.writer == self.node {
            return Ok(false);
        }
        let from = self.log_sources(head.writer);
        self.fetch_blobs(&hosted.name, "the newest update", &[(head.id, None)], &from).await?;
        let newest = self.read_update(&hosted.name, head.id).await?;
        let recalled = self.recall(hosted, &mut log, head).await;
        lock(&hosted.shown).newest = newest.update.sequence;
        if recalled.is_err() || log.last.is_none() || !hosted.git.dir().exists() {
            if let Err(error) = recalled {
                tracing::info!(repository = %hosted.name, %error, "the last state of this replica is unknown");
            }
            *log = Log::default();
        }
        // A primary until now may have taken what it never logged.
        let all = all || log.last.as_ref().is_none_or(|last| last.signer == self.node);
        let unlogged = told.iter().flat_map(|(_, names)| names.iter().cloned()).collect();
        let kept = self.advance_to(hosted, &mut log, head, newest, all, unlogged).await?;
        self.forget_intents(hosted, told.into_iter().map(|(key, _)| key).collect()).await?;
        Ok(kept)
    }

    /// Brings the repository from the end of `log` to the `newest` update. Whether something of this node had to be kept as a conflict.
    async fn advance_to(
        self: &Arc<Self>,
        hosted: &Hosted,
        log: &mut Log,
        head: Head,
        newest: Link,
        mut all: bool,
        unlogged: BTreeSet<String>,
    ) -> Result<bool, RepositoryError> {
        let (from, there) = (self.log_sources(head.writer), hosted.git.dir().exists());
        let seen =
            log.last.as_ref().filter(|last| last.update.epoch == head.epoch).map(|last| last.update.sequence);
        let chain = Chain::begin(&self.cluster.id, &hosted.name, (head.writer, head.epoch), seen, newest);
        let mut chain = chain.map_err(|source| self.refused(hosted, source))?;
        let mut is_whole = false;
        let mut way = match self.way(hosted, log, &mut chain, &from).await {
            // Parts of the log may be gone, or be those of a member that is forgotten. Its newest snapshot is neither.
            Err(
                RepositoryError::Missing { .. }
                | RepositoryError::Update { source: UpdateError::Shape(UNKNOWN_SIGNER), .. },
            )
            | Ok(None) => {
                all = true;
                let snapshot = self.begin_from_snapshot(hosted, chain.head(), &from).await?;
                let position = snapshot.last.map(|id| Position { sequence: snapshot.sequence, id });
                let links = self.links_since(hosted, &mut chain, position, &from).await?;
                let changes_nothing = |update: &Update| {
                    update.changes.is_empty()
                        && update.content().next().is_none()
                        && update.head == snapshot.head
                };
                // What the log writes in another form lies there as the log has it until refs are applied.
                let plain = snapshot.refs.iter().all(|(name, _)| !name.starts_with(OWN));
                is_whole = !there && plain && links.iter().all(|link| changes_nothing(&link.update));
                Way { base: snapshot.refs(), from: None, links, undone: BTreeSet::new() }
            }
            way => way?.expect("not none"),
        };
        // What this node took as the primary that it was, and did not log, is kept as a conflict.
        way.undone.extend(unlogged);
        let applied = match is_whole {
            true => Applied::default(),
            false => self.take_updates(hosted, &way, all, &from).await?,
        };
        if let Some(own) = log.last.as_ref().filter(|last| last.signer == self.node) {
            self.remember_former(&hosted.name, own.id).await?;
        }
        let mut next = Log { last: way.from, refs: way.base, since: log.since, since_by: log.since_by };
        way.links.into_iter().for_each(|link| next.advance(link));
        *log = next;
        self.remember_standing(hosted, log).await?;
        // What this node had lost as the primary is back.
        lock(&hosted.shown).lost = None;
        let last = log.last.as_ref().expect("the log has an end");
        if applied.changed > 0 {
            tracing::info!(repository = %hosted.name, sequence = last.update.sequence, refs = applied.changed, "the replica is updated");
        }
        for kept in &applied.kept {
            tracing::warn!(repository = %hosted.name, kept, "a ref was changed here and elsewhere; its local value is kept");
        }
        Ok(!applied.kept.is_empty())
    }

    fn refused(&self, hosted: &Hosted, source: ChainError) -> RepositoryError {
        RepositoryError::Chain { name: hosted.name.clone(), source }
    }

    /// How the log goes on from what is here; none where nothing is here.
    async fn way(
        self: &Arc<Self>,
        hosted: &Hosted,
        log: &Log,
        chain: &mut Chain,
        from: &[NodeId],
    ) -> Result<Option<Way>, RepositoryError> {
        let Some(mut own) = log.last.clone() else { return Ok(None) };
        let (mut base, mut undone) = (log.refs.clone(), BTreeSet::new());
        loop {
            match chain.meets(Some(own.position())) {
                Meeting::Joined => break,
                Meeting::Further => self.extend(hosted, chain, from).await?,
                // This node was the primary, and wrote that when others did not hear it any more.
                Meeting::Apart => {
                    own.update.undo(&mut base);
                    undone.extend(own.update.changes.iter().map(|change| change.name.clone()));
                    let Some(before) = own.before() else { return Ok(None) };
                    own = self.read_update(&hosted.name, before.id).await?;
                }
            }
        }
        let links = chain.after(Some(own.position())).cloned().collect();
        Ok(Some(Way { base, from: Some(own), links, undone }))
    }

    /// Brings the updates before those that are known, several at once.
    async fn extend(
        self: &Arc<Self>,
        hosted: &Hosted,
        chain: &mut Chain,
        from: &[NodeId],
    ) -> Result<(), RepositoryError> {
        let wanted: Vec<BlobId> = chain.wanted().to_vec();
        let blobs: Vec<(BlobId, Option<u64>)> = wanted.iter().map(|id| (*id, None)).collect();
        self.fetch_blobs(&hosted.name, "a part of the log", &blobs, from).await?;
        for id in wanted {
            let link = self.read_update(&hosted.name, id).await?;
            chain.extend(link).map_err(|source| self.refused(hosted, source))?;
        }
        Ok(())
    }

    async fn links_since(
        self: &Arc<Self>,
        hosted: &Hosted,
        chain: &mut Chain,
        known: Option<Position>,
        from: &[NodeId],
    ) -> Result<Vec<Link>, RepositoryError> {
        while chain.meets(known) == Meeting::Further {
            self.extend(hosted, chain, from).await?;
        }
        Ok(chain.after(known).cloned().collect())
    }

    /// Lays the repository down as the newest snapshot has it.
    async fn begin_from_snapshot(
        self: &Arc<Self>,
        hosted: &Hosted,
        newest: &Link,
        from: &[NodeId],
    ) -> Result<Arc<Snapshot>, RepositoryError> {
        let (name, began) = (&hosted.name, Instant::now());
        let named = newest.update.snapshot;
        self.fetch_blobs(name, "the snapshot", &[(named.blob, Some(named.size_bytes))], from).await?;
        let snapshot = self.read_snapshot(name, named.blob).await?;
        self.fetch_content(name, "the packs", snapshot.content(), from).await?;
        let mut sources = Vec::new();
        for content in snapshot.content() {
            let (file, offset_bytes) = self.open_blob(content.blob).await?;
            sources.push(Source { file, offset_bytes });
        }
        let (path, hook, check) =
            (hosted.git.dir().to_owned(), self.hook_command(), self.settings.check_first_copy);
        if path.is_symlink() && !path.exists() {
            return Err(RepositoryError::Refused(format!(
                "the repository that {path} links to is gone: restore it, or delete the link so that this node fetches its own copy",
                path = path.display()
            )));
        }
        let first = !path.exists();
        if first {
            self.note_soundness(hosted, Some("")).await?;
        }
        let snapshot: Arc<Snapshot> = Arc::new(snapshot);
        let laid = Arc::clone(&snapshot);
        blocking(move || install(&path, &laid, &sources, &hook, check)).await?;
        if first && check {
            self.note_soundness(hosted, None).await?;
        }
        let bytes: u64 = snapshot.content().map(|content| content.size_bytes).sum();
        let ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        tracing::info!(repository = %name, refs = snapshot.refs.len(), bytes, ms, "created a replica");
        Ok(snapshot)
    }

    /// Brings the packs of these updates, checks all that they need, and lets the refs follow.
    async fn take_updates(
        self: &Arc<Self>,
        hosted: &Hosted,
        way: &Way,
        all: bool,
        from: &[NodeId],
    ) -> Result<Applied, RepositoryError> {
        let content = way.links.iter().flat_map(|link| link.update.content());
        self.fetch_content(&hosted.name, "a pack", content, from).await?;
        let packs: Vec<Named> = way.links.iter().filter_map(|link| link.update.pack).collect();
        let mut files = Vec::with_capacity(packs.len());
        for pack in &packs {
            let (file, offset_bytes) = self.open_blob(pack.blob).await?;
            files.push((file, offset_bytes, pack.size_bytes));
        }
        for link in &way.links {
            self.put_large(hosted, &link.update.large).await?;
        }
        let mut refs = way.base.clone();
        way.links.iter().for_each(|link| link.update.apply(&mut refs));
        let changed = way.links.iter().flat_map(|link| &link.update.changes).map(|change| &change.name);
        let mut names: BTreeSet<String> = changed.chain(&way.undone).cloned().collect();
        let last = way.links.last().or(way.from.as_ref());
        let head = last.map(|last| last.update.head.clone()).unwrap_or_default();
        let (git, node, known) = (hosted.git.clone(), self.node.short(), way.base.clone());
        blocking(move || {
            if all {
                names.extend(refs.keys().cloned());
                // What is kept here until the primary has it stays.
                let own = format!("{CONFLICTS}{node}/");
                names.extend(git.refs(None)?.into_keys().filter(|name| !name.starts_with(&own)));
            }
            let wanted: BTreeMap<String, Option<Oid>> = names
                .into_iter()
                .map(|name| (refs.get(&name).copied(), name))
                .map(|(oid, name)| (name, oid))
                .collect();
            let quarantine = Quarantine::new(&git)?;
            for (pack, offset_bytes, size_bytes) in &files {
                quarantine.take(pack, *offset_bytes, *size_bytes)?;
            }
            quarantine.check(&wanted.values().flatten().copied().collect::<Vec<_>>())?;
            let kept = quarantine.admit()?;
            let applied = git.apply(&Wanted {
                known: &known,
                refs: wanted,
                head: &head,
                node: &node,
                stale: STALE_LOCK,
            })?;
            drop(kept);
            Ok(applied)
        })
        .await
    }

    /// Lets a primary that was restored from a backup follow the updates that it wrote after the backup. Otherwise it would log its old refs as
    /// changes, and all replicas would lose these pushes. Whether there were such updates.
    async fn recover_own_updates(
        self: &Arc<Self>,
        hosted: &Hosted,
        log: &mut Log,
    ) -> Result<bool, RepositoryError> {
        let name = &hosted.name;
        let Ok(head) = self.own_head(name) else { return Ok(false) };
        if log.last.as_ref().is_some_and(|last| last.id == head.id) {
            return Ok(false);
        }
        let Some(standing) = self.standing(name).await?.filter(|last| *last != head.id) else {
            return Ok(false);
        };
        // A primary pins each update before it names it. So a pinned one means that the node was killed before it wrote the book.
        if self.is_pinned(head.id).await? {
            return Ok(false);
        }
        let from = self.log_sources(self.node);
        self.fetch_blobs(name, "the newest update", &[(head.id, None)], &from).await?;
        let newest = self.read_update(name, head.id).await?;
        tracing::warn!(repository = %name, sequence = newest.update.sequence, "this primary is behind its own log and fetches the later pushes");
        // Where the old entries are gone, it begins from the newest snapshot.
        *log = self.load_log(hosted, standing, &from).await.unwrap_or_default();
        self.advance_to(hosted, log, head, newest, false, BTreeSet::new()).await?;
        // The fetched updates are only cache, so a new snapshot is due.
        log.since_by = None;
        Ok(true)
    }

    async fn is_pinned(&self, update: BlobId) -> Result<bool, RepositoryError> {
        Ok(self.velod.stat(vec![update]).await?.into_iter().flatten().any(|stat| stat.pinned))
    }

    /// Finds out, after a start, how far a repository is: the primary by the name of its log, a replica by the book.
    pub(super) async fn recall(
        self: &Arc<Self>,
        hosted: &Hosted,
        log: &mut Log,
        head: Head,
    ) -> Result<(), RepositoryError> {
        if head.writer == self.node && self.recover_own_updates(hosted, log).await? || log.last.is_some() {
            return Ok(());
        }
        let last = if head.writer == self.node {
            Some(self.own_last(hosted, head).await?)
        } else {
            self.standing(&hosted.name).await?
        };
        if let Some(last) = last {
            *log = self.load_log(hosted, last, &self.log_sources(head.writer)).await?;
            if head.writer == self.node && !self.is_pinned(last).await? {
                // It had fetched its own updates, and stopped before it wrote the next snapshot.
                log.since_by = None;
            }
            hosted.show(log);
        }
        Ok(())
    }
}
