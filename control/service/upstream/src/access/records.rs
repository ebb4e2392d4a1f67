//! The store of small records that the hub and the mirrors need while upstream is down: responses, listings and
//! permissions.
//!
//! Each record is a file on this node. It is also sent to two *witnesses*: members chosen by rendezvous
//! hashing of its key, from which other nodes can fetch it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use serde::Serialize;
use serde::de::IgnoredAny;
use velo_core::cluster::Cluster;
use velo_core::peers::{Peers, QUERY_TIMEOUT};
use velo_object::NodeId;
use velo_peers::hub::{HubRequest, HubResponse};
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::readers::{Key, READER_TIMEOUT, rank_readers};

/// Number of other members that store each record.
const WITNESSES: usize = 2;
/// Maximum size of a record that is sent to other members.
const MAX_SHARED_BYTES: usize = 3 << 20;
/// Maximum number of records of each class. The oldest are evicted.
const MAX_RECORDS: usize = 20_000;
/// Number of writes between two eviction passes.
const WRITES_PER_EVICTION: usize = 500;

/// The first bytes of keys that concern a single file. Such records have a limit of their own, so that one
/// large dataset does not displace the listings of all other repositories.
pub(crate) const FILE_PREFIX: [u8; 4] = *b"file";
/// The first bytes of the keys of mirrored documents, which have their own limit.
pub(crate) const DOCUMENT_PREFIX: [u8; 4] = *b"docs";
/// The first bytes of the keys of the listings of buckets, which have their own limit.
pub(crate) const LISTING_PREFIX: [u8; 4] = *b"list";
/// The first bytes of the keys of the grants of Git mirrors, which have their own limit.
pub const GIT_PREFIX: [u8; 4] = *b"gits";
/// The first bytes of the keys of revocations, which also have their own limit. The value is a time in
/// milliseconds, and never decreases.
pub const REVOCATION_PREFIX: [u8; 4] = *b"deny";
/// The last bytes of all keys of the mirrors.
const MIRROR_SUFFIX: [u8; 4] = *b"mirr";
/// File with the time of the newest evicted revocation. It counts as a revocation for all callers, so that an
/// eviction never restores a grant.
const WATERMARK_FILE: &str = "evicted-revocations";

/// The records of this node, and the access to those of the witnesses.
pub struct RecordStore {
    dir: PathBuf,
    cluster: Arc<Cluster>,
    peers: Peers,
    written: AtomicUsize,
    /// Serialises writes, so that an eviction cannot miss an update of a revocation.
    write_lock: Arc<Mutex<()>>,
}

/// Encodes a record whose copies can differ between nodes, for [`RecordStore::get_newest`].
pub(crate) fn timed_record(time_ms: u64, value: impl Serialize) -> Vec<u8> {
    serde_json::to_vec(&(time_ms, value)).unwrap_or_default()
}

/// A mirror waits for a witness as long as for a reader, because its clients fail without the record.
fn witness_timeout(key: &Key) -> Duration {
    if key.ends_with(&MIRROR_SUFFIX) { READER_TIMEOUT } else { QUERY_TIMEOUT }
}

impl RecordStore {
    /// Creates the store. A node must have only one.
    pub fn new(cluster: Arc<Cluster>) -> Self {
        let dir = cluster.paths.hub_dir();
        Self {
            dir,
            peers: cluster.peers(),
            cluster,
            written: AtomicUsize::new(0),
            write_lock: Arc::default(),
        }
    }

    /// Returns the key of a mirror's record. It does not reveal the credentials in its subject.
    pub fn mirror_key(&self, prefix: [u8; 4], subject: &impl Serialize) -> Key {
        let subject = postcard::to_vec(subject).expect("plain data");
        let mut key = *blake3::keyed_hash(&self.cluster.id, &subject).as_bytes();
        key[..prefix.len()].copy_from_slice(&prefix);
        key[size_of::<Key>() - MIRROR_SUFFIX.len()..].copy_from_slice(&MIRROR_SUFFIX);
        key
    }

    fn witnesses(&self, key: &Key) -> Vec<NodeId> {
        let mut nodes = rank_readers(key, self.cluster.reachable_members());
        nodes.truncate(WITNESSES);
        nodes
    }

