//! Tells an origin that is a shared folder from its empty mount point.
//!
//! Velo never removes its top directories there, so a folder that has had one must always have one. A node knows that its
//! folder was used if it has seen that, if a member says so, or if the cluster has a backup policy, whose creation writes there.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use velo_object::{Failure, FailureCode};
use velo_pacing::Backoff;
use velo_peers::backup::{BackupRequest, BackupResponse};
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_runtime::boxed;
use velo_runtime::task::joined;

use crate::backup::Backup;
use crate::cluster::Cluster;
use crate::velod::VelodError;

/// The table of the metadata database. Its keys are the hashes of the paths that are known to be in use.
const TABLE: &str = "origin-folders";
/// The key that stands for an origin that is no folder.
const OTHER_ORIGIN: [u8; 32] = [0; 32];
const DIRECTORIES: [&str; 2] = ["velo-1", "velo-backup-1"];
const MAX_ASKED_MEMBERS: usize = 16;
/// The intervals at which a node looks at a folder that has been empty since its start.
const WATCH_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));

/// The guard of this node's origin. It accepts every origin that is no folder.
pub struct Folder {
    cluster: Arc<Cluster>,
    path: Option<PathBuf>,
    backup: OnceLock<Arc<Backup>>,
    is_recorded: AtomicBool,
    problem: Mutex<Option<String>>,
}

impl Folder {
    pub(crate) fn new(cluster: Arc<Cluster>, url: Option<&str>) -> Self {
        let path = url.and_then(|url| url.strip_prefix("file://")).map(PathBuf::from);
        Self {
            cluster,
            path,
            backup: OnceLock::new(),
            is_recorded: AtomicBool::new(false),
            problem: Mutex::default(),
        }
    }

    /// Connects the policies of the backup, which are opened later.
    pub(crate) fn attach(&self, backup: Arc<Backup>) {
        self.backup.get_or_init(|| backup);
    }

    async fn record(&self, key: &[u8; 32]) {
        if !self.is_recorded.load(Relaxed) {
            // A full disk must not stop the backup. The next call repeats it.
            let recorded = self.cluster.peers().velod.metadata_put(TABLE, key, Some(Vec::new())).await;
            self.is_recorded.store(recorded.is_ok(), Relaxed);
        }
    }

    async fn was_used(&self, key: &[u8; 32]) -> Result<bool, VelodError> {
        let known = self.cluster.peers().velod.metadata_scan(TABLE).await?;
        if known.iter().any(|(other, _)| other == key) {
            return Ok(true);
        }
        if self.has_member_seen(*key).await {
            self.record(key).await;
            return Ok(true);
        }
        // A node that knows another origin has been moved to a new one.
        let has_policy =
            self.backup.get().is_some_and(|backup| backup.policies.lock().iter().next().is_some());
        Ok(has_policy && known.is_empty())
    }

    /// Call it before a write, before a write is acknowledged, and before an absence counts.
    ///
    /// # Errors
    /// The folder has been in use, and is empty now.
    #[boxed]
    pub async fn confirm(&self) -> Result<(), Failure> {
        let Some(path) = &self.path else { return Ok(()) };
        let key = *blake3::hash(path.as_os_str().as_encoded_bytes()).as_bytes();
        match is_in_use(path.clone()).await {
            Some(true) => {
                self.record(&key).await;
                return Ok(());
            }
            // The request that follows reports the cause.
            None => return Ok(()),
            Some(false) => {}
        }
        // A member may have made the first write just now.
        if !self.was_used(&key).await? || is_in_use(path.clone()).await != Some(false) {
            return Ok(());
        }
        let node = &self.cluster.profile.name;
        let message = format!(
            "the origin {} should have content, but is empty on node {node}: mount the shared folder. If it is new or was emptied on \
             purpose, create the directory {} in it",
            path.display(),
            DIRECTORIES[0],
        );
        Err(Failure::new(FailureCode::Unconfigured, message))
    }

    /// Handles [`BackupRequest::HasSeenFolder`].
    pub(crate) async fn has_seen(&self, key: &[u8; 32]) -> Result<bool, VelodError> {
        Ok(self.cluster.peers().velod.metadata_get(TABLE, key).await?.is_some())
    }

    async fn has_member_seen(&self, key: [u8; 32]) -> bool {
        let mut members = self.cluster.reachable_members();
        members.truncate(MAX_ASKED_MEMBERS);
        let request = PeerRequest::Backup(BackupRequest::HasSeenFolder(key));
        let replies = self.cluster.request_each(members, &request).await;
        replies
            .into_iter()
            .any(|(_, reply)| matches!(reply, Ok(PeerResponse::Backup(BackupResponse::Seen(true)))))
    }

    /// Watches the folder until it is in use, and reports a problem while it should be.
    pub(crate) async fn watch_start(&self) {
        let Some(path) = &self.path else { return self.record(&OTHER_ORIGIN).await };
        let mut backoff = WATCH_BACKOFF;
        loop {
            let is_there = is_in_use(path.clone()).await == Some(true);
            let problem = self.confirm().await.err().map(|failure| failure.message);
            self.problem.lock().clone_from(&problem);
            if is_there && problem.is_none() {
                return;
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Describes a folder that has been missing since the start.
    pub fn problem(&self) -> Option<String> {
        self.problem.lock().clone()
    }
}

/// Returns `None` if the folder cannot be read.
async fn is_in_use(path: PathBuf) -> Option<bool> {
    let look = move || {
        DIRECTORIES.iter().try_fold(false, |found, name| Some(found || path.join(name).try_exists().ok()?))
    };
    joined(velo_runtime::spawn_blocking(look)).await
}
