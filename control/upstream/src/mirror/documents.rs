//! Gets a document for a caller: from a fresh grant, through the node that revalidates it, or from the last
//! grant while upstream is down.

use std::time::Duration;

use axum::http::StatusCode;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;
use velo_object::{BlobId, NodeId};
use velo_pacing::Backoff;
use velo_proto::messages::{PeerRequest, PeerResponse};
use velo_proto::mirror::{DocumentOutcome, DocumentRecord, DocumentRequest, MirrorRequest, MirrorResponse};
use velo_proto::readers::{READER_TIMEOUT, rank_readers};
use velo_remote::{redact_url, server};
use velo_serving::ApiError;
use velo_serving::buffer::{Buffer, BufferError};
use velo_serving::content::{as_blob, chunks};
use velo_serving::error::code;
use velo_socket::ErrorCode;

use super::error::MirrorError;
use super::upstream::find_header;
use super::{Mirror, while_velod_responds};

/// Time without a response after which the last known document is served.
const STALE_AFTER: Duration = Duration::from_secs(5);
/// The same for a server that was already silent.
const STALE_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// Time for which a server counts as silent after it has missed [`STALE_AFTER`].
const SILENT_PERIOD: Duration = Duration::from_secs(30);
/// Number of nodes that are tried before this node sends the request itself.
const MAX_READERS: usize = 2;
/// Time after which a failed request is not repeated on another node.
const FAILOVER_PERIOD: Duration = Duration::from_secs(15);
/// Minimum and maximum interval between polls.
const POLL_INTERVALS: [Duration; 2] = [Duration::from_millis(10), Duration::from_millis(250)];
/// Maximum wait for memory. A request that already holds a document could otherwise wait forever.
const BUDGET_TIMEOUT: Duration = Duration::from_secs(10);

/// A successful response of upstream.
#[derive(Debug, Clone)]
pub struct Document {
    /// Without content encoding.
    pub body: Bytes,
    /// The hash of the body.
    pub id: BlobId,
    /// The URL after redirects, without its query.
    pub url: String,
    /// Whether upstream could not confirm it.
    pub is_stale: bool,
    headers: Vec<(String, String)>,
}

/// A body that keeps its source, and thereby the source's share of the budget.
struct Rewritten {
    text: String,
    _source: Bytes,
}

impl AsRef<[u8]> for Rewritten {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

impl Document {
    /// Returns another form of the body. The document counts against the budget until that is sent.
    pub fn rewritten(self, text: String) -> Bytes {
        Bytes::from_owner(Rewritten { text, _source: self.body })
    }

    /// Returns one of the headers that `upstream.rs` keeps.
    pub fn header(&self, name: &str) -> Option<&str> {
        find_header(&self.headers, name)
    }
}

impl Mirror {
    /// Returns a document if upstream gives it to this caller, or did so before it went down.
    pub async fn document(&self, request: &DocumentRequest) -> Result<Document, MirrorError> {
        let document =
            while_velod_responds(&self.peers.velod, Box::pin(self.find_document(request))).await??;
        self.peers.metrics.mirror_documents.inc();
        self.peers.metrics.mirror_stale_documents.inc_by(document.is_stale.into());
        Ok(document)
    }

    async fn find_document(&self, request: &DocumentRequest) -> Result<Document, MirrorError> {
        if request.max_age_s > 0
            && let Some(grant) = self.grants.local(request).await.filter(|grant| grant.is_fresh(request))
            && let Ok(document) = self.load(grant.record).await
        {
            return Ok(document);
        }
        let host = server(&request.url);
        let was_silent = self.silent_servers.lock().get(&host).is_some_and(|until| Instant::now() < *until);
        let after_timeout = async {
            tokio::time::sleep(if was_silent { STALE_AGAIN_AFTER } else { STALE_AFTER }).await;
            self.last_known(request).await
        };
        let outcome = tokio::select! {
            outcome = self.revalidate(request) => outcome,
            Some(document) = after_timeout => {
                // A healthy server can miss the short timeout every time, so that must not extend the period.
                if !was_silent {
                    self.silent_servers.lock().insert(host, Instant::now() + SILENT_PERIOD);
                }
                return Ok(document);
            }
        };
        self.silent_servers.lock().remove(&host);
        let error = match outcome {
            DocumentOutcome::Found(record) => return Ok(self.load(record).await?),
            DocumentOutcome::Refused(refusal) => MirrorError::Upstream(Box::new(refusal)),
            DocumentOutcome::Failed(kind, reason) => {
                ApiError::new(StatusCode::BAD_GATEWAY, code(kind).1, reason).into()
            }
        };
        match error.status().as_u16() {
            408 | 429 | 500.. => self.last_known(request).await.ok_or(error),
            _ => Err(error),
        }
    }

