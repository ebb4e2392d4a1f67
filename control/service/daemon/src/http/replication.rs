//! Handlers for replication policies.

use axum::Json;
use velo_api::*;
use velo_core::replication::PolicyError;
use velo_object::ObjectId;
use velo_peers::replication::{CopyRequirement, Report};

use super::api::resolve_reference;
use super::handler::{Input, JsonResult};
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

async fn resolve_id(app: &App, text: &str) -> Result<ObjectId, ApiError> {
    resolve_reference(app, text).await?.id.parse().map_err(ApiError::invalid)
}

pub(super) async fn status(
    app: App,
    Input { query, .. }: Input<routes::ListReplication>,
) -> JsonResult<Vec<ReplicationView>> {
    if let Some(text) = query.id {
        let id = resolve_id(&app, &text).await?;
        return Ok(Json(vec![policy_view(&app, id).await?]));
    }
    let policies = app.services.replication.replication_status(None).await;
    let shows = app.entitlements.listing_filter(&app.caller);
    Ok(Json(policies.into_iter().filter(|(id, ..)| shows(*id)).map(view).collect()))
}

/// Refuses to weaken a policy that another team may depend on. Any reader can give the same content a name of its own.
fn check_change(app: &App, id: ObjectId, new: Option<&CopyRequirement>) -> Result<(), ApiError> {
    let old = app.services.replication.policies.lock().get(&id).cloned();
    let is_weaker = |old: CopyRequirement| {
        new.is_none_or(|new| {
            new.copies < old.copies
                || old.zones.iter().any(|(zone, copies)| new.zones.get(zone) < Some(copies))
        })
    };
    if app.caller.may_all(Right::Write) || !old.is_some_and(is_weaker) {
        return Ok(());
    }
    let versions = app.services.retention.history.versions_among(&[id].into(), None);
    match versions.iter().all(|(name, _)| app.caller.may(Right::Write, name.as_str())) {
        true => Ok(()),
        false => {
            Err(app.caller.refuse(format_args!("weaken the policy of {id}, which other names have too")))
        }
    }
}

pub(super) async fn set(
    app: App,
    Input { path: text, body: request, .. }: Input<routes::SetReplication>,
) -> JsonResult<ReplicationView> {
    let requirement = CopyRequirement::new(request.copies, request.zones).map_err(ApiError::invalid)?;
    let id = resolve_id(&app, &text).await?;
    check_change(&app, id, Some(&requirement))?;
    app.caller.add_detail(format_args!("{id}, {} copies", requirement.copies));
    app.services.replication.set_policy(id, Some(requirement)).await?;
    policy_view(&app, id).await.map(Json)
}

pub(super) async fn remove(
    app: App,
    Input { path: text, .. }: Input<routes::RemoveReplication>,
) -> JsonResult<ReplicationView> {
    let id = resolve_id(&app, &text).await?;
    let removed_policy = policy_view(&app, id).await?;
    check_change(&app, id, None)?;
    app.services.replication.set_policy(id, None).await?;
    Ok(Json(removed_policy))
}
