//! Sends ranges of files to connections without reading them into this process (`sendfile`).
//!
//! hyper has no interface for this. So a body yields a *placeholder* instead of the file's bytes: a slice of
//! a static buffer, as long as the range. hyper passes the slice on without copying it. `Socket` recognises
//! it by its address, and makes the kernel send the range instead.
//!
//! hyper does not promise that behaviour, so it is checked. While a range is pending, every write must
//! contain the placeholder of that range. If hyper copies, drops or reorders a placeholder, the connection
//! fails before a wrong byte is sent. A body must therefore yield each placeholder as soon as it has created
//! it.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use parking_lot::Mutex;
use rustix::fs::{FsWord, fstatfs, sendfile};
use rustix::io::{Errno, ReadWriteFlags, preadv2};
use rustix::net::{SendAncillaryBuffer, SendFlags, sendmsg};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;

/// Maximum length of a placeholder. Its memory is never touched.
pub(crate) const MAX_RANGE_BYTES: u64 = 8 << 20;
/// Distance between the bytes that are probed for being in the page cache.
const PROBE_STRIDE_BYTES: usize = 1 << 20;
/// Shorter ranges are copied, because probing the page cache costs two system calls.
const MIN_RANGE_BYTES: u64 = 64 << 10;

/// `TMPFS_MAGIC` of `statfs(2)`.
const TMPFS: FsWord = 0x0102_1994;

/// Number of consecutive placeholders that start at different addresses, so that a dropped one is noticed.
const DISTINCT_ADDRESSES: usize = 4096;

static PLACEHOLDER_BUFFER: LazyLock<Vec<u8>> =
    LazyLock::new(|| vec![0; MAX_RANGE_BYTES as usize + DISTINCT_ADDRESSES]);

tokio::task_local! {
    static CONNECTION: SendfileQueue;
}

/// A file range that is waiting to be sent.
#[derive(Debug)]
struct FileRange {
    file: Arc<File>,
    offset: u64,
    /// The unwritten part of its placeholder.
    unwritten: &'static [u8],
}

/// The pending ranges of a connection, in order.
#[derive(Debug, Default)]
struct PendingRanges {
    ranges: VecDeque<FileRange>,
    /// Number of ranges ever queued.
    count: usize,
}

/// A connection's queue of pending ranges, shared by its socket and its response bodies.
#[derive(Debug, Clone, Default)]
pub struct SendfileQueue(Arc<Mutex<PendingRanges>>);

impl SendfileQueue {
    /// Returns the queue of the connection whose request is being handled.
    pub fn current() -> Option<Self> {
        CONNECTION.try_with(Self::clone).ok()
    }

    /// Runs a request handler with this queue as the current one.
    pub(crate) async fn scope<F: Future>(&self, handler: F) -> F::Output {
        CONNECTION.scope(self.clone(), handler).await
    }

    /// Queues a file range and returns its placeholder. Returns `None` if the caller must read the range
    /// itself: its length is out of bounds, or it is not in the page cache, so that `sendfile` would block.
    pub fn placeholder(&self, file: &Arc<File>, offset: u64, bytes: u64) -> Option<Bytes> {
        if !(MIN_RANGE_BYTES..=MAX_RANGE_BYTES).contains(&bytes) {
            return None;
        }
        let mut samples = (offset..offset + bytes).step_by(PROBE_STRIDE_BYTES).chain([offset + bytes - 1]);
        if !samples.all(|offset| is_in_page_cache(file, offset)) {
            return None;
        }
        Some(self.add(file, offset, bytes as usize))
    }

    /// Fails unless the first placeholder in a write belongs to the first pending range. If that placeholder
    /// is absent, the other buffers may contain a copy of it, so none of them may be sent.
    fn check_next(&self, placeholder: Option<&[u8]>) -> io::Result<()> {
        match (self.0.lock().ranges.front(), placeholder) {
            (None, None) => Ok(()),
            (Some(range), Some(bytes))
                if range.unwritten.as_ptr() == bytes.as_ptr() && range.unwritten.len() >= bytes.len() =>
            {
                Ok(())
            }
            _ => Err(out_of_order()),
        }
    }

    fn add(&self, file: &Arc<File>, offset: u64, bytes: usize) -> Bytes {
        let mut pending = self.0.lock();
        let start = pending.count % DISTINCT_ADDRESSES;
        let unwritten = &PLACEHOLDER_BUFFER[start..start + bytes];
        pending.ranges.push_back(FileRange { file: Arc::clone(file), offset, unwritten });
        pending.count += 1;
        Bytes::from_static(unwritten)
    }
}

