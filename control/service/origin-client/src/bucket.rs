//! Reads S3 buckets with directly signed HTTP requests.
//!
//! `object_store` signs requests and writes objects. It is not used for reading, because it rejects
//! keys that S3 allows (`a//b`), hides the marker object `a/` of a folder behind the name `a`, and does not
//! report why a service refuses a request or how long it asks to wait.

use std::fmt::Write as _;
use std::sync::Arc;

use async_trait::async_trait;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsAuthorizer, AwsCredential};
use object_store::client::{HttpRequest, HttpRequestBody};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::header::{
    CONTENT_LENGTH, HeaderMap, HeaderName, IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_UNMODIFIED_SINCE,
    RANGE, TRANSFER_ENCODING,
};
use reqwest::{Method, Response, StatusCode};
use velo_runtime::boxed;

use super::credentials::Credentials;
use super::http::RequestSigner;
use super::region::Region;
use super::response::ErrorResponse;
use super::{HttpFile, RemoteError, from_store_error};

/// Characters that S3 signatures percent-encode: all but letters, digits and `-._~`.
const QUERY_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
/// Keys keep their slashes.
const KEY_ESCAPES: &AsciiSet = &QUERY_ESCAPES.remove(b'/');

/// The region if no setting names one.
pub(super) const DEFAULT_REGION: &str = "us-east-1";

/// The header with the SHA-256 of a request's body.
pub(super) const PAYLOAD_HASH: &str = "x-amz-content-sha256";

/// Maximum number of signatures for one request: the first, one for another region, and one with new credentials.
pub(super) const MAX_SIGNATURES: usize = 3;

/// A client for one S3 bucket.
#[derive(Debug)]
pub struct Bucket {
    name: String,
    /// `https://HOST/BUCKET` or `https://BUCKET.HOST`, in the configured region.
    base_url: String,
    region: Region,
    /// The source of credentials, or `None` for anonymous access.
    credentials: Option<Arc<Credentials>>,
    requester_pays: bool,
}

/// The inputs of a signature that can change between two requests.
#[derive(Clone)]
pub(super) struct Signing {
    region: String,
    credential: Option<Arc<AwsCredential>>,
}

impl Bucket {
    /// Creates a client. Returns `None` for S3 Express and SSE-C, which only `object_store` supports.
    pub(super) fn new(settings: &AmazonS3Builder, name: &str, credentials: Arc<Credentials>) -> Option<Self> {
        let setting = |key| settings.get_config_value(&key).filter(|value| !value.is_empty());
        let is_set = |key| {
            let value = setting(key).unwrap_or_default().to_ascii_lowercase();
            ["1", "true", "on", "yes", "y", "requester"].contains(&value.as_str())
        };
        let customer_key = "aws_sse_customer_key_base64".parse().ok().and_then(setting);
        if is_set(AmazonS3ConfigKey::S3Express) || customer_key.is_some() {
            return None;
        }
        let region = setting(AmazonS3ConfigKey::Region).unwrap_or_else(|| DEFAULT_REGION.to_owned());
        let endpoint =
            setting(AmazonS3ConfigKey::S3Endpoint).or_else(|| setting(AmazonS3ConfigKey::Endpoint));
        // As in `object_store`, a virtual-hosted endpoint already includes the bucket's name.
        let base = match (endpoint, is_set(AmazonS3ConfigKey::VirtualHostedStyleRequest)) {
            (Some(endpoint), true) => endpoint.trim_end_matches('/').to_owned(),
            (Some(endpoint), false) => format!("{}/{name}", endpoint.trim_end_matches('/')),
            (None, true) => format!("https://{name}.s3.{region}.amazonaws.com"),
            (None, false) => format!("https://s3.{region}.amazonaws.com/{name}"),
        };
        let credentials = (!is_set(AmazonS3ConfigKey::SkipSignature)).then_some(credentials);
        let requester_pays = is_set(AmazonS3ConfigKey::RequestPayer);
        Some(Self {
            name: name.to_owned(),
            base_url: base,
            region: Region::new(region),
            credentials,
            requester_pays,
        })
    }

