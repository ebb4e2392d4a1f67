//! Git repositories with the same content on all nodes. One node, the primary, accepts pushes and writes a log; the others follow it.
//!
//! The name `repositories/NAME` refers to the newest entry of the log. So the writer of that name is the primary, the lives of the name are the
//! epochs, and a push becomes known like a change of any name. Updates and packs are blobs and are transferred as such. The crate
//! `velo-repository` contains the rules of the log and all operations on a repository.
//!
//! | file | content |
//! |---|---|
//! | `log.rs` | reads and writes entries of the log |
//! | `primary.rs` | the first entry of a log, and the next one after a change |
//! | `snapshots.rs` | complete copies, for nodes that have nothing yet |
//! | `transaction.rs` | changes that the hook of a repository reports, before and after they are made |
//! | `hooks.rs` | installation of the hooks |
//! | `acknowledgement.rs` | pushes that other nodes must have before they are complete |
//! | `replica.rs` | follows a log |
//! | `soundness.rs` | results of `git fsck`, and refs that disappeared |
//! | `takeover.rs` | another node becomes the primary |
//! | `failover.rs` | the same without a person, if configured |
//! | `etcd.rs` | the primary as etcd knows it, if configured |
//! | `offer.rs` | changes that another node sends to the primary: forwarded pushes, and conflicts |
//! | `removal.rs` | removal of repositories and of old parts of logs |
//! | `status.rs` | the status on all nodes |
//! | `service.rs` | coordinates all of this |
//!
//! **Architecture invariant:** the refs of a replica change only after everything that they need was checked and is in the repository.

mod acknowledgement;
mod etcd;
mod failover;
mod hooks;
mod log;
mod offer;
mod primary;
mod removal;
mod replica;
mod scheduler;
mod export;
mod integrity;
mod status;
mod takeover;
#[cfg(test)]
mod tests;
mod transaction;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use tokio::sync::{Notify, watch};
use velo_git::{Acknowledgement, ChainError, Git, GitError, RepositoryName, UpdateError};
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind};
use velo_proto::backoff::Backoff;
use velo_proto::refs::{CheckedRef, REPOSITORIES, RefName};

pub(crate) use takeover::Manner;
pub(crate) use transaction::Transaction;

use self::acknowledgement::Reached;
use self::etcd::{Etcd, EtcdError};
use self::log::Log;
use self::transaction::Intents;
use crate::cluster::Cluster;
use crate::lock;
use crate::metrics::Metrics;
use crate::names::{ChangeError, WriteNames};
use crate::peers::{PeerError, Peers};
use crate::sync::AntiEntropy;
use crate::transfers::Jobs;
use crate::transfers::origin::OriginError;
use crate::velod::{Velod, VelodError};

