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
use velo_object::NodeId;
use velo_proto::messages::{PeerRequest, PeerResponse};
use velo_proto::questions::{Fetching, SourceFile};
use velo_proto::readers::{ANSWER, Following, Said, Step};
use velo_socket::ErrorCode;

use super::ImportError;
use super::download::{Downloader, NO_CONNECTION_SENT};
use super::mapping::{Mapping, Mappings};
use super::sealed::{is_sealed, seal};
use crate::cluster::Cluster;
use crate::peers::{PeerError, Peers};
use crate::remote::{NO_CONNECTION, note_waiting, redact_url, server};
use crate::velod::VelodError;

/// Identifies [`RemoteError::Denied`](crate::remote::RemoteError) in the error text from another node of any
/// release.
const REFUSED: &str = "may not be read";
/// Time for which a node without access to a server is skipped. It may get credentials or a route later.
const REMEMBERED: Duration = Duration::from_secs(120);
/// Maximum number of skipped pairs of server and node.
const MOST: usize = 4096;

/// Nodes that recently could not access a server that another node could access.
#[derive(Debug, Default)]
pub(super) struct Refused(Mutex<HashMap<(String, NodeId), Instant>>);

impl Refused {
    fn add(&self, place: &str, node: NodeId) {
        let mut refused = self.0.lock();
        if refused.len() >= MOST {
            refused.retain(|_, since| since.elapsed() < REMEMBERED);
        }
        if refused.len() < MOST {
            refused.insert((place.to_owned(), node), Instant::now());
        }
    }

    fn contains(&self, place: &str, node: NodeId) -> bool {
        self.0.lock().get(&(place.to_owned(), node)).is_some_and(|since| since.elapsed() < REMEMBERED)
    }
}

impl ImportError {
    /// Whether the server denied access to the nodes that tried.
    pub(crate) fn is_refusal(&self) -> bool {
        matches!(self, Self::Elsewhere { why, .. } if is_refusal(why))
    }
}

/// Whether an error text reports denied access.
fn is_refusal(reason: &str) -> bool {
    reason.contains(REFUSED)
}

/// Whether a failure is specific to one node, so that another node may succeed.
fn is_of_the_node(reason: &str) -> bool {
    is_refusal(reason) || reason.contains(NO_CONNECTION)
}

/// The nodes that failed to download a file, and the reason.
#[derive(Debug, Default)]
struct Failures {
    nodes: Vec<String>,
    why: String,
}

impl Failures {
    /// Keeps the first reason, and lists all nodes with the same kind of failure.
    fn add(&mut self, node: String, reason: String) {
        if self.nodes.is_empty() {
            self.why = reason;
        } else if is_refusal(&self.why) != is_refusal(&reason) {
            return;
        }
        self.nodes.push(node);
    }

    fn into_error(self, file: &SourceFile) -> ImportError {
        if self.nodes.is_empty() {
            return ImportError::Nobody(file.url.clone());
        }
        ImportError::Elsewhere { node: self.nodes.join(", "), why: self.why }
    }
}

/// Assigns each download to a node, and fails over to the next node.
pub(super) struct Dispatcher {
    node: NodeId,
    peers: Peers,
    cluster: Arc<Cluster>,
    mappings: Arc<Mappings>,
    downloader: Arc<Downloader>,
    refused: Refused,
}

impl Dispatcher {
    pub(super) fn new(
        cluster: Arc<Cluster>,
        mappings: Arc<Mappings>,
        downloader: Arc<Downloader>,
    ) -> Arc<Self> {
        Arc::new(Self {
            node: cluster.node,
            peers: cluster.peers(),
            cluster,
            mappings,
            downloader,
            refused: Refused::default(),
        })
    }

    /// Waits until a member has downloaded one version of a file or segment. `read` receives the progress in
    /// bytes.
    pub(crate) async fn bring(
        self: &Arc<Self>,
        file: &SourceFile,
        token: Option<&str>,
        read: &AtomicU64,
    ) -> Result<Mapping, ImportError> {
        let (file, token) = &seal(file, token);
        let key = file.key();
        if let Some((mapping, _)) = self.mappings.mapping(&key).await
            && self.mappings.is_somewhere(&mapping).await
        {
            return Ok(mapping);
        }
        let (place, refused) = (server(&file.url), &self.refused);
        let mut nodes = self.cluster.reachable();
        nodes.push(self.node);
        let able: Vec<NodeId> =
            nodes.iter().copied().filter(|node| !refused.contains(&place, *node)).collect();
        if !able.is_empty() {
            nodes = able;
        }
        let size_bytes = file.size_bytes.unwrap_or(0);
        let mut following =
            Following::new(Instant::now().into_std(), &key, size_bytes, nodes).asked_by(self.node);
        let (mut failures, mut passed_over) = (Failures::default(), Vec::new());
        loop {
            let node = following.reader();
            let mut failed = |reason: String| {
                if is_of_the_node(&reason) {
                    passed_over.push(node);
                }
                // Nodes of 0.1.0 do not understand sealed URLs.
                let others_may = is_of_the_node(&reason) || is_sealed(token.as_deref()) && node != self.node;
                failures.add(self.name_and_id(&node), reason);
                if others_may { Said::Refused } else { Said::Failed }
            };
            let answer = if node == self.node {
                Ok(PeerResponse::Fetching(self.downloader.fetching(file, token.clone(), true).await))
            } else {
                let ask = PeerRequest::Fetch { file: file.clone(), token: token.clone() };
                self.peers.ask(node, &ask, ANSWER).await
            };
            let said = match answer {
                Ok(PeerResponse::Fetching(Fetching::Done(signed))) => {
                    match self.mappings.believed(&signed, &key) {
                        Ok(mapping) => {
                            self.mappings.keep_mapping(&key, &signed).await?;
                            passed_over.into_iter().for_each(|node| refused.add(&place, node));
                            return Ok(mapping);
                        }
                        Err(reason) => failed(reason),
                    }
                }
                Ok(PeerResponse::Fetching(Fetching::Failed(reason))) => {
                    failed(reason.replace(NO_CONNECTION_SENT, NO_CONNECTION))
                }
                Ok(PeerResponse::Fetching(Fetching::InSegments)) => Said::Declined,
                Ok(PeerResponse::Fetching(Fetching::Waiting { read_bytes, why: reason, seconds })) => {
                    read.fetch_max(read_bytes, Ordering::Relaxed);
                    note_waiting(&file.url, &reason, Duration::from_secs(seconds.into()));
                    Said::Waiting
                }
                Ok(PeerResponse::Fetching(Fetching::Queued(bytes))) => Said::Queued(bytes),
                Ok(PeerResponse::Fetching(Fetching::Reading(bytes))) => {
                    read.fetch_max(bytes, Ordering::Relaxed);
                    Said::Reading(bytes)
                }
                Err(PeerError::Unreachable(_, VelodError::Refused(error)))
                    if error.code == ErrorCode::Denied && error.message.contains("busy") =>
                {
                    Said::Busy
                }
                Ok(_) | Err(_) => Said::Nothing,
            };
            match following.heard(Instant::now().into_std(), said) {
                Step::PeerRequest(pause) => tokio::time::sleep(pause).await,
                Step::GiveUp => return Err(failures.into_error(file)),
            }
            if following.reader() != node {
                let url = redact_url(&file.url);
                tracing::info!(node = %node.short(), next = %following.reader().short(), url, "passing the download to the next node");
            }
        }
    }

