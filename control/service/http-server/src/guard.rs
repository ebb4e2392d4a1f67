//! The checks that do not depend on a caller's rights. No port accepts requests from web pages of other origins.
//!
//! A web page can send requests to this machine without its user's knowledge. They are recognised by the
//! headers that browsers add (`Origin`, `Sec-Fetch-Site`, `Referer`), by a `Host` that is not a name of this
//! node (DNS rebinding), and by the missing token.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use prometheus::IntCounter;
use tokio::sync::Semaphore;

use super::ApiError;
use super::peer::ConnectionAddresses;

const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// The names by which clients reach this node, besides its addresses and `localhost`.
#[derive(Debug, Clone, Default)]
pub struct HostNames {
    names: Arc<[String]>,
    /// Whether `http.names` is set. If so, remote clients must use a known name too.
    is_restricted: bool,
    /// Whether virtual-hosted bucket names (`BUCKET.NAME`) are accepted.
    allows_buckets: bool,
}

impl HostNames {
    /// Collects `http.names`, the host name with and without its domain, and the node's name.
    pub fn new(config: &velo_config::Config) -> Self {
        let host = rustix::system::uname().nodename().to_string_lossy().to_ascii_lowercase();
        let short_host = host.split('.').next().unwrap_or_default().to_owned();
        let configured = config.http.names.iter().map(|name| name.trim_end_matches('.').to_ascii_lowercase());
        let known = configured.chain([config.node_name().to_ascii_lowercase(), short_host, host]);
        Self {
            names: known.filter(|name| !name.is_empty()).collect(),
            is_restricted: !config.http.names.is_empty(),
            allows_buckets: false,
        }
    }

    /// Also accepts virtual-hosted bucket names: `BUCKET.NAME`.
    pub fn with_buckets(self) -> Self {
        Self { allows_buckets: true, ..self }
    }

    /// Returns the bucket in `BUCKET.NAME`, where `NAME` is a name of this node or `localhost`.
    pub fn bucket<'a>(&self, host: &'a str) -> Option<&'a str> {
        let host = host.split(':').next().unwrap_or_default().trim_end_matches('.');
        if !self.allows_buckets || self.is_known(host) {
            return None;
        }
        let names = self.names.iter().map(String::as_str).chain(["localhost"]);
        let buckets = names.filter_map(|name| {
            let (bucket, end) = host.split_at_checked(host.len().checked_sub(name.len())?)?;
            bucket.strip_suffix('.').filter(|_| end.eq_ignore_ascii_case(name))
        });
        buckets.filter(|bucket| !bucket.is_empty()).min_by_key(|bucket| bucket.len())
    }

    /// Whether `host`, with or without a port, is safe from DNS rebinding.
    fn is_trusted(&self, host: &str) -> bool {
        is_address_or_localhost(host)
            || self.is_known(host.split(':').next().unwrap_or_default().trim_end_matches('.'))
            || self.bucket(host).is_some()
    }

    fn is_known(&self, name: &str) -> bool {
        self.names.iter().any(|known| known.eq_ignore_ascii_case(name))
    }
}

/// Middleware state for a port without a token.
#[derive(Clone)]
struct OpenPort {
    names: HostNames,
    requests: IntCounter,
    refused: IntCounter,
    /// Formats a rejection.
    format_error: fn(ApiError) -> Response,
}

/// Protects a port without a token against requests from web pages.
pub fn open_port(
    router: Router,
    metrics: &velo_core::metrics::Metrics,
    names: HostNames,
    format_error: fn(ApiError) -> Response,
) -> Router {
    let requests = metrics.http_requests.clone();
    let refused = metrics.http_refused.clone();
    let port = OpenPort { names, requests, refused, format_error };
    router.layer(from_fn_with_state(port, guard_open_port))
}

async fn guard_open_port(State(port): State<OpenPort>, request: Request, next: Next) -> Response {
    port.requests.inc();
    let headers = request.headers();
    let host = header_str(headers, header::HOST).or(request.uri().host()).unwrap_or("");
    // Remote clients may know this node by any DNS name. Locally, an unknown name indicates DNS rebinding.
    let is_local =
        request.extensions().get::<ConnectionAddresses>().is_none_or(|addresses| addresses.same_machine());
    let is_unknown_host = (is_local || port.names.is_restricted) && !port.names.is_trusted(host);
    let reason = if is_unknown_host { Some(UNKNOWN_HOST) } else { cross_site_reason(headers, host) };
    if let Some(reason) = reason {
        port.refused.inc();
        return (port.format_error)(ApiError::new(StatusCode::FORBIDDEN, "denied", reason));
    }
    next.run(request).await
}

const UNKNOWN_HOST: &str = "the Host of this request is not a name of this node: use its address or localhost, or add the name to `http.names`";

fn header_str(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name).map(|value| value.to_str().unwrap_or(""))
}