    /// Returns an object as a file. Fails if a URL cannot express its key.
    pub fn file(self: &Arc<Self>, key: &str) -> Result<HttpFile, RemoteError> {
        let url = format!("s3://{}/{key}", self.name);
        // URL parsers would resolve these segments.
        if key.split('/').any(|part| part == "." || part == "..") {
            return Err(RemoteError::Url(format!(
                "`{url}` has a `.` or `..` segment, which is not allowed in requests"
            )));
        }
        let address = format!("{}/{}", self.base_url, utf8_percent_encode(key, KEY_ESCAPES));
        Ok(HttpFile::signed(url, address, Arc::<Self>::clone(self)))
    }

    /// Returns the bucket's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the request target for an object, or for the bucket if `key` is empty.
    pub(super) fn target(
        self: &Arc<Self>,
        key: &str,
        parameters: &[(String, String)],
    ) -> Result<HttpFile, RemoteError> {
        let mut file = self.file(key)?;
        let encoded = |text| utf8_percent_encode(text, QUERY_ESCAPES);
        let query = parameters.iter().map(|(name, value)| format!("{}={}", encoded(name), encoded(value)));
        let query: Vec<String> = query.collect();
        if key.is_empty() {
            self.base_url.clone_into(&mut file.address);
        }
        if !query.is_empty() {
            let _ = write!(file.address, "?{}", query.join("&"));
        }
        Ok(file)
    }

    /// Forwards a client's read request for an object, or for the bucket if `key` is empty. Returns error
    /// responses too.
    #[boxed]
    pub async fn forward_read(
        self: &Arc<Self>,
        method: &Method,
        key: &str,
        parameters: &[(String, String)],
        headers: &HeaderMap,
    ) -> Result<Response, RemoteError> {
        let names = [RANGE, IF_MATCH, IF_NONE_MATCH, IF_MODIFIED_SINCE, IF_UNMODIFIED_SINCE];
        let checksums = HeaderName::from_static("x-amz-checksum-mode");
        let forwarded = names.into_iter().chain([checksums]);
        let forwarded = forwarded.filter_map(|name| Some((name.clone(), headers.get(&name)?.clone())));
        self.target(key, parameters)?.send(method.clone(), forwarded.collect()).await
    }

    /// Returns the value of `x-amz-copy-source` for an object.
    pub fn copy_source(&self, key: &str, version: Option<&str>) -> String {
        let version = version.map(|id| format!("?versionId={}", utf8_percent_encode(id, QUERY_ESCAPES)));
        format!("{}/{}{}", self.name, utf8_percent_encode(key, KEY_ESCAPES), version.unwrap_or_default())
    }

    /// Returns the current region and credential. `url` is for messages.
    pub(super) async fn signing(&self, url: &str) -> Result<Signing, RemoteError> {
        let credential = match &self.credentials {
            Some(credentials) => Some(credentials.get().await.map_err(|error| error.denial(url))?),
            None => None,
        };
        Ok(Signing { region: self.region.current(), credential })
    }

    /// Records that the service has accepted a request.
    pub(super) fn confirm(&self, signing: &Signing) {
        self.region.confirm(&signing.region);
    }

    /// Examines a refusal. Returns whether the request must be repeated in another region or with other
    /// credentials.
    pub(super) async fn update(&self, signing: &Signing, refusal: &ErrorResponse) -> bool {
        if !refusal.rejects_credentials() && matches!(refusal.status.as_u16(), 301 | 307 | 400) {
            self.region.update(&refusal.headers);
            self.discover_region().await;
            if self.region.current() != signing.region {
                return true;
            }
        }
        // A response to HEAD has no code.
        let may_have_expired = refusal.status == StatusCode::BAD_REQUEST && refusal.code().is_none();
        match (&self.credentials, &signing.credential) {
            (Some(credentials), Some(used)) if refusal.rejects_credentials() || may_have_expired => {
                credentials.replace(used).await
            }
            _ => false,
        }
    }

