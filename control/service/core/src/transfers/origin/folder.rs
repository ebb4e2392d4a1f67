//! Tells an origin that is a shared folder from its empty mount point.
//!
//! Velo never removes its top directories there, so a folder that has had one must always have one. Nodes remember which
//! folders they have seen in use, and a node that finds an empty one asks the others too.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use velo_object::{Failure, FailureCode};
use velo_peers::backup::{BackupRequest, BackupResponse};
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_runtime::boxed;
use velo_runtime::task::joined;

use crate::cluster::Cluster;
use crate::velod::VelodError;

/// The table of the metadata database. Its keys are the hashes of the URLs that were seen in use.
const TABLE: &str = "origin-folders";
const DIRECTORIES: [&str; 2] = ["velo-1", "velo-backup-1"];
const MAX_ASKED_MEMBERS: usize = 16;
/// The interval at which a node that has started without its folder looks for it.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The guard of this node's origin. It accepts every origin that is no folder.
pub struct Folder {
    cluster: Arc<Cluster>,
    path: Option<PathBuf>,
    is_recorded: AtomicBool,
    problem: Mutex<Option<String>>,
}

impl Folder {
    pub(crate) fn new(cluster: Arc<Cluster>, url: Option<&str>) -> Self {
        let path = url.and_then(|url| url.strip_prefix("file://")).map(PathBuf::from);
        Self { cluster, path, is_recorded: AtomicBool::new(false), problem: Mutex::default() }
    }

    /// Call it before a write, before a write is acknowledged, and before an absence counts.
    ///
    /// # Errors
    /// The folder has been in use, and is empty now.
    #[boxed]
    pub async fn confirm(&self) -> Result<(), Failure> {
        let Some(path) = &self.path else { return Ok(()) };
        let key = *blake3::hash(path.as_os_str().as_encoded_bytes()).as_bytes();
        if is_in_use(path.clone()).await {
            if !self.is_recorded.load(Relaxed) {
                // A full disk must not stop the backup. The next call repeats it.
                let recorded = self.cluster.peers().velod.metadata_put(TABLE, &key, Some(Vec::new())).await;
                self.is_recorded.store(recorded.is_ok(), Relaxed);
            }
            return Ok(());
        }
        let was_used =
            self.is_recorded.load(Relaxed) || self.has_seen(&key).await? || self.has_member_seen(key).await;
        // A member may have made the first write just now.
        if !was_used || is_in_use(path.clone()).await {
            return Ok(());
        }
        let node = &self.cluster.profile.name;
        let message = format!(
            "the origin {} had content, but is empty on node {node}: mount the shared folder. If it was emptied on \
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

    /// Reports a problem until the folder is there.
    pub(crate) async fn watch_start(&self) {
        loop {
            let problem = self.confirm().await.err().map(|failure| failure.message);
            self.problem.lock().clone_from(&problem);
            if problem.is_none() {
                return;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Describes a folder that has been missing since the start.
    pub fn problem(&self) -> Option<String> {
        self.problem.lock().clone()
    }
}

/// A folder that cannot be read passes, because the request that follows reports the cause.
async fn is_in_use(path: PathBuf) -> bool {
    let exists = move || DIRECTORIES.iter().any(|name| path.join(name).try_exists().unwrap_or(true));
    joined(velo_runtime::spawn_blocking(exists)).await
}