    /// Stores a record locally, unless it is unchanged. Returns whether it was written.
    pub(crate) async fn put_local(&self, key: &Key, value: Vec<u8>) -> bool {
        let dir = self.dir.clone();
        let path = self.dir.join(hex::encode(key));
        let should_evict = self.written.load(Ordering::Relaxed).is_multiple_of(WRITES_PER_EVICTION);
        let write_lock = Arc::clone(&self.write_lock);
        let is_revocation = key.starts_with(&REVOCATION_PREFIX);
        let write = move || -> std::io::Result<bool> {
            let _guard = write_lock.lock();
            let is_current = |stored: Vec<u8>| {
                stored == value || is_revocation && parse_time(&stored) > parse_time(&value)
            };
            if std::fs::read(&path).is_ok_and(is_current) {
                return Ok(false);
            }
            std::fs::create_dir_all(&dir)?;
            if should_evict {
                evict_oldest(&dir, MAX_RECORDS)?;
            }
            replace_file(&dir, &path, &value)?;
            Ok(true)
        };
        let written = velo_runtime::spawn_blocking(write).await.map_err(std::io::Error::other);
        match written.and_then(|written| written) {
            Ok(written) => {
                self.written.fetch_add(usize::from(written), Ordering::Relaxed);
                written
            }
            Err(error) => {
                tracing::warn!(%error, dir = %self.dir.display(), "cannot store a record for outages");
                false
            }
        }
    }

    /// Stores a record locally, and sends it to the witnesses in the background.
    pub(crate) async fn put(self: &Arc<Self>, key: Key, value: Vec<u8>) {
        if !self.put_local(&key, value.clone()).await || value.len() > MAX_SHARED_BYTES {
            return;
        }
        let this = Arc::clone(self);
        velo_runtime::spawn(async move {
            for node in this.witnesses(&key) {
                let _ = this
                    .peers
                    .request(
                        node,
                        &PeerRequest::Hub(HubRequest::PutCached(key, value.clone())),
                        witness_timeout(&key),
                    )
                    .await;
            }
        });
    }

    /// Returns a record from this node's disk.
    pub(crate) async fn get_local(&self, key: &Key) -> Option<Vec<u8>> {
        let path = self.dir.join(hex::encode(key));
        let is_revocation = key.starts_with(&REVOCATION_PREFIX);
        let read = move || {
            if !is_revocation {
                return std::fs::read(path).ok();
            }
            // In this order, because an eviction raises the watermark before it removes the record.
            let time_ms = read_time(&path).max(read_time(&path.with_file_name(WATERMARK_FILE)))?;
            Some(time_ms.to_le_bytes().to_vec())
        };
        velo_runtime::spawn_blocking(read).await.ok()?
    }

    async fn get_remote(&self, node: NodeId, key: &Key) -> Option<Vec<u8>> {
        let response = self
            .peers
            .request(node, &PeerRequest::Hub(HubRequest::GetCached(*key)), witness_timeout(key))
            .await;
        let Ok(PeerResponse::Hub(HubResponse::Cached(Some(value)))) = response else { return None };
        Some(value)
    }

    /// Fetches a record from another member, and stores it locally.
    async fn fetch(&self, node: NodeId, key: &Key) -> Option<Vec<u8>> {
        let value = self.get_remote(node, key).await?;
        self.put_local(key, value.clone()).await;
        Some(value)
    }

    /// Returns the newest copy of a [`timed_record`] on this node and the witnesses, and stores it locally.
    pub(crate) async fn get_newest(&self, key: &Key) -> Option<Vec<u8>> {
        let remote = self.witnesses(key).into_iter().map(|node| self.get_remote(node, key));
        let mut copies = futures_util::future::join_all(remote).await;
        copies.push(self.get_local(key).await);
        let time_ms = |copy: &Vec<u8>| Some(serde_json::from_slice::<(u64, IgnoredAny)>(copy).ok()?.0);
        let newest = copies.into_iter().flatten().max_by_key(time_ms)?;
        self.put_local(key, newest.clone()).await;
        Some(newest)
    }

    /// Returns the time of a revocation, or 0. The witnesses may know a later refusal than this node.
    pub(super) async fn revoked_ms(&self, key: &Key) -> u64 {
        let mut records = vec![self.get_local(key).await];
        for node in self.witnesses(key) {
            records.push(self.fetch(node, key).await);
        }
        records.iter().flatten().filter_map(|record| parse_time(record)).max().unwrap_or(0)
    }

    /// Returns the local record, or else that of a witness.
    pub(crate) async fn get(&self, key: &Key) -> Option<Vec<u8>> {
        if let Some(value) = self.get_local(key).await {
            return Some(value);
        }
        for node in self.witnesses(key) {
            if let Some(value) = self.fetch(node, key).await {
                return Some(value);
            }
        }
        None
    }

