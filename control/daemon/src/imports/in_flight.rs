//! Combines requests of this node for the same file: one request fetches it, and the others wait for the result.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use velo_proto::questions::SourceFile;
use velo_proto::readers::Key;

use super::assemble::Assembler;
use super::dispatch::Dispatcher;
use super::mapping::Mapping;
use super::{ImportError, caught};
use crate::cluster::Cluster;

/// Interval at which a waiting caller renews its interest and reads the progress.
const SAID: Duration = Duration::from_millis(200);
/// Time without a waiting caller after which a fetch is abandoned. Finished segments stay cached.
const UNWANTED: Duration = Duration::from_secs(30);
/// Time that a fetch continues after a part was requested, because a reader may pause.
const LINGER: Duration = Duration::from_secs(120);

/// Maximum time for which a digest mismatch is cached. It is never cached for longer than the download took.
const REMEMBERED: Duration = Duration::from_secs(300);

/// A file that is being fetched.
#[derive(Debug)]
pub(super) struct Arrival {
    in_segments: bool,
    done: Arc<AtomicU64>,
    wanted: Mutex<Instant>,
    ended: watch::Sender<Option<Result<Mapping, ImportError>>>,
}

impl Arrival {
    /// Extends the callers' interest in the file.
    fn want(&self, until: Instant) {
        let mut wanted = self.wanted.lock();
        *wanted = until.max(*wanted);
    }
}

/// The external files that callers on this node are waiting for.
pub(crate) struct InFlight {
    cluster: Arc<Cluster>,
    dispatcher: Arc<Dispatcher>,
    pub(super) assembler: Arc<Assembler>,
    arrivals: Mutex<HashMap<Key, Arc<Arrival>>>,
}

impl InFlight {
    pub(super) fn new(
        cluster: Arc<Cluster>,
        dispatcher: Arc<Dispatcher>,
        assembler: Arc<Assembler>,
    ) -> Arc<Self> {
        Arc::new(Self { cluster, dispatcher, assembler, arrivals: Mutex::default() })
    }

    /// Waits until a member has the complete file, and returns its mapping. `done` receives the progress in
    /// bytes.
    pub(crate) async fn obtain(
        self: &Arc<Self>,
        file: &SourceFile,
        token: Option<&str>,
        done: &AtomicU64,
    ) -> Result<Mapping, ImportError> {
        // Segments divide the work among nodes, so a single node does not need them.
        let arrival = self.arrival(file, token, !self.cluster.reachable().is_empty());
        let mut ended = arrival.ended.subscribe();
        loop {
            arrival.want(Instant::now());
            done.fetch_max(arrival.done.load(Ordering::Relaxed), Ordering::Relaxed);
            if let Some(ended) = ended.borrow_and_update().clone() {
                return ended;
            }
            let _ = tokio::time::timeout(SAID, ended.changed()).await;
        }
    }

    /// Whether a file is being fetched in segments. Returns `None` if it is not being fetched.
    pub(super) fn comes_in_segments(&self, key: &Key) -> Option<bool> {
        self.arrivals.lock().get(key).map(|arrival| arrival.in_segments)
    }

    /// Fetches a file in segments in the background, for [`LINGER`] from now.
    pub(super) fn bring_behind(self: &Arc<Self>, file: &SourceFile) {
        let arrival = self.arrival(file, None, true);
        arrival.want(Instant::now() + (LINGER - UNWANTED));
    }

    fn arrival(self: &Arc<Self>, file: &SourceFile, token: Option<&str>, in_segments: bool) -> Arc<Arrival> {
        let key = file.key();
        let mut arrivals = self.arrivals.lock();
        if let Some(arrival) = arrivals.get(&key) {
            return Arc::clone(arrival);
        }
        let segments = super::segments::segments(file).filter(|_| in_segments);
        let arrival = Arc::new(Arrival {
            in_segments: segments.is_some(),
            done: Arc::default(),
            wanted: Mutex::new(Instant::now()),
            ended: watch::Sender::new(None),
        });
        arrivals.insert(key, Arc::clone(&arrival));
        drop(arrivals);
        let (this, file, token) = (Arc::clone(self), file.clone(), token.map(str::to_owned));
        let (coming, begun) = (Arc::clone(&arrival), Instant::now());
        tokio::spawn(async move {
            let unwanted = async {
                while coming.wanted.lock().elapsed() < UNWANTED {
                    tokio::time::sleep(SAID * 5).await;
                }
            };
            let bringing = async {
                match segments {
                    Some(segments) => {
                        this.assembler.assemble(&file, segments, token.clone(), &coming.done).await
                    }
                    None => this.dispatcher.bring(&file, token.as_deref(), &coming.done).await,
                }
            };
            let ended = tokio::select! {
                ended = caught(&file.url, bringing) => ended,
                () = unwanted => Err(ImportError::Unwanted(file.url.clone())),
            };
            if ended.as_ref().is_err_and(ImportError::is_damage) {
                // Cache the error, or every retry of a client would download a large file again.
                coming.ended.send_replace(Some(ended));
                tokio::time::sleep(begun.elapsed().min(REMEMBERED)).await;
                this.arrivals.lock().remove(&key);
                return;
            }
            // Remove the entry first, so that a later caller checks again whether the content is available.
            this.arrivals.lock().remove(&key);
            coming.ended.send_replace(Some(ended));
        });
        arrival
    }
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::digest::{SHA256, digest};
    use velo_proto::questions::Version;

    use super::*;
    use crate::remote::{DAMAGED, mock};

    #[tokio::test]
    async fn it_is_remembered_for_a_while_that_a_file_is_damaged() {
        let (nodes, _net) = crate::tests::cluster(1, None).await;
        let imports = &nodes[0].services.imports;
        let server = mock::serve(|question| {
            // The error is cached for as long as the download took.
            std::thread::sleep(Duration::from_secs(1));
            mock::file(&question, b"damaged", &[])
        });
        let file = SourceFile {
            url: format!("{}/file", server.await),
            version: Version::Sha256(digest(&SHA256, b"weights").as_ref().try_into().expect("32 bytes")),
            size_bytes: Some(7),
            ranges: true,
            part: None,
        };
        let error =
            imports.in_flight.obtain(&file, None, &AtomicU64::new(0)).await.expect_err("it is damaged");
        assert!(error.to_string().contains(DAMAGED), "{error}");
        assert!(
            imports.in_flight.arrivals.lock().contains_key(&file.key()),
            "the next request would read it again"
        );
    }
}
