//! Has another node download a file, if this one lacks credentials or a route to the server.
//!
//! The candidates are tried in the order of [`velo_peers::readers`], those of this zone first. A node that had no
//! access, this one included, is skipped for that server for two minutes.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use velo_core::cluster::Cluster;
use velo_core::peers::Peers;
use velo_object::{Failure, FailureCode, NodeId};
use velo_origin_client::{record_delay, redact_url, server};
use velo_peers::drafts::DownloadRequest;
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::payloads::{FetchStatus, SourceFile};
use velo_peers::readers::{MAX_REFUSALS, READER_TIMEOUT, ReaderState, ReaderTracker, Step};

use super::egress::Egress;
use super::mapping::{Mapped, Mappings};
use super::{ImportError, is_about_one_file, is_node_specific};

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

/// Whether a failure shows that a node cannot reach the server of a URL. The route to a shared folder is its mount.
fn lacks_route(url: &str, code: FailureCode) -> bool {
    code == FailureCode::NoRoute
        || code == FailureCode::Unconfigured && url.starts_with(velo_api::FILE_SCHEME)
}

/// Passes downloads on to other nodes.
pub(super) struct Delegator {
    peers: Peers,
    cluster: Arc<Cluster>,
    mappings: Arc<Mappings>,
    egress: Arc<Egress>,
    skipped: SkippedNodes,
}

impl Delegator {
    pub(super) fn new(cluster: Arc<Cluster>, mappings: Arc<Mappings>, egress: Arc<Egress>) -> Self {
        Self { peers: cluster.peers(), cluster, mappings, egress, skipped: SkippedNodes::default() }
    }

    /// Whether this node should try the server of a URL itself.
    pub(super) fn may_have_access(&self, url: &str) -> bool {
        self.reader(url).is_none() && !self.skipped.contains(&server(url), self.peers.node)
    }

    /// Lets this node try a server again, because it has just listed something there.
    pub(super) fn note_listing(&self, url: &str) {
        if velo_origin_client::is_storage(url) && self.reader(url).is_none() {
            self.skipped.0.lock().remove(&(server(url), self.peers.node));
        }
    }

    /// Returns the member that is known to reach the server of a URL for this node.
    pub(super) fn reader(&self, url: &str) -> Option<NodeId> {
        self.egress.reader(&server(url))
    }

    /// Waits until another member has downloaded a file. `own_error` is the failure of this node's attempt, if it has
    /// made one. `progress_bytes` receives the progress.
    pub(super) async fn download(
        &self,
        (file, token): (&SourceFile, Option<&str>),
        own_error: Option<&ImportError>,
        progress_bytes: &AtomicU64,
    ) -> Result<Mapped, ImportError> {
        let mut failures = Failures::default();
        if let Some(error) = own_error {
            failures.add(self.cluster.describe(&self.peers.node), Failure::new(error.failure_code(), error));
        }
        let had_reader = self.reader(&file.url).is_some();
        let (near, far): (Vec<NodeId>, Vec<NodeId>) = self.others(file).into_iter().partition(|node| {
            self.cluster
                .roster()
                .get(node)
                .is_some_and(|entry| entry.member.record.zone == self.cluster.profile.zone)
        });
        // The failover tries only a few nodes, and one of the others may have a route.
        let has_untried = had_reader || near.len().max(far.len()) > MAX_REFUSALS;
        for round in 0..3 {
            let code = failures.reported.as_ref().map(|failure| failure.code);
            let nodes = match round {
                _ if code.is_some_and(|code| !is_node_specific(code)) => break,
                0 => near.clone(),
                1 => far.clone(),
                _ if code.is_some_and(|code| !lacks_route(&file.url, code)) || !has_untried => break,
                _ if self.egress.find_reader(&file.url).await || had_reader => self.others(file),
                _ => break,
            };
            if let Some(mapped) = self.try_nodes(nodes, (file, token), &mut failures, progress_bytes).await {
                if own_error.is_some() {
                    self.skipped.add(&server(&file.url), self.peers.node);
                }
                return Ok(self.mappings.store(mapped).await?);
            }
        }
        Err(failures.into_error(file))
    }

