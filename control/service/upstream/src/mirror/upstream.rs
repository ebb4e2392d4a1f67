//! Sends one request for a document to upstream, and stores the response.

use std::sync::Arc;
use std::time::Duration;

use reqwest::header::{
    ACCEPT, ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE, HeaderMap, IF_MODIFIED_SINCE, IF_NONE_MATCH,
    RANGE,
};
use reqwest::{Method, Response, StatusCode, Url};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use velo_core::peers::Peers;
use velo_http_server::buffer::{Buffer, BufferError};
use velo_object::{BlobId, ErrorCode, Failure, FailureCode};
use velo_origin_client::health::{Health, Signal};
use velo_origin_client::{RemoteError, redact_url, request_failed};
use velo_peers::mirror::{DocumentMethod, DocumentOutcome, DocumentRecord, DocumentRequest, Refusal};
use velo_runtime::now_ms;

use super::grants::{Grants, is_fresh};
use crate::imports::{ImportError, Imports};

/// Maximum size of a document, before and after decompression.
const MAX_DOCUMENT_BYTES: u32 = 256 << 20;
/// Size of each budget for documents. The largest one fits together with its compressed form.
pub(super) const BUDGET_BYTES: usize = 2 * MAX_DOCUMENT_BYTES as usize;
/// Maximum size of a body that is kept in its record, where the store cannot evict it.
const MAX_INLINE_BYTES: usize = 32 << 10;
/// Maximum size of an error body that is passed on.
const MAX_ERROR_BYTES: u32 = 64 << 10;
/// Timeout for the start of a response, including a login.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// The headers that are kept with a document.
const DOCUMENT_HEADERS: &[&str] = &[
    "content-length",
    "content-range",
    "content-type",
    "date",
    "docker-content-digest",
    "etag",
    "last-modified",
    "link",
    "oci-filters-applied",
];
/// The headers that are passed on with an error.
const ERROR_HEADERS: &[&str] = &["content-type", "retry-after", "www-authenticate"];

pub(super) struct Upstream {
    pub(super) peers: Peers,
    pub(super) imports: Arc<Imports>,
    pub(super) grants: Grants,
    /// The budget of the responses that are being downloaded.
    pub(super) budget: Arc<Semaphore>,
}

pub(super) fn find_header<'a>(headers: &'a [(String, String)], name: &str) -> Option<&'a str> {
    headers.iter().find(|(candidate, _)| candidate == name).map(|(_, value)| value.as_str())
}

fn select_headers(response: &Response, names: &[&str]) -> Vec<(String, String)> {
    let selected = response.headers().iter().filter(|(name, _)| names.contains(&name.as_str()));
    selected.filter_map(|(name, value)| Some((name.to_string(), value.to_str().ok()?.to_owned()))).collect()
}

fn request_head(request: &DocumentRequest, known: Option<&DocumentRecord>) -> (Method, HeaderMap) {
    let mut headers = HeaderMap::new();
    let mut set = |name, value: &str| headers.extend(value.parse().ok().map(|value| (name, value)));
    if !request.accept.is_empty() {
        set(ACCEPT, &request.accept);
    }
    let method = match request.method {
        DocumentMethod::Head => Method::HEAD,
        DocumentMethod::FirstByte => {
            set(RANGE, "bytes=0-0");
            Method::GET
        }
        // Docker Hub counts a GET of a manifest against the caller's limit, but not a HEAD.
        DocumentMethod::Get if request.checksum.is_some() => {
            if known.is_some() {
                Method::HEAD
            } else {
                Method::GET
            }
        }
        DocumentMethod::Get => {
            set(ACCEPT_ENCODING, "gzip");
            let header = |name| find_header(&known?.headers, name);
            match (header("etag"), header("last-modified")) {
                (Some(etag), _) => set(IF_NONE_MATCH, etag),
                // A document that was read in the second of its change can change again with the same date.
                (None, Some(date)) if header("date") != Some(date) => set(IF_MODIFIED_SINCE, date),
                _ => {}
            }
            Method::GET
        }
    };
    (method, headers)
}

/// Detects a single sign-on proxy, which refuses a caller with a redirect to a page that has status 200.
fn is_login_page(request: &DocumentRequest, response: &Response) -> bool {
    let may_be_html = request.method == DocumentMethod::Get && request.checksum.is_none();
    !may_be_html
        && response.status().is_success()
        && response.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"text/html"))
        && Url::parse(&request.url).is_ok_and(|url| url != *response.url())
}

async fn decoded_body(
    url: &str,
    mut response: Response,
    budget: &Arc<Semaphore>,
    max_bytes: u32,
) -> Result<Buffer, RemoteError> {
    let failed = |reason: String| RemoteError::Failed { url: url.to_owned(), reason };
    let refused = |error: BufferError| match error {
        BufferError::Invalid(_) => failed(error.to_string()),
        _ => RemoteError::Reported(Failure::new(FailureCode::Other, failed(error.to_string()))),
    };
    if response.content_length() > Some(max_bytes.into()) {
        return Err(refused(BufferError::TooLarge(max_bytes)));
    }
    let is_gzip = response.headers().get(CONTENT_ENCODING).is_some_and(|coding| coding == "gzip");
    let mut body = Buffer::new(budget, max_bytes);
    while let Some(chunk) = response.chunk().await.map_err(|error| request_failed(url, &error))? {
        body.append(&chunk).map_err(refused)?;
    }
    if !is_gzip {
        return Ok(body);
    }
    let decoded = Buffer::new(budget, max_bytes);
    let decode = move || decoded.decompress(flate2::read::MultiGzDecoder::<&[u8]>::new(body.as_ref()));
    velo_runtime::spawn_blocking(decode).await.map_err(|error| failed(error.to_string()))?.map_err(refused)
}