    async fn last_known(&self, request: &DocumentRequest) -> Option<Document> {
        let document = self.load(self.grants.newest(request).await?.record).await.ok()?;
        Some(Document { is_stale: true, ..document })
    }

    /// Requests a revalidation from the responsible node. If that node fails, the next may have a route.
    async fn revalidate(&self, request: &DocumentRequest) -> DocumentOutcome {
        let started = Instant::now();
        let mut nodes = rank_readers(&self.grants.key(request), self.imports.mirror_readers(&request.url));
        nodes.truncate(MAX_READERS);
        if !nodes.contains(&self.peers.node) {
            nodes.push(self.peers.node);
        }
        let reason = format!("no node can read {}", redact_url(&request.url));
        let mut failure = DocumentOutcome::Failed(ErrorCode::Unreachable, reason);
        for node in nodes {
            let Some((time_ms, outcome)) = self.revalidate_on(node, request).await else { continue };
            if matches!(outcome, DocumentOutcome::Failed(..)) && started.elapsed() < FAILOVER_PERIOD {
                failure = outcome;
                continue;
            }
            if node != self.peers.node
                && let Some((key, value)) = self.grants.update(request, time_ms, &outcome)
            {
                self.grants.records.put_local(&key, value).await;
            }
            return outcome;
        }
        failure
    }

    /// Polls one node. Returns `None` if it does not respond.
    async fn revalidate_on(&self, node: NodeId, request: &DocumentRequest) -> Option<(u64, DocumentOutcome)> {
        let (mut ticket, mut responded_at) = (None, Instant::now());
        let mut backoff = Backoff::new(POLL_INTERVALS[0], POLL_INTERVALS[1]);
        loop {
            let next_poll = Instant::now() + backoff.next_delay();
            let response = if node == self.peers.node {
                Ok(PeerResponse::Mirror(self.revalidator.poll(request, ticket, true).await))
            } else {
                let poll = MirrorRequest::Document { request: Box::new(request.clone()), ticket };
                self.peers.request(node, &PeerRequest::Mirror(poll), READER_TIMEOUT).await
            };
            match response {
                Ok(PeerResponse::Mirror(MirrorResponse::Document(time_ms, outcome))) => {
                    return Some((time_ms, *outcome));
                }
                Ok(PeerResponse::Mirror(MirrorResponse::Pending(issued))) => {
                    (ticket, responded_at) = (Some(issued), Instant::now());
                }
                Err(error) if error.is_busy() && responded_at.elapsed() < READER_TIMEOUT => {}
                _ => return None,
            }
            tokio::time::sleep_until(next_poll).await;
        }
    }

    /// Reads and verifies the body of a record.
    async fn load(&self, record: DocumentRecord) -> Result<Document, ApiError> {
        let DocumentRecord { url, headers, blob, size_bytes, text } = record;
        let unreadable = |reason: String| {
            ApiError::new(
                StatusCode::BAD_GATEWAY,
                "io",
                format!("cannot read the cluster's copy of {url}: {reason}"),
            )
        };
        let body = match text {
            Some(text) => Bytes::from(text),
            None => {
                let opened = self.content.open(as_blob(blob), Some(size_bytes)).await;
                let opened = opened.map_err(|error| unreadable(error.message))?;
                let reserve = Buffer::reserve(&self.budget, u32::try_from(size_bytes).unwrap_or(u32::MAX));
                let reserved = tokio::time::timeout(BUDGET_TIMEOUT, reserve).await;
                let mut buffer = reserved.map_err(|_| BufferError::Busy)?;
                let mut read = chunks(opened, 0..size_bytes, None).boxed();
                while let Some(chunk) =
                    read.try_next().await.map_err(|error| unreadable(error.to_string()))?
                {
                    buffer.append(&chunk)?;
                }
                Bytes::from_owner(buffer)
            }
        };
        if BlobId::of(&body) != blob {
            return Err(unreadable("it is damaged".to_owned()));
        }
        Ok(Document { body, id: blob, url, is_stale: false, headers })
    }
}
