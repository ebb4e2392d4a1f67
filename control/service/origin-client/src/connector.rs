//! The HTTP client below `object_store`.
//!
//! It turns error responses into an [`ErrorResponse`], because `object_store` would drop their headers. It
//! leaves the retries of reads to `retry.rs`. It signs requests to S3 again, because `object_store` knows
//! neither the bucket's region nor that credentials were renewed.

use std::sync::Arc;

use async_trait::async_trait;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use reqwest::{Method, StatusCode};

use super::RemoteError;
use super::bucket::{Bucket, MAX_SIGNATURES, Signing};
use super::response::ErrorResponse;

/// Creates HTTP clients. The bucket, if any, signs their requests.
#[derive(Debug)]
pub(super) struct Connector(pub(super) Option<Arc<Bucket>>);

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(StoreClient { client, bucket: self.0.clone() }))
    }
}

#[derive(Debug)]
struct StoreClient {
    client: HttpClient,
    bucket: Option<Arc<Bucket>>,
}

/// The response of a server.
type Outcome = Result<HttpResponse, ErrorResponse>;

/// Wraps an error so that `object_store` does not repeat the request.
fn permanent(error: impl std::error::Error + Send + Sync + 'static) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, error)
}

impl StoreClient {
    async fn send(&self, request: HttpRequest) -> Result<Outcome, HttpError> {
        let response = self.client.execute(request).await?;
        if response.status().is_success() {
            return Ok(Ok(response));
        }
        let (head, body) = response.into_parts();
        Ok(Err(ErrorResponse::read(head.status, head.headers, body.bytes_stream()).await))
    }

    async fn send_signed(&self, bucket: &Bucket, request: HttpRequest) -> Result<Outcome, HttpError> {
        let url = format!("s3://{}", bucket.name());
        let mut signatures = 0;
        loop {
            let signing = bucket.signing(&url).await.map_err(permanent)?;
            let signed = sign(bucket, &signing, &url, request.clone()).map_err(permanent)?;
            let outcome = self.send(signed).await?;
            signatures += 1;
            match &outcome {
                Ok(_) => bucket.confirm(&signing),
                Err(error) if signatures < MAX_SIGNATURES && bucket.update(&signing, error).await => continue,
                Err(_) => {}
            }
            return Ok(outcome);
        }
    }
}

fn sign(
    bucket: &Bucket,
    signing: &Signing,
    url: &str,
    mut request: HttpRequest,
) -> Result<HttpRequest, RemoteError> {
    let address = request.uri().to_string();
    let mut headers = std::mem::take(request.headers_mut());
    // Renewed credentials may have no token that would replace it.
    headers.remove("x-amz-security-token");
    let (address, headers) = bucket.sign(request.method(), (&address, url), headers, signing)?;
    *request.uri_mut() = address.parse().map_err(|error| RemoteError::Url(format!("{address}: {error}")))?;
    *request.headers_mut() = headers;
    Ok(request)
}

#[async_trait]
impl HttpService for StoreClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_read = request.method().is_safe();
        let is_deletion = request.method() == Method::DELETE;
        let outcome = match &self.bucket {
            Some(bucket) => self.send_signed(bucket, request).await,
            None => self.send(request).await,
        };
        match outcome {
            Ok(Ok(response)) => Ok(response),
            // The caller that aborts an upload expects `Error::NotFound` if it is gone already.
            Ok(Err(error)) if is_deletion && error.status == StatusCode::NOT_FOUND => {
                let mut response = HttpResponse::new(error.body.into());
                *response.status_mut() = error.status;
                Ok(response)
            }
            Ok(Err(error)) if !is_read && error.is_transient() => {
                Err(HttpError::new(HttpErrorKind::Request, error))
            }
            Ok(Err(error)) => Err(permanent(error)),
            Err(error) if is_read => Err(permanent(error)),
            Err(error) => Err(error),
        }
    }
}
