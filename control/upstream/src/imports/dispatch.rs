//! Requests a download from the node that is responsible for the file. [`velo_proto::readers`] chooses that
//! node, and decides when the next one takes over. `tests/src/sim/cold/` simulates these rules for hundreds
//! of nodes.
//!
//! A node that lacks credentials or a route to the server passes the file on, finally to the requesting node.
//! It is then skipped for that server for two minutes.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use velo_core::cluster::Cluster;
use velo_core::peers::Peers;
use velo_object::{Failure, FailureCode, NodeId, compat};
use velo_proto::messages::{PeerRequest, PeerResponse};
use velo_proto::payloads::{FetchStatus, SourceFile};
use velo_proto::readers::{Key, MAX_REFUSALS, READER_TIMEOUT, ReaderState, ReaderTracker, Step};
use velo_remote::{Digest, record_delay, redact_url, server};
use velo_runtime::bounded::BoundedCache;

use super::download::Downloader;
use super::egress::Egress;
use super::mapping::{Mapping, Mappings};
use super::url_secrets::{contains_full_url, move_secrets_to_token};
use super::{ImportError, is_about_one_file, version};

/// Time for which a node without access to a server is skipped. It may get credentials or a route later.
const SKIP_DURATION: Duration = Duration::from_secs(120);
/// Maximum number of skipped pairs of server and node.
const MAX_SKIPPED: usize = 4096;

/// Nodes that recently could not access a server that another node could access.
#[derive(Debug, Default)]
pub(super) struct SkippedNodes(Mutex<HashMap<(String, NodeId), Instant>>);

impl SkippedNodes {
    fn add(&self, host: &str, node: NodeId) {
        let mut skipped = self.0.lock();
        if skipped.len() >= MAX_SKIPPED {
            skipped.retain(|_, skipped_at| skipped_at.elapsed() < SKIP_DURATION);
        }
        if skipped.len() < MAX_SKIPPED {
            skipped.insert((host.to_owned(), node), Instant::now());
        }
    }

    fn contains(&self, host: &str, node: NodeId) -> bool {
        self.0
            .lock()
            .get(&(host.to_owned(), node))
            .is_some_and(|skipped_at| skipped_at.elapsed() < SKIP_DURATION)
    }
}

/// Whether a failure is specific to one node, so that another node may succeed.
fn is_node_specific(code: FailureCode) -> bool {
    matches!(code, FailureCode::Denied | FailureCode::NoRoute | FailureCode::Unconfigured)
}

/// The failure to report for a file, and the nodes that had a failure with its code.
#[derive(Debug, Default)]
struct Failures {
    nodes: Vec<String>,
    reported: Option<Failure>,
}

impl Failures {
    /// Keeps the first failure, unless a later node has come further: to the server, or to the file.
    fn add(&mut self, node: String, failure: Failure) {
        let depth = |code| if is_about_one_file(code) { 2 } else { u8::from(!is_node_specific(code)) };
        match &self.reported {
            Some(kept) if kept.code == failure.code => self.nodes.push(node),
            Some(kept) if depth(kept.code) >= depth(failure.code) => {}
            _ => *self = Self { nodes: vec![node], reported: Some(failure) },
        }
    }

    fn into_error(self, file: &SourceFile) -> ImportError {
        match self.reported {
            Some(failure) => ImportError::Download { node: self.nodes.join(", "), failure },
            None => ImportError::NoDownloader(file.url.clone()),
        }
    }
}

/// Assigns each download to a node, and fails over to the next node.
pub(super) struct Dispatcher {
    node: NodeId,
    peers: Peers,
    cluster: Arc<Cluster>,
    mappings: Arc<Mappings>,
    downloader: Arc<Downloader>,
    egress: Arc<Egress>,
    skipped: SkippedNodes,
    /// The node that was last polled for each download.
    readers: Mutex<BoundedCache<Key, NodeId, 4096>>,
}

impl Dispatcher {
    pub(super) fn new(
        cluster: Arc<Cluster>,
        mappings: Arc<Mappings>,
        downloader: Arc<Downloader>,
        egress: Arc<Egress>,
    ) -> Arc<Self> {
        Arc::new(Self {
            node: cluster.node,
            peers: cluster.peers(),
            cluster,
            mappings,
            downloader,
            egress,
            skipped: SkippedNodes::default(),
            readers: Mutex::default(),
        })
    }

    /// Waits until a member has downloaded one version of a file or segment. `progress_bytes` receives the
    /// progress in bytes.
    pub(crate) async fn download(
        self: &Arc<Self>,
        file: &SourceFile,
        token: Option<&str>,
        progress_bytes: &AtomicU64,
    ) -> Result<Mapping, ImportError> {
        let (file, token) = &move_secrets_to_token(file, token);
        let had_reader = self.egress.reader(&server(&file.url)).is_some();
        let result = self.try_candidates(file, token.as_deref(), progress_bytes).await;
        // The failover tries only a few nodes, and one of the others may have a route.
        let has_untried = || had_reader || self.cluster.reachable_members().len() > MAX_REFUSALS;
        let lacks_route = |error: &ImportError| {
            error.failure_code() == FailureCode::NoRoute || matches!(error, ImportError::NoDownloader(_))
        };
        if result.as_ref().is_err_and(lacks_route)
            && has_untried()
            && (self.egress.find_reader(&file.url).await || had_reader)
        {
            return self.try_candidates(file, token.as_deref(), progress_bytes).await;
        }
        result
    }

