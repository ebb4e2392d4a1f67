//! Replicated Git repositories. One node, the primary, accepts pushes and writes a log; the others follow it.
//!
//! The name `repositories/NAME` refers to the newest entry of the log, its *head*. So the writer of that name
//! is the primary, a takeover is a new epoch of the name, and a push is announced like a change of any name.
//! Updates and packs are blobs. `velo_peers::repository` has the formats and rules of the log, and `velo-git`
//! runs Git.
//!
//! Each part uses only parts above it in this table:
//!
//! | part | responsibility |
//! |---|---|
//! | `Heads` | the names of the logs, the decisions of the voters, and etcd |
//! | `LfsPins` | the pins of Git LFS files |
//! | `LogStore` | log entries in the store and the archive, and their signers |
//! | `Registry` | the local repositories and their checkpoints |
//! | `Journal` | stored intents of ref transactions |
//! | `Integrity` | results of `git fsck` |
//! | `Client` | requests to other nodes |
//! | `Hooks` | installation of the hooks |
//! | `Exporter` | snapshots and packs |
//! | `Allowances` | quotas |
//! | `ReplicaStore` | the recorded replicas |
//! | `Survey`, `StatusReporter`, `Problems` | the status on all nodes |
//! | `Cleanup` | removed repositories, and obsolete parts of logs |
//! | `Objects`, `Repairs` | install packs; repair a restored or damaged copy |
//! | `Follower` | loads and applies a log |
//! | `Primary` | appends to a log |
//! | `Acknowledgements`, `Quorums`, `Pushes` | pushes that wait for other nodes |
//! | `Offers` | forwarded pushes and conflicts |
//! | `Intake`, `Transactions` | calls from the hooks |
//! | `Elections`, `Takeovers`, `Failover` | changes of the primary |
//! | `History`, `Purges` | earlier states |
//! | `Backups` | the blobs of a backup, and its restore |
//! | `Mirrors` | repositories that follow a forge |
//! | `Succession` | the handover of a node that leaves |
//! | `Checkouts` | commits as trees |
//! | `Scheduler` | the background loop |
//!
//! **Architecture invariant:** the refs of a replica change only after everything that they need was checked
//! and is in the repository.
#![forbid(unsafe_code)]

mod acknowledgement;
mod allowance;
mod archive;
mod assembly;
mod backup;
mod checkout;
mod client;
mod election;
mod error;
mod etcd;
mod export;
mod failover;
mod heads;
mod history;
mod hooks;
mod intake;
mod integrity;
mod intents;
mod journal;
mod lfs;
mod lfs_pins;
mod log;
pub mod mirror;
mod objects;
mod offer;
mod primary;
mod problems;
mod purge;
mod pushes;
mod quorum;
mod registry;
mod removal;
mod repair;
mod replica;
mod replicas;
mod scheduler;
mod status;
mod succession;
mod survey;
mod takeover;
#[cfg(test)]
mod tests;
mod transaction;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use velo_api::Severity;
use velo_core::loops::Loops;
use velo_git::{
    Acknowledgement, CONFLICTS, LfsFile, LfsOid, ObjectIndex, Oid, PushTerms, Pusher, RefChange,
    RepositoryName,
};
use velo_object::NodeId;
use velo_peers::payloads::{CopyStatus, RepositoryRequest, RepositoryResponse};
use velo_runtime::boxed;

pub use backup::Backups;
pub use error::RepositoryError;
pub use heads::SyncPeer;
pub use intake::Intake;
pub use succession::Succession;
pub use takeover::TakeoverMode;
pub use transaction::Transaction;

use self::acknowledgement::Acknowledgements;
use self::checkout::Checkouts;
use self::error::blocking;
use self::heads::Heads;
use self::history::History;
use self::integrity::Integrity;
use self::mirror::Mirrors;
use self::offer::{Bypass, Offers, require_accepted};
use self::primary::Primary;
use self::problems::Problems;
use self::purge::Purges;
use self::pushes::Pushes;
use self::registry::Registry;
use self::replica::Follower;
use self::replicas::ReplicaStore;
use self::scheduler::Scheduler;
use self::status::{ClusterStatus, StatusReporter};
use self::survey::Survey;
use self::takeover::Takeovers;
use self::transaction::Transactions;

/// The user whom hooks see for a push that a replica of 0.17.0 has forwarded.
const UNKNOWN_PUSHER: &str = "(unknown)";