/// A failed operation on a repository.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RepositoryError {
    #[error("there is no repository `{0}`: `velo repo ls` lists them")]
    Absent(RepositoryName),
    #[error(
        "there is a repository `{name}` already, and {primary} is its primary: choose another name, or remove that one first"
    )]
    Taken {
        name: RepositoryName,
        primary: String,
    },
    #[error(
        "`{name}` takes pushes on its primary, {primary}: push there, or make this node the primary with `velo repo promote {name}`"
    )]
    Elsewhere {
        name: RepositoryName,
        primary: String,
    },
    /// Another node is taking over.
    #[error("`{0}` is being moved to another primary: push again in a few seconds")]
    Moving(RepositoryName),
    /// The handover did not complete in time.
    #[error("`{0}` is busy and keeps its primary: its last push did not reach this node in time; try again")]
    Busy(RepositoryName),
    #[error("`{0}` is not on this node: `velo repo status {0}` says where it is")]
    NotHere(RepositoryName),
    /// The primary did not hand over.
    #[error(
        "{primary}, the primary of `{name}`, does not answer ({why}): `velo repo promote --force {name}` continues without it; its unreplicated pushes will be kept under `refs/velo/conflict/` when it returns"
    )]
    Silent {
        name: RepositoryName,
        primary: String,
        why: String,
    },
    /// Too few nodes acknowledged a push.
    #[error(
        "`{name}` accepts a push only when {} has it, but within {} s no node confirmed it in these zones: {silent}. Push again, or stop requiring confirmation: `velo repo ack {name} local`",
        match level { Acknowledgement::Quorum => "a majority of zones", _ => "another node of this zone" }, patience.as_secs()
    )]
    Unacknowledged {
        name: RepositoryName,
        level: Acknowledgement,
        /// The zones without an acknowledgement.
        silent: String,
        patience: Duration,
    },
    #[error(transparent)]
    Etcd(#[from] EtcdError),
    #[error("update {id} of `{name}` is refused: {source}")]
    Update {
        name: RepositoryName,
        id: BlobId,
        source: UpdateError,
    },
    #[error("the log of `{name}` is refused: {source}")]
    Chain {
        name: RepositoryName,
        source: ChainError,
    },
    #[error("{0}")]
    Refused(String),
    #[error("cannot fetch {what} of `{name}`: {why}")]
    Missing {
        name: RepositoryName,
        what: String,
        why: String,
    },
    #[error(transparent)]
    Git(#[from] GitError),
    /// The name could not be written.
    #[error(transparent)]
    Change(#[from] ChangeError),
    #[error(transparent)]
    Velod(#[from] VelodError),
    /// A blob could not be read.
    #[error(transparent)]
    Read(#[from] OriginError),
}

/// Runs anti-entropy with one member.
#[async_trait]
pub(crate) trait Compare: Send + Sync {
    /// [`AntiEntropy::sync_with`].
    async fn sync_with(&self, node: NodeId) -> Result<(), PeerError>;
}

#[async_trait]
impl Compare for Arc<AntiEntropy> {
    async fn sync_with(&self, node: NodeId) -> Result<(), PeerError> {
        AntiEntropy::sync_with(self, node).await
    }
}

/// All repositories that are on this node, or should be.
pub(crate) struct Repositories {
    node: NodeId,
    velod: Velod,
    peers: Peers,
    metrics: Arc<Metrics>,
    cluster: Arc<Cluster>,
    names: Box<dyn WriteNames>,
    transfers: Box<dyn Jobs>,
    sync: Box<dyn Compare>,
    settings: velo_config::Repositories,
    here: Mutex<BTreeMap<RepositoryName, Arc<Hosted>>>,
    /// Additions share this lock, and the cleanup of removed repositories excludes them. The name of a repository that is added again still looks
    /// removed until its first update is written.
    additions: Arc<tokio::sync::RwLock<()>>,
    /// The signers of the log entries that this node has read. It must not forget these members, or it would refuse their entries.
    signers: Arc<Mutex<BTreeSet<NodeId>>>,
    /// A log has grown, or a repository has changed.
    pub(crate) news: Arc<Notify>,
    etcd: Option<Etcd>,
}

impl Repositories {
    /// None yet.
    pub(crate) fn new(
        settings: velo_config::Repositories,
        cluster: Arc<Cluster>,
        transfers: impl Jobs + 'static,
        names: impl WriteNames + 'static,
        sync: impl Compare + 'static,
    ) -> Self {
        let signers: Arc<Mutex<BTreeSet<NodeId>>> = Arc::default();
        let kept = Arc::clone(&signers);
        cluster.keep_signers(move |signers| signers.extend(lock(&kept).iter()));
        let peers = cluster.peers();
        Self {
            node: cluster.node,
            velod: peers.velod.clone(),
            metrics: Arc::clone(&peers.metrics),
            peers,
            etcd: Etcd::new(&settings, &cluster.id),
            cluster,
            news: names.changed(),
            names: Box::new(names),
            transfers: Box::new(transfers),
            sync: Box::new(sync),
            settings,
            here: Mutex::default(),
            additions: Arc::default(),
            signers,
        }
    }
}

/// A repository on this node, as primary or replica.
struct Hosted {
    name: RepositoryName,
    git: Git,
    /// Also serialises this node's work on the log and the repository.
    log: tokio::sync::Mutex<Log>,
    /// Ref transactions that are not logged yet.
    intents: Mutex<Intents>,
    /// Notified after each applied update.
    reached: watch::Sender<Reached>,
    shown: Mutex<Shown>,
}

/// Progress, health and schedule of a repository. Readable without waiting for the lock of the log.
#[derive(Debug, Clone, Default)]
struct Shown {
    /// Sequence number of the last applied update.
    sequence: u64,
    /// The time since which an update is missing.
    behind_since: Option<Instant>,
    /// The error of the last synchronisation, if it failed.
    problem: Option<String>,
    failing_since: Option<Instant>,
    /// Earliest time of the next attempt.
    again: Option<Instant>,
    pauses: Option<Backoff>,
    busy: bool,
    /// Sequence number of the newest known update.
    newest: u64,
    /// The head at the last successful synchronisation.
    seen: Option<BlobId>,
    /// Whether the repository is replicated only in other zones.
    elsewhere: bool,
    /// Updates before this sequence number have been unpinned.
    released: u64,
    /// Damage that `git fsck` has found.
    damage: Option<String>,
    /// Whether this is an initial copy that `git fsck` has not checked yet.
    unchecked: bool,
    /// Number of refs that disappeared from the primary without a push, and the number of all refs.
    lost: Option<(usize, usize)>,
    /// The node that is taking over, and the deadline until which this node appends nothing.
    handed_over: Option<(NodeId, Instant)>,
    /// The acknowledgement level, once the log is loaded.
    acknowledgement: Option<Acknowledgement>,
    /// Start of the failover delay, while the primary is down.
    orphaned: Option<Instant>,
    /// Whether a failover attempt is running.
    taking_over: bool,
    /// Time of the last comparison of all refs with the log.
    scanned: Option<Instant>,
    /// The conflict refs in the log.
    conflicts: Vec<String>,
}

/// The head of a log, as recorded in the name `repositories/NAME`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Head {
    /// The newest update.
    id: BlobId,
    /// The version of the name.
    version: u64,
    /// The primary.
    writer: NodeId,
    /// Increases with each takeover.
    epoch: u64,
}

impl Head {
    fn of(record: &CheckedRef) -> Option<Self> {
        let id = record.id().filter(|id| id.kind == ObjectKind::Blob)?.blob;
        Some(Self { id, version: record.value().version, writer: record.writer(), epoch: record.record.life })
    }
}

fn ref_name(name: &RepositoryName) -> RefName {
    // Every valid repository name is also valid as a part of a name.
    format!("{REPOSITORIES}{name}").parse().expect("a valid name")
}

fn blob(id: BlobId) -> ObjectId {
    ObjectId { kind: ObjectKind::Blob, blob: id }
}

/// Runs blocking work, such as a Git command, on the blocking thread pool.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, GitError> + Send + 'static,
) -> Result<T, RepositoryError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| RepositoryError::Refused(error.to_string()))?.map_err(RepositoryError::from)
}

