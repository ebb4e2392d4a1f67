//! Sends the requests of `object_store`, which knows only the configured region, to the bucket's region.

use std::sync::Arc;

use async_trait::async_trait;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};

use super::bucket::Bucket;

/// Creates HTTP clients that follow a bucket to its region.
#[derive(Debug)]
pub(super) struct RegionConnector(pub(super) Arc<Bucket>);

impl HttpConnector for RegionConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(RegionClient { client, bucket: Arc::clone(&self.0) }))
    }
}

#[derive(Debug)]
struct RegionClient {
    client: HttpClient,
    bucket: Arc<Bucket>,
}

impl RegionClient {
    async fn send(&self, mut request: HttpRequest, region: &str) -> Result<HttpResponse, HttpError> {
        if !self.bucket.region.is_configured(region) {
            let (address, url) = (request.uri().to_string(), format!("s3://{}", self.bucket.name()));
            let headers = std::mem::take(request.headers_mut());
            let signed = self.bucket.sign(request.method(), (&address, &url), headers, region).await;
            let (address, headers) = signed.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
            *request.uri_mut() =
                address.try_into().map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
            *request.headers_mut() = headers;
        }
        self.client.execute(request).await
    }
}

#[async_trait]
impl HttpService for RegionClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let region = self.bucket.region.current();
        let response = self.send(request.clone(), &region).await?;
        match self.bucket.retry_region(&region, response.status(), response.headers()).await {
            Some(region) => self.send(request, &region).await,
            None => Ok(response),
        }
    }
}