/// The repository service, as the rest of the node sees it.
pub struct Repositories {
    /// The section `[repositories]`.
    pub settings: velo_config::Repositories,
    /// The repositories that follow a forge.
    pub mirrors: Arc<Mirrors>,
    /// Commits as trees.
    pub checkouts: Arc<Checkouts>,
    /// The handover of a node that leaves.
    pub succession: Succession,
    /// The backup in the origin.
    pub backups: Backups,
    /// The first steps of pushes.
    pub intake: Intake,
    /// Earlier updates.
    pub history: History,
    /// The erasure of earlier states.
    pub purges: Arc<Purges>,
    node: NodeId,
    heads: Arc<Heads>,
    registry: Arc<Registry>,
    integrity: Arc<Integrity>,
    status: Arc<StatusReporter>,
    follower: Arc<Follower>,
    primary: Arc<Primary>,
    acknowledgements: Arc<Acknowledgements>,
    replicas: Arc<ReplicaStore>,
    survey: Arc<Survey>,
    problems: Problems,
    pushes: Arc<Pushes>,
    offers: Arc<Offers>,
    transactions: Transactions,
    takeovers: Arc<Takeovers>,
    scheduler: Arc<Scheduler>,
}

impl Repositories {
    /// Synchronises the repositories for as long as the node runs.
    pub fn start_loops(&self, loops: &Loops) {
        mirror::start_polling(&self.mirrors, loops);
        loops.start_critical("repositories", Arc::clone(&self.scheduler).start());
    }

    /// Returns the path of a repository on this node: a directory, or a symbolic link to one.
    pub fn repository_path(&self, name: &RepositoryName) -> PathBuf {
        self.registry.repository_path(name)
    }

    /// Returns the newest update of a repository, if it exists.
    pub fn head(&self, name: &RepositoryName) -> Option<velo_object::BlobId> {
        self.heads.get(name).ok().map(|head| head.id)
    }

    /// Returns all repositories, each with its primary and the status of the local copy.
    #[boxed]
    pub async fn list(&self) -> Vec<(RepositoryName, NodeId, Option<CopyStatus>)> {
        let mut list = self.status.confirmed_list().await;
        for (name, _, copy) in &mut list {
            self.doubt_without_quorum(name, copy.iter_mut());
        }
        list
    }

