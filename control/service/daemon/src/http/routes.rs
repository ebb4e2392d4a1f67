//! The routes of the API, each with the right that it needs and its file in the audit log.

use axum::extract::{DefaultBodyLimit, Request, State};
use axum::handler::Handler;
use axum::http::Method;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter, on};
use axum::{Json, Router};
use velo_api::{MAX_PUT_PACK_BYTES, RouteView};
use velo_core::audit::Kind;
use velo_http_server::{ApiError, Caller};
use velo_peers::access::Right::{self, Administer, Observe, Read, Write};

use self::Need::{All, On, Public};
use super::{App, AppState, api, catalog, cluster, conflicts, content, imports, page, purges, puts};
use super::{replication, repositories, retention, rollouts, tokens, transfers, warm};

const GET: Method = Method::GET;
const PUT: Method = Method::PUT;
const POST: Method = Method::POST;
const DELETE: Method = Method::DELETE;
/// Maximum size of the ref updates in one repository transaction. A push may change very many refs.
const MAX_CHANGES_BYTES: usize = 128 << 20;

/// The right that an access token needs for a route.
#[derive(Clone, Copy)]
enum Need {
    Public,
    /// The right on the name, id or URL of the request. A listing leaves out the others.
    On(Right),
    /// The right on all names.
    All(Right),
}

type Route = (RouteView, MethodRouter<AppState>);

