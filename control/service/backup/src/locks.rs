//! Keeps a deletion apart from the writers that rely on the same objects, without conditional writes.
//!
//! A deleter writes its lock, and then lists the records. A writer writes its record, and then lists the locks. So at
//! least one sees the other: the deleter spares the objects, or the writer waits before it looks for them.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use velo_object::{Failure, FailureCode};

use crate::manifest::{Manifest, nonce};
use crate::record::{Hex, Record};

const LOCKS: &str = "velo-backup-1/locks/";
/// Time for which the holder of a lock may delete.
const LEASE: Duration = Duration::from_mins(5);
/// Time for which a writer must have seen a lock before it removes it. The margin covers requests that are on their way.
const STALE_AGE: Duration = Duration::from_mins(15);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Locks {
    manifest: Manifest,
    /// The time at which this node first saw each lock.
    seen: Mutex<HashMap<String, Instant>>,
}

impl Locks {
    pub(crate) fn new(manifest: Manifest) -> Self {
        Self { manifest, seen: Mutex::default() }
    }

    /// Runs `work` under a lock on these objects. Returns `None` if the lease has ended first.
    pub(crate) async fn hold<T>(
        &self,
        objects: &BTreeSet<Hex>,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<Option<T>, Failure> {
        let key = format!("{LOCKS}{:08x}{:08x}.json", nonce(), nonce());
        let end = Instant::now() + LEASE;
        self.manifest.write(&key, objects).await?;
        // A deletion without a response may still take effect, so its lock stays until it is stale.
        tokio::select! {
            biased;
            () = tokio::time::sleep_until(end) => Ok(None),
            result = work => {
                if !result.as_ref().is_err_and(|failure| matches!(failure.code, FailureCode::Unavailable | FailureCode::NoRoute)) {
                    let removed = self.manifest.0.delete(&key).await;
                    return result.and_then(|value| Ok(removed.map(|()| Some(value))?));
                }
                result.map(Some)
            }
        }
    }

    /// Waits for the deletions that may have missed a record, which is in the manifest.
    pub(crate) async fn wait(&self, record: &Record) -> Result<(), Failure> {
        let mut locks = self.manifest.0.list(LOCKS).await?;
        locks.retain(|lock| {
            lock.key[LOCKS.len()..]
                .strip_suffix(".json")
                .is_some_and(|stem| u64::from_str_radix(stem, 16).is_ok())
        });
        self.seen.lock().retain(|key, _| locks.iter().any(|lock| lock.key == *key));
        for lock in locks {
            let seen_at = *self.seen.lock().entry(lock.key.clone()).or_insert_with(Instant::now);
            while seen_at.elapsed() < STALE_AGE && self.covers(&lock.key, record).await? {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            if seen_at.elapsed() >= STALE_AGE {
                // A writer needs no right to delete.
                let _ = self.manifest.0.delete(&lock.key).await;
            }
        }
        Ok(())
    }

    async fn covers(&self, key: &str, record: &Record) -> Result<bool, Failure> {
        match self.manifest.read::<Vec<Hex>>(key).await {
            Err(Failure { code: FailureCode::Mismatch, .. }) => Ok(true),
            objects => Ok(objects?.iter().flatten().any(|id| record.needs(id))),
        }
    }
}

#[cfg(test)]
mod tests {
    use velo_object::BlobId;
    use velo_origin_client::{ObjectStores, Storage};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_writer_waits_only_for_a_lock_on_its_objects_and_not_for_ever() {
        let folder = tempfile::tempdir().expect("a directory");
        let storage = Storage::open(&format!("file://{}", folder.path().display()), &ObjectStores::default());
        let locks = Locks::new(Manifest(storage.expect("a folder").into()));
        let [locked, other] = [1, 2].map(|byte| Hex(BlobId::from_bytes([byte; 32])));
        let wait = async |id| {
            let started = Instant::now();
            locks.wait(&Record { objects: [(id, 1)].into(), ..Record::default() }).await.expect("no failure");
            started.elapsed()
        };
        assert_eq!(locks.hold(&[locked].into(), async { Ok(()) }).await, Ok(Some(())));
        assert_eq!(wait(locked).await, Duration::ZERO);
        assert_eq!(locks.hold::<()>(&[locked].into(), std::future::pending()).await, Ok(None));
        assert_eq!(wait(other).await, Duration::ZERO);
        assert_eq!(wait(locked).await, STALE_AGE);
        assert_eq!(locks.manifest.0.list(LOCKS).await.expect("a listing"), []);
    }
}
