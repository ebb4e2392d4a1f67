//! A connection to a simulated velod, and the requests that wait.

use std::fs::File;
use std::io::{self, Seek as _};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileTypeExt as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout, timeout_at};
use velo_core::velod::{Incoming, Link, Reply, VelodError};
use velo_object::BlobId;
use velo_socket::{Error, ErrorCode, JobId, JobStatus, Request, Response};
use velo_store::StoreError;

use super::daemon::Daemon;
use crate::simulated::host::random;

const MAX_WAIT_MS: u64 = 3_600_000;
/// One in this many requests takes time, so that others overtake it.
const SLOW_ONE_IN: u64 = 8;

static NEXT_CLIENT: AtomicU64 = AtomicU64::new(0);

/// A connection. Its requests must run in the scope of the node's supervisor.
pub struct Socket {
    daemon: Weak<Daemon>,
    client: u64,
}

/// Returns a memory file that is ready to be read.
pub fn memory_file(content: &[u8]) -> io::Result<OwnedFd> {
    let mut file = velo_socket::memory_file("velo-checker", content)?;
    file.rewind()?;
    Ok(file.into())
}

/// Replaces a pipe with its content, because the store would block the thread that must fill it.
async fn without_pipe(file: File) -> io::Result<OwnedFd> {
    if !file.metadata()?.file_type().is_fifo() {
        return Ok(file.into());
    }
    let mut content = Vec::new();
    pipe::Receiver::from_file(file)?.read_to_end(&mut content).await?;
    memory_file(&content)
}

async fn wait(daemon: &Daemon, blob: BlobId, range: Range<u64>, timeout_ms: u64) -> Result<(), Error> {
    let deadline = Instant::now() + Duration::from_millis(timeout_ms.min(MAX_WAIT_MS));
    loop {
        match daemon.sessions.store.wait(&blob, range.clone(), Instant::now()) {
            Err(StoreError::TimedOut { .. }) if Instant::now() < deadline => {}
            result => return result.map_err(|error| velod::store_error(&error)),
        }
        let _ = timeout_at(deadline.into(), daemon.jobs.changed.notified()).await;
    }
}

impl Socket {
    pub fn connect(daemon: Weak<Daemon>) -> Self {
        Self { daemon, client: NEXT_CLIENT.fetch_add(1, Ordering::Relaxed) }
    }

    fn daemon(&self) -> Result<Arc<Daemon>, VelodError> {
        self.daemon.upgrade().ok_or_else(|| VelodError::Down("it closed the connection".to_owned()))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if let Some(daemon) = self.daemon.upgrade() {
            daemon.disconnect(self.client);
        }
    }
}

impl Link for Socket {
    fn request(
        &self,
        request: Request,
        descriptors: Vec<OwnedFd>,
    ) -> BoxFuture<'_, Result<Reply, VelodError>> {
        Box::pin(async move {
            let mut files = Vec::new();
            for descriptor in descriptors {
                files.push(
                    without_pipe(descriptor.into())
                        .await
                        .map_err(|error| VelodError::Down(error.to_string()))?,
                );
            }
            if random(0..SLOW_ONE_IN) == 0 {
                sleep(Duration::from_millis(random(1..=4))).await;
            }
            let daemon = self.daemon()?;
            let result = match request {
                Request::Call { node, payload, timeout_ms } => {
                    let call = Arc::clone(&daemon.sessions).call(node, payload);
                    let reply = timeout(Duration::from_millis(timeout_ms.min(MAX_WAIT_MS)), call).await;
                    let timed_out = |_| {
                        Err(Error {
                            code: ErrorCode::TimedOut,
                            message: "it did not answer in time".to_owned(),
                        })
                    };
                    reply.unwrap_or_else(timed_out).map(|reply| (Response::Reply(reply), None))
                }
                Request::Wait { blob, range, timeout_ms } | Request::Demand { blob, range, timeout_ms } => {
                    wait(&daemon, blob, range, timeout_ms).await.map(|()| (Response::Done, None))
                }
                request => daemon.handle(self.client, request, files),
            };
            let (response, file) = result.unwrap_or_else(|error| (Response::Error(error), None));
            Ok((response, Vec::from_iter(file.map(OwnedFd::from))))
        })
    }

    fn watch(
        &self,
        job: JobId,
        every_ms: u32,
    ) -> BoxFuture<'_, Result<mpsc::Receiver<JobStatus>, VelodError>> {
        let interval = Duration::from_millis(every_ms.clamp(10, 60_000).into());
        Box::pin(async move { Ok(Arc::clone(&self.daemon()?.jobs).watch(job, interval)?) })
    }

    fn serve(&self) -> BoxFuture<'_, Result<mpsc::Receiver<Incoming>, VelodError>> {
        Box::pin(async move {
            let (handler, calls) = mpsc::channel(256);
            self.daemon()?.sessions.settings.lock().handler = Some(handler);
            Ok(calls)
        })
    }

    fn dedicated(&self) -> Arc<dyn Link> {
        Arc::new(Self::connect(self.daemon.clone()))
    }
}
