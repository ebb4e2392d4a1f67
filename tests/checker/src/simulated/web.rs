//! A web server on loopback. It runs in the simulation's thread, so its responses take no virtual time.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use velo_http_server::STALL_TIMEOUT;
use velo_object::BlobId;

use super::host::random;

type Files = Arc<Mutex<BTreeMap<String, Vec<u8>>>>;

pub struct WebServer {
    address: SocketAddr,
    files: Files,
}

impl WebServer {
    /// Listens on a port that follows from the seed, if it is free, because hashes of URLs choose among nodes.
    pub async fn start() -> std::io::Result<Self> {
        let addresses =
            [random(10_000..30_000) as u16, 0].map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        let listener = TcpListener::bind(&addresses[..]).await?;
        let server = Self { address: listener.local_addr()?, files: Files::default() };
        let router = Router::new().fallback(respond).with_state(Arc::clone(&server.files));
        tokio::spawn(velo_http_server::serve(listener, router, None, STALL_TIMEOUT, std::future::pending()));
        Ok(server)
    }

    /// Replaces the files of a folder, and returns its URL.
    pub fn serve(&self, folder: &str, files: &[(&str, &[u8])]) -> String {
        let prefix = format!("/{folder}/");
        let mut served = self.files.lock();
        served.retain(|path, _| !path.starts_with(&prefix));
        served.extend(files.iter().map(|(name, content)| (format!("{prefix}{name}"), content.to_vec())));
        format!("http://{}{prefix}", self.address)
    }
}

/// Returns the first and the last byte that a request asks for.
fn range(headers: &HeaderMap, len: usize) -> Option<(usize, usize)> {
    let (first, last) = headers.get("range")?.to_str().ok()?.strip_prefix("bytes=")?.split_once('-')?;
    let first = first.parse().ok()?;
    let last = last.parse().unwrap_or(usize::MAX).min(len.checked_sub(1)?);
    (first <= last).then_some((first, last))
}

async fn respond(State(files): State<Files>, uri: Uri, headers: HeaderMap) -> Response {
    let Some(content) = files.lock().get(uri.path()).cloned() else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let version = [("etag", format!("\"{}\"", BlobId::of(&content))), ("accept-ranges", "bytes".to_owned())];
    let Some((first, last)) = range(&headers, content.len()) else {
        return (version, content).into_response();
    };
    let part = [("content-range", format!("bytes {first}-{last}/{}", content.len()))];
    (StatusCode::PARTIAL_CONTENT, version, part, content[first..=last].to_vec()).into_response()
}
