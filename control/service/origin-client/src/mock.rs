//! Test servers on loopback.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};

/// A request that a mock server received.
pub struct MockRequest {
    /// Number of earlier requests.
    pub index: usize,
    /// The HTTP method.
    pub method: Method,
    /// The path and the query.
    pub target: String,
    /// The request's headers.
    pub headers: HeaderMap,
}

impl MockRequest {
    /// Returns a header as text.
    pub fn header(&self, name: HeaderName) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    fn range(&self, size: usize) -> Option<Range<usize>> {
        let (start, end) = self.header(header::RANGE).strip_prefix("bytes=")?.split_once('-')?;
        Some(start.parse().ok()?..size.min(end.parse::<usize>().ok()? + 1))
    }
}

/// Starts a server with this handler, and returns its URL.
pub async fn serve(respond: impl Fn(MockRequest) -> Response + Clone + Send + Sync + 'static) -> String {
    let count = Arc::new(AtomicUsize::new(0));
    let handler = move |request: Request| {
        let received = MockRequest {
            index: count.fetch_add(1, Ordering::Relaxed),
            method: request.method().clone(),
            target: request.uri().to_string(),
            headers: request.headers().clone(),
        };
        std::future::ready(respond(received))
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("a local address"));
    velo_runtime::spawn(async move { axum::serve(listener, Router::new().fallback(handler)).await });
    url
}

/// Responds with a file or the requested range, and extra headers. Preconditions are ignored.
pub fn file(request: &MockRequest, content: &[u8], headers: &[(HeaderName, &str)]) -> Response {
    let mut response = match request.range(content.len()) {
        Some(range) if range.start >= content.len() => StatusCode::RANGE_NOT_SATISFIABLE.into_response(),
        Some(range) => {
            let content_range = format!("bytes {}-{}/{}", range.start, range.end - 1, content.len());
            let part = content[range].to_vec();
            (StatusCode::PARTIAL_CONTENT, [(header::CONTENT_RANGE, content_range)], part).into_response()
        }
        None => content.to_vec().into_response(),
    };
    for (name, value) in headers {
        response.headers_mut().insert(name, value.parse().expect("a valid header value"));
    }
    response
}

/// Responds with chunked encoding, without a length.
pub fn chunked(content: &'static [u8]) -> Response {
    let chunks = content.chunks(1 << 20).map(Ok::<_, std::io::Error>);
    Body::from_stream(futures_util::stream::iter(chunks)).into_response()
}