/// Returns the evidence of an outcome about upstream's health.
pub(super) fn signal(outcome: &DocumentOutcome) -> Signal {
    match outcome {
        DocumentOutcome::Found(_) => Signal::Up,
        DocumentOutcome::Refused(refusal) => {
            // A 403 revokes access, so it must not count as an outage.
            let retry_after = find_header(&refusal.headers, "retry-after").filter(|_| refusal.status != 403);
            Signal::of_status(refusal.status, retry_after)
        }
        DocumentOutcome::Failed(ErrorCode::Unreachable, _) => Signal::NoResponse,
        DocumentOutcome::Failed(..) => Signal::Unrelated,
    }
}

pub(super) fn failed(error: &ImportError) -> DocumentOutcome {
    DocumentOutcome::Failed(error.code(), error.to_string())
}

impl Upstream {
    /// Returns upstream's response and its time. Sends no request if the caller's grant is fresh.
    pub(super) async fn revalidate(&self, request: &DocumentRequest) -> (u64, DocumentOutcome) {
        let known = match self.grants.local(request).await {
            Some(grant) if !self.has_body(&grant.response).await => None,
            Some(grant) if is_fresh(&grant, request) => {
                return (grant.time_ms, DocumentOutcome::Found(grant.response));
            }
            grant => grant.map(|grant| grant.response),
        };
        let time_ms = now_ms();
        let started = Instant::now();
        let outcome = self.download_and_store(request, known).await.unwrap_or_else(|error| failed(&error));
        Health::of(&request.url, request.authorization.as_ref()).record(signal(&outcome), started);
        self.grants.update(request, time_ms, &outcome).await;
        (time_ms, outcome)
    }

    async fn download_and_store(
        &self,
        request: &DocumentRequest,
        known: Option<DocumentRecord>,
    ) -> Result<DocumentOutcome, ImportError> {
        let (outcome, body) = self.download(request, known).await?;
        if let (DocumentOutcome::Found(record @ DocumentRecord { text: None, .. }), Some(mut body)) =
            (&outcome, body)
        {
            self.peers.velod.ingest_bytes(record.blob, body.take_bytes()).await?;
        }
        Ok(outcome)
    }

    async fn has_body(&self, record: &DocumentRecord) -> bool {
        match &record.text {
            Some(text) => BlobId::of(text.as_bytes()) == record.blob,
            None => self.peers.velod.open(record.blob, false).await.is_ok_and(|opened| opened.3),
        }
    }

    /// Returns the outcome, and the body of a new document.
    pub(super) async fn download(
        &self,
        request: &DocumentRequest,
        known: Option<DocumentRecord>,
    ) -> Result<(DocumentOutcome, Option<Buffer>), ImportError> {
        let url = &request.url;
        let (method, headers) = request_head(request, known.as_ref());
        let file = self.imports.sources.logins.file(url, request.authorization.clone());
        self.peers.metrics.mirror_upstream_requests.inc();
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, file.send(method, headers)).await;
        let response = response.map_err(|_| RemoteError::Connection {
            url: url.clone(),
            reason: format!("no data arrived for {} s", RESPONSE_TIMEOUT.as_secs()),
        })??;
        let refused = |status: StatusCode, headers, body| {
            (
                DocumentOutcome::Refused(Refusal {
                    url: redact_url(url),
                    status: status.as_u16(),
                    headers,
                    body,
                }),
                None,
            )
        };
        if is_login_page(request, &response) {
            let body = b"velo: upstream redirects to a web page: check your credentials\n".to_vec();
            return Ok(refused(StatusCode::UNAUTHORIZED, Vec::new(), body));
        }
        let status = response.status();
        let is_unchanged =
            status == StatusCode::NOT_MODIFIED || status.is_success() && request.checksum.is_some();
        if let Some(known) = known.filter(|_| is_unchanged) {
            return Ok((DocumentOutcome::Found(known), None));
        }
        if !status.is_success() {
            let headers = select_headers(&response, ERROR_HEADERS);
            let buffer = decoded_body(url, response, &self.budget, MAX_ERROR_BYTES).await;
            let body = buffer.map(|mut buffer| buffer.take_bytes()).unwrap_or_default();
            return Ok(refused(status, headers, body));
        }
        let headers = select_headers(&response, DOCUMENT_HEADERS);
        let mut final_url = response.url().clone();
        final_url.set_query(None);
        let buffer = match request.method {
            DocumentMethod::Get => decoded_body(url, response, &self.budget, MAX_DOCUMENT_BYTES).await?,
            DocumentMethod::Head | DocumentMethod::FirstByte => Buffer::new(&self.budget, 0),
        };
        let body = buffer.as_ref();
        if request.checksum.as_ref().is_some_and(|checksum| !checksum.matches(body)) {
            return Err(RemoteError::Damaged(url.clone()).into());
        }
        let blob = BlobId::of(body);
        let size_bytes = body.len() as u64;
        let text = (body.len() <= MAX_INLINE_BYTES).then(|| String::from_utf8(body.to_vec()).ok()).flatten();
        let url = redact_url(final_url.as_str());
        Ok((DocumentOutcome::Found(DocumentRecord { url, headers, blob, size_bytes, text }), Some(buffer)))
    }
}