    /// Formats a node for error messages.
    fn name_and_id(&self, node: &NodeId) -> String {
        match self.cluster.name_of(node) {
            name if name.is_empty() => node.short(),
            name => format!("{} ({name})", node.short()),
        }
    }
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::digest::{SHA256, digest};
    use axum::Router;
    use axum::http::StatusCode;

    use super::*;
    use crate::lock;
    use crate::remote::RemoteError;
    use velo_proto::questions::Version;

    /// Starts a server that denies the given number of requests, and then responds with the request path.
    async fn server(refusals: Arc<AtomicU64>) -> String {
        let answer = move |uri: axum::http::Uri| {
            let left =
                refusals.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
            let status = if left.is_ok() { StatusCode::FORBIDDEN } else { StatusCode::OK };
            std::future::ready((status, uri.path().to_owned()))
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}", listener.local_addr().expect("its address"));
        tokio::spawn(async move { axum::serve(listener, Router::new().fallback(answer)).await });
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
    async fn a_node_that_may_not_read_it_passes_it_on_and_is_remembered() {
        let (nodes, _net) = crate::tests::cluster(3, None).await;
        let (services, refusals) = (&nodes[0].services, Arc::new(AtomicU64::new(2)));
        let server = server(Arc::clone(&refusals)).await;
        let bring = async |path: &str| {
            let file = file(&server, path);
            services.imports.dispatcher.bring(&file, None, &AtomicU64::new(0)).await?;
            let (_, signed) = services.imports.mappings.mapping(&file.key()).await.expect("it is known now");
            Ok::<_, ImportError>(signed.signer)
        };
        let reader = bring("/first").await.expect("the third may read it");
        for path in ["/a", "/b", "/c", "/d", "/e", "/f"] {
            assert_eq!(bring(path).await.expect("it is read"), reader, "nobody else is asked");
        }

        refusals.store(u64::MAX, Ordering::Relaxed);
        let error = bring("/g").await.expect_err("nobody may read it");
        let said = error.to_string();
        assert!(error.is_refusal(), "{error:?}");
        assert!(said.contains(&reader.short()) && said.contains("credentials"), "{said}");
    }

    #[tokio::test]
    async fn the_secrets_of_a_url_are_in_no_mapping() {
        let (nodes, _net) = crate::tests::cluster(2, None).await;
        let server = server(Arc::default()).await.replace("http://", "http://user:secret1@");
        let mut file = file(&server, "/a");
        file.url += "?X-Amz-Signature=secret2";
        nodes[0]
            .services
            .imports
            .dispatcher
            .bring(&file, None, &AtomicU64::new(0))
            .await
            .expect("it is read");
        for node in &nodes {
            for value in lock(&node.velod.state).book.values() {
                let text = String::from_utf8_lossy(value);
                assert!(!text.contains("secret"), "{text}");
            }
        }
    }

    #[test]
    fn a_refusal_and_a_missing_way_are_known_by_their_words() {
        let (url, reason) = ("s3://bucket/key".to_owned(), "access is denied".to_owned());
        let broken =
            |reason: &str| RemoteError::Broken { url: url.clone(), why: reason.to_owned() }.to_string();
        let no_way = broken(&format!("{NO_CONNECTION} (refused)"));
        assert!(is_of_the_node(&no_way) && !is_refusal(&no_way));
        assert!(!is_of_the_node(&broken("it ended early")));
        assert!(is_refusal(&RemoteError::Denied { url: url.clone(), why: reason.clone() }.to_string()));
        assert!(!is_refusal(&RemoteError::Archived { url: url.clone(), why: reason.clone() }.to_string()));
        assert!(!is_refusal(&RemoteError::Failed { url: url.clone(), why: reason }.to_string()));
        assert!(!is_refusal(&RemoteError::Absent(url).to_string()));
    }
}