    /// Marks the copies of a repository whose primary the nodes beyond a partition could have replaced.
    fn doubt_without_quorum<'a>(
        &self,
        name: &RepositoryName,
        copies: impl Iterator<Item = &'a mut CopyStatus>,
    ) {
        if self
            .replicas
            .cached(name)
            .is_some_and(|replicas| !replicas.current.has_write_quorum(|node| self.heads.is_up(node)))
        {
            for copy in copies {
                copy.problem.get_or_insert_with(|| "possibly behind: no quorum responds".to_owned());
            }
        }
    }

    /// Collects the status of a repository from all nodes, including those that are cut off.
    ///
    /// # Errors
    /// [`RepositoryError::NotFound`].
    #[boxed]
    pub async fn repository_status(&self, name: &RepositoryName) -> Result<ClusterStatus, RepositoryError> {
        let mut status = self.status.repository_status(name).await?;
        for (node, copy) in self.status.absent_copies(name, status.primary) {
            status.copies.retain(|(other, _)| *other != node);
            status.copies.push((node, Ok(copy)));
        }
        self.doubt_without_quorum(name, status.copies.iter_mut().filter_map(|(_, copy)| copy.as_mut().ok()));
        for node in self.recorded_replicas(name) {
            if node != status.primary && status.copies.iter().all(|(other, _)| *other != node) {
                let problem = if self.heads.is_up(node) { "it has no copy yet" } else { "stopped" };
                status.copies.push((node, Err(problem.to_owned())));
            }
        }
        Ok(status)
    }

    /// Returns the local copy of each repository. A primary adds the replicas that are cut off, which cannot
    /// report their lag themselves.
    pub fn known_copies(&self) -> impl Iterator<Item = (String, Vec<(NodeId, CopyStatus)>)> + '_ {
        self.status.list().into_iter().map(|(name, primary, local)| {
            let mut copies = Vec::from_iter(local.map(|copy| (self.node, copy)));
            if primary == self.node && !name.is_mirror() {
                copies.extend(self.status.absent_copies(&name, primary));
            }
            (name.base().to_owned(), copies)
        })
    }

    /// Returns the largest lag among the known copies of each repository, in updates and milliseconds.
    pub fn lags(&self) -> impl Iterator<Item = (String, u64, u64)> + '_ {
        self.known_copies().filter_map(|(name, copies)| {
            let (updates, ms) = copies.iter().map(|(_, copy)| (copy.behind_updates, copy.behind_ms)).max()?;
            Some((name, updates, ms))
        })
    }

    /// Returns the blobs that this node has pinned for the logs of repositories, each with the name of its log.
    #[boxed]
    pub async fn pinned_blobs(&self) -> std::collections::HashMap<velo_object::BlobId, String> {
        let mut owners = std::collections::HashMap::new();
        for (name, head) in self.heads.all() {
            let blobs = self.scheduler.cleanup.pinned_blobs(&name, head.id).await;
            owners.extend(
                blobs.into_iter().map(|blob| (blob, format!("{}{name}", velo_peers::refs::REPOSITORIES))),
            );
        }
        owners
    }

    /// Returns the problems of the local repositories, each with its remedy.
    pub fn repository_problems(&self) -> Vec<(Severity, String)> {
        let of_mirrors = self.mirrors.problems().into_iter().map(|problem| (Severity::Warning, problem));
        self.problems
            .list()
            .into_iter()
            .map(|(_, severity, text)| (severity, text))
            .chain(of_mirrors)
            .collect()
    }

    /// Returns the number of problems of each kind.
    pub fn problem_counts(&self) -> impl Iterator<Item = (&'static str, usize)> {
        let found = self.problems.list();
        problems::KINDS
            .into_iter()
            .map(move |kind| (kind, found.iter().filter(|problem| problem.0 == kind).count()))
    }

    /// Returns the nodes whose copies count for a quorum.
    pub fn recorded_replicas(&self, name: &RepositoryName) -> std::collections::BTreeSet<NodeId> {
        self.replicas.cached(name).unwrap_or_default().nodes()
    }

    /// Starts the log of a repository in this node's directory. This node becomes its primary.
    #[boxed]
    pub async fn add_repository(
        &self,
        name: &RepositoryName,
        zones: Vec<String>,
        acknowledgement: Acknowledgement,
    ) -> Result<(), RepositoryError> {
        if name.is_mirror() {
            return Err(RepositoryError::Refused("only the names of mirrors contain `@`".to_owned()));
        }
        self.heads.check_may_be_primary()?;
        self.primary.add_repository(name, zones, acknowledgement, Default::default()).await
    }

    /// Removes a repository from replication. The primary keeps its copy; replicas are deleted.
    #[boxed]
    pub async fn remove_repository(&self, name: &RepositoryName) -> Result<(), RepositoryError> {
        self.heads.remove_repository(name).await
    }

    /// Makes this node the primary. Returns warnings if that may have lost pushes or hooks.
    #[boxed]
    pub async fn promote_repository(
        &self,
        name: &RepositoryName,
        mode: TakeoverMode,
    ) -> Result<Vec<String>, RepositoryError> {
        let before = self.heads.get(name)?;
        let lost_pushes = self.takeovers.promote_repository(name, mode).await?;
        let repository = self.registry.get_or_insert(name);
        if let Ok(head) = self.heads.head_as_primary(name) {
            let mut log = repository.log.lock().await;
            let accepts_hooks =
                mode == TakeoverMode::Forced && (before.primary, before.epoch) == (self.node, head.epoch);
            let logged = async {
                self.follower.ensure_loaded(&repository, &mut log, self.heads.head_as_primary(name)?).await?;
                self.primary.log_rules(&repository, &mut log, accepts_hooks).await
            };
            // Otherwise the next scan logs them.
            logged.await.or_else(|error| if accepts_hooks { Err(error) } else { Ok(()) })?;
        }
        Ok(lost_pushes.into_iter().chain(problems::of_hooks(&repository, self.node, true)).collect())
    }

    /// Returns the hooks in which the copy of each node differs from the log, as far as that can be found out.
    #[boxed]
    pub async fn differing_hooks(
        &self,
        name: &RepositoryName,
        nodes: Vec<NodeId>,
    ) -> BTreeMap<NodeId, Vec<String>> {
        self.survey.all_differing_hooks(name, nodes).await
    }

    /// Sets the acknowledgement level. A replica forwards the request to the primary, which logs it.
    #[boxed]
    pub async fn set_acknowledgement(
        &self,
        name: &RepositoryName,
        level: Acknowledgement,
    ) -> Result<(), RepositoryError> {
        self.pushes.set_acknowledgement(name, level).await
    }

    /// Handles one phase of a ref transaction.
    ///
    /// # Errors
    /// [`RepositoryError`] if Git must abort.
    #[boxed]
    pub async fn handle_transaction(
        &self,
        name: &RepositoryName,
        transaction: Transaction,
    ) -> Result<(), RepositoryError> {
        self.transactions.handle(name, transaction).await
    }

    /// Points the link of a renamed repository to its new path.
    #[boxed]
    pub async fn follow_move(&self, name: &RepositoryName, reported: PathBuf) -> Result<(), RepositoryError> {
        self.heads.get(name)?;
        let link = self.registry.repository_path(name);
        if blocking(move || hooks::relink(&link, &reported)).await? {
            // This records the new location, against which the next rename is detected.
            self.scheduler.hooks.refresh(&self.registry.get_or_insert(name)).await;
        }
        Ok(())
    }

    /// Enables the object index of the local copy. Returns the number of objects.
    #[boxed]
    pub async fn index_repository(&self, name: &RepositoryName) -> Result<u64, RepositoryError> {
        self.heads.get(name)?;
        let git = self.registry.get_or_insert(name).git.clone();
        if !git.dir().is_dir() {
            return Err(RepositoryError::NoLocalCopy(name.clone()));
        }
        blocking(move || ObjectIndex::new(&git).enable()).await
    }

    /// Repairs the local copy, compares all its refs with the log, and runs `git fsck`. Returns the remaining problems.
    ///
    /// # Errors
    /// [`RepositoryError`] if the check could not run.
    #[boxed]
    pub async fn verify_repository(&self, name: &RepositoryName) -> Result<Vec<String>, RepositoryError> {
        let head = self.heads.get(name)?;
        let repository = self.registry.get_or_insert(name);
        if !repository.git.dir().is_dir() {
            return Err(RepositoryError::NoLocalCopy(name.clone()));
        }
        repository.state.lock().is_compared = false;
        if head.primary == self.node {
            self.primary.log_changes(&repository, true).await?;
            self.primary.log_lfs_files(&repository).await?;
        }
        let mut log = repository.log.lock().await;
        self.follower.ensure_loaded(&repository, &mut log, head).await?;
        let sources = self.follower.store.log_sources(head.primary);
        // The checks below report what cannot be repaired.
        let _ = self.follower.repairs.run(&repository, &log, &sources).await;
        let _ = self.follower.repairs.restore_objects(&repository, &log, &sources).await;
        // Refs with a transaction in progress may differ.
        let mut pending_refs = repository.intents.lock().pending();
        pending_refs.extend(repository.intents.lock().logged_ahead());
        let git = repository.git.clone();
        let logged_refs = log.refs.clone();
        let conflict_prefix = format!("{CONFLICTS}{}/", self.node.short());
        let differing = blocking(move || Ok(RefChange::between(&logged_refs, &git.refs(None)?))).await?;
        drop(log);
        pending_refs.extend(repository.intents.lock().pending());
        let value = |oid: Option<Oid>| oid.map_or("gone".to_owned(), |oid| oid.to_string());
        let differing = differing.into_iter().filter(|change| {
            !change.name.starts_with(&conflict_prefix) && !pending_refs.contains(&change.name)
        });
        let mut problems: Vec<String> = differing
            .map(|change| {
                format!("{} is {} here, and {} in the log", change.name, value(change.new), value(change.old))
            })
            .collect();
        problems.extend(self.integrity.check_objects(&repository).await?);
        problems.extend(lfs::verify(&self.follower.store, &repository, head.primary).await?);
        Ok(problems)
    }

    /// Returns the Git LFS files that are replicated.
    #[boxed]
    pub async fn logged_lfs_files(
        &self,
        name: &RepositoryName,
    ) -> Result<BTreeMap<LfsOid, LfsFile>, RepositoryError> {
        let head = self.heads.get(name)?;
        let repository = self.registry.get_or_insert(name);
        let mut log = repository.log.lock().await;
        self.follower.ensure_loaded(&repository, &mut log, head).await?;
        self.follower.store.logged_lfs_files(&log).await
    }

    /// Returns a warning if a checkout of the default branch would lack Git LFS files.
    #[boxed]
    pub async fn lfs_warning(&self, name: &RepositoryName) -> Option<String> {
        lfs::warning(self.registry.find(name)?.git.clone()).await
    }

    /// Makes the log contain the pushes that have succeeded, and this node know its head.
    ///
    /// # Errors
    /// [`RepositoryError`] if the primary cannot log them, or does not respond although it is up.
    #[boxed]
    pub async fn log_pushes(&self, name: &RepositoryName) -> Result<(), RepositoryError> {
        self.pushes.log_on_primary(name).await
    }

    /// Handles a request of another node.
    #[boxed]
    pub async fn handle_request(&self, from: NodeId, request: RepositoryRequest) -> RepositoryResponse {
        let result = match request {
            RepositoryRequest::Source(_)
            | RepositoryRequest::LoadSources
            | RepositoryRequest::Refresh(_)
            | RepositoryRequest::FetchSelection(..)
            | RepositoryRequest::FetchLfs(..)
            | RepositoryRequest::Used(_) => self.mirrors.serve_peer(from, request).await,
            RepositoryRequest::CopyStatus(name) => {
                Ok(RepositoryResponse::CopyStatus(self.survey.local_copy(&name)))
            }
            RepositoryRequest::HandOver(name) => {
                self.takeovers.hand_over(from, &name).await.map(RepositoryResponse::Head)
            }
            RepositoryRequest::OfferConflicts(name, id) => self
                .offers
                .apply_offer(from, &name, id, Bypass::Conflicts)
                .await
                .map(RepositoryResponse::Head),
            RepositoryRequest::Restore(name, id) => {
                self.offers.apply_offer(from, &name, id, Bypass::Restore).await.map(RepositoryResponse::Head)
            }
            RepositoryRequest::Push(name, id) => {
                let pusher = Pusher { user: UNKNOWN_PUSHER.to_owned(), token_id: None };
                let terms = PushTerms { pusher, options: Vec::new(), is_atomic: true };
                let received = self.offers.receive_offer(from, &name, id, terms).await;
                received.and_then(|(last, outcome)| {
                    require_accepted(&outcome).map(|()| RepositoryResponse::Head(last))
                })
            }
            RepositoryRequest::Receive(name, id, terms) => {
                let received = self.offers.receive_offer(from, &name, id, terms).await;
                received.map(|(last, outcome)| RepositoryResponse::Received(last, outcome))
            }
            RepositoryRequest::DifferingHooks(name) => {
                let hooks = self.survey.differing_hooks(&name, self.node).await;
                hooks.map(RepositoryResponse::Hooks).ok_or(RepositoryError::NoLocalCopy(name))
            }
            RepositoryRequest::LogPushes(name) => {
                self.pushes.log_here(&name).await.map(RepositoryResponse::Head)
            }
            RepositoryRequest::WaitForUpdate(name, update) => {
                self.acknowledgements.acknowledge(from, &name, None, update).await
            }
            RepositoryRequest::Acknowledge(name, epoch, update) => {
                self.acknowledgements.acknowledge(from, &name, Some(epoch), update).await
            }
            RepositoryRequest::Progress(name, epoch) => {
                Ok(RepositoryResponse::Progress(Box::new(self.survey.respond(from, &name, epoch).await)))
            }
            RepositoryRequest::StoreReplicas(replicas) => {
                self.replicas.save(replicas).await.map(|()| RepositoryResponse::Done)
            }
            RepositoryRequest::Replicas(id) => self.replicas.read(id).await.map(RepositoryResponse::Replicas),
            RepositoryRequest::Revert { name, sequence, is_dry_run } => {
                let reverted = self.history.revert_here(&name, sequence, is_dry_run).await;
                reverted.map(|(count, changes)| RepositoryResponse::Reverted(count, changes))
            }
            RepositoryRequest::Purge(name) => self.purges.start(&name).await.map(RepositoryResponse::Purged),
            RepositoryRequest::SetAcknowledgement(name, level) => {
                let set = self.pushes.set_acknowledgement(&name, level).await;
                set.and_then(|()| Ok(RepositoryResponse::Head(self.heads.get(&name)?.id)))
            }
        };
        result.unwrap_or_else(|error| RepositoryResponse::Refused(error.into()))
    }
}