/// Returns the reason to reject a cross-origin browser request. Other programs send none of these headers.
fn cross_site_reason(headers: &HeaderMap, host: &str) -> Option<&'static str> {
    const CROSS_ORIGIN_REASON: &str = "requests from web pages of another origin are refused";
    let is_cross_site =
        header_str(headers, FETCH_SITE).is_some_and(|site| !matches!(site, "same-origin" | "none"));
    // Older browsers send only `Referer`.
    let has_foreign_referer = header_str(headers, header::REFERER).is_some_and(|page| {
        let rest = page.split_once("://").map_or("", |(_, rest)| rest);
        rest.split(['/', '?', '#']).next() != Some(host)
    });
    (is_cross_site || has_foreign_referer || is_cross_origin(headers, host)).then_some(CROSS_ORIGIN_REASON)
}

fn is_cross_origin(headers: &HeaderMap, host: &str) -> bool {
    header_str(headers, header::ORIGIN).is_some_and(|origin| {
        origin.strip_prefix("http://").or(origin.strip_prefix("https://")) != Some(host)
    })
}

/// Middleware that rejects requests above the concurrency limit.
pub async fn limit_concurrency(
    State(permits): State<Arc<Semaphore>>,
    request: Request,
    next: Next,
) -> Response {
    let Ok(_permit) = permits.try_acquire() else {
        return ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "limit", "too many requests at once")
            .into_response();
    };
    next.run(request).await
}

/// Returns the reason to reject an API request, if any. A public path needs no token, and other web pages may
/// link to it. `token` is the content of `run/token`, or `None` for a caller that has an access token.
pub fn check_api_request(
    headers: &HeaderMap,
    uri_host: Option<&str>,
    is_public: bool,
    token: Option<&str>,
    names: &HostNames,
) -> Option<ApiError> {
    let denied = |reason: &str| Some(ApiError::new(StatusCode::FORBIDDEN, "denied", reason));
    let host = header_str(headers, header::HOST).or(uri_host).unwrap_or("");
    if !names.is_trusted(host) {
        return denied(UNKNOWN_HOST);
    }
    if is_cross_origin(headers, host) {
        return denied("requests from web pages of another origin are refused");
    }
    if is_public {
        return None;
    }
    if let Some(reason) = cross_site_reason(headers, host) {
        return denied(reason);
    }
    let bearer = header_str(headers, header::AUTHORIZATION)
        .and_then(|value| value.strip_prefix("Bearer "))
        .unwrap_or("");
    // Hashes are compared, so that the timing reveals nothing about the token.
    if token.is_some_and(|token| blake3::hash(bearer.trim().as_bytes()) != blake3::hash(token.as_bytes())) {
        let reason = "send `Authorization: Bearer` and an access token, or the token in run/token of the data directory";
        return Some(ApiError::new(StatusCode::UNAUTHORIZED, "denied", reason));
    }
    None
}