fn table() -> Vec<Route> {
    let [pack_limit, changes_limit] = [MAX_PUT_PACK_BYTES, MAX_CHANGES_BYTES].map(DefaultBodyLimit::max);
    vec![
        read(GET, "/v1/status", On(Observe), api::status),
        read(GET, "/v1/peers", On(Observe), api::peers),
        read(GET, "/v1/live", On(Observe), page::live),
        read(GET, "/v1/overview", On(Observe), page::overview),
        read(GET, "/v1/voters", On(Observe), conflicts::voters),
        read(GET, "/v1/routes", On(Observe), list),
        read(GET, "/metrics", All(Observe), api::metrics),
        read(GET, "/v1/clocks", All(Observe), api::clocks),
        read(GET, "/v1/network", All(Observe), cluster::network),
        read(GET, "/v1/usage/{node}", All(Observe), api::usage),
        read(GET, "/v1/du", All(Observe), retention::usage),
        read(GET, "/v1/du/cluster", All(Observe), retention::cluster_usage),
        read(GET, "/v1/copies", All(Observe), retention::last_copies),
        read(GET, "/v1/purges", All(Observe), purges::list),
        read(GET, "/v1/purges/{number}", All(Observe), purges::status),
        // Names.
        read(GET, "/v1/refs", On(Observe), api::refs),
        read(GET, "/v1/refs/{*name}", On(Observe), api::get_ref),
        change(PUT, "/v1/refs/{*name}", On(Write), api::put_ref),
        change(DELETE, "/v1/refs/{*name}", On(Write), api::delete_ref),
        read(GET, "/v1/resolve", On(Observe), api::resolve),
        read(POST, "/v1/resolve", On(Read), api::resolve_part),
        read(GET, "/v1/history/{*name}", On(Observe), retention::history),
        read(GET, "/v1/catalog", On(Observe), catalog::search),
        read(GET, "/v1/catalog/{*name}", On(Observe), catalog::versions),
        read(GET, "/v1/conflicts", On(Observe), conflicts::list),
        change(DELETE, "/v1/conflicts/{*name}", On(Write), conflicts::dismiss),
        // Policies.
        read(GET, "/v1/retention", On(Observe), retention::rules),
        change(PUT, "/v1/retention/{*names}", On(Write), retention::set_rule),
        change(DELETE, "/v1/retention/{*names}", On(Write), retention::remove_rule),
        change(POST, "/v1/prune/{*name}", On(Write), retention::prune_versions),
        read(GET, "/v1/rollouts", On(Observe), rollouts::list),
        read(GET, "/v1/rollouts/{*name}", On(Observe), rollouts::status),
        change(PUT, "/v1/rollouts/{*name}", On(Write), rollouts::set),
        change(DELETE, "/v1/rollouts/{*name}", On(Write), rollouts::remove),
        read(POST, "/v1/rollouts/{*name}", On(Read), rollouts::report),
        read(GET, "/v1/replication", On(Observe), replication::status),
        change(PUT, "/v1/replication/{id}", On(Write), replication::set),
        change(DELETE, "/v1/replication/{id}", On(Write), replication::remove),
        // Content.
        read(GET, "/v1/where", On(Observe), transfers::holders),
        read(GET, "/v1/tiers", On(Observe), transfers::tiers),
        read(GET, "/v1/copies/{id}", On(Observe), retention::availability),
        read(GET, "/v1/blobs/{id}", On(Read), content::blob),
        read(GET, "/v1/trees/{id}", On(Read), content::tree),
        read(GET, "/v1/trees/{id}/{*path}", On(Read), content::tree_path),
        upload(POST, "/v1/trees", On(Write), content::create_tree),
        upload(POST, "/v1/puts/{id}", On(Write), puts::advance),
        upload(PUT, "/v1/puts/{id}", On(Write), puts::receive_pack.layer(pack_limit)),
        upload(PUT, "/v1/puts/{id}/{blob}", On(Write), puts::receive),
        // Transfers.
        read(POST, "/v1/pull", On(Read), transfers::pull),
        read(GET, "/v1/jobs", On(Observe), transfers::jobs),
        read(GET, "/v1/jobs/{job}", On(Observe), transfers::job),
        read(GET, "/v1/jobs/{job}/events", On(Observe), transfers::events),
        read(DELETE, "/v1/jobs/{job}", On(Read), transfers::cancel),
        read(POST, "/v1/imports", On(Read), imports::start),
        read(GET, "/v1/imports/{import}", On(Read), imports::status),
        read(DELETE, "/v1/imports/{import}", On(Read), imports::cancel),
        read(GET, "/v1/imports/{import}/snapshot", On(Read), imports::snapshot),
        read(GET, "/v1/imports/{import}/files", On(Read), imports::files),
        read(POST, "/v1/imports/{import}/files", On(Read), imports::part),
        read(GET, "/v1/imports/{import}/files/{file}", On(Read), imports::content),
        read(POST, "/v1/warm", On(Read), warm::begin),
        read(GET, "/v1/warm/{warm}", On(Read), warm::status),
        read(DELETE, "/v1/warm/{warm}", On(Read), warm::stop),
        // These refer to the jobs and files of local processes.
        read(POST, "/v1/fetch", All(Administer), transfers::fetch),
        read(POST, "/v1/plan", All(Administer), transfers::plan),
        read(POST, "/v1/lookup", All(Administer), transfers::look_up),
        read(POST, "/v1/sources", All(Administer), transfers::sources),
        read(POST, "/v1/imports/{import}/placement", All(Administer), imports::place),
        // Git.
        read(GET, "/v1/repositories", On(Observe), repositories::list),
        read(GET, "/v1/repositories/{*name}", On(Observe), repositories::status),
        change(PUT, "/v1/repositories/{*name}", All(Administer), repositories::add),
        change(DELETE, "/v1/repositories/{*name}", All(Administer), repositories::remove),
        read(
            POST,
            "/v1/repositories/{*name}",
            All(Administer),
            repositories::run_action.layer(changes_limit),
        ),
        read(GET, "/v1/forges", All(Administer), repositories::list_followed),
        change(PUT, "/v1/forges/{*name}", All(Administer), repositories::follow),
        change(DELETE, "/v1/forges/{*name}", All(Administer), repositories::unfollow),
        // Tokens.
        read(GET, "/v1/token", On(Observe), tokens::own),
        read(GET, "/v1/tokens", On(Administer), tokens::list),
        change(POST, "/v1/tokens", On(Administer), tokens::create),
        change(DELETE, "/v1/tokens/{*token}", On(Administer), tokens::revoke),
        // The node and the cluster.
        change(POST, "/v1/prune", All(Administer), retention::prune),
        change(POST, "/v1/remove/{id}", All(Administer), retention::remove),
        change(POST, "/v1/copies", All(Administer), retention::move_uploads),
        change(POST, "/v1/copies/{id}", All(Administer), retention::move_away),
        change(POST, "/v1/purges", All(Administer), purges::start),
        upload(POST, "/v1/origin/put", All(Administer), transfers::origin_put),
        read(POST, "/v1/trial", All(Administer), api::speed_test),
        change(POST, "/v1/drain", All(Administer), api::drain),
        change(POST, "/v1/voters/reset", All(Administer), conflicts::reset_voters),
        change(POST, "/v1/cluster/token", All(Administer), cluster::create_token),
        change(POST, "/v1/cluster/revoke", All(Administer), cluster::revoke),
        change(POST, "/v1/cluster/authority", All(Administer), cluster::add_holder),
        change(DELETE, "/v1/cluster/authority", All(Administer), cluster::release_authority),
        // Health checks, and the files of the live page.
        read(GET, "/healthz", Public, api::health),
        read(GET, "/readyz", Public, api::ready),
        read(GET, "/", Public, page::html),
        read(GET, "/page.css", Public, page::css),
        read(GET, "/page.js", Public, page::script),
        read(GET, "/cluster.js", Public, page::cluster_script),
        read(GET, "/names.js", Public, page::names_script),
    ]
}

