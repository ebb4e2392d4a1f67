//! Offers: changes that a replica sends to the primary. They are forwarded pushes, Git LFS files or conflict
//! refs.
//!
//! **Invariant:** the primary gives each forwarded push to its own `git receive-pack`. Only conflict refs and a return to
//! an earlier update bypass its settings and hooks.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use velo_core::peers::CALL_TIMEOUT;
use velo_git::{
    CONFLICTS, LfsFile, LfsOid, LfsStore, Oid, PushOutcome, PushTerms, Pusher, Quarantine, RefChange, Refs,
    RepositoryName, Update, VerifiedUpdate, is_reserved, symbolic_refs,
};
use velo_object::{BlobId, Failure, NodeId};
use velo_order::Order as _;
use velo_peers::payloads::{RepositoryRequest, RepositoryResponse};
use velo_runtime::now_ms;

use super::allowance::Allowances;
use super::client::{Client, LOG_WRITE_TIMEOUT};
use super::error::{RepositoryError, blocking};
use super::export::Exporter;
use super::heads::{Head, Heads};
use super::intents::IntentKey;
use super::log::{Log, LogStore};
use super::primary::Primary;
use super::pushes::Pushes;
use super::registry::{LocalRepository, Registry};
use super::replica::Follower;

/// Timeout of a forwarded push. The primary ends one that makes no progress much earlier.
const PUSH_TIMEOUT: Duration = Duration::from_hours(24);
/// Interval at which a forwarded push checks that the primary is up.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Keeps a replica from applying the log to the refs that Git has locked for a forwarded push.
struct ForwardGuard<'a> {
    repository: &'a LocalRepository,
    key: IntentKey,
    left_to_git: bool,
}

impl<'a> ForwardGuard<'a> {
    fn new(repository: &'a LocalRepository, key: IntentKey, refs: Vec<String>) -> Self {
        repository.intents.lock().forwarded.insert(key, (Instant::now() + PUSH_TIMEOUT, refs));
        Self { repository, key, left_to_git: false }
    }

    /// Leaves the refs alone until Git reports the end of its transaction, or until the timeout.
    fn leave_to_git(mut self, timeout: Duration) {
        self.repository
            .intents
            .lock()
            .forwarded
            .entry(self.key)
            .and_modify(|(until, _)| *until = Instant::now() + timeout);
        self.left_to_git = true;
    }
}

impl Drop for ForwardGuard<'_> {
    /// Releases the refs if the push was refused or cancelled.
    fn drop(&mut self) {
        if !self.left_to_git {
            self.repository.intents.lock().forwarded.remove(&self.key);
        }
    }
}

/// Registers the intent of an offer while the primary applies it. Dropping the guard ends the transaction, so
/// that its refs are compared with the log.
struct IntentGuard<'a> {
    repository: &'a LocalRepository,
    key: IntentKey,
}

impl<'a> IntentGuard<'a> {
    fn new(
        repository: &'a LocalRepository,
        id: BlobId,
        changes: &[(String, Option<Oid>, Option<Oid>)],
    ) -> Result<Self, RepositoryError> {
        let mut intents = repository.intents.lock();
        intents.check_open(&repository.name, changes)?;
        Ok(Self { repository, key: intents.begin_in_process(id, changes.to_vec()) })
    }
}

impl Drop for IntentGuard<'_> {
    fn drop(&mut self) {
        self.repository.intents.lock().mark_ended(&self.key);
    }
}

/// Converts changes of symbolic refs to changes of their targets. Git reports both if it knows that a ref is
/// symbolic, but nodes of version 0.1.0 store such refs as ordinary ones.
fn resolve_symbolic(refs: &Refs, mut changes: Vec<RefChange>) -> Vec<RefChange> {
    let targets: HashMap<String, String> = symbolic_refs(refs).collect();
    let changed: HashSet<String> = changes.iter().map(|change| change.name.clone()).collect();
    changes.retain(|change| !targets.get(&change.name).is_some_and(|target| changed.contains(target)));
    for change in changes.iter_mut().filter(|change| change.new.is_some()) {
        if let Some(target) = targets.get(&change.name) {
            change.name.clone_from(target);
        }
    }
    changes.order_by(|one, other| one.name.cmp(&other.name));
    changes.dedup_by(|one, other| one.name == other.name);
    changes
}

