//! What the hub has said, kept for the time when it does not answer: which commit a branch is, the files of a commit, and who may see and read a
//! repository. It lies in files of this node, and two more members keep it for nodes that have not asked yet.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::SystemTime;

use velo_object::NodeId;
use velo_proto::hub::{HubRequest, HubResponse};
use velo_proto::messages::{PeerRequest, PeerResponse};
use velo_proto::readers::{Key, in_order};

use super::{Repo, Upstream};
use crate::cluster::Cluster;
use crate::peers::{ASK_TIMEOUT, Peers};

/// Members that are told, and asked.
const WITNESSES: usize = 2;
/// The longest answer that is sent to them, in bytes.
const MOST_SENT: usize = 3 << 20;
/// The most answers that are kept. The oldest go.
const MOST: usize = 20_000;
/// After so many new ones it is looked how many there are.
const LOOK_EVERY: usize = 500;

/// The first bytes of keys that concern a single file. Such records have a limit of their own, so that one
/// large dataset does not displace the listings of all other repositories.
pub(super) const FILE_MARK: [u8; 4] = *b"file";

/// The answers of the hub.
pub(crate) struct Known {
    dir: PathBuf,
    cluster: Arc<Cluster>,
    peers: Peers,
    written: AtomicUsize,
}

/// Names an answer. It does not depend on who has asked.
pub(super) fn key(hub: &Upstream, repo: &Repo, what: &str) -> Key {
    let text = format!("{}\n{}/{}\n{what}", hub.endpoint, repo.kind, repo.name);
    *blake3::hash(text.as_bytes()).as_bytes()
}

impl Known {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Self {
        let dir = cluster.files.hub_dir();
        Self { dir, peers: cluster.peers(), cluster, written: AtomicUsize::new(0) }
    }

    fn witnesses(&self, key: &Key) -> Vec<NodeId> {
        let mut nodes = in_order(key, self.cluster.reachable());
        nodes.truncate(WITNESSES);
        nodes
    }

    /// Keeps an answer here. It says nothing new in most cases: then nothing is written.
    async fn keep(&self, key: &Key, value: Vec<u8>) -> bool {
        let (dir, path) = (self.dir.clone(), self.dir.join(hex::encode(key)));
        let look = self.written.load(Ordering::Relaxed).is_multiple_of(LOOK_EVERY);
        let write = move || -> std::io::Result<bool> {
            if std::fs::read(&path).is_ok_and(|known| known == value) {
                return Ok(false);
            }
            std::fs::create_dir_all(&dir)?;
            if look {
                forget_oldest(&dir, MOST)?;
            }
            let mut file = tempfile::NamedTempFile::new_in(&dir)?;
            std::io::Write::write_all(&mut file, &value)?;
            file.persist(&path).map_err(|error| error.error)?;
            Ok(true)
        };
        let written = tokio::task::spawn_blocking(write).await.map_err(std::io::Error::other);
        match written.and_then(|written| written) {
            Ok(written) => {
                self.written.fetch_add(usize::from(written), Ordering::Relaxed);
                written
            }
            Err(error) => {
                tracing::warn!(%error, dir = %self.dir.display(), "cannot cache an answer of the hub");
                false
            }
        }
    }

    /// Keeps an answer here and at the witnesses.
    pub(super) async fn put(self: &Arc<Self>, key: Key, value: Vec<u8>) {
        if !self.keep(&key, value.clone()).await || value.len() > MOST_SENT {
            return;
        }
        let this = Arc::clone(self);
        tokio::spawn(async move {
            for node in this.witnesses(&key) {
                let _ = this
                    .peers
                    .ask(node, &PeerRequest::Hub(HubRequest::Keep(key, value.clone())), ASK_TIMEOUT)
                    .await;
            }
        });
    }

    pub(super) async fn own(&self, key: &Key) -> Option<Vec<u8>> {
        let path = self.dir.join(hex::encode(key));
        tokio::task::spawn_blocking(move || std::fs::read(path).ok()).await.ok()?
    }

    /// What the hub has said; also to others.
    pub(super) async fn get(&self, key: &Key) -> Option<Vec<u8>> {
        if let Some(value) = self.own(key).await {
            return Some(value);
        }
        for node in self.witnesses(key) {
            let answer = self.peers.ask(node, &PeerRequest::Hub(HubRequest::Known(*key)), ASK_TIMEOUT).await;
            if let Ok(PeerResponse::Hub(HubResponse::Known(Some(value)))) = answer {
                self.keep(key, value.clone()).await;
                return Some(value);
            }
        }
        None
    }

    /// Answers a member.
    pub(crate) async fn answer(&self, question: HubRequest) -> HubResponse {
        match question {
            HubRequest::Known(key) => {
                let value = self.own(&key).await;
                HubResponse::Known(value.filter(|value| value.len() <= MOST_SENT))
            }
            HubRequest::Keep(key, value) => {
                self.keep(&key, value).await;
                HubResponse::Noted
            }
            _ => HubResponse::Noted,
        }
    }
}

/// Removes the oldest records of each class that has more than `most`.
fn forget_oldest(dir: &Path, most: usize) -> std::io::Result<()> {
    let (mut classes, mark) = ([Vec::new(), Vec::new()], hex::encode(FILE_MARK));
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let changed = entry.metadata().and_then(|metadata| metadata.modified());
        let class = usize::from(entry.file_name().to_string_lossy().starts_with(&mark));
        classes[class].push((changed.unwrap_or(SystemTime::UNIX_EPOCH), entry.path()));
    }
    for mut files in classes.into_iter().filter(|files| files.len() > most) {
        files.sort();
        for (_, path) in &files[..files.len() - most * 3 / 4] {
            match std::fs::remove_file(path) {
                // Another write may clean up at the same time.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                removed => removed?,
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_answers_go() {
        let dir = tempfile::tempdir().expect("a directory");
        for number in 0..8u64 {
            let file = std::fs::File::create(dir.path().join(number.to_string())).expect("created");
            let time = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(1000 - number);
            file.set_modified(time).expect("dated");
        }
        let of_file = dir.path().join(hex::encode(FILE_MARK));
        std::fs::write(&of_file, b"").expect("written");
        forget_oldest(dir.path(), 8).expect("looked");
        std::fs::remove_file(of_file).expect("it has its own limit");
        assert_eq!(std::fs::read_dir(dir.path()).expect("read").count(), 8);
        forget_oldest(dir.path(), 4).expect("forgotten");
        let left = std::fs::read_dir(dir.path()).expect("read");
        let mut left: Vec<_> = left.map(|entry| entry.expect("an entry").file_name()).collect();
        left.sort();
        assert_eq!(left, ["0", "1", "2"]);
    }
}