impl Repositories {
    /// Returns the current head of a repository's log.
    fn repository_head(&self, name: &RepositoryName) -> Result<Head, RepositoryError> {
        let refs = self.names.refs();
        let held = refs.live(&ref_name(name)).and_then(|held| Head::of(&held.current));
        held.ok_or_else(|| RepositoryError::Absent(name.clone()))
    }

    /// Describes a node for messages.
    fn node_called(&self, node: &NodeId) -> String {
        match self.cluster.name_of(node) {
            name if name.is_empty() => format!("node {}", node.short()),
            name => format!("node {name} ({})", node.short()),
        }
    }

    /// Returns the path of a repository on this node: a directory, or a symbolic link to one.
    pub(crate) fn repository_path(&self, name: &RepositoryName) -> PathBuf {
        self.cluster.files.repositories_dir().join(format!("{name}.git"))
    }

    /// Returns a repository, and registers it if it is new.
    fn hosted(&self, name: &RepositoryName) -> Arc<Hosted> {
        let mut here = lock(&self.here);
        let new = || {
            let path = self.repository_path(name);
            Arc::new(Hosted {
                name: name.clone(),
                git: Git::new(path),
                log: tokio::sync::Mutex::default(),
                intents: Mutex::default(),
                reached: watch::Sender::default(),
                shown: Mutex::default(),
            })
        };
        Arc::clone(here.entry(name.clone()).or_insert_with(new))
    }
}