/// Sends offers on a replica, and applies them on the primary.
pub(super) struct Offers {
    pub(super) node: NodeId,
    pub(super) cluster_id: [u8; 32],
    /// Wakes the scheduler when a log or a repository has changed.
    pub(super) wakeup: Arc<Notify>,
    pub(super) heads: Arc<Heads>,
    pub(super) store: Arc<LogStore>,
    pub(super) registry: Arc<Registry>,
    pub(super) client: Arc<Client>,
    pub(super) exporter: Arc<Exporter>,
    pub(super) follower: Arc<Follower>,
    pub(super) primary: Arc<Primary>,
    pub(super) pushes: Arc<Pushes>,
    pub(super) allowances: Arc<Allowances>,
}

/// The kind of an offer whose changes bypass the primary's rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Bypass {
    /// The sender's conflict refs.
    Conflicts,
    /// A return to an earlier update.
    Restore,
}

/// The pack of an offer: a file, with the offset and size of the pack in it.
type Pack = Option<(std::fs::File, u64, u64)>;

fn to_changes(changes: &[(String, Option<Oid>, Option<Oid>)]) -> Vec<RefChange> {
    let changes = changes.iter().cloned().map(|(name, old, new)| RefChange { name, old, new });
    let mut changes = Vec::from_iter(changes.filter(|change| change.old != change.new));
    changes.order_by(|one, other| one.name.cmp(&other.name));
    changes
}

/// Fails unless the primary has changed all refs.
pub(super) fn require_accepted(outcome: &PushOutcome) -> Result<(), RepositoryError> {
    let Some(reason) = outcome.each().find_map(|verdict| verdict.refusal.as_ref()) else { return Ok(()) };
    Err(RepositoryError::Refused(format!("{reason}\n{}", outcome.messages).trim().to_owned()))
}

impl Offers {
    /// Stores an offer, which is a proposed next update signed by this node. Returns its id.
    async fn write_offer(
        &self,
        repository: &LocalRepository,
        log: &Log,
        head: Head,
        changes: Vec<RefChange>,
        uploads: Vec<LfsFile>,
    ) -> Result<BlobId, RepositoryError> {
        let last = log.last.as_ref().ok_or_else(|| RepositoryError::NoLocalCopy(repository.name.clone()))?;
        let (pack, mut lfs_files) = self.exporter.pack_changes(repository, log, &changes).await?;
        lfs_files.extend(uploads);
        let sequence = last.update.sequence + 1;
        let predecessors = log.predecessors();
        let update = Update {
            epoch: head.epoch,
            sequence,
            predecessors,
            written_ms: now_ms(),
            pack,
            lfs_files,
            changes,
            ..last.update.clone()
        };
        let id = self.store.write_entry(&update).await?.blob;
        self.store.keep_offer(id, &update).await;
        Ok(id)
    }

    /// Makes changes without the rules of a push, on the primary or through it. The local copy must have their objects.
    pub(super) async fn submit(
        &self,
        repository: &LocalRepository,
        changes: Vec<RefChange>,
    ) -> Result<(), RepositoryError> {
        let name = &repository.name;
        let head = self.heads.get(name)?;
        let offer =
            self.write_offer(repository, &*repository.log.lock().await, head, changes, Vec::new()).await?;
        let last = match head.primary == self.node {
            true => self.apply_offer(self.node, name, offer, Bypass::Restore).await?,
            false if self.heads.shares_rules(head.primary) => {
                self.send(name, head, RepositoryRequest::Restore(name.clone(), offer)).await?.0
            }
            false => self.send(name, head, RepositoryRequest::Push(name.clone(), offer)).await?.0,
        };
        self.heads.wait_for(name, last, head.primary).await
    }

