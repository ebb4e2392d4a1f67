//! The side of a tunnel that has the client.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, stream};
use tokio::sync::Semaphore;
use velo_core::peers::{CALL_TIMEOUT, PUSH_TIMEOUT, PeerError, Peers};
use velo_object::NodeId;
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::tunnel::{Chunk, Progress, Step};
use velo_runtime::boxed;

use super::{MAX_CALLS, decode, encode, next_chunk};
use crate::caller::Caller;
use crate::error::ApiError;

/// The pause before a busy member, or one without progress, is called again.
const PAUSE: Duration = Duration::from_millis(10);
const MAX_BUSY_ATTEMPTS: u32 = 30;

/// Passes requests on to other members.
pub struct TunnelEntry {
    peers: Peers,
    calls: Semaphore,
    next_number: AtomicU64,
}

/// One request and its response. Dropping it ends the handler, as a client does that disconnects.
struct Exchange {
    entry: Arc<TunnelEntry>,
    node: NodeId,
    number: u64,
    is_finished: bool,
}

impl Exchange {
    async fn send(&mut self, step: Step) -> Result<Progress, PeerError> {
        let timeout = if matches!(step, Step::Open { .. }) { CALL_TIMEOUT } else { PUSH_TIMEOUT };
        let request = PeerRequest::Tunnel(self.number, step);
        let _call = self.entry.calls.acquire().await;
        let mut attempts = 0;
        loop {
            attempts += 1;
            match self.entry.peers.request(self.node, &request, timeout).await {
                Err(error) if error.is_busy() && attempts < MAX_BUSY_ATTEMPTS => {
                    tokio::time::sleep(PAUSE * attempts).await
                }
                Ok(PeerResponse::Tunnel(progress)) => {
                    self.is_finished = matches!(&progress, Progress::Response(.., chunk) | Progress::Body(chunk) if chunk.is_last);
                    return Ok(progress);
                }
                result => return Err(result.err().unwrap_or_else(|| self.entry.peers.unexpected(self.node))),
            }
        }
    }

    fn into_body(self, first: Chunk) -> Body {
        if first.is_last {
            return first.bytes.into();
        }
        let rest = stream::try_unfold(self, |mut exchange| async {
            while !exchange.is_finished {
                match exchange.send(Step::Poll).await? {
                    Progress::Body(chunk) => return Ok(Some((chunk.bytes, exchange))),
                    _ => tokio::time::sleep(PAUSE).await,
                }
            }
            Ok::<_, PeerError>(None)
        });
        Body::from_stream(stream::iter([Ok(first.bytes)]).chain(rest))
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        if !self.is_finished && tokio::runtime::Handle::try_current().is_ok() {
            let entry = Arc::clone(&self.entry);
            let Self { node, number, .. } = *self;
            velo_runtime::spawn(async move {
                let _call = entry.calls.acquire().await;
                // Otherwise the member ends it after a timeout.
                let _ =
                    entry.peers.request(node, &PeerRequest::Tunnel(number, Step::Close), CALL_TIMEOUT).await;
            });
        }
    }
}

impl TunnelEntry {
    /// Creates the entry. Its numbers differ from those of an earlier process.
    pub fn new(peers: Peers) -> Arc<Self> {
        Arc::new(Self {
            peers,
            calls: Semaphore::new(MAX_CALLS),
            next_number: (velo_runtime::now_ms() << 20).into(),
        })
    }

    /// Returns a member's response to the request of a caller with a token, or `None` if it has failed without an effect.
    #[boxed]
    pub async fn forward(
        self: &Arc<Self>,
        node: NodeId,
        caller: &Caller,
        request: Request,
    ) -> Result<Option<Response>, ApiError> {
        let (mut head, body) = request.into_parts();
        // This node has checked the names under which the client knows the cluster.
        for name in [header::ORIGIN, header::REFERER] {
            head.headers.remove(name);
        }
        head.headers.insert(header::HOST, HeaderValue::from_static("localhost"));
        head.headers.extend(caller.authorization().map(|value| (header::AUTHORIZATION, value.clone())));
        head.headers.insert("x-forwarded-for", caller.forwarded_for().try_into().map_err(ApiError::invalid)?);
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let mut exchange = Exchange { entry: Arc::clone(self), node, number, is_finished: false };
        let open = Step::Open {
            method: head.method.to_string(),
            target: head.uri.to_string(),
            headers: encode(&head.headers),
        };
        let Ok(mut progress) = exchange.send(open).await else { return Ok(None) };
        let mut body = body.into_data_stream();
        loop {
            let step = match progress {
                Progress::Response(status, headers, first) => {
                    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
                    return Ok(Some((status, decode(headers), exchange.into_body(first)).into_response()));
                }
                Progress::WantsBody => Step::Body(next_chunk(&mut body).await.map_err(ApiError::invalid)?),
                Progress::Pending | Progress::Body(_) => {
                    tokio::time::sleep(PAUSE).await;
                    Step::Poll
                }
            };
            progress = match exchange.send(step).await {
                Ok(progress) => progress,
                Err(_) if head.method.is_safe() => return Ok(None),
                Err(error) => return Err(ApiError::new(StatusCode::BAD_GATEWAY, "unreachable", error)),
            };
        }
    }
}