    fn others(&self, file: &SourceFile) -> Vec<NodeId> {
        let mut nodes = self.candidates(&file.url);
        nodes.retain(|node| *node != self.peers.node);
        nodes
    }

    async fn try_nodes(
        &self,
        nodes: Vec<NodeId>,
        (file, token): (&SourceFile, Option<&str>),
        failures: &mut Failures,
        progress_bytes: &AtomicU64,
    ) -> Option<Mapped> {
        if nodes.is_empty() {
            return None;
        }
        let key = file.key();
        let mut refusing_nodes = Vec::new();
        let mut failover =
            ReaderTracker::new(Instant::now().into_std(), &key, file.size_bytes.unwrap_or(0), nodes);
        let request =
            PeerRequest::Download(DownloadRequest::Delegate(file.clone(), token.map(str::to_owned)));
        loop {
            let node = failover.reader();
            let mut record_failure = |failure: Failure| {
                let is_refusal = is_node_specific(failure.code);
                refusing_nodes.extend(is_refusal.then_some(node));
                failures.add(self.cluster.describe(&node), failure);
                if is_refusal { ReaderState::Refused } else { ReaderState::Failed }
            };
            let outcome = match self.peers.request(node, &request, READER_TIMEOUT).await {
                Ok(PeerResponse::Fetching(FetchStatus::Done(signed))) => {
                    match self.mappings.verify(&signed, &key) {
                        Ok(mapping) => {
                            refusing_nodes
                                .into_iter()
                                .for_each(|node| self.skipped.add(&server(&file.url), node));
                            return Some((mapping, signed));
                        }
                        Err(reason) => record_failure(Failure::unavailable(reason)),
                    }
                }
                Ok(PeerResponse::Fetching(FetchStatus::Failed(failure))) => record_failure(failure),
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
                Step::GiveUp => return None,
            }
            if failover.reader() != node {
                let url = redact_url(&file.url);
                tracing::info!(node = %node.short(), next = %failover.reader().short(), url, "passing the download to the next node");
            }
        }
    }

    /// Returns the nodes that may read a URL. The list is never empty.
    pub(super) fn candidates(&self, url: &str) -> Vec<NodeId> {
        let host = server(url);
        let mut nodes = self.egress.members_for(url);
        if let Some(reader) = self.egress.reader(&host).filter(|reader| nodes.contains(reader)) {
            return vec![reader];
        }
        nodes.push(self.peers.node);
        let is_eligible =
            |node: &NodeId| !self.skipped.contains(&host, *node) && self.cluster.takes_content(node);
        let eligible: Vec<NodeId> = nodes.iter().copied().filter(is_eligible).collect();
        if eligible.is_empty() { nodes } else { eligible }
    }
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::digest::{SHA256, digest};
    use axum::Router;
    use axum::http::StatusCode;
    use velo_peers::payloads::Version;

    use super::*;

    /// Starts a server that denies the given number of requests, and then responds with the request path.
    async fn server(refusals: Arc<AtomicU64>) -> String {
        let handler = move |uri: axum::http::Uri| {
            let remaining = refusals
                .try_update(Ordering::Relaxed, Ordering::Relaxed, |remaining| remaining.checked_sub(1));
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
        let services = &nodes[0].services;
        let refusals = Arc::new(AtomicU64::new(2));
        let server = server(Arc::clone(&refusals)).await;
        let download = async |path: &str| {
            let file = file(&server, path);
            services.imports.fetch(&file, None).await?;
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
        nodes[0].services.imports.fetch(&file, None).await.expect("read succeeds");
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
        let imports = &nodes[0].services.imports;
        let (first, second) = tokio::join!(imports.fetch(&damaged, None), async {
            tokio::time::sleep(Duration::from_millis(10)).await;
            imports.fetch(&intact, None).await
        });
        // The file with the digest is right for both URLs, if it comes first.
        assert!(first.is_ok() || first.is_err_and(|error| error.is_digest_mismatch()));
        assert_eq!(second.expect("this URL is intact").blob, velo_object::BlobId::of(b"/good"));
    }
}
