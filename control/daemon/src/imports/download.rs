//! Downloads a file for the whole cluster, on the node that is responsible for it.

use std::collections::HashMap;
use std::io::{Seek as _, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::TryStreamExt as _;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use velo_object::Pieces;
use velo_proto::questions::{Fetching, SourceFile};
use velo_proto::readers::{Key, RANGE_BYTES, RANGES, READ_BYTES, TAKE_OVER};
use velo_socket::Ingested;

use super::cross_check::CrossChecker;
use super::list::Sources;
use super::mapping::Mappings;
use super::{ImportError, caught, version};
use crate::cluster::Cluster;
use crate::metrics::Metrics;
use crate::remote::NO_CONNECTION;
use crate::remote::{Digest, Pour, Remote, RemoteError, begun, redact_url, server, waiting_for};
use crate::velod::{Velod, VelodError};

/// Time for which a failure is kept, so that all polling nodes receive it.
const REMEMBERED: Duration = Duration::from_secs(3);
/// Maximum number of running and queued downloads.
const MOST: usize = 64;
/// [`NO_CONNECTION`] between nodes. Nodes of all releases match on this text, so it must not change.
pub(super) const NO_CONNECTION_SENT: &str = "no connection comes about";

/// The state of one download.
#[derive(Debug, Default)]
pub(super) struct Reading {
    begun: AtomicBool,
    read_bytes: Arc<AtomicU64>,
    /// The progress at the previous poll.
    told_bytes: AtomicU64,
    failed: Mutex<Option<(Instant, String)>>,
}

impl Reading {
    /// Reports the progress, with the reason for a retry delay if nothing has arrived since the previous
    /// poll.
    fn progress(&self, url: &str) -> Fetching {
        let read_bytes = self.read_bytes.load(Ordering::Relaxed);
        let stands = self.told_bytes.swap(read_bytes, Ordering::Relaxed) == read_bytes;
        match waiting_for(&server(url)).filter(|_| stands) {
            Some((reason, left)) => {
                Fetching::Waiting { read_bytes, why: reason, seconds: left.as_secs() as u32 + 1 }
            }
            None => Fetching::Reading(read_bytes),
        }
    }
}

/// Runs the downloads that this node is responsible for.
pub(super) struct Downloader {
    velod: Velod,
    metrics: Arc<Metrics>,
    cluster: Arc<Cluster>,
    sources: Arc<Sources>,
    mappings: Arc<Mappings>,
    cross_checker: Arc<CrossChecker>,
    readings: Mutex<HashMap<Key, Arc<Reading>>>,
    /// Limits buffered data, with one permit for each KiB.
    turns: Semaphore,
}

impl Downloader {
    pub(super) fn new(
        cluster: Arc<Cluster>,
        sources: Arc<Sources>,
        mappings: Arc<Mappings>,
        cross_checker: Arc<CrossChecker>,
    ) -> Arc<Self> {
        Arc::new(Self {
            velod: cluster.peers().velod,
            metrics: cluster.peers().metrics,
            cluster,
            sources,
            mappings,
            cross_checker,
            readings: Mutex::default(),
            turns: Semaphore::new((READ_BYTES >> 10) as usize),
        })
    }

    /// Returns the state of a download, and starts it if necessary. A large file is downloaded without
    /// segments only for a local request (`own`), which happens on a single node.
    pub(crate) async fn fetching(
        self: &Arc<Self>,
        file: &SourceFile,
        token: Option<String>,
        own: bool,
    ) -> Fetching {
        let key = file.key();
        let begun = self.readings.lock().get(&key).cloned();
        if begun.is_none()
            && let Some((mapping, signed)) = self.mappings.mapping(&key).await
            && self.mappings.is_somewhere(&mapping).await
        {
            return Fetching::Done(signed);
        }
        if !own && super::segments::segments(file).is_some() {
            return Fetching::InSegments;
        }
        let mut readings = self.readings.lock();
        if let Some(reading) = readings.get(&key) {
            let failed = reading.failed.lock().clone();
            return match failed {
                None if reading.begun.load(Ordering::Relaxed) => reading.progress(&file.url),
                None => Fetching::Queued(self.read_by_now(&readings)),
                Some((_, reason)) => Fetching::Failed(reason.replace(NO_CONNECTION, NO_CONNECTION_SENT)),
            };
        }
        if readings.len() >= MOST {
            return Fetching::Queued(self.read_by_now(&readings));
        }
        let reading = Arc::new(Reading::default());
        readings.insert(key, Arc::clone(&reading));
        drop(readings);
        let (this, file) = (Arc::clone(self), file.clone());
        tokio::spawn(async move {
            if let Err(error) = caught(&file.url, this.read_for_all(&key, &file, token, &reading)).await {
                tracing::warn!(%error, url = redact_url(&file.url), "cannot download a file for the cluster");
                *reading.failed.lock() = Some((Instant::now(), error.to_string()));
                tokio::time::sleep(REMEMBERED).await;
            }
            this.readings.lock().remove(&key);
        });
        Fetching::Queued(0)
    }

    /// Returns the bytes of all finished and running downloads.
    fn read_by_now(&self, readings: &HashMap<Key, Arc<Reading>>) -> u64 {
        let now: u64 = readings.values().map(|reading| reading.read_bytes.load(Ordering::Relaxed)).sum();
        self.metrics.origin_read_bytes.get() + now
    }

    async fn read_for_all(
        self: &Arc<Self>,
        key: &Key,
        file: &SourceFile,
        token: Option<String>,
        reading: &Reading,
    ) -> Result<(), ImportError> {
        let since = Instant::now();
        let remote = self.sources.remote(file, token.clone())?;
        let most_held = RANGES as u64 * RANGE_BYTES;
        let held_kib = file.size_bytes.map_or(most_held, |size| size.min(most_held)).div_ceil(1024) as u32;
        // Start without a permit after the timeout, because earlier downloads can be arbitrarily slow.
        let turn = tokio::time::timeout(TAKE_OVER, self.turns.acquire_many(held_kib)).await;
        reading.begun.store(true, Ordering::Relaxed);
        let ingested = match file.size_bytes {
            Some(size_bytes) => self.read_sized(file, &remote, size_bytes, &reading.read_bytes).await,
            None => self.read_unsized(file, &remote, &reading.read_bytes).await,
        };
        drop(turn);
        self.metrics.origin_read_bytes.inc_by(reading.read_bytes.load(Ordering::Relaxed));
        let Ingested { blob, size_bytes } = ingested?;
        self.metrics.origin_needed_bytes.inc_by(size_bytes);
        let vouch = self.cross_checker.second(file, token, blob).await?;
        let (url, ms) = (redact_url(&file.url), since.elapsed().as_millis() as u64);
        let vouched = vouch.as_ref().map(|vouch| vouch.signer.short());
        tracing::info!(url, %blob, bytes = size_bytes, ms, vouched, "read for the cluster");
        // The mapping of the assembled file must name the nodes that downloaded its segments.
        let own = file.part.map(|_| self.mappings.vouch(file, blob, Pieces::new(size_bytes).count()));
        let (_, signed) =
            self.mappings.sign_mapping(file, blob, size_bytes, own.into_iter().chain(vouch).collect());
        self.mappings.keep_mapping(key, &signed).await?;
        Ok(())
    }

    async fn read_sized(
        &self,
        file: &SourceFile,
        remote: &Remote,
        size_bytes: u64,
        read_bytes: &Arc<AtomicU64>,
    ) -> Result<Ingested, ImportError> {
        let (expected, read_bytes) = (version::expected(&file.version), Arc::clone(read_bytes));
        let (chunks, digest) = match file.part {
            Some((start, end)) => {
                (begun(remote.read_part(start..end, expected, read_bytes)).await?, Digest::none())
            }
            None => {
                // A server without range support may reject a range request.
                let in_parts = Some(size_bytes).filter(|_| file.ranges);
                let chunks = remote.read(in_parts, expected, read_bytes).await?;
                (chunks, version::digest(&file.version, size_bytes))
            }
        };
        let pipe = |error: std::io::Error| VelodError::Down(error.to_string());
        let (pour, reader) = Pour::new(chunks, remote.url()).map_err(pipe)?;
        let (ingested, poured) =
            tokio::join!(self.velod.ingest_sized(size_bytes, reader), pour.check(digest).run());
        poured?;
        Ok(ingested?)
    }

    /// Downloads a file of unknown size into a temporary file, because velod needs the size in advance.
    async fn read_unsized(
        &self,
        file: &SourceFile,
        remote: &Remote,
        read_bytes: &Arc<AtomicU64>,
    ) -> Result<Ingested, ImportError> {
        let failed = |error: std::io::Error| RemoteError::Failed {
            url: file.url.clone(),
            why: format!("it cannot be kept in the data directory while its size is not known: {error}"),
        };
        let mut chunks = remote.read(None, version::expected(&file.version), Arc::clone(read_bytes)).await?;
        let mut kept = tempfile::tempfile_in(self.cluster.files.data_dir()).map_err(failed)?;
        let mut size_bytes = 0;
        while let Some(chunk) = chunks.try_next().await? {
            size_bytes += chunk.len() as u64;
            let written = tokio::task::spawn_blocking(move || kept.write_all(&chunk).map(|()| kept));
            kept = written.await.map_err(std::io::Error::other).and_then(|kept| kept).map_err(failed)?;
        }
        kept.rewind().map_err(failed)?;
        Ok(self.velod.ingest_sized(size_bytes, kept.into()).await?)
    }
}

#[cfg(test)]
mod tests {
    use axum::http::header;

    use super::*;
    use crate::remote::mock::{file, serve};
    use crate::tests::{Node, cluster};
    use velo_proto::questions::Version;
    use velo_proto::readers::in_order;

    #[tokio::test]
    async fn a_node_without_a_way_to_the_origin_passes_it_on_and_is_remembered() {
        let (nodes, _net) = cluster(3, None).await;
        let services = &nodes[0].services;
        let server = serve(|asked| file(&asked, b"x", &[(header::ETAG, "\"a\"")])).await;
        let source = |path: &str| {
            let (url, version) = (format!("{server}{path}"), Version::Tag("\"a\"".to_owned()));
            SourceFile { url, version, size_bytes: Some(1), ranges: false, part: None }
        };
        let bring = async |path: &str| {
            let file = source(path);
            services.imports.dispatcher.bring(&file, None, &AtomicU64::new(0)).await?;
            let (_, signed) = services.imports.mappings.mapping(&file.key()).await.expect("it is known now");
            Ok::<_, ImportError>(signed.signer)
        };
        // The first two candidates report that they cannot connect.
        let key = source("/first").key();
        let able = in_order(&key, nodes.iter().map(Node::id).collect())[2];
        for node in nodes.iter().filter(|node| node.id() != able) {
            let failed = Mutex::new(Some((Instant::now(), format!("{NO_CONNECTION} (refused)"))));
            let reading = Reading { failed, ..Reading::default() };
            node.services.imports.downloader.readings.lock().insert(key, Arc::new(reading));
        }
        assert_eq!(bring("/first").await.expect("the third has a way"), able);
        for path in ["/a", "/b", "/c", "/d", "/e", "/f"] {
            assert_eq!(bring(path).await.expect("it is read"), able, "nobody else is asked");
        }
    }
}
