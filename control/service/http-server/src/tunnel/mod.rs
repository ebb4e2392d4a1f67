//! Passes an HTTP request on to another member, in calls over their session. So it also works if that member's API is
//! closed to other hosts, or lies behind a gateway.
//!
//! The *entry* has the client's connection. The *exit* checks and handles the request like any other. Neither lets a
//! slow client occupy a call, because all services share those.

mod entry;
mod exit;

use std::time::Duration;

use axum::body::BodyDataStream;
use axum::http::{HeaderMap, HeaderValue};
use futures_util::StreamExt as _;
use tokio::time::{Instant, timeout_at};
use velo_peers::tunnel::{Chunk, Headers};

pub use self::entry::TunnelEntry;
pub use self::exit::TunnelExit;

/// A chunk ends after this size or time.
const CHUNK_BYTES: usize = 512 << 10;
const CHUNK_TIME: Duration = Duration::from_millis(100);
/// Maximum number of calls of one node that wait, on either side.
const MAX_CALLS: usize = 16;

fn encode(headers: &HeaderMap) -> Headers {
    headers.iter().map(|(name, value)| (name.to_string(), value.as_bytes().to_vec())).collect()
}

fn decode(headers: Headers) -> HeaderMap {
    headers
        .into_iter()
        .filter_map(|(name, value)| Some((name.parse().ok()?, HeaderValue::try_from(value).ok()?)))
        .collect()
}

async fn next_chunk(body: &mut BodyDataStream) -> Result<Chunk, axum::Error> {
    let deadline = Instant::now() + CHUNK_TIME;
    let mut chunk = Chunk::default();
    while !chunk.is_last && chunk.bytes.len() < CHUNK_BYTES {
        match timeout_at(deadline, body.next()).await {
            Ok(Some(bytes)) => chunk.bytes.extend_from_slice(&bytes?),
            Ok(None) => chunk.is_last = true,
            Err(_) => break,
        }
    }
    Ok(chunk)
}