    /// Sends a request, and repeats it if its signature was out of date. Returns error responses too.
    pub(super) async fn send_with_renewal<F>(
        &self,
        url: &str,
        send: impl Fn(Signing) -> F,
    ) -> Result<Response, RemoteError>
    where
        F: Future<Output = Result<Response, RemoteError>>,
    {
        let mut signatures = 0;
        loop {
            let signing = self.signing(url).await?;
            let response = send(signing.clone()).await?;
            signatures += 1;
            if response.status().is_success() {
                self.confirm(&signing);
            }
            if signatures == MAX_SIGNATURES || !matches!(response.status().as_u16(), 301 | 307 | 400 | 403) {
                return Ok(response);
            }
            let refusal = ErrorResponse::from_response(response).await;
            if !self.update(&signing, &refusal).await {
                return Ok(restore_response(refusal));
            }
        }
    }

    /// Finds an unconfirmed region with HeadBucket, which reports it even if access is denied. After a
    /// failure the region stays unconfirmed, and the caller's own request reports the error.
    pub(super) async fn discover_region(&self) {
        if self.region.is_confirmed() {
            return;
        }
        let file = HttpFile::new(self.base_url.clone(), None);
        if let Ok(signing) = self.signing(file.url()).await
            && let Ok(response) = self.send_once(signing, Method::HEAD, &file, HeaderMap::new()).await
            && !response.status().is_success()
        {
            self.region.update(response.headers());
        }
    }

    async fn send_once(
        &self,
        signing: Signing,
        method: Method,
        file: &HttpFile,
        headers: HeaderMap,
    ) -> Result<Response, RemoteError> {
        let (address, headers) = self.sign(&method, (&file.address, file.url()), headers, &signing)?;
        file.send_to(&address, method, headers).await
    }

    /// Returns the address and the signed headers of a request. S3 requires all `x-amz-*` headers to be signed.
    /// A request with a body must have the header [`PAYLOAD_HASH`].
    pub(super) fn sign(
        &self,
        method: &Method,
        (address, url): (&str, &str),
        mut headers: HeaderMap,
        signing: &Signing,
    ) -> Result<(String, HeaderMap), RemoteError> {
        let address = self.region.address(address, &signing.region);
        let Some(credential) = &signing.credential else { return Ok((address, headers)) };
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.method_mut() = method.clone();
        *request.uri_mut() = address.parse().map_err(|error| {
            RemoteError::Url(format!("{address} is not a server address: {error}; check origin.endpoint"))
        })?;
        for (name, value) in headers.iter().filter(|(name, _)| name.as_str().starts_with("x-amz-")) {
            if std::str::from_utf8(value.as_bytes()).is_err() {
                return Err(RemoteError::Url(format!("the header {name} is not UTF-8")));
            }
            request.headers_mut().append(name.clone(), value.clone());
        }
        let sha256 = headers.get(PAYLOAD_HASH).and_then(|value| hex::decode(value).ok());
        AwsAuthorizer::new(credential, "s3", &signing.region)
            .with_request_payer(self.requester_pays)
            .with_sign_payload(headers.get(PAYLOAD_HASH).is_none_or(|value| value != "UNSIGNED-PAYLOAD"))
            .try_authorize(&mut request, sha256.as_deref())
            .map_err(|error| from_store_error(url, &error))?;
        headers.extend(std::mem::take(request.headers_mut()));
        Ok((address, headers))
    }

    /// Returns the request target for one page of the listing of a prefix.
    pub(super) fn listing_page(self: &Arc<Self>, prefix: &str, parameters: &[(&str, &str)]) -> HttpFile {
        let query = parameters
            .iter()
            .map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, QUERY_ESCAPES)));
        let address = format!("{}?{}", self.base_url, Vec::from_iter(query).join("&"));
        HttpFile::signed(format!("s3://{}/{prefix}", self.name), address, Arc::<Self>::clone(self))
    }
}

