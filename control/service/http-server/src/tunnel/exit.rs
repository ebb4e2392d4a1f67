//! The side of a tunnel that handles the request.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::header;
use futures_util::stream;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tower::Service as _;
use velo_object::{Failure, NodeId};
use velo_peers::tunnel::{Chunk, Progress, Step};
use velo_runtime::boxed;

use super::{CHUNK_BYTES, CHUNK_TIME, MAX_CALLS, decode, encode, next_chunk};
use crate::connection::Connection;

/// The time after which an exchange ends if its entry is silent.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_PART_BYTES: usize = 2 * CHUNK_BYTES;

struct Exchange {
    connection: Arc<Connection>,
    body: mpsc::Sender<Chunk>,
    progress: tokio::sync::Mutex<mpsc::Receiver<Progress>>,
}

/// Handles the requests that other members pass on.
pub struct TunnelExit {
    router: Router,
    exchanges: Mutex<HashMap<(NodeId, u64), Arc<Exchange>>>,
    waits: Semaphore,
}

/// Returns a body that asks the entry for each chunk.
fn request_body(chunks: mpsc::Receiver<Chunk>, progress: mpsc::Sender<Progress>) -> Body {
    Body::from_stream(stream::try_unfold(Some((chunks, progress)), |channels| async {
        let Some((mut chunks, progress)) = channels else { return Ok(None) };
        loop {
            let _ = progress.send(Progress::WantsBody).await;
            let chunk = timeout(IDLE_TIMEOUT, chunks.recv()).await?.ok_or(io::ErrorKind::UnexpectedEof)?;
            if chunk.is_last || !chunk.bytes.is_empty() {
                return io::Result::Ok(Some((chunk.bytes, (!chunk.is_last).then_some((chunks, progress)))));
            }
        }
    }))
}

/// Runs the handler, and waits until the entry has taken all of its response.
async fn respond(mut router: Router, request: Request, progress: mpsc::Sender<Progress>) -> Option<()> {
    let (head, body) = router.call(request).await.ok()?.into_parts();
    let mut head = Some(head);
    let mut body = body.into_data_stream();
    loop {
        let Chunk { bytes, is_last } = next_chunk(&mut body).await.ok()?;
        // A JSON document is one frame of any size.
        let count = bytes.len().div_ceil(MAX_PART_BYTES).max(1);
        for index in 0..count {
            let part = bytes.chunks(MAX_PART_BYTES).nth(index).unwrap_or_default();
            let chunk = Chunk { bytes: part.to_vec(), is_last: is_last && index + 1 == count };
            let next = match head.take() {
                Some(head) => Progress::Response(head.status.as_u16(), encode(&head.headers), chunk),
                None => Progress::Body(chunk),
            };
            progress.send_timeout(next, IDLE_TIMEOUT).await.ok()?;
        }
        if is_last {
            return timeout(IDLE_TIMEOUT, progress.reserve()).await.ok().map(drop);
        }
    }
}

impl TunnelExit {
    /// Creates the exit for the routes of a port.
    pub fn new(router: Router) -> Arc<Self> {
        Arc::new(Self { router, exchanges: Mutex::default(), waits: Semaphore::new(MAX_CALLS) })
    }

    fn open(self: &Arc<Self>, key: (NodeId, u64), mut request: Request) {
        let connection = Connection::new();
        let (body, chunks) = mpsc::channel(1);
        let (sender, progress) = mpsc::channel(1);
        if [header::CONTENT_LENGTH, header::TRANSFER_ENCODING]
            .iter()
            .any(|name| request.headers().contains_key(name))
        {
            *request.body_mut() = request_body(chunks, sender.clone());
        }
        request.extensions_mut().insert(Arc::clone(&connection));
        self.exchanges.lock().insert(
            key,
            Arc::new(Exchange { connection: Arc::clone(&connection), body, progress: progress.into() }),
        );
        let this = Arc::clone(self);
        velo_runtime::spawn(async move {
            tokio::select! {
                _ = respond(this.router.clone(), request, sender) => {}
                () = connection.closed() => {}
            }
            this.exchanges.lock().remove(&key);
        });
    }

    /// Serves the call of an entry.
    #[boxed]
    pub async fn handle(
        self: &Arc<Self>,
        node: NodeId,
        number: u64,
        step: Step,
    ) -> Result<Progress, Failure> {
        if let Step::Open { method, target, headers } = &step {
            let mut request = Request::builder()
                .method(method.as_str())
                .uri(target)
                .body(Body::empty())
                .map_err(Failure::invalid)?;
            *request.headers_mut() = decode(headers.clone());
            self.open((node, number), request);
        }
        let ended = || Failure::unavailable("the forwarded request has ended");
        let exchange = self.exchanges.lock().get(&(node, number)).cloned().ok_or_else(ended)?;
        match step {
            // The handler may have responded without it.
            Step::Body(chunk) => _ = exchange.body.try_send(chunk),
            Step::Close => {
                exchange.connection.close();
                return Ok(Progress::Pending);
            }
            Step::Open { .. } | Step::Poll => {}
        }
        let permit = self.waits.try_acquire();
        let wait = if permit.is_ok() { CHUNK_TIME } else { Duration::ZERO };
        let next = timeout(wait, async { exchange.progress.lock().await.recv().await }).await;
        next.unwrap_or(Some(Progress::Pending)).ok_or_else(ended)
    }
}
