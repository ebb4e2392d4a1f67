//! Requests for ranges, whose bodies go from the socket into the caller's memory.
//!
//! `reqwest` reads each body into buffers of its own, and reads TLS in portions of 4 KiB. That costs more than hashing the
//! bytes. So this module speaks HTTP/1.1 itself, for a GET with `Range` that needs no proxy. `reqwest` sends all other
//! requests, and follows redirects.

mod body;
mod connection;
pub mod framing;

use std::io;
use std::sync::Arc;

use axum::http;
use bytes::BytesMut;
use futures_util::stream::try_unfold;
use parking_lot::Mutex;
use reqwest::header::{ACCEPT, HOST, RANGE, USER_AGENT};
use reqwest::{Method, Request, Response, ResponseBuilderExt as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

pub(crate) use self::body::Body;
pub(crate) use self::connection::Trust;
use self::connection::{Connection, Server};
use self::framing::Head;
use crate::causes::root_cause;
use crate::target::{CHUNK_BYTES, Scratch, Target as _};
use crate::{FIRST_BYTE_TIMEOUT, RemoteError};

/// The size of a read for a head or for framing. The part of a body that comes with it is copied.
const SMALL_READ_BYTES: usize = 2 << 10;

/// The body of a response of this module, in its extensions. Whoever reads first takes it.
#[derive(Clone)]
pub(crate) struct SharedBody(Arc<Mutex<Option<Body>>>);

impl SharedBody {
    pub(crate) fn take(&self) -> Option<Body> {
        self.0.lock().take()
    }
}

/// Sends a request for the file `url`. Returns `None` if `reqwest` must send it. A redirect is returned as it is.
pub(crate) async fn send(
    url: &str,
    request: &Request,
    trust: Trust,
) -> Result<Option<Response>, RemoteError> {
    let is_range = request.method() == Method::GET && request.headers().contains_key(RANGE);
    let Some(server) = is_range.then(|| Server::of(request.url(), trust)).flatten() else { return Ok(None) };
    let (head, body) = exchange(url, server, &encode(request)).await?;
    let body = SharedBody(Arc::new(Mutex::new(Some(body))));
    let builder = http::Response::builder().url(request.url().clone()).extension(body.clone());
    let mut response = builder.body(as_stream(body)).expect("the default head is valid");
    *response.status_mut() = head.status;
    *response.version_mut() = head.version;
    *response.headers_mut() = head.headers;
    Ok(Some(response.into()))
}

/// Returns the bytes of a request. Neither a parsed URL nor a header can contain the end of a line.
fn encode(request: &Request) -> Vec<u8> {
    let url = request.url();
    let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
    let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
    let host = format!("{}{port}", url.host_str().unwrap_or_default());
    let defaults = [(HOST, host.as_str()), (USER_AGENT, crate::USER_AGENT), (ACCEPT, "*/*")];
    let defaults = defaults.iter().filter(|(name, _)| !request.headers().contains_key(name));
    let headers = defaults
        .map(|(name, value)| (name, value.as_bytes()))
        .chain(request.headers().iter().map(|(name, value)| (name, value.as_bytes())));
    let mut bytes = format!("GET {}{query} HTTP/1.1\r\n", url.path()).into_bytes();
    for (name, value) in headers {
        bytes.extend([name.as_str().as_bytes(), b": ", value, b"\r\n"].concat());
    }
    bytes.extend(b"\r\n");
    bytes
}

async fn exchange(url: &str, server: Server, request: &[u8]) -> Result<(Head, Body), RemoteError> {
    let mut idle = Connection::take_idle(&server);
    loop {
        let is_reused = idle.is_some();
        let mut connection = match idle.take() {
            Some(connection) => connection,
            None => Connection::open(server.clone())
                .await
                .map_err(|error| RemoteError::no_route(url.to_owned(), &root_cause(&*error).to_string()))?,
        };
        let mut input = BytesMut::new();
        match read_head(&mut connection, request, &mut input).await {
            Ok(head) => {
                let body = Body::new(connection, input, &head);
                return Ok((head, body));
            }
            // A server may close an idle connection at any time.
            Err(error) if is_reused && input.is_empty() && error.kind() != io::ErrorKind::InvalidData => {}
            Err(error) => return Err(interrupted(url, &error)),
        }
    }
}

/// Sends a request, and reads the head of its response. `input` keeps the bytes after it.
async fn read_head(connection: &mut Connection, request: &[u8], input: &mut BytesMut) -> io::Result<Head> {
    connection.stream.write_all(request).await?;
    connection.stream.flush().await?;
    loop {
        if let Some(head) = Head::parse(input)? {
            return Ok(head);
        }
        input.reserve(SMALL_READ_BYTES);
        if connection.stream.read_buf(input).await? == 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed the connection"));
        }
    }
}

/// Converts the error of an open connection.
pub(crate) fn interrupted(url: &str, error: &io::Error) -> RemoteError {
    RemoteError::Connection { url: url.to_owned(), reason: root_cause(error).to_string() }
}

/// Returns the body for callers that read the response like any other.
fn as_stream(shared: SharedBody) -> reqwest::Body {
    let next = |(shared, body, mut scratch): (SharedBody, Option<Body>, Scratch)| async move {
        let Some(mut body) = body.or_else(|| shared.take()) else { return io::Result::Ok(None) };
        scratch.prepare(body.remaining_bytes().unwrap_or(CHUNK_BYTES));
        let read = std::future::poll_fn(|context| body.poll_read(context, scratch.spare()));
        let len = tokio::time::timeout(FIRST_BYTE_TIMEOUT, read).await??;
        scratch.advance(len);
        Ok((len > 0).then(|| (scratch.take(), (shared, Some(body), scratch))))
    };
    reqwest::Body::wrap_stream(try_unfold((shared, None, Scratch::default()), next))
}

#[cfg(test)]
mod tests;