#[async_trait]
impl RequestSigner for Bucket {
    async fn send_signed(
        &self,
        method: Method,
        file: &HttpFile,
        headers: HeaderMap,
    ) -> Result<Response, RemoteError> {
        let send = |signing| self.send_once(signing, method.clone(), file, headers.clone());
        self.send_with_renewal(file.url(), send).await
    }
}

/// Returns a response whose body can be read again.
fn restore_response(ErrorResponse { status, mut headers, body, .. }: ErrorResponse) -> Response {
    // The body may have been cut off.
    headers.remove(TRANSFER_ENCODING);
    headers.insert(CONTENT_LENGTH, body.len().into());
    let mut response = axum::http::Response::new(body);
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    response.into()
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::http::{HeaderMap, Uri};
    use parking_lot::Mutex;

    use super::*;
    use crate::listing::{Pages, Service};

    fn bucket(endpoint: &str, change: impl FnOnce(AmazonS3Builder) -> AmazonS3Builder) -> Option<Bucket> {
        super::super::install_tls_provider();
        let settings =
            AmazonS3Builder::new().with_endpoint(endpoint).with_bucket_name("b").with_allow_http(true);
        Bucket::new(&change(settings), "b", Arc::new(Credentials::with_keys("key", "secret")))
    }

    #[test]
    fn the_base_url_follows_the_settings() {
        let base = |endpoint, hosted| {
            bucket(endpoint, |settings| settings.with_virtual_hosted_style_request(hosted))
                .map(|bucket| bucket.base_url)
        };
        assert_eq!(base("http://h:9/", false).as_deref(), Some("http://h:9/b"));
        assert_eq!(base("http://b.h:9", true).as_deref(), Some("http://b.h:9"));
        let anonymous = bucket("http://h", |settings| settings.with_skip_signature(true)).expect("a bucket");
        assert!(anonymous.credentials.is_none());
    }

    #[test]
    fn all_keys_without_dot_segments_can_be_requested() {
        let bucket = Arc::new(bucket("http://h", |settings| settings).expect("a bucket"));
        let address = |key: &str| format!("{:?}", bucket.file(key).map(|file| file.address.clone()));
        assert_eq!(address("a//b c/\u{1}?é"), "Ok(\"http://h/b/a//b%20c/%01%3F%C3%A9\")");
        assert!(address("a/../b").starts_with("Err"));
    }

    #[tokio::test]
    async fn listing_paginates_with_signed_requests() {
        let queries = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&queries);
        let handler = move |uri: Uri, headers: HeaderMap| {
            let signature =
                headers.get("authorization").and_then(|value| value.to_str().ok()).unwrap_or_default();
            assert!(signature.contains("Credential=key/"), "{signature}");
            let query = uri.query().unwrap_or_default().to_owned();
            let (key, continuation) = match query.contains("continuation-token=x%2F%3D") {
                true => ("m//b", ""),
                false => ("m/a&amp;/", "<NextContinuationToken>x/=</NextContinuationToken>"),
            };
            recorded.lock().push(query);
            let object =
                format!("<Contents><Key>{key}</Key><Size>3</Size><ETag>&quot;t&quot;</ETag></Contents>");
            std::future::ready(format!(
                "<ListBucketResult xmlns=\"x\">{object}{continuation}</ListBucketResult>"
            ))
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let endpoint = format!("http://{}", listener.local_addr().expect("a local address"));
        tokio::spawn(async move { axum::serve(listener, Router::new().fallback(handler)).await });
        let bucket = Arc::new(bucket(&endpoint, |settings| settings).expect("a bucket"));
        let mut pages = Pages::new(Service::S3(bucket), "s3://b/m/", "m/");
        let mut objects = Vec::new();
        while let Some(page) = pages.next_page().await.expect("a page") {
            objects.extend(page);
        }
        let keys: Vec<_> = objects.iter().map(|object| object.key.as_str()).collect();
        assert_eq!(keys, ["m/a&/", "m//b"]);
        assert_eq!((objects[0].size_bytes, objects[0].etag.as_deref()), (3, Some("\"t\"")));
        assert_eq!(queries.lock().len(), 2);
    }
}
