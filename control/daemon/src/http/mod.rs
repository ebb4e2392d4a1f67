//! The HTTP interface of a node: the API, content with ranges, health and metrics.
//!
//! It listens on loopback by default. All routes except health checks and the page's static files need the
//! bearer token from `run/token`, which only the node's user and group can read. Cross-origin browser
//! requests are rejected (`velo_serving::guard`).
//!
//! `docs/development.md` explains how to add a route.

mod api;
mod catalog;
mod cluster;
mod conflicts;
mod content;
mod imports;
mod page;
mod purges;
mod replication;
mod repositories;
mod retention;
mod rollouts;
mod transfers;
mod warm;

use std::sync::Arc;

use axum::Router;
use axum::extract::{DefaultBodyLimit, FromRef, Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodRouter, delete, get, post, put};
use tokio::sync::Semaphore;
use velo_serving::{ApiError, ContentReader, HostNames, error, guard};

use crate::services::Services;

/// Maximum size of a request body.
const MAX_BODY_BYTES: usize = 1 << 20;
/// Maximum size of the ref updates in one repository transaction.
const MAX_CHANGES_BYTES: usize = 128 << 20;
/// Maximum number of open event streams.
const MAX_STREAMS: usize = 64;
/// Maximum number of concurrent API requests.
const MAX_REQUESTS: usize = 1024;
/// Maximum number of concurrent requests on the metrics port.
const MAX_METRICS_REQUESTS: usize = 16;

/// The state that all handlers share.
#[derive(Clone)]
pub(crate) struct App {
    pub(crate) services: Arc<Services>,
    token: Arc<str>,
    streams: Arc<Semaphore>,
    content: Arc<ContentReader>,
    requests: Arc<Semaphore>,
    names: HostNames,
    pub(crate) addresses: Arc<Addresses>,
}

impl FromRef<App> for Arc<Services> {
    fn from_ref(app: &App) -> Self {
        app.services.clone()
    }
}

/// The listen addresses of the daemon.
#[derive(Debug)]
pub(crate) struct Addresses {
    pub(crate) http: std::net::SocketAddr,
    pub(crate) gossip: std::net::SocketAddr,
}

fn new_app(services: Arc<Services>, token: &str, addresses: Addresses, names: HostNames) -> App {
    App {
        content: Arc::new(ContentReader::new(services.velod.clone(), Arc::clone(&services.transfers))),
        services,
        token: token.into(),
        streams: Arc::new(Semaphore::new(MAX_STREAMS)),

        requests: Arc::new(Semaphore::new(MAX_REQUESTS)),
        names,
        addresses: Arc::new(addresses),
    }
}

