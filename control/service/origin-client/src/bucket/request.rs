//! One request to a bucket, which can be signed and sent repeatedly.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use object_store::client::{HttpRequest, HttpRequestBody};
use reqwest::header::{ACCEPT_ENCODING, CONTENT_LENGTH, HeaderMap, HeaderValue};
use reqwest::{Body, Method, Response};

use crate::client::{bucket_client, send, upload_client};
use crate::direct::Trust;
use crate::{FIRST_BYTE_TIMEOUT, HttpFile, RemoteError};

/// Minimum upload rate, from which the timeout is computed.
const MIN_BYTES_PER_S: u64 = 64 << 10;
/// Size of one read from disk.
const CHUNK_BYTES: u64 = 1 << 20;

/// The body of a forwarded request.
#[derive(Clone)]
pub struct UploadBody {
    /// The body starts at offset 0.
    pub file: Arc<File>,
    /// The size in bytes.
    pub size_bytes: u64,
    /// The SHA-256 digest of the body.
    pub sha256: Vec<u8>,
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

#[derive(Clone)]
pub(super) enum Payload {
    Memory(Bytes),
    File(UploadBody),
}

impl Payload {
    pub(super) const EMPTY: Self = Self::Memory(Bytes::new());

    pub(super) fn size_bytes(&self) -> u64 {
        match self {
            Self::Memory(bytes) => bytes.len() as u64,
            Self::File(file) => file.size_bytes,
        }
    }
}

#[derive(Clone)]
pub(super) struct Request {
    pub(super) method: Method,
    /// The URL for messages.
    pub(super) url: String,
    pub(super) address: String,
    pub(super) headers: HeaderMap,
    pub(super) payload: Payload,
}

impl Request {
    pub(super) fn new(method: Method, target: &HttpFile, mut headers: HeaderMap, payload: Payload) -> Self {
        if !method.is_safe() {
            headers.insert(CONTENT_LENGTH, payload.size_bytes().into());
        }
        // Compression would change the size and the ranges.
        headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        Self { method, url: target.url().to_owned(), address: target.address.clone(), headers, payload }
    }

    /// Has `authorize` sign the address and the headers that `is_signed` selects.
    pub(super) fn sign(
        mut self,
        is_signed: impl Fn(&str) -> bool,
        authorize: impl FnOnce(&mut HttpRequest) -> object_store::Result<()>,
    ) -> Result<Self, RemoteError> {
        let invalid = |error: &dyn std::fmt::Display| {
            RemoteError::Url(format!(
                "{} is not a server address: {error}; check origin.endpoint",
                self.address
            ))
        };
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.method_mut() = self.method.clone();
        reqwest::Url::parse(&self.address).map_err(|error| invalid(&error))?;
        *request.uri_mut() = self.address.parse().map_err(|error| invalid(&error))?;
        for (name, value) in self.headers.iter().filter(|(name, _)| is_signed(name.as_str())) {
            if std::str::from_utf8(value.as_bytes()).is_err() {
                return Err(RemoteError::Url(format!("the header {name} is not UTF-8")));
            }
            request.headers_mut().append(name.clone(), value.clone());
        }
        authorize(&mut request).map_err(|error| RemoteError::unconfigured(&self.url, &error.to_string()))?;
        self.address = request.uri().to_string();
        self.headers.extend(std::mem::take(request.headers_mut()));
        Ok(self)
    }

    /// Returns error responses too.
    pub(super) async fn send(self) -> Result<Response, RemoteError> {
        let Self { method, url, address, headers, payload } = self;
        if method.is_safe() {
            let timeout = crate::client::response_timeout(&method);
            let request = bucket_client().request(method, address).headers(headers);
            return send(&url, request, timeout, Some(Trust::Buckets)).await;
        }
        let timeout = 2 * FIRST_BYTE_TIMEOUT + Duration::from_secs(payload.size_bytes() / MIN_BYTES_PER_S);
        let request = upload_client().request(method, address).headers(headers);
        let request = match payload {
            payload if payload.size_bytes() == 0 => request,
            Payload::Memory(bytes) => request.body(bytes),
            Payload::File(file) => request.body(file.into_body()),
        };
        send(&url, request, timeout, None).await
    }
}