    /// Handles a member's request to read or store a record.
    pub(crate) async fn handle(&self, request: HubRequest) -> HubResponse {
        match request {
            HubRequest::GetCached(key) => {
                let value = self.get_local(&key).await;
                HubResponse::Cached(value.filter(|value| value.len() <= MAX_SHARED_BYTES))
            }
            HubRequest::PutCached(key, value) => {
                self.put_local(&key, value).await;
                HubResponse::Recorded
            }
            _ => HubResponse::Recorded,
        }
    }
}

/// Encodes a revocation.
pub(crate) fn revocation_record(time_ms: u64) -> Vec<u8> {
    time_ms.to_le_bytes().to_vec()
}

/// Decodes a revocation.
pub(super) fn parse_time(record: &[u8]) -> Option<u64> {
    record.try_into().ok().map(u64::from_le_bytes)
}

fn read_time(path: &Path) -> Option<u64> {
    parse_time(&std::fs::read(path).ok()?)
}

/// Replaces a file in `dir` atomically.
fn replace_file(dir: &Path, path: &Path, value: &[u8]) -> std::io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    std::io::Write::write_all(&mut file, value)?;
    file.persist(path).map(drop).map_err(|error| error.error)
}

/// Removes the oldest records of each class that has more than `max` records.
fn evict_oldest(dir: &Path, max: usize) -> std::io::Result<()> {
    // The last class has all other records.
    let prefixes =
        [&REVOCATION_PREFIX[..], &FILE_PREFIX, &DOCUMENT_PREFIX, &GIT_PREFIX, &LISTING_PREFIX, &[]]
            .map(hex::encode);
    let mut classes = prefixes.each_ref().map(|_| Vec::new());
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if let Some(class) =
            prefixes.iter().position(|prefix| name.starts_with(prefix) && name != WATERMARK_FILE)
        {
            let modified = entry.metadata().and_then(|metadata| metadata.modified());
            classes[class].push((modified.unwrap_or(SystemTime::UNIX_EPOCH), entry.path()));
        }
    }
    for class in &mut classes {
        let excess = if class.len() > max { class.len() - max * 3 / 4 } else { 0 };
        class.sort();
        class.truncate(excess);
    }
    let [revocations, ..] = &classes;
    if let Some(newest_ms) = revocations.iter().filter_map(|(_, path)| read_time(path)).max() {
        let path = dir.join(WATERMARK_FILE);
        replace_file(dir, &path, &newest_ms.max(read_time(&path).unwrap_or(0)).to_le_bytes())?;
    }
    classes.iter().flatten().try_for_each(|(_, path)| std::fs::remove_file(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_latest_revocation_of_any_witness_counts() {
        let (nodes, _net) = crate::tests::cluster(2, None).await;
        let [local, witness] =
            [0, 1].map(|index| RecordStore::new(Arc::clone(&nodes[index].services.cluster)));
        let key: Key = REVOCATION_PREFIX.repeat(8).try_into().expect("32 bytes");
        // The last update arrives out of order.
        for (store, time_ms) in [(&local, 10u64), (&witness, 30), (&witness, 20)] {
            store.put_local(&key, time_ms.to_le_bytes().to_vec()).await;
        }
        assert_eq!(local.revoked_ms(&key).await, 30);
    }

    #[tokio::test]
    async fn the_newest_copy_of_a_timed_record_wins() {
        let (nodes, _net) = crate::tests::cluster(2, None).await;
        let [local, witness] =
            [0, 1].map(|index| RecordStore::new(Arc::clone(&nodes[index].services.cluster)));
        for (key, older, newer) in [([1; 32], &local, &witness), ([2; 32], &witness, &local)] {
            older.put_local(&key, timed_record(9, "old")).await;
            newer.put_local(&key, timed_record(10, "new")).await;
            assert_eq!(local.get_newest(&key).await, Some(timed_record(10, "new")));
        }
    }

    #[test]
    fn the_oldest_records_are_evicted() {
        let dir = tempfile::tempdir().expect("a directory");
        for number in 0..8u64 {
            let file = std::fs::File::create(dir.path().join(number.to_string())).expect("created");
            let time = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(1000 - number);
            file.set_modified(time).expect("dated");
        }
        let file_grant = dir.path().join(hex::encode(FILE_PREFIX));
        std::fs::write(&file_grant, b"").expect("written");
        evict_oldest(dir.path(), 8).expect("evicted");
        std::fs::remove_file(file_grant).expect("it has its own limit");
        assert_eq!(std::fs::read_dir(dir.path()).expect("read").count(), 8);
        evict_oldest(dir.path(), 4).expect("evicted");
        let remaining = std::fs::read_dir(dir.path()).expect("read");
        let mut remaining: Vec<_> = remaining.map(|entry| entry.expect("an entry").file_name()).collect();
        remaining.sort();
        assert_eq!(remaining, ["0", "1", "2"]);
    }
}
