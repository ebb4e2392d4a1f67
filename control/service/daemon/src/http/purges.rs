//! Handlers for `/v1/purges`: the erasure of content from all nodes.

use axum::Json;
use velo_api::{PurgeReply, PurgeRequest, PurgeView, routes};
use velo_core::audit::Kind;
use velo_core::retention::{PurgeError, PurgePlan, PurgeSubject};
use velo_object::{Failure, FailureCode};
use velo_peers::refs::{RefName, is_internal};

use super::api::{refusal, resolve_reference};
use super::backup::failed;
use super::handler::{Input, JsonResult};
use super::{ApiError, App};

async fn plan(app: &App, request: &PurgeRequest) -> Result<PurgePlan, ApiError> {
    let PurgeRequest { what, dry_run, .. } = request;
    let purges = &app.services.retention.purges;
    if what.contains("://") || what.ends_with(['*', '/']) {
        return Err(ApiError::invalid(format!(
            "a purge takes one name or id: `velo du '{what}'` lists the ids of a URL or a prefix"
        )));
    }
    let name = what.parse::<RefName>().ok();
    if name.is_some() && is_internal(what) {
        return Err(ApiError::invalid(format!("`{what}` is one of Velo's own names, and cannot be purged")));
    }
    if !dry_run {
        purges.require_quorum().await.map_err(refusal)?;
    }
    if let Some(name) = name {
        // Objects that cannot be published are erased too.
        let _ = app.services.uploads.publish(&name).await;
        match purges.plan(what, PurgeSubject::Name(name), *dry_run).await {
            // It may be the start of an id.
            Err(Failure { code: FailureCode::NotFound, .. }) => {}
            result => return result.map_err(refusal),
        }
    }
    let subject = match numbered_version(app, what).await? {
        Some(subject) => subject,
        None => PurgeSubject::Content(
            resolve_reference(app, what).await?.id.parse().map_err(ApiError::invalid)?,
            None,
        ),
    };
    purges.plan(what, subject, *dry_run).await.map_err(refusal)
}

/// Resolves `NAME@VERSION` even if it was purged, so that an unconfirmed purge can be repeated.
async fn numbered_version(app: &App, what: &str) -> Result<Option<PurgeSubject>, ApiError> {
    let parse = |(name, version): (&str, &str)| name.parse::<RefName>().ok().zip(version.parse().ok());
    let Some((name, version)) = what.rsplit_once('@').and_then(parse) else { return Ok(None) };
    let values = app.services.retention.history.versions(&name, Some(version)).await?;
    let id = values.iter().find(|value| value.version == version).and_then(|value| value.id);
    Ok(id.map(|id| PurgeSubject::Content(id, Some(name))))
}

async fn run(app: &App, request: PurgeRequest) -> Result<PurgeReply, ApiError> {
    let purges = &app.services.retention.purges;
    let mut plan = plan(app, &request).await?;
    if request.wait_for_absent {
        plan.wait_for_absent();
    }
    let is_name = request.what.parse().is_ok_and(|name| app.services.names.resolve_name(&name).is_some());
    let name = request.what.parse::<RefName>().ok();
    let ids = plan.ids.clone();
    let erase = |dry_run| app.services.backups.erase(name.as_ref(), &ids, dry_run);
    // A purge that cannot reach the origin must fail before it erases anything.
    let origin = if request.origin { Some(erase(true).await.map_err(failed)?) } else { None };
    if request.origin && !request.dry_run {
        app.services.backups.detach(&ids).await.map_err(failed)?;
    }
    let mut reply = PurgeReply {
        origin,
        ids: plan.ids.iter().map(ToString::to_string).collect(),
        removed_name: is_name.then_some(request.what),
        spared_for: plan.spared_for.iter().map(ToString::to_string).collect(),
        equal_versions: plan.equal_versions.iter().cloned().collect(),
        in_origin: plan.in_origin,
        purge: match request.dry_run {
            true => purges.preview(&plan).await,
            false => view(app, purges.start(plan).await.map_err(start_error)?).await?,
        },
    };
    match &name {
        _ if request.dry_run => {}
        _ if request.origin => {
            let unfinished = |failure: Failure| {
                failed(Failure::new(
                    failure.code,
                    format!("the nodes are erasing the content, but {failure}; repeat the command"),
                ))
            };
            reply.origin = Some(erase(false).await.map_err(unfinished)?);
        }
        Some(name) => app.services.backups.handle_removal(name),
        None => {}
    }
    Ok(reply)
}

fn start_error(error: PurgeError) -> ApiError {
    match error {
        PurgeError::Failed(failure) => refusal(failure),
        PurgeError::Name(error) => error.into(),
        PurgeError::Table(error) => error.into(),
    }
}

async fn view(app: &App, number: u64) -> Result<PurgeView, ApiError> {
    let view = app.services.retention.purges.status(Some(number)).await.pop();
    view.ok_or_else(|| {
        ApiError::not_found(format!("there is no purge {number}: `velo purge --status` lists them"))
    })
}

pub(super) async fn start(
    app: App,
    Input { body: request, .. }: Input<routes::StartPurge>,
) -> JsonResult<PurgeReply> {
    app.caller.add_detail(&request.what);
    if request.dry_run {
        app.caller.log_as(Kind::Read);
    }
    velo_runtime::task::run_to_completion(async move { run(&app, request).await }).await.map(Json)
}

pub(super) async fn list(app: App, _: Input<routes::ListPurges>) -> Json<Vec<PurgeView>> {
    Json(app.services.retention.purges.status(None).await)
}

pub(super) async fn status(
    app: App,
    Input { path: number, .. }: Input<routes::GetPurge>,
) -> JsonResult<PurgeView> {
    view(&app, number).await.map(Json)
}