    /// Forwards a push that holds no lock here. Returns once this copy has its result.
    pub(super) async fn forward_push(
        &self,
        repository: &Arc<LocalRepository>,
        changes: &[(String, Option<Oid>, Option<Oid>)],
        terms: PushTerms,
    ) -> Result<PushOutcome, RepositoryError> {
        let name = &repository.name;
        let head = self.heads.get(name)?;
        let offer = {
            let mut log = repository.log.lock().await;
            self.follower.ensure_loaded(repository, &mut log, head).await?;
            self.write_offer(repository, &log, head, to_changes(changes), Vec::new()).await?
        };
        if head.primary == self.node {
            return Ok(self.receive_offer(self.node, name, offer, terms).await?.1);
        }
        let (last, outcome) =
            self.send(name, head, RepositoryRequest::Receive(name.clone(), offer, terms)).await?;
        // The push has succeeded even if this copy cannot follow now. The scheduler reports that.
        if outcome.each().any(|verdict| verdict.refusal.is_none())
            && self.heads.wait_for(name, last, head.primary).await.is_ok()
        {
            let _ = self.follower.follow_log(repository, false).await;
        }
        Ok(outcome)
    }

    /// Forwards a transaction for which Git has locked the refs here. Returns after the primary has logged it.
    pub(super) async fn forward_transaction(
        &self,
        repository: &Arc<LocalRepository>,
        head: Head,
        key: IntentKey,
        changes: &[(String, Option<Oid>, Option<Oid>)],
        pusher: Pusher,
    ) -> Result<(), RepositoryError> {
        let name = &repository.name;
        let guard =
            ForwardGuard::new(repository, key, changes.iter().map(|(name, ..)| name.clone()).collect());
        let offer = {
            let mut log = repository.log.lock().await;
            self.follower.ensure_loaded(repository, &mut log, head).await?;
            let changes = resolve_symbolic(&log.refs, to_changes(changes));
            self.write_offer(repository, &log, head, changes, Vec::new()).await?
        };
        let request = match self.heads.shares_rules(head.primary) {
            true => RepositoryRequest::Receive(
                name.clone(),
                offer,
                PushTerms { pusher, options: Vec::new(), is_atomic: true },
            ),
            false => RepositoryRequest::Push(name.clone(), offer),
        };
        let (last, outcome) = self.send(name, head, request).await?;
        require_accepted(&outcome).map_err(|reason| self.refused(name, head, reason))?;
        // With an outdated head, this node would revert the change that Git is about to make.
        self.heads.wait_for(name, last, head.primary).await?;
        // Git reports the outcome soon, unless it is killed.
        guard.leave_to_git(CALL_TIMEOUT);
        Ok(())
    }

    /// Sends the primary a Git LFS file, as a push that changes no ref. The primary logs it with the push
    /// that needs it, or in its next scan.
    pub(super) async fn forward_lfs_file(
        &self,
        repository: &LocalRepository,
        head: Head,
        oid: LfsOid,
    ) -> Result<(), RepositoryError> {
        let git = repository.git.clone();
        let stored = blocking(move || LfsStore::new(&git).open(oid)).await?;
        let uploads = self.exporter.store_lfs_files(&repository.name, stored.into_iter().collect()).await?;
        if uploads.is_empty() {
            return Err(RepositoryError::Refused(format!(
                "the Git LFS file {oid} is missing or damaged on this node: run `velo repo verify`"
            )));
        }
        let offer = {
            let mut log = repository.log.lock().await;
            self.follower.ensure_loaded(repository, &mut log, head).await?;
            self.write_offer(repository, &log, head, Vec::new(), uploads).await?
        };
        self.send(&repository.name, head, RepositoryRequest::Push(repository.name.clone(), offer))
            .await
            .map(drop)
    }

    fn refused(&self, name: &RepositoryName, head: Head, reason: impl std::fmt::Display) -> RepositoryError {
        let primary = self.heads.describe_node(&head.primary);
        RepositoryError::Refused(format!(
            "{primary}, the primary of `{name}`, did not accept the push: {reason}"
        ))
    }

