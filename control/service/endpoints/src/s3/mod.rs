//! The S3 endpoint (`s3.listen`): a cache for buckets, and access to the names of the cluster.
//!
//! | request | response |
//! |---|---|
//! | `GET /` | the configured buckets, and `velo` |
//! | `GET /BUCKET?…` (ListObjects), `HEAD /BUCKET` | forwarded to the bucket |
//! | `HEAD`, `GET /BUCKET/KEY` | the object, downloaded once for the whole cluster (`object.rs`) |
//! | `PUT`, `POST`, `DELETE` | identified by `write.rs`, and forwarded to the bucket (`forward.rs`) |
//! | reads of the bucket `velo` | the names of the cluster (`names.rs`) |
//! | writes to the bucket `velo` | `put.rs`, `multipart.rs` and `delete.rs` call [`crate::uploads`] |
//! | copies between any two buckets | `copy.rs` |
//!
//! Virtual-hosted-style requests work too. The node accesses buckets with its own credentials. The client's
//! signature only decides what it may read or write through the node (`rights.rs`). Other operations fail with
//! `NotImplemented`.

mod checksum;
mod conditions;
mod copy;
mod delete;
mod error;
mod forward;
mod head_cache;
mod listing;
mod metadata;
mod multipart;
mod names;
mod node;
mod object;
mod parts;
mod payload;
mod presigned;
mod put;
mod response;
mod rights;
mod signature;
mod spool;
mod write;

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, header};
use axum::response::{IntoResponse, Response};
use percent_encoding::percent_decode_str;
use velo_http_server::{ApiError, Caller, HostNames};
use velo_origin_client::{Bucket, RemoteError};
use velo_peers::access::{Right, Token, TokenId, Verifier};
use velo_runtime::now_ms;

pub use node::S3Node;

use self::error::{Code, S3Error};
use self::head_cache::HeadCache;
use self::multipart::MultipartUploads;
use self::response::{document, element};
use self::signature::{Authorization, Credentials};

/// The bucket of the cluster's names.
const NAMES_BUCKET: &str = "velo";
/// Supported query parameters of read requests.
const READ_PARAMETERS: [&str; 13] = [
    "list-type",
    "prefix",
    "delimiter",
    "marker",
    "max-keys",
    "encoding-type",
    "continuation-token",
    "start-after",
    "fetch-owner",
    "location",
    "tagging",
    "partNumber",
    "versionId",
];
/// Query parameters that override response headers.
const OVERRIDES: [&str; 6] = [
    "response-cache-control",
    "response-content-disposition",
    "response-content-encoding",
    "response-content-language",
    "response-content-type",
    "response-expires",
];

/// Maximum size of the URL and headers. S3 allows 8 KiB of headers; the rest is for long keys and tokens.
const MAX_HEAD_BYTES: usize = 32 << 10;

/// The state that all requests share.
#[derive(Clone)]
struct Endpoint {
    node: Arc<dyn S3Node>,
    settings: Arc<velo_config::S3>,
    hosts: HostNames,
    heads: Arc<HeadCache>,
    multipart: Arc<MultipartUploads>,
}

/// A parsed request, without its body.
#[derive(Clone, Default)]
struct Request {
    method: Method,
    bucket: String,
    key: String,
    parameters: Vec<(String, String)>,
    headers: HeaderMap,
    /// The access token that has signed it.
    token: Option<Arc<Token>>,
}

impl Request {
    fn may_read(&self, name: &str) -> bool {
        self.token.as_ref().is_none_or(|token| token.allows(Right::Read, name))
    }

    fn header(&self, name: HeaderName) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters.iter().find(|(candidate, _)| candidate == name).map(|(_, value)| value.as_str())
    }

    /// Parses a numeric parameter.
    fn number<T: std::str::FromStr>(&self, name: &str) -> Result<Option<T>, S3Error> {
        let number = self.parameter(name).map(str::parse).transpose();
        number.map_err(|_| S3Error::new(Code::InvalidArgument, format!("{name} is not a valid number")))
    }

    fn headers_matching(&self, matches: impl Fn(&HeaderName) -> bool) -> HeaderMap {
        let headers = self.headers.iter().filter(|(name, _)| matches(name));
        headers.map(|(name, value)| (name.clone(), value.clone())).collect()
    }

    /// Applies the `response-*` parameters to the response headers.
    fn override_headers(&self, headers: &mut HeaderMap) {
        for (name, value) in self.parameters.iter().filter(|(name, _)| OVERRIDES.contains(&name.as_str())) {
            let name = name.strip_prefix("response-").and_then(|name| name.parse::<HeaderName>().ok());
            if let (Some(name), Ok(value)) = (name, value.parse()) {
                headers.insert(name, value);
            }
        }
    }
}

/// Returns the routes of the endpoint.
pub fn router(node: Arc<dyn S3Node>, settings: velo_config::S3, hosts: HostNames) -> Router {
    let multipart = MultipartUploads::start();
    node.uploads().purger.attach(Arc::<MultipartUploads>::downgrade(&multipart));
    let state = Endpoint { node, settings: Arc::new(settings), hosts, heads: Arc::default(), multipart };
    Router::new().fallback(handle).with_state(state)
}