fn read<T: 'static>(method: Method, path: &str, need: Need, handler: impl Handler<T, AppState>) -> Route {
    route(&method, path, (need, Kind::Read), on(filter(&method), handler))
}

fn change<T: 'static>(method: Method, path: &str, need: Need, handler: impl Handler<T, AppState>) -> Route {
    route(&method, path, (need, Kind::Change), on(filter(&method), handler))
}

fn upload<T: 'static>(method: Method, path: &str, need: Need, handler: impl Handler<T, AppState>) -> Route {
    route(&method, path, (need, Kind::Upload), on(filter(&method), handler))
}

fn filter(method: &Method) -> MethodFilter {
    method.clone().try_into().expect("a standard method")
}

fn route(method: &Method, path: &str, (need, kind): (Need, Kind), handler: MethodRouter<AppState>) -> Route {
    let right = match need {
        Public => None,
        On(right) | All(right) => Some(right),
    };
    let view = RouteView {
        method: method.to_string(),
        path: path.to_owned(),
        right,
        on_all: matches!(need, All(_)),
    };
    (view, handler.route_layer(from_fn_with_state((need, kind), check)))
}

/// Refuses a token that has the right nowhere, and passes the right on to the handler.
async fn check(
    State((need, kind)): State<(Need, Kind)>,
    caller: Caller,
    mut request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    match need {
        All(right) if !caller.may_all(right) => {
            return Err(caller.refuse(format_args!("{right} all names (`*`), which this needs")));
        }
        On(right) if caller.token().is_some_and(|token| token.scopes(right).next().is_none()) => {
            return Err(caller.refuse(right));
        }
        On(right) | All(right) => _ = request.extensions_mut().insert(right),
        Public => {}
    }
    caller.log_as(kind);
    Ok(next.run(request).await)
}

/// Returns the router, and the description of its routes.
pub(super) fn all() -> (Router<AppState>, Vec<RouteView>) {
    let (mut router, mut views) = (Router::new(), Vec::new());
    for (view, handler) in table() {
        router = router.route(&view.path, handler);
        views.push(view);
    }
    (router, views)
}

async fn list(app: App) -> Json<Vec<RouteView>> {
    Json(app.routes.clone())
}
