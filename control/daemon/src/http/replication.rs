//! Handlers for replication policies.

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use serde::Deserialize;
use velo_api::*;
use velo_core::replication::PolicyError;
use velo_object::ObjectId;
use velo_proto::replication::{CopyRequirement, Report};

use super::api::{Body, JsonResult, Query, resolve_reference};
use super::{ApiError, App};

fn view((id, requirement, report): (ObjectId, CopyRequirement, Option<Report>)) -> ReplicationView {
    let present = report.as_ref().map(|report| report.present);
    let report =
        report.unwrap_or(Report { present: 0, moving: 0, deficit: Vec::new(), left_bytes: 0, left_ms: None });
    ReplicationView {
        id: id.to_string(),
        desired: requirement.copies,
        zones: requirement.zones,
        present,
        moving: report.moving,
        deficit: report.deficit,
        left_bytes: report.left_bytes,
        left_ms: report.left_ms,
    }
}

async fn policy_view(app: &App, id: ObjectId) -> Result<ReplicationView, ApiError> {
    let policy_status = app.services.replication.replication_status(Some(id)).await.into_iter().next();
    policy_status.map(view).ok_or_else(|| PolicyError::Absent(id).into())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct StatusQuery {
    id: Option<String>,
}

async fn resolve_id(app: &App, text: &str) -> Result<ObjectId, ApiError> {
    resolve_reference(app, text).await?.id.parse().map_err(ApiError::invalid)
}

pub(super) async fn status(
    State(app): State<App>,
    Query(query): Query<StatusQuery>,
) -> JsonResult<Vec<ReplicationView>> {
    if let Some(text) = query.id {
        let id = resolve_id(&app, &text).await?;
        return Ok(Json(vec![policy_view(&app, id).await?]));
    }
    Ok(Json(app.services.replication.replication_status(None).await.into_iter().map(view).collect()))
}

pub(super) async fn set(
    State(app): State<App>,
    path: Result<Path<String>, PathRejection>,
    Body(request): Body<ReplicationPut>,
) -> JsonResult<ReplicationView> {
    let Path(text) = path?;
    let requirement = CopyRequirement::new(request.copies, request.zones).map_err(ApiError::invalid)?;
    let id = resolve_id(&app, &text).await?;
    app.services.replication.set_policy(id, Some(requirement)).await?;
    policy_view(&app, id).await.map(Json)
}

pub(super) async fn remove(
    State(app): State<App>,
    path: Result<Path<String>, PathRejection>,
) -> JsonResult<ReplicationView> {
    let Path(text) = path?;
    let id = resolve_id(&app, &text).await?;
    let removed_policy = policy_view(&app, id).await?;
    app.services.replication.set_policy(id, None).await?;
    Ok(Json(removed_policy))
}
