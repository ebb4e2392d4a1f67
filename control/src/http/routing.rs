//! `get`, `post`, `put` and `delete` as in `axum::routing`, but with one type for all handlers.
//!
//! axum compiles some 25 functions for each type of handler that it is given.

use std::sync::Arc;

use axum::extract::Request;
use axum::handler::Handler;
use axum::response::Response;
use axum::routing::MethodRouter;
use futures_util::future::BoxFuture;

use super::App;

/// Any handler.
#[derive(Clone)]
struct Boxed(Arc<dyn Fn(Request, App) -> BoxFuture<'static, Response> + Send + Sync>);

impl Boxed {
    fn new<T>(handler: impl Handler<T, App>) -> Self {
        Self(Arc::new(move |request, app| Box::pin(handler.clone().call(request, app))))
    }
}

impl Handler<Self, App> for Boxed {
    type Future = BoxFuture<'static, Response>;

    fn call(self, request: Request, app: App) -> Self::Future {
        (self.0)(request, app)
    }
}

pub(super) fn get<T>(handler: impl Handler<T, App>) -> MethodRouter<App> {
    axum::routing::get(Boxed::new(handler))
}

pub(super) fn post<T>(handler: impl Handler<T, App>) -> MethodRouter<App> {
    axum::routing::post(Boxed::new(handler))
}

pub(super) fn put<T>(handler: impl Handler<T, App>) -> MethodRouter<App> {
    axum::routing::put(Boxed::new(handler))
}

pub(super) fn delete<T>(handler: impl Handler<T, App>) -> MethodRouter<App> {
    axum::routing::delete(Boxed::new(handler))
}
