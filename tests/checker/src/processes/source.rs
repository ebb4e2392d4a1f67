//! A bucket with one folder, from which the nodes import.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use axum::extract::{Query, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use parking_lot::Mutex;
use velo_object::BlobId;
use velo_tests::namespaces::End;

type Objects = Arc<Mutex<BTreeMap<String, Vec<u8>>>>;

/// The server. It runs until the runtime ends.
pub struct Source {
    pub address: SocketAddr,
    objects: Objects,
}

impl Source {
    pub fn start(end: &End) -> std::io::Result<Self> {
        let listener = end.run(|| TcpListener::bind((end.v4, 0)))?;
        listener.set_nonblocking(true)?;
        let source = Self { address: listener.local_addr()?, objects: Objects::default() };
        let router = axum::Router::new().fallback(respond).with_state(source.objects.clone());
        tokio::spawn(axum::serve(tokio::net::TcpListener::from_std(listener)?, router).into_future());
        Ok(source)
    }

    /// Replaces all objects, and returns the URL of the new folder.
    pub fn serve(&self, folder: &str, files: &[(&str, &[u8])]) -> String {
        *self.objects.lock() =
            files.iter().map(|(path, bytes)| (format!("{folder}/{path}"), bytes.to_vec())).collect();
        format!("s3://source/{folder}/")
    }
}

async fn respond(
    State(objects): State<Objects>,
    Query(query): Query<BTreeMap<String, String>>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let objects = objects.lock();
    if let Some(prefix) = query.get("prefix") {
        let listed = objects
            .iter()
            .filter(|(key, _)| key.starts_with(prefix) && Some(*key) > query.get("start-after"));
        let entries: String = listed.map(|(key, bytes)| list_entry(key, bytes)).collect();
        return format!("<ListBucketResult>{entries}</ListBucketResult>").into_response();
    }
    let Some(bytes) = objects.get(uri.path().trim_start_matches("/source/")) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let version = [("etag", etag(bytes)), ("last-modified", "Wed, 01 Jan 2025 00:00:00 GMT".to_owned())];
    let range =
        headers.get("range").and_then(|range| range.to_str().ok()?.strip_prefix("bytes=")?.split_once('-'));
    let Some((first, last)) = range else { return (version, bytes.clone()).into_response() };
    let first = first.parse().unwrap_or(0);
    let last = last.parse().unwrap_or(usize::MAX).min(bytes.len() - 1);
    let range = [("content-range", format!("bytes {first}-{last}/{}", bytes.len()))];
    (StatusCode::PARTIAL_CONTENT, version, range, bytes[first..=last].to_vec()).into_response()
}

fn etag(bytes: &[u8]) -> String {
    format!("\"{:.16}\"", BlobId::of(bytes).to_hex())
}

fn list_entry(key: &str, bytes: &[u8]) -> String {
    format!(
        "<Contents><Key>{key}</Key><Size>{}</Size><ETag>{}</ETag>\
         <LastModified>2025-01-01T00:00:00Z</LastModified></Contents>",
        bytes.len(),
        etag(bytes)
    )
}