    /// Sends the primary an offer. Returns the id of its last update, and the verdicts if it has given any.
    async fn send(
        &self,
        name: &RepositoryName,
        head: Head,
        request: RepositoryRequest,
    ) -> Result<(BlobId, PushOutcome), RepositoryError> {
        let mut response = std::pin::pin!(self.client.request(head.primary, request, PUSH_TIMEOUT));
        let result = loop {
            match tokio::time::timeout(CHECK_INTERVAL, &mut response).await {
                Ok(result) => break result,
                // A failover waits for the locks of this push.
                Err(_) if !self.heads.is_up(head.primary) => break Err(Failure::unavailable("it is down")),
                Err(_) => {}
            }
        };
        match result.map_err(|failure| self.refused(name, head, failure.message))? {
            RepositoryResponse::Head(last) => Ok((last, PushOutcome::default())),
            RepositoryResponse::Received(last, outcome) => Ok((last, outcome)),
            _ => Err(self.refused(name, head, "unexpected response")),
        }
    }

    /// Sends the primary the conflict refs of this node that are not in the log.
    pub(super) async fn offer_conflicts(
        &self,
        repository: &Arc<LocalRepository>,
    ) -> Result<(), RepositoryError> {
        let head = self.heads.get(&repository.name)?;
        let own_prefix = format!("{CONFLICTS}{}/", self.node.short());
        let offer = {
            let log = repository.log.lock().await;
            let git = repository.git.clone();
            let local: Refs = blocking(move || git.refs(None)).await?;
            let kept: Refs = local.into_iter().filter(|(name, _)| name.starts_with(&own_prefix)).collect();
            let logged = log.refs.iter().filter(|(name, _)| name.starts_with(&own_prefix));
            let logged: Refs = logged.map(|(name, oid)| (name.clone(), *oid)).collect();
            let mut changes = RefChange::between(&logged, &kept);
            changes.retain(|change| change.new.is_some());
            if changes.is_empty() {
                return Ok(());
            }
            self.write_offer(repository, &log, head, changes, Vec::new()).await?
        };
        let kept = self
            .client
            .request(
                head.primary,
                RepositoryRequest::OfferConflicts(repository.name.clone(), offer),
                LOG_WRITE_TIMEOUT,
            )
            .await;
        let missing = |reason| RepositoryError::Missing {
            name: repository.name.clone(),
            what: "the primary's confirmation that it keeps a conflict".to_owned(),
            reason,
        };
        kept.map(drop).map_err(|failure| missing(failure.message))
    }

    /// Fetches and checks an offer, and installs its Git LFS files. Returns it with its pack.
    async fn load_offer(
        &self,
        from: NodeId,
        name: &RepositoryName,
        id: BlobId,
        is_conflict_offer: bool,
    ) -> Result<(Update, Pack), RepositoryError> {
        let head = self.heads.get(name)?;
        let repository = self.registry.get_or_insert(name);
        if head.primary != self.node {
            return Err(self.heads.not_primary(name, head.primary));
        }
        if repository.intents.lock().is_closed() {
            return Err(RepositoryError::HandoverInProgress(name.clone()));
        }
        self.store.fetch_blobs(name, "an update", &[(id, None)], &[from]).await?;
        let VerifiedUpdate { signer, update, .. } = self.store.read_update(name, id).await?;
        if signer != from || update.cluster != self.cluster_id || update.repository != *name {
            return Err(RepositoryError::Refused(format!(
                "update {id} was not written by {}",
                self.heads.describe_node(&from)
            )));
        }
        let own_prefix = format!("{CONFLICTS}{}/", from.short());
        let is_allowed = |change: &&RefChange| match is_conflict_offer {
            true => change.name.starts_with(&own_prefix) && change.new.is_some(),
            false => !is_reserved(&change.name),
        };
        if let Some(change) = update.changes.iter().find(|change| !is_allowed(change)) {
            return Err(RepositoryError::Refused(format!(
                "{} may not write `{}`",
                self.heads.describe_node(&from),
                change.name
            )));
        }
        let _charge = match is_conflict_offer {
            true => None,
            false => Some(self.allowances.admit_lfs_files(name, &update.lfs_files).await?),
        };
        self.store.keep_offer(id, &update).await;
        self.store.fetch_content(name, "a pack", update.content(), &[from]).await?;
        self.store.install_lfs_files(&repository.git, &update.lfs_files).await?;
        self.allowances.pin_lfs_files(name, &update.lfs_files).await?;
        let Some(pack) = update.pack else { return Ok((update, None)) };
        let (file, offset_bytes) = self.store.open_blob(pack.blob).await?;
        Ok((update, Some((file, offset_bytes, pack.size_bytes))))
    }

