//! Keeps a client behind a load balancer with one node, which has its uploads, its imports and its latest changes.
//!
//! The client repeats the header [`NODE_HEADER`] of its first response. Any other node passes its requests on, except
//! the reads of content, which all nodes serve equally well.

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::Response;
use velo_api::NODE_HEADER;
use velo_api::routes::{self, Description, Route as _};
use velo_object::{NodeId, ObjectId};

use super::{ApiError, App};

/// Identifies this process. The numbers of imports and jobs begin again after a restart.
pub(super) fn own_header(app: &App) -> HeaderValue {
    format!("{}.{}", app.services.node.to_hex(), app.services.cluster.started_ms).try_into().expect("ASCII")
}

fn other_process<'a>(app: &App, headers: &'a HeaderMap) -> Option<&'a HeaderValue> {
    headers.get(NODE_HEADER).filter(|header| app.caller.token().is_some() && **header != own_header(app))
}

/// Returns whether a request belongs to another process.
pub(super) fn is_foreign(app: &App, route: &Description, request: &Request) -> bool {
    let reads = [routes::ReadBlob::DESCRIPTION.name, routes::ReadOutboard::DESCRIPTION.name];
    other_process(app, request.headers()).is_some() && !reads.contains(&route.name)
}

/// Returns the response of the node that a request names.
pub(super) async fn forward(app: &App, request: Request) -> Result<Response, ApiError> {
    let cluster = &app.services.cluster;
    let gone = || {
        let reason = format!(
            "the node of the header `{NODE_HEADER}` has stopped or restarted: begin again without it"
        );
        ApiError::new(StatusCode::MISDIRECTED_REQUEST, "unreachable", reason)
    };
    let node = request
        .headers()
        .get(NODE_HEADER)
        .and_then(|header| NodeId::from_hex(header.to_str().ok()?.split('.').next()?).ok());
    let is_running = |node: &NodeId| cluster.roster().get(node).is_some_and(|entry| cluster.is_active(entry));
    let node = node.filter(|node| *node != cluster.node && is_running(node)).ok_or_else(gone)?;
    app.tunnel.forward(node, &app.caller, request).await?.ok_or_else(gone)
}

/// Returns whether the client's node lets it read a blob, which it may have imported or uploaded there.
pub(super) async fn may_read_there(app: &App, headers: &HeaderMap, id: ObjectId) -> Result<bool, ApiError> {
    let Some(process) = other_process(app, headers) else { return Ok(false) };
    let request = Request::head(format!("/v1/blobs/{id}")).header(NODE_HEADER, process).body(Body::empty());
    match forward(app, request.map_err(ApiError::invalid)?).await?.status() {
        StatusCode::OK => Ok(true),
        StatusCode::FORBIDDEN => Ok(false),
        status => Err(ApiError::new(
            status,
            "unreachable",
            format!("the node that has {id} responds with {status}"),
        )),
    }
}
