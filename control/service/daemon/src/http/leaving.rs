//! Handlers for draining and leaving.

use std::sync::atomic::Ordering;

use axum::Json;
use axum::http::StatusCode;
use velo_api::{Drain, LeavingView, routes};
use velo_core::peers::CALL_TIMEOUT;
use velo_object::Failure;
use velo_runtime::task::run_to_completion;

use super::handler::{Input, JsonResult};
use super::{ApiError, App};
use crate::services::Services;

/// Returns the error for a write that a leaving node could not hand over. The cause may name the content of others.
pub(super) fn not_handed_over(error: Failure) -> ApiError {
    tracing::warn!(%error, "cannot hand a write over");
    let text = "this node is leaving, and no other node has taken the write: repeat it on another node";
    ApiError::new(StatusCode::BAD_GATEWAY, "unreachable", text)
}

async fn set_drained(services: &Services, drained: bool) {
    services.cluster.drained.store(drained, Ordering::Relaxed);
    // If velod is down, it is told when it reconnects.
    let _ = services.velod.set_drained(drained).await;
    // Other members place no replicas on a drained node.
    services.cluster.publish_own_record(false, true).await;
}

async fn stop_leaving(app: &App) -> Result<(), ApiError> {
    let leaving = app.services.leaving.clone();
    Ok(run_to_completion(async move { leaving.stop().await }).await?)
}

pub(super) async fn drain(
    app: App,
    Input { body: request, .. }: Input<routes::SetDrained>,
) -> JsonResult<Drain> {
    app.caller.add_detail(format_args!("drained: {}", request.drained));
    tracing::info!(drained = request.drained, "drain");
    if request.drained {
        app.services.uploads.publish_own(CALL_TIMEOUT).await;
    } else {
        stop_leaving(&app).await?;
    }
    set_drained(&app.services, request.drained).await;
    Ok(Json(request))
}

pub(super) async fn start(
    app: App,
    Input { body: options, .. }: Input<routes::StartLeaving>,
) -> JsonResult<LeavingView> {
    // Other nodes use a drained one only as a last resort.
    set_drained(&app.services, false).await;
    let leaving = app.services.leaving.clone();
    run_to_completion(async move { leaving.start(options).await }).await?;
    Ok(Json(app.services.leaving.view()))
}

pub(super) async fn progress(app: App, _: Input<routes::GetLeaving>) -> Json<LeavingView> {
    Json(app.services.leaving.view())
}

pub(super) async fn stop(app: App, _: Input<routes::StopLeaving>) -> JsonResult<LeavingView> {
    stop_leaving(&app).await?;
    Ok(Json(app.services.leaving.view()))
}

pub(super) async fn flush(app: App, _: Input<routes::FlushLeaving>) -> JsonResult<LeavingView> {
    app.services.leaving.after_write().await.map_err(not_handed_over)?;
    Ok(Json(app.services.leaving.view()))
}