    /// Gives a forwarded push to Git, whose hooks report it like any other. Returns the id of the new head.
    pub(super) async fn receive_offer(
        &self,
        from: NodeId,
        name: &RepositoryName,
        id: BlobId,
        terms: PushTerms,
    ) -> Result<(BlobId, PushOutcome), RepositoryError> {
        let (update, pack) = self.load_offer(from, name, id, false).await?;
        if update.changes.is_empty() {
            return Ok((self.heads.head_as_primary(name)?.id, PushOutcome::default()));
        }
        let repository = self.registry.get_or_insert(name);
        repository.check_linked()?;
        let git = repository.git.clone();
        let receive = move || {
            let pack =
                pack.as_ref().map(|(file, offset_bytes, size_bytes)| (file, *offset_bytes, *size_bytes));
            velo_git::receive_forwarded(&git, &update.changes, pack, update.format, &terms)
        };
        let outcome = blocking(receive).await?;
        // Git has decided, so the client must get its verdicts. The scheduler repeats this after a failure.
        let _ = self.primary.log_changes(&repository, false).await;
        Ok((self.heads.get(name)?.id, outcome))
    }

    /// Changes the refs of an offer without Git's rules. Returns the id of the new head.
    pub(super) async fn apply_offer(
        &self,
        from: NodeId,
        name: &RepositoryName,
        id: BlobId,
        bypass: Bypass,
    ) -> Result<BlobId, RepositoryError> {
        let is_conflict_offer = bypass == Bypass::Conflicts;
        let (update, pack) = self.load_offer(from, name, id, is_conflict_offer).await?;
        let head = self.heads.head_as_primary(name)?;
        let repository = self.registry.get_or_insert(name);
        let log_ahead = !is_conflict_offer && self.pushes.admit(&repository).await?;
        let mut changes = {
            let mut log = repository.log.lock().await;
            self.follower.ensure_loaded(&repository, &mut log, head).await?;
            resolve_symbolic(&log.refs, update.changes)
        };
        let git = repository.git.clone();
        let result = blocking(move || {
            let quarantine = Quarantine::new(&git)?;
            if let Some((file, offset_bytes, size_bytes)) = &pack {
                quarantine.index_pack(file, *offset_bytes, *size_bytes)?;
            }
            quarantine
                .check_connected(&changes.iter().filter_map(|change| change.new).collect::<Vec<_>>())?;
            if is_conflict_offer {
                let names: Vec<&str> = changes.iter().map(|change| change.name.as_str()).collect();
                let local = git.refs(Some(&names))?;
                changes.iter_mut().for_each(|change| change.old = local.get(&change.name).copied());
                changes.retain(|change| change.old != change.new);
            }
            let keep_guard = quarantine.migrate()?;

            Ok((keep_guard, changes))
        });
        let (keep_guard, changes) = result.await?;
        let intended: Vec<_> =
            changes.iter().map(|change| (change.name.clone(), change.old, change.new)).collect();
        // From here on a handover waits for this change.
        let intent = IntentGuard::new(&repository, id, &intended)?;
        self.heads.head_as_primary(name)?;
        if log_ahead {
            // This follows the intent, which keeps other pushes from changing the refs afterwards.
            let git = repository.git.clone();
            let checked = changes.clone();
            blocking(move || git.dry_run_changes(&checked)).await?;
            self.pushes.log_ahead(&repository, &intended, Some(from)).await?;
        }
        let git = repository.git.clone();
        let changed = blocking(move || git.change_refs(&changes)).await;
        drop(keep_guard);
        // If the change was logged ahead and has failed, the next update reverts it.
        drop(intent);
        self.wakeup.notify_one();
        changed?;
        if is_conflict_offer {
            tracing::warn!(repository = %name, node = %from.short(), "diverging changes are kept as conflicts");
        }
        self.primary.log_changes(&repository, false).await?;
        Ok(self.heads.get(name)?.id)
    }
}
