//! Builds responses: XML documents, responses of buckets, and results of long operations.

use std::fmt::Display;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, header};
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt as _;
use quick_xml::escape::escape;

use super::error::{S3Error, XML};

/// Interval between keep-alive bytes during a long operation. Clients time out after a minute.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum size of the result of a long operation.
const MAX_RESULT_BYTES: usize = 1 << 20;

/// Formats an XML element with this text.
pub(super) fn element(name: &str, text: impl Display) -> String {
    format!("<{name}>{}</{name}>", escape(text.to_string()))
}

/// Responds with an XML document. `children` is XML.
pub(super) fn document(root: &str, children: &str) -> Response {
    let xml = format!("{XML}<{root} xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">{children}</{root}>");
    ([(header::CONTENT_TYPE, "application/xml")], xml).into_response()
}

/// Adds the quotes that an ETag has in headers and XML.
pub(super) fn quoted(etag: &str) -> String {
    format!("\"{etag}\"")
}

/// Converts names and values that are known to be valid headers.
pub(super) fn header_map(pairs: impl IntoIterator<Item = (String, String)>) -> HeaderMap {
    let parse =
        |(name, value): (String, String)| Some((name.parse::<HeaderName>().ok()?, value.parse().ok()?));
    pairs.into_iter().filter_map(parse).collect()
}

/// Converts the bucket's response into a response for the client.
pub(super) fn proxy_response(upstream: reqwest::Response) -> Response {
    let status = upstream.status();
    let mut headers = upstream.headers().clone();
    for name in [header::CONNECTION, header::TRANSFER_ENCODING] {
        headers.remove(name);
    }
    let mut response = Response::new(Body::from_stream(upstream.bytes_stream()));
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    response
}

/// Runs an operation with an XML result in its own task, which continues if the client disconnects.
///
/// Like S3, it responds to a slow operation with status 200, then spaces, and then the result or the error.
pub(super) async fn spawn_with_keep_alive(
    operation: impl Future<Output = Result<Response, S3Error>> + Send + 'static,
) -> Response {
    let task = velo_runtime::spawn(operation);
    let mut result = Box::pin(async { task.await.map_err(S3Error::internal).into_response() });
    if let Ok(response) = tokio::time::timeout(KEEP_ALIVE_INTERVAL, &mut result).await {
        return response;
    }
    let rest = futures_util::stream::unfold(Some(result), |result| async move {
        let mut result = result?;
        let Ok(response) = tokio::time::timeout(KEEP_ALIVE_INTERVAL, &mut result).await else {
            return Some((" ".to_owned(), Some(result)));
        };
        Some((root_element(response).await, None))
    });
    let chunks = futures_util::stream::iter([XML.to_owned()]).chain(rest);
    let body = Body::from_stream(chunks.map(Ok::<_, std::io::Error>));
    ([(header::CONTENT_TYPE, "application/xml")], body).into_response()
}

/// Returns the document of a response without its declaration. A failure always gives an `Error` element.
async fn root_element(response: Response) -> String {
    let status = response.status();
    let body = axum::body::to_bytes(response.into_body(), MAX_RESULT_BYTES).await.unwrap_or_default();
    let text = String::from_utf8_lossy(&body);
    let root = text.split_once("?>").map_or(&*text, |(_, root)| root).trim_start();
    if status.is_success() || root.starts_with("<Error") {
        return root.to_owned();
    }
    S3Error::internal(format!("the bucket responded with {status}")).element()
}

#[cfg(test)]
mod tests {
    use axum::http::StatusCode;
    use velo_origin_client::Element;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_operation_ends_with_its_result_or_an_error() {
        for (result, root) in [
            (Ok(document("Result", &element("Key", "<?>"))), "Result"),
            (Ok(StatusCode::BAD_GATEWAY.into_response()), "Error"),
            (Err(S3Error::internal("failed")), "Error"),
        ] {
            let response = spawn_with_keep_alive(async {
                tokio::time::sleep(Duration::from_secs(35)).await;
                result
            });
            let body = axum::body::to_bytes(response.await.into_body(), 1000).await.expect("a body");
            let text = str::from_utf8(&body).expect("text");
            assert!(text.starts_with(&format!("{XML}  <{root}")), "{text}");
            assert!(Element::parse(text).is_some(), "{text}");
        }
    }
}