fn out_of_order() -> io::Error {
    let message = "the placeholder of a file range was copied, dropped or written out of order";
    tracing::error!("closing an HTTP connection: {message}");
    io::Error::other(message)
}

fn is_in_page_cache(file: &File, offset: u64) -> bool {
    match preadv2(file, &mut [IoSliceMut::new(&mut [0])], offset, ReadWriteFlags::NOWAIT) {
        // tmpfs does not support `RWF_NOWAIT`, and keeps its files in memory.
        Err(Errno::OPNOTSUPP) => fstatfs(file).is_ok_and(|stats| stats.f_type == TMPFS),
        read => read == Ok(1),
    }
}

fn is_placeholder(bytes: &[u8]) -> bool {
    !bytes.is_empty() && PLACEHOLDER_BUFFER.as_ptr_range().contains(&bytes.as_ptr())
}

/// A TCP stream that replaces placeholders with file ranges.
#[derive(Debug)]
pub(crate) struct Socket {
    pub(crate) stream: TcpStream,
    pub(crate) ranges: SendfileQueue,
}

impl Socket {
    /// Sends the first pending range in place of its placeholder.
    fn poll_sendfile(&self, context: &mut Context<'_>, placeholder: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.stream.poll_write_ready(context))?;
            let mut pending = self.ranges.0.lock();
            let bytes = placeholder.len();
            let range = pending.ranges.front_mut().ok_or_else(out_of_order)?;
            let sent = self.stream.try_io(Interest::WRITABLE, || {
                Ok(sendfile(&self.stream, &range.file, Some(&mut range.offset), bytes)?)
            });
            match sent {
                Ok(0) => return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
                Ok(sent) => {
                    range.unwritten = &range.unwritten[sent..];
                    if range.unwritten.is_empty() {
                        pending.ranges.pop_front();
                    }
                    return Poll::Ready(Ok(sent));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }
}

impl Socket {
    /// Sends the bytes before a file range with `MSG_MORE`, so that both can share a packet.
    fn poll_send_more(&self, context: &mut Context<'_>, bytes: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.stream.poll_write_ready(context))?;
            let sent = self.stream.try_io(Interest::WRITABLE, || {
                let flags = SendFlags::MORE | SendFlags::NOSIGNAL;
                Ok(sendmsg(&self.stream, bytes, &mut SendAncillaryBuffer::default(), flags)?)
            });
            match sent {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                sent => return Poll::Ready(sent),
            }
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let placeholder_index =
            buffers.iter().position(|bytes| is_placeholder(bytes)).unwrap_or(buffers.len());
        self.ranges.check_next(buffers.get(placeholder_index).map(|bytes| &**bytes))?;
        if buffers[..placeholder_index].iter().all(|bytes| bytes.is_empty())
            && let Some(bytes) = buffers.get(placeholder_index)
        {
            return self.poll_sendfile(context, bytes);
        }
        if placeholder_index < buffers.len() {
            return self.poll_send_more(context, &buffers[..placeholder_index]);
        }
        Pin::new(&mut self.stream).poll_write_vectored(context, &buffers[..placeholder_index])
    }

    /// Returns true, so that hyper passes buffers on without copying them.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use axum::Router;
    use axum::body::Body;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::{STALL_TIMEOUT, serve};

    #[tokio::test]
    async fn file_ranges_and_buffers_arrive_in_order() {
        let folder = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).expect("a folder on a disk");
        let content: Vec<u8> =
            (0..9_000_001u32).map(|offset| (offset.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        let mut file = File::create_new(folder.path().join("content")).expect("a file");
        file.write_all(&content).expect("written");
        let file = Arc::new(File::open(folder.path().join("content")).expect("the file exists"));
        // The test skips the page cache probe, whose result depends on the file system.
        let spans = [
            (5, MAX_RANGE_BYTES),
            (0, MIN_RANGE_BYTES),
            (4_000_001, 3_000_000),
            (8_000_000, MIN_RANGE_BYTES + 1),
        ];
        let mut expected = Vec::new();
        for (offset, bytes) in spans {
            expected.extend_from_slice(b"between");
            expected.extend_from_slice(&content[offset as usize..(offset + bytes) as usize]);
        }
        let handler = move || {
            let ranges = SendfileQueue::current().expect("a connection");
            let file = Arc::clone(&file);
            // Like a real body, this creates each placeholder only when hyper requests it.
            let chunks = spans.into_iter().flat_map(|span| [None, Some(span)]).map(move |span| {
                Ok::<_, io::Error>(match span {
                    None => Bytes::from_static(b"between"),
                    Some((offset, bytes)) => ranges.add(&file, offset, bytes as usize),
                })
            });
            std::future::ready(Body::from_stream(futures_util::stream::iter(chunks)))
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("a local address");
        let router = Router::new().fallback(handler);
        let server = tokio::spawn(serve(listener, router, None, STALL_TIMEOUT, std::future::pending()));
        let mut client = TcpStream::connect(address).await.expect("a connection");
        // The second response reuses the connection.
        for _ in 0..2 {
            client.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.expect("sent");
            let mut received = Vec::new();
            while !received.ends_with(b"\r\n0\r\n\r\n") {
                assert!(client.read_buf(&mut received).await.expect("a response") > 0, "truncated response");
            }
            assert!(decode_chunked(&received) == expected, "body mismatch");
        }
        server.abort();
    }

    #[test]
    fn uses_sendfile_for_disk_and_tmpfs_files() {
        for folder in [env!("CARGO_MANIFEST_DIR"), "/dev/shm"] {
            let mut file = tempfile::tempfile_in(folder).expect("a file");
            file.write_all(&[7; MIN_RANGE_BYTES as usize]).expect("written");
            assert!(
                SendfileQueue::default().placeholder(&Arc::new(file), 0, MIN_RANGE_BYTES).is_some(),
                "{folder}"
            );
        }
    }

    #[tokio::test]
    async fn a_skipped_range_fails_the_connection() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let stream =
            TcpStream::connect(listener.local_addr().expect("a local address")).await.expect("connected");
        let (mut client, _) = listener.accept().await.expect("a connection");
        let file = tempfile::tempfile().expect("a file");
        file.set_len(3 * MIN_RANGE_BYTES).expect("sparse");
        let file = Arc::new(file);
        let ranges = SendfileQueue::default();
        let [_, second] =
            [0, MIN_RANGE_BYTES].map(|offset| ranges.add(&file, offset, MIN_RANGE_BYTES as usize));
        let mut socket = Socket { stream, ranges };
        let error = socket.write_all(&second).await.expect_err("the first range was skipped");
        assert!(error.to_string().contains("out of order"), "{error}");
        drop(socket);
        assert_eq!(client.read(&mut [0; 1]).await.expect("closed"), 0, "nothing was sent");
    }

    /// Returns both ends of a connection, and a file to send.
    async fn connection() -> (Socket, TcpStream, Arc<File>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let client =
            TcpStream::connect(listener.local_addr().expect("a local address")).await.expect("connected");
        let (stream, _) = listener.accept().await.expect("a connection");
        let mut file = tempfile::tempfile().expect("a file");
        file.write_all(&[7; 100]).expect("written");
        (Socket { stream, ranges: SendfileQueue::default() }, client, Arc::new(file))
    }

    #[tokio::test]
    async fn a_hyper_that_copies_buffers_fails_without_sending_wrong_bytes() {
        let (socket, mut client, file) = connection().await;
        let ranges = socket.ranges.clone();
        let service = hyper::service::service_fn(|_| {
            let body = Body::from(ranges.add(&file, 0, 100));
            std::future::ready(Ok::<_, io::Error>(hyper::Response::new(body)))
        });
        client.write_all(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await.expect("sent");
        let mut http = hyper::server::conn::http1::Builder::new();
        let result = http.writev(false).serve_connection(hyper_util::rt::TokioIo::new(socket), service).await;
        assert!(format!("{result:?}").contains("was copied"), "{result:?}");
        assert_eq!(client.read(&mut [0; 1]).await.expect("closed"), 0, "nothing was sent");
    }

    #[tokio::test]
    async fn a_partly_copied_placeholder_is_an_error() {
        let (mut socket, mut client, file) = connection().await;
        let placeholder = socket.ranges.add(&file, 0, 100);
        let copy = placeholder[..10].to_vec();
        let buffers = [IoSlice::new(&copy), IoSlice::new(&placeholder[10..])];
        assert!(socket.write_vectored(&buffers).await.is_err());
        drop(socket);
        assert_eq!(client.read(&mut [0; 1]).await.expect("closed"), 0, "nothing was sent");
    }

    fn decode_chunked(response: &[u8]) -> Vec<u8> {
        let end =
            response.windows(4).position(|window| window == b"\r\n\r\n").expect("the end of the headers") + 4;
        let mut rest = &response[end..];
        let mut content = Vec::new();
        loop {
            let line = rest.iter().position(|byte| *byte == b'\r').expect("a length");
            let length = std::str::from_utf8(&rest[..line]).expect("text");
            let length = usize::from_str_radix(length, 16).expect("a number");
            content.extend_from_slice(&rest[line + 2..line + 2 + length]);
            if length == 0 {
                return content;
            }
            rest = &rest[line + 4 + length..];
        }
    }
}