/// Whether `host` (with or without a port) is an address or `localhost`.
pub(crate) fn is_address_or_localhost(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) && !name.ends_with(':') => name,
        _ => host,
    };
    let bare = name.strip_prefix('[').and_then(|name| name.strip_suffix(']')).unwrap_or(name);
    name == "localhost" || bare.parse::<std::net::IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(name, value)| ((*name).parse().expect("a name"), value.parse().expect("a value")))
            .collect()
    }

    #[test]
    fn the_api_requires_the_token_and_a_trusted_host() {
        let status = |pairs: &[(&'static str, &str)], is_public| {
            let names =
                HostNames { names: ["node1".to_owned()].into(), is_restricted: false, allows_buckets: false };
            check_api_request(&headers(pairs), None, is_public, Some("secret"), &names)
                .map(|error| error.status.as_u16())
        };
        let valid = [("host", "127.0.0.1:7441"), ("authorization", "Bearer secret")];
        assert_eq!(status(&valid, false), None);
        assert_eq!(status(&[("host", "localhost:7441"), valid[1]], false), None);
        assert_eq!(status(&[("host", "[::1]:7441"), valid[1]], false), None);
        assert_eq!(status(&[("host", "localhost:7441")], true), None, "health needs no token");
        assert_eq!(status(&valid[..1], false), Some(401));
        assert_eq!(status(&[valid[0], ("authorization", "Bearer secre")], false), Some(401));
        assert_eq!(status(&[valid[0], ("authorization", "secret")], false), Some(401));
        assert_eq!(status(&[("host", "evil.example:7441"), valid[1]], false), Some(403));
        assert_eq!(status(&[("host", "evil.example:7441")], true), Some(403));
        assert_eq!(status(&[("host", "localhost.evil.example"), valid[1]], false), Some(403));
        assert_eq!(status(&valid[1..], false), Some(403), "no Host");
        assert_eq!(status(&[valid[0], valid[1], ("origin", "http://evil.example")], false), Some(403));
        assert_eq!(status(&[valid[0], valid[1], ("origin", "null")], false), Some(403));
        assert_eq!(status(&[valid[0], valid[1], ("origin", "http://127.0.0.1:80")], false), Some(403));
        assert_eq!(status(&[valid[0], valid[1], ("origin", "http://6.6.6.6:7441")], false), Some(403));
        assert_eq!(status(&[("host", "localhost:8000"), valid[1]], false), None, "a forwarded port");
        assert_eq!(status(&[("host", ""), valid[1]], false), Some(403));
        assert_eq!(status(&[valid[0], valid[1], ("origin", "http://127.0.0.1:7441")], false), None);
        assert_eq!(status(&[("host", "NODE1:7441"), valid[1]], false), None, "the node's own name");
        let page = |site| status(&[valid[0], valid[1], ("sec-fetch-site", site)], false);
        assert_eq!((page("same-origin"), page("none"), page("cross-site")), (None, None, Some(403)));
        assert_eq!(
            status(&[valid[0], ("sec-fetch-site", "cross-site")], true),
            None,
            "a link to the live page"
        );
    }

    #[test]
    fn virtual_hosted_buckets_require_a_name_of_this_node() {
        let known = ["node1".to_owned(), "node1.example".to_owned()].into();
        let names = HostNames { names: known, is_restricted: false, allows_buckets: false };
        assert_eq!(names.bucket("models.localhost:7445"), None, "bucket names are disabled by default");
        let names = names.with_buckets();
        for (host, bucket) in [
            ("models.localhost:7445", Some("models")),
            ("my.models.Node1.example.", Some("my.models")),
            ("a.node1", Some("a")),
            ("node1.example", None),
            ("localhost", None),
            (".localhost", None),
            ("127.0.0.1:7445", None),
            ("modelsnode1", None),
            ("models.localhost.evil.example", None),
        ] {
            assert_eq!(names.bucket(host), bucket, "{host}");
            assert_eq!(
                names.is_trusted(host),
                bucket.is_some() || is_address_or_localhost(host) || host == "node1.example",
                "{host}"
            );
        }
    }

    /// Returns the status that a port without a token sends to a caller at `peer`.
    async fn open(is_restricted: bool, peer: [u8; 4], pairs: &[(&'static str, &str)]) -> u16 {
        use tower::ServiceExt as _;
        let names = HostNames { names: ["node1".to_owned()].into(), is_restricted, allows_buckets: false };
        let router = Router::new().fallback(|| async { "content" });
        let router = open_port(router, &velo_core::metrics::Metrics::new(), names, ApiError::into_response);
        let mut request = Request::new(axum::body::Body::empty());
        *request.headers_mut() = headers(pairs);
        request
            .extensions_mut()
            .insert(ConnectionAddresses { peer: (peer, 1).into(), local: ([192, 0, 2, 1], 2).into() });
        router.oneshot(request).await.expect("a response").status().as_u16()
    }

    #[tokio::test]
    async fn unauthenticated_ports_reject_cross_site_requests() {
        const LOCAL_IP: [u8; 4] = [127, 0, 0, 1];
        const REMOTE_IP: [u8; 4] = [192, 0, 2, 7];
        for host in ["127.0.0.1:7445", "localhost", "node1:7445", "Node1."] {
            assert_eq!(open(false, LOCAL_IP, &[("host", host)]).await, 200, "{host}");
        }
        // DNS rebinding.
        assert_eq!(open(false, LOCAL_IP, &[("host", "pages.example:7445")]).await, 403);
        assert_eq!(open(false, [192, 0, 2, 1], &[("host", "pages.example:7445")]).await, 403);
        assert_eq!(open(false, LOCAL_IP, &[]).await, 403, "no Host");
        // Remote clients may use DNS names that this node does not know.
        assert_eq!(open(false, REMOTE_IP, &[("host", "git.example")]).await, 200);
        assert_eq!(open(true, REMOTE_IP, &[("host", "git.example")]).await, 403, "`http.names` lists others");
        for page in [
            ("origin", "http://pages.example"),
            ("origin", "null"),
            ("sec-fetch-site", "cross-site"),
            ("sec-fetch-site", "same-site"),
            ("referer", "http://pages.example/127.0.0.1:7445"),
            ("referer", "http://127.0.0.1:8000/"),
        ] {
            assert_eq!(open(false, LOCAL_IP, &[("host", "127.0.0.1:7445"), page]).await, 403, "{page:?}");
            assert_eq!(open(false, REMOTE_IP, &[("host", "127.0.0.1:7445"), page]).await, 403, "{page:?}");
        }
        let same_origin = ("referer", "http://127.0.0.1:7445/org/model/resolve/main/x");
        assert_eq!(
            open(false, LOCAL_IP, &[("host", "127.0.0.1:7445"), same_origin]).await,
            200,
            "after a redirect"
        );
    }
}
