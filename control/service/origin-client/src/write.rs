//! Forwards the write requests of S3 clients to a bucket.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use reqwest::header::{CONTENT_LENGTH, HeaderMap};
use reqwest::{Body, Client, Method, Response};
use velo_runtime::boxed;

use super::bucket::{PAYLOAD_HASH, Signing};
use super::client::failed;
use super::client_builder;
use super::{Bucket, FIRST_BYTE_TIMEOUT, HttpFile, RemoteError};

/// Minimum upload rate, from which the timeout is computed.
const MIN_BYTES_PER_S: u64 = 64 << 10;
/// Size of one read from disk.
const CHUNK_BYTES: u64 = 1 << 20;

/// Body size above which the region is discovered first. A service that refuses a request closes the
/// connection, and its response is lost if the body is still being sent.
const DISCOVER_REGION_BYTES: u64 = 16 << 10;

/// The body of a request.
#[derive(Clone)]
pub struct UploadBody {
    /// The body starts at offset 0.
    pub file: Arc<File>,
    /// The size in bytes.
    pub size_bytes: u64,
    /// The SHA-256 digest of the body.
    pub sha256: Vec<u8>,
}

/// Returns the client for uploads. The read timeout of the download client would expire while a large body is
/// sent.
fn client() -> &'static Client {
    static CLIENT: OnceLock<Client> = OnceLock::new();
    CLIENT.get_or_init(|| {
        crate::ca_bundle::add_to_builder(client_builder())
            .build()
            .expect("the default TLS configuration is valid")
    })
}

impl UploadBody {
    fn into_body(self) -> Body {
        let Self { file, size_bytes, .. } = self;
        let chunks = futures_util::stream::try_unfold(0, move |offset| {
            let file = Arc::clone(&file);
            async move {
                if offset == size_bytes {
                    return Ok(None);
                }
                let read = velo_runtime::spawn_blocking(move || {
                    let mut chunk = vec![0; (size_bytes - offset).min(CHUNK_BYTES) as usize];
                    file.read_exact_at(&mut chunk, offset).map(|()| Bytes::from(chunk))
                });
                let chunk = read.await.map_err(std::io::Error::other)??;
                let next = offset + chunk.len() as u64;
                Ok::<_, std::io::Error>(Some((chunk, next)))
            }
        });
        Body::wrap_stream(chunks)
    }
}

impl Bucket {
    /// Forwards a write request for an object, or for the bucket if `key` is empty. Returns error responses
    /// too.
    #[boxed]
    pub async fn write(
        self: &Arc<Self>,
        method: Method,
        key: &str,
        parameters: &[(String, String)],
        mut headers: HeaderMap,
        content: Option<UploadBody>,
    ) -> Result<Response, RemoteError> {
        let target = self.target(key, parameters)?;
        if let Some(content) = &content {
            headers.insert(PAYLOAD_HASH, hex::encode(&content.sha256).parse().expect("hex digits are valid"));
            if content.size_bytes > DISCOVER_REGION_BYTES {
                self.discover_region().await;
            }
        }
        let send =
            |signing| self.write_signed(signing, method.clone(), &target, headers.clone(), content.clone());
        self.send_with_renewal(target.url(), send).await
    }

    async fn write_signed(
        &self,
        signing: Signing,
        method: Method,
        target: &HttpFile,
        headers: HeaderMap,
        content: Option<UploadBody>,
    ) -> Result<Response, RemoteError> {
        let url = target.url().to_owned();
        let (address, mut headers) = self.sign(&method, (&target.address, &url), headers, &signing)?;
        let size_bytes = content.as_ref().map_or(0, |content| content.size_bytes);
        headers.insert(CONTENT_LENGTH, size_bytes.into());
        let mut request = client().request(method, &address).headers(headers);
        if let Some(content) = content.filter(|content| content.size_bytes > 0) {
            request = request.body(content.into_body());
        }
        let timeout = 2 * FIRST_BYTE_TIMEOUT + Duration::from_secs(size_bytes / MIN_BYTES_PER_S);
        let response = tokio::time::timeout(timeout, request.send()).await;
        response.map_err(|_| RemoteError::NoResponse(url.clone()))?.map_err(|error| failed(&url, &error))
    }
}