/// Formats a rejection by the port's guard as an S3 error.
pub fn error_response(error: ApiError) -> Response {
    S3Error::from(error).into_response()
}

async fn handle(
    State(endpoint): State<Endpoint>,
    caller: Caller,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Response {
    let expects_continue = headers.contains_key(header::EXPECT);
    let is_empty = headers.get(header::CONTENT_LENGTH).is_some_and(|length| length == "0");
    let mut response = endpoint
        .handle(&caller, method, &uri, headers, body)
        .await
        .unwrap_or_else(IntoResponse::into_response);
    // hyper sends `100 Continue` only when a body is read. Without it, older versions of botocore apply this
    // status to the next response of the connection, and lose its headers.
    if expects_continue && (is_empty || !response.status().is_success()) {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

fn not_implemented(action: &str) -> S3Error {
    S3Error::new(Code::NotImplemented, format!("this endpoint does not {action}"))
}

/// Whether a path has a segment that URL parsers would resolve.
fn has_dot_segment(path: &str) -> bool {
    path.split('/').any(|part| part == "." || part == "..")
}

/// Refuses a version id in the bucket `velo`. S3 calls the only version of an unversioned object `null`.
fn check_unversioned(version: Option<&str>) -> Result<(), S3Error> {
    match version {
        None | Some("" | "null") => Ok(()),
        Some(_) => {
            Err(S3Error::new(Code::InvalidArgument, "objects of the bucket `velo` have no version ids"))
        }
    }
}

impl From<RemoteError> for S3Error {
    fn from(error: RemoteError) -> Self {
        ApiError::from(error).into()
    }
}

impl Endpoint {
    async fn handle(
        &self,
        caller: &Caller,
        method: Method,
        uri: &Uri,
        mut headers: HeaderMap,
        body: Body,
    ) -> Result<Response, S3Error> {
        let path = uri.path();
        let query = uri.query().unwrap_or_default();
        let header_bytes: usize =
            headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 4).sum();
        if header_bytes + path.len() + query.len() > MAX_HEAD_BYTES {
            let reason = format!("the headers and the URL have more than {MAX_HEAD_BYTES} bytes");
            return Err(S3Error::new(Code::RequestHeaderSectionTooLarge, reason));
        }
        let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
        let host_bucket = host.and_then(|host| self.hosts.bucket(host)).map(str::to_owned);
        let auth =
            self.authenticate(caller, (&method, path, query), (host_bucket.as_deref(), &headers)).await?;
        caller.admit(0).await?;
        let path = percent_decode_str(path).decode_utf8();
        let path = path.map_err(|_| S3Error::new(Code::InvalidURI, "the path is not UTF-8"))?;
        let path = path.strip_prefix('/').unwrap_or(&path);
        if has_dot_segment(path) {
            return Err(S3Error::new(Code::InvalidURI, "the path has a `.` or `..` segment"));
        }
        let (bucket, key) = match &host_bucket {
            Some(bucket) => (bucket.as_str(), path),
            None => path.split_once('/').unwrap_or((path, "")),
        };
        let bucket = bucket.to_owned();
        let key = key.to_owned();
        let mut parameters = signature::parse_query(query);
        parameters.retain(|(name, _)| !signature::is_signature_parameter(name) && name != "x-id");
        presigned::restore_headers(&mut parameters, &mut headers)?;
        metadata::remove_chunked_encoding(&mut headers);
        caller.log_request(format!("{method} /{bucket}/{key}"));
        let request = Request { method, bucket, key, parameters, headers, token: caller.token().cloned() };
        let is_multipart = request.parameter("uploads").or(request.parameter("uploadId")).is_some();
        if matches!(request.method, Method::GET | Method::HEAD) && !is_multipart {
            rights::check_read(caller, &request)?;
            self.read(&request).await
        } else {
            self.write(caller, &request, auth, body).await
        }
    }

    /// Verifies the signature of a request, if the configuration requires one.
    async fn authenticate(
        &self,
        caller: &Caller,
        request: (&Method, &str, &str),
        (host_bucket, headers): (Option<&str>, &HeaderMap),
    ) -> Result<Authorization, S3Error> {
        let settings = &*self.settings;
        let credentials = |access_key: &String, secret_key: &String, may_write| {
            let access_key = access_key.clone();
            let secret_key = secret_key.clone();
            (!secret_key.is_empty()).then_some(Credentials { access_key, secret_key, may_write })
        };
        let read_key = credentials(&settings.access_key, &settings.secret_key, false);
        let write_key = credentials(&settings.write_access_key, &settings.write_secret_key, true);
        let signer = signature::claimed_access_key(request.2, headers);
        if let Some(id) = signer.as_deref().and_then(TokenId::from_access_key) {
            let check = |key: Option<Credentials>| {
                signature::check(key.as_slice(), request, (host_bucket, headers), now_ms())
            };
            let mut result = None;
            let accepts = |verifier: &Verifier| {
                let key =
                    signer.as_ref().and_then(|signer| credentials(signer, &verifier.s3_secret_key(), true));
                result.insert(check(key)).is_ok()
            };
            let proved = caller.prove(id, accepts).await;
            let auth = result.unwrap_or_else(|| check(None))?;
            return Ok(proved.map(|()| auth)?);
        }
        if caller.token().is_some() {
            return Ok(Authorization::unsigned(true));
        }
        let is_writer =
            write_key.as_ref().is_some_and(|write_key| Some(&write_key.access_key) == signer.as_ref());
        // If no read key is configured, anonymous reads are allowed.
        if read_key.is_none() && !is_writer && caller.access().allows_anonymous {
            return Ok(Authorization::unsigned(false));
        }
        let configured_keys: Vec<Credentials> = read_key.into_iter().chain(write_key).collect();
        let auth = signature::check(&configured_keys, request, (host_bucket, headers), now_ms())?;
        caller.used_key(if auth.may_write { "s3.write_access_key" } else { "s3.access_key" });
        Ok(auth)
    }

    async fn read(&self, request: &Request) -> Result<Response, S3Error> {
        let is_supported = |name: &str| READ_PARAMETERS.contains(&name) || OVERRIDES.contains(&name);
        if let Some((name, _)) = request.parameters.iter().find(|(name, _)| !is_supported(name)) {
            return Err(not_implemented(&format!("support the parameter `{name}`")));
        }
        match (request.bucket.as_str(), request.key.as_str()) {
            ("", _) => Ok(self.list_buckets(request)),
            (_, "") if request.parameter("tagging").is_some() => {
                Err(not_implemented("support tags of buckets"))
            }
            (NAMES_BUCKET, "") if request.parameter("location").is_some() => {
                Ok(document("LocationConstraint", ""))
            }
            (NAMES_BUCKET, "") if request.method == Method::HEAD => Ok(Response::default()),
            (NAMES_BUCKET, "") => {
                let page =
                    names::list(&*self.node, request, listing::Query::parse(&request.parameters)?).await?;
                Ok(([(header::CONTENT_TYPE, "application/xml")], page.to_xml(NAMES_BUCKET)).into_response())
            }
            (NAMES_BUCKET, _) => self.read_name(request).await,
            (bucket, key) => {
                let bucket = self.open_bucket(bucket)?;
                if key.is_empty() && request.method == Method::GET {
                    forward::list(&self.heads, &bucket, request).await
                } else if key.is_empty()
                    || request.parameter("versionId").or(request.parameter("tagging")).is_some()
                {
                    forward::read(&bucket, request).await
                } else {
                    self.serve_object(&bucket, request).await
                }
            }
        }
    }

    /// Reads an object of the bucket `velo`, which has one version, one part and no tags.
    async fn read_name(&self, request: &Request) -> Result<Response, S3Error> {
        check_unversioned(request.parameter("versionId"))?;
        // Clients request the tags before a multipart copy.
        if request.parameter("tagging").is_some() {
            names::get(&*self.node, &Request { method: Method::HEAD, ..request.clone() }).await?;
            return Ok(document("Tagging", "<TagSet/>"));
        }
        if request.number::<u32>("partNumber")?.is_some_and(|number| number != 1) {
            return Err(S3Error::new(
                Code::InvalidPart,
                "objects of the bucket `velo` have one part: use a range",
            ));
        }
        names::get(&*self.node, request).await
    }

    fn list_buckets(&self, request: &Request) -> Response {
        let names = self.settings.buckets.iter().map(String::as_str);
        let names = names.filter(|bucket| rights::may_see_bucket(request, bucket)).chain([NAMES_BUCKET]);
        let created = element("CreationDate", "1970-01-01T00:00:00.000Z");
        let buckets: Vec<_> =
            names.map(|name| format!("<Bucket>{}{created}</Bucket>", element("Name", name))).collect();
        let children = format!("<Owner><ID>velo</ID></Owner><Buckets>{}</Buckets>", buckets.concat());
        document("ListAllMyBucketsResult", &children)
    }

    /// Opens a bucket if `s3.buckets` allows it.
    fn open_bucket(&self, name: &str) -> Result<Arc<Bucket>, S3Error> {
        // The name becomes part of a URL. Ceph separates a tenant with a colon.
        if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._:".contains(&byte)) {
            return Err(S3Error::new(
                Code::InvalidBucketName,
                format!("{name:?} is not the name of a bucket"),
            ));
        }
        let allowed = &self.settings.buckets;
        if !allowed.is_empty() && !allowed.iter().any(|candidate| candidate == name) {
            return Err(S3Error::new(
                Code::NoSuchBucket,
                format!("`s3.buckets` of this node does not include {name}"),
            ));
        }
        let bucket = self.node.bucket(name)?;
        bucket.ok_or_else(|| not_implemented("support customer-provided keys (SSE-C) or S3 Express"))
    }
}