    async fn try_candidates(
        &self,
        file: &SourceFile,
        token: Option<&str>,
        progress_bytes: &AtomicU64,
    ) -> Result<Mapping, ImportError> {
        let token = token.map(str::to_owned);
        let key = file.key();
        if let Some((mapping, _)) = self.mappings.get(&key).await
            && self.mappings.has_holder(&mapping).await
        {
            return Ok(mapping);
        }
        let (host, skipped) = (server(&file.url), &self.skipped);
        let nodes = self.candidates(&file.url, file.version.is_mirrored());
        let size_bytes = file.size_bytes.unwrap_or(0);
        let mut failover =
            ReaderTracker::new(Instant::now().into_std(), &key, size_bytes, nodes).with_requester(self.node);
        let (mut failures, mut failed_nodes) = (Failures::default(), Vec::new());
        loop {
            let node = failover.reader();
            self.readers.lock().insert(key, node);
            let mut record_failure = |failure: Failure| {
                if is_node_specific(failure.code) {
                    failed_nodes.push(node);
                }
                // Nodes of 0.1.0 do not support tokens that contain the full URL.
                let others_may_succeed = is_node_specific(failure.code)
                    || contains_full_url(token.as_deref())
                        && node != self.node
                        && !file.version.is_mirrored();
                failures.add(self.cluster.describe(&node), failure);
                if others_may_succeed { ReaderState::Refused } else { ReaderState::Failed }
            };
            let response = if node == self.node {
                Ok(PeerResponse::Fetching(self.downloader.start_or_poll(file, token.clone(), true).await))
            } else {
                let request = PeerRequest::Fetch { file: file.clone(), token: token.clone() };
                self.peers.request(node, &request, READER_TIMEOUT).await
            };
            let outcome = match response {
                Ok(PeerResponse::Fetching(FetchStatus::Done(signed))) => {
                    match self.mappings.verify(&signed, &key) {
                        Ok(mapping) => {
                            self.mappings.store(&key, &signed).await?;
                            failed_nodes.into_iter().for_each(|node| skipped.add(&host, node));
                            return Ok(mapping);
                        }
                        Err(reason) => record_failure(Failure::unavailable(reason)),
                    }
                }
                Ok(PeerResponse::Fetching(FetchStatus::Failed(failure))) => {
                    record_failure(compat::failed_download(failure, FailureCode::Upstream))
                }
                Ok(PeerResponse::Fetching(FetchStatus::InSegments)) => ReaderState::Declined,
                Ok(PeerResponse::Fetching(FetchStatus::Waiting { read_bytes, reason, seconds })) => {
                    progress_bytes.fetch_max(read_bytes, Ordering::Relaxed);
                    record_delay(&file.url, &reason, Duration::from_secs(seconds.into()));
                    ReaderState::Waiting
                }
                Ok(PeerResponse::Fetching(FetchStatus::Queued(bytes))) => ReaderState::Queued(bytes),
                Ok(PeerResponse::Fetching(FetchStatus::Reading(bytes))) => {
                    progress_bytes.fetch_max(bytes, Ordering::Relaxed);
                    ReaderState::Reading(bytes)
                }
                Err(error) if error.is_busy() => ReaderState::Busy,
                Ok(_) | Err(_) => ReaderState::NoResponse,
            };
            match failover.handle_state(Instant::now().into_std(), outcome) {
                Step::Poll(delay) => tokio::time::sleep(delay).await,
                Step::GiveUp => return Err(failures.into_error(file)),
            }
            if failover.reader() != node {
                let url = redact_url(&file.url);
                tracing::info!(node = %node.short(), next = %failover.reader().short(), url, "passing the download to the next node");
            }
        }
    }

    /// Returns the nodes that may read a URL. The list is never empty.
    pub(super) fn candidates(&self, url: &str, is_mirrored: bool) -> Vec<NodeId> {
        let (host, mut nodes) = (server(url), self.cluster.capable_members(is_mirrored));
        if let Some(reader) = self.egress.reader(&host).filter(|reader| nodes.contains(reader)) {
            return vec![reader];
        }
        nodes.push(self.node);
        let eligible: Vec<NodeId> = nodes
            .iter()
            .copied()
            .filter(|node| !self.skipped.contains(&host, *node) && self.cluster.is_target(node))
            .collect();
        if eligible.is_empty() { nodes } else { eligible }
    }

    /// Returns the digest that the segments of a file must match together.
    pub(super) async fn digest(&self, file: &SourceFile) -> Digest {
        if file.version.is_digest() || self.egress.reader(&server(&file.url)).is_some() {
            return version::digest(&file.version, file.size_bytes.unwrap_or(0));
        }
        self.downloader.checksum(file).await
    }

