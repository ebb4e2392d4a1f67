//! Binds handlers to the types of their routes: a handler that takes or returns another type does not compile.

use std::sync::Arc;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{FromRequest as _, FromRequestParts as _, Path, Query, Request};
use axum::http::{HeaderMap, Method};
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use velo_api::routes::{self, Route};

use super::{ApiError, App};

pub(super) type JsonResult<T> = Result<Json<T>, ApiError>;

/// A handler without its types, so that the router's code exists once for all routes.
pub(super) type Handler =
    Arc<dyn Fn(App, Request) -> BoxFuture<'static, Result<Response, ApiError>> + Send + Sync>;

/// The parsed request for the route `R`.
pub(super) struct Input<R: Route<Body: RequestBody>> {
    pub(super) path: R::Path,
    pub(super) query: R::Query,
    pub(super) body: <R::Body as RequestBody>::Value,
    pub(super) method: Method,
    pub(super) headers: HeaderMap,
}

/// A payload that a request can carry.
pub(super) trait RequestBody {
    /// The form in which the handler gets it.
    type Value: Send;

    fn read(request: Request) -> impl Future<Output = Result<Self::Value, ApiError>> + Send;
}

impl RequestBody for routes::Empty {
    type Value = ();

    async fn read(_: Request) -> Result<(), ApiError> {
        Ok(())
    }
}

impl<T: DeserializeOwned + Send> RequestBody for routes::Json<T> {
    type Value = T;

    async fn read(request: Request) -> Result<T, ApiError> {
        Ok(Json::from_request(request, &()).await?.0)
    }
}

impl RequestBody for routes::ByteStream {
    type Value = Body;

    async fn read(request: Request) -> Result<Body, ApiError> {
        Ok(request.into_body())
    }
}

impl RequestBody for routes::ByteBuffer {
    type Value = Bytes;

    async fn read(request: Request) -> Result<Bytes, ApiError> {
        let bytes = Bytes::from_request(request, &()).await;
        bytes.map_err(|error| ApiError::new(error.status(), "invalid", error.body_text()))
    }
}

/// A handler's result that fits the payload `P`.
pub(super) trait Output<P>: IntoResponse {}

impl<T: Serialize> Output<routes::Json<T>> for Json<T> {}
impl<P: routes::Raw> Output<P> for Response {}
impl<P, T: Output<P>> Output<P> for Result<T, ApiError> {}

/// Returns the name of a function's route, and a handler that parses requests for the function.
pub(super) fn bind<R, F>(function: fn(App, Input<R>) -> F) -> (&'static str, Handler)
where
    R: Route<Body: RequestBody>,
    F: Future<Output: Output<R::Response>> + Send + 'static,
{
    let handler: Handler = Arc::new(move |app, request| {
        Box::pin(async move {
            let (path, query, method, headers, body) = parse::<R::Path, R::Query, R::Body>(request).await?;
            Ok(function(app, Input { path, query, body, method, headers }).await.into_response())
        })
    });
    (R::DESCRIPTION.name, handler)
}

/// Parses a request. Routes with equal types share this code.
async fn parse<P, Q, B>(request: Request) -> Result<(P, Q, Method, HeaderMap, B::Value), ApiError>
where
    P: DeserializeOwned + Send,
    Q: DeserializeOwned,
    B: RequestBody,
{
    let (mut head, body) = request.into_parts();
    let Path(path) = Path::from_request_parts(&mut head, &()).await?;
    let Query(query) = Query::try_from_uri(&head.uri)?;
    let method = head.method.clone();
    let headers = head.headers.clone();
    Ok((path, query, method, headers, B::read(Request::from_parts(head, body)).await?))
}