/// Returns the routes of the API.
pub(crate) fn router(services: Arc<Services>, token: &str, addresses: Addresses, names: HostNames) -> Router {
    let app = new_app(services, token, addresses, names);
    Router::new()
        .route("/v1/status", get(api::status))
        .route("/v1/peers", get(api::peers))
        .route("/v1/conflicts", get(conflicts::list))
        .route("/v1/conflicts/{*name}", delete(conflicts::dismiss))
        .route("/v1/voters", get(conflicts::voters))
        .route("/v1/voters/reset", post(conflicts::reset_voters))
        .route("/v1/refs", get(api::refs))
        .route("/v1/refs/{*name}", get(api::get_ref).put(api::put_ref).delete(api::delete_ref))
        .route("/v1/resolve", get(api::resolve).post(api::resolve_part))
        .route("/v1/history/{*name}", get(retention::history))
        .route("/v1/retention", get(retention::rules))
        .route("/v1/retention/{*names}", put(retention::set_rule).delete(retention::remove_rule))
        .route("/v1/prune", post(retention::prune))
        .route("/v1/prune/{*name}", post(retention::prune_versions))
        .route("/v1/remove/{id}", post(retention::remove))
        .route("/v1/du", get(retention::usage))
        .route("/v1/du/cluster", get(retention::cluster_usage))
        .route("/v1/copies", get(retention::last_copies).post(retention::move_uploads))
        .route("/v1/copies/{id}", get(retention::availability).post(retention::move_away))
        .route("/v1/catalog", get(catalog::search))
        .route("/v1/catalog/{*name}", get(catalog::versions))
        .route("/v1/purges", get(purges::list).post(purges::start))
        .route("/v1/purges/{number}", get(purges::status))
        .route("/v1/where", get(transfers::holders))
        .route("/v1/tiers", get(transfers::tiers))
        .route("/v1/pull", post(transfers::pull))
        .route("/v1/fetch", post(transfers::fetch))
        .route("/v1/plan", post(transfers::plan))
        .route("/v1/lookup", post(transfers::look_up))
        .route("/v1/sources", post(transfers::sources))
        .route("/v1/jobs", get(transfers::jobs))
        .route("/v1/jobs/{job}", get(transfers::job).delete(transfers::cancel))
        .route("/v1/jobs/{job}/events", get(transfers::events))
        .route("/v1/rollouts", get(rollouts::list))
        .route(
            "/v1/rollouts/{*name}",
            get(rollouts::status).put(rollouts::set).delete(rollouts::remove).post(rollouts::report),
        )
        .route("/v1/replication", get(replication::status))
        .route("/v1/replication/{id}", put(replication::set).delete(replication::remove))
        .route("/v1/repositories", get(repositories::list))
        .route("/v1/repositories/{*name}", repository_routes())
        .route("/v1/forges", get(repositories::list_followed))
        .route("/v1/forges/{*name}", put(repositories::follow).delete(repositories::unfollow))
        .route("/v1/imports", post(imports::start))
        .route("/v1/imports/{import}", get(imports::status).delete(imports::cancel))
        .route("/v1/imports/{import}/snapshot", get(imports::snapshot))
        .route("/v1/imports/{import}/files", get(imports::files).post(imports::part))
        .route("/v1/imports/{import}/files/{file}", get(imports::content))
        .route("/v1/imports/{import}/placement", post(imports::place))
        .route("/v1/warm", post(warm::begin))
        .route("/v1/warm/{warm}", get(warm::status).delete(warm::stop))
        .route("/v1/origin/put", post(transfers::origin_put))
        .route("/v1/cluster/token", post(cluster::create_token))
        .route("/v1/cluster/revoke", post(cluster::revoke))
        .route("/v1/cluster/authority", post(cluster::add_holder).delete(cluster::release_authority))
        .route("/v1/blobs/{id}", get(content::blob))
        .route("/v1/trees", post(content::create_tree))
        .route("/v1/trees/{id}", get(content::tree))
        .route("/v1/trees/{id}/{*path}", get(content::tree_path))
        .route("/v1/drain", post(api::drain))
        .route("/v1/clocks", get(api::clocks))
        .route("/v1/network", get(cluster::network))
        .route("/v1/usage/{node}", get(api::usage))
        .route("/v1/trial", post(api::speed_test))
        .route("/v1/live", get(page::live))
        .route("/v1/overview", get(page::overview))
        .route("/cluster.js", get(page::cluster_script))
        .route("/names.js", get(page::names_script))
        .route("/", get(page::html))
        .route("/page.css", get(page::css))
        .route("/page.js", get(page::script))
        .route("/metrics", get(api::metrics))
        .route("/healthz", get(api::health))
        .route("/readyz", get(api::ready))
        .fallback(api::not_found)
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .layer(axum::middleware::from_fn_with_state(app.clone(), authenticate))
        .with_state(app)
}

/// Middleware that requires the bearer token, except for health checks and the files of the live page.
async fn authenticate(State(app): State<App>, request: Request, next: Next) -> Response {
    app.services.metrics.http_requests.inc();
    let path = request.uri().path();
    let is_public = ["/healthz", "/readyz"].contains(&path) || page::PATHS.contains(&path);
    let rejection =
        guard::check_api_request(request.headers(), request.uri().host(), is_public, &app.token, &app.names);
    if let Some(error) = rejection {
        app.services.metrics.http_refused.inc();
        return error.into_response();
    }
    guard::limit_concurrency(State(app.requests), request, next).await
}

fn repository_routes() -> MethodRouter<App> {
    let routes = get(repositories::status).put(repositories::add).delete(repositories::remove);
    // A push may change very many refs.
    routes.merge(post(repositories::run_action).layer(DefaultBodyLimit::max(MAX_CHANGES_BYTES)))
}

/// Returns the routes for `http.metrics`, which need no token.
pub(crate) fn metrics_router(services: Arc<Services>, names: HostNames) -> Router {
    let permits = Arc::new(Semaphore::new(MAX_METRICS_REQUESTS));
    let metrics = Arc::clone(&services);
    let router = Router::new()
        .route("/metrics", get(api::open_metrics))
        .route("/healthz", get(api::health))
        .route("/readyz", get(api::ready))
        .fallback(api::not_found)
        .layer(axum::middleware::from_fn_with_state(permits, guard::limit_concurrency))
        .with_state(services);
    guard::open_port(router, &metrics.metrics, names)
}

/// Logs a warning if other machines can reach the unencrypted API.
pub(crate) fn warn_of_exposure(listen: std::net::SocketAddr) {
    if let Some(warning) = exposure_warning(listen) {
        tracing::warn!(%listen, "{warning}");
    }
}

/// Returns a warning if other machines can reach an API at this address.
fn exposure_warning(listen: std::net::SocketAddr) -> Option<&'static str> {
    (!listen.ip().to_canonical().is_loopback()).then_some(
        "the API can be reached from other machines (`http.listen`), and its token is sent unencrypted: anyone who intercepts it gets full access; use 127.0.0.1 with SSH port forwarding, or set `http.certificate` for TLS",
    )
}

#[cfg(test)]
mod tests;