    pub(super) fn current_reader(&self, key: &Key) -> Option<NodeId> {
        self.readers.lock().get(key).copied()
    }
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::digest::{SHA256, digest};
    use axum::Router;
    use axum::http::StatusCode;
    use velo_proto::payloads::Version;

    use super::*;

    /// Starts a server that denies the given number of requests, and then responds with the request path.
    async fn server(refusals: Arc<AtomicU64>) -> String {
        let handler = move |uri: axum::http::Uri| {
            let remaining = refusals
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |remaining| remaining.checked_sub(1));
            let status = if remaining.is_ok() { StatusCode::FORBIDDEN } else { StatusCode::OK };
            std::future::ready((status, uri.path().to_owned()))
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}", listener.local_addr().expect("a local address"));
        tokio::spawn(async move { axum::serve(listener, Router::new().fallback(handler)).await });
        url
    }

    fn file(server: &str, path: &str) -> SourceFile {
        let digest = digest(&SHA256, path.as_bytes()).as_ref().try_into().expect("32 bytes");
        SourceFile {
            url: format!("{server}{path}"),
            version: Version::Sha256(digest),
            size_bytes: Some(path.len() as u64),
            ranges: true,
            part: None,
        }
    }

    #[tokio::test]
    async fn a_denied_node_fails_over_and_is_skipped_later() {
        let (nodes, _net) = crate::tests::cluster(3, None).await;
        let (services, refusals) = (&nodes[0].services, Arc::new(AtomicU64::new(2)));
        let server = server(Arc::clone(&refusals)).await;
        let download = async |path: &str| {
            let file = file(&server, path);
            services.imports.dispatcher.download(&file, None, &AtomicU64::new(0)).await?;
            let (_, signed) = services.imports.mappings.get(&file.key()).await.expect("a stored mapping");
            Ok::<_, ImportError>(signed.signer)
        };
        let reader = download("/first").await.expect("the third node has access");
        for path in ["/a", "/b", "/c", "/d", "/e", "/f"] {
            assert_eq!(download(path).await.expect("read succeeds"), reader, "the other nodes are skipped");
        }

        refusals.store(u64::MAX, Ordering::Relaxed);
        let error = download("/g").await.expect_err("all nodes are denied");
        let message = error.to_string();
        assert_eq!(error.failure_code(), FailureCode::Denied, "{error:?}");
        assert!(
            message.contains(&services.cluster.describe(&reader)) && message.contains("credentials"),
            "{message}"
        );
    }

    #[tokio::test]
    async fn mappings_contain_no_url_secrets() {
        let (nodes, _net) = crate::tests::cluster(2, None).await;
        let server = server(Arc::default()).await.replace("http://", "http://user:secret1@");
        let mut file = file(&server, "/a");
        file.url += "?X-Amz-Signature=secret2";
        nodes[0]
            .services
            .imports
            .dispatcher
            .download(&file, None, &AtomicU64::new(0))
            .await
            .expect("read succeeds");
        for node in &nodes {
            for value in node.velod.state.lock().metadata.values() {
                let text = String::from_utf8_lossy(value);
                assert!(!text.contains("secret"), "{text}");
            }
        }
    }

    #[test]
    fn a_node_without_a_route_does_not_hide_a_damaged_file() {
        use FailureCode::{Denied, Mismatch, NoRoute};
        let mut failures = Failures::default();
        for (node, code) in [("a", NoRoute), ("b", Mismatch), ("c", Denied), ("d", Mismatch)] {
            failures.add(node.to_owned(), Failure::new(code, format!("{code:?}")));
        }
        let error = failures.into_error(&file("", "/a"));
        assert!(error.is_digest_mismatch());
        assert_eq!(error.to_string(), "Mismatch (reported by node b, d)");
    }

    #[test]
    fn a_node_without_a_route_does_not_hide_a_failing_server() {
        let mut failures = Failures::default();
        for code in [FailureCode::NoRoute, FailureCode::Unavailable, FailureCode::Denied] {
            failures.add(format!("{code:?}"), Failure::new(code, ""));
        }
        assert_eq!(failures.into_error(&file("", "/a")).failure_code(), FailureCode::Unavailable);
    }

    #[tokio::test]
    async fn a_damaged_file_does_not_fail_another_url_with_its_digest() {
        let (nodes, _net) = crate::tests::cluster(1, None).await;
        let server = server(Arc::default()).await;
        let intact = file(&server, "/good");
        let damaged = SourceFile { url: format!("{server}/flaw"), ..intact.clone() };
        let in_flight = &nodes[0].services.imports.in_flight;
        let progress = AtomicU64::new(0);
        // The second request joins the fetch of the first.
        let (first, second) = tokio::join!(
            in_flight.fetch(&damaged, None, &progress),
            in_flight.fetch(&intact, None, &progress)
        );
        assert!(first.expect_err("the digest differs").is_digest_mismatch());
        assert_eq!(second.expect("this URL is intact").blob, velo_object::BlobId::of(b"/good"));
    }
}
