//! Handlers for `/v1/purges`: the erasure of content from all nodes.

use axum::Json;
use velo_api::{PurgeReply, PurgeRequest, PurgeView, Right, routes};
use velo_core::audit::Kind;
use velo_core::retention::{PurgeError, PurgePlan, PurgeSubject, Team};
use velo_object::{Failure, FailureCode, ObjectId};
use velo_peers::access::Releasing;
use velo_peers::refs::{RefName, is_internal};

use super::backup::failed;
use super::handler::{Input, JsonResult};
use super::names::refusal;
use super::prefixes::{own_payers, team_tokens};
use super::references::{resolve_reference, with_kind_in_origin};
use super::{ApiError, App};

/// Returns the name in `NAME` or `NAME@VERSION`.
fn name_in(what: &str) -> Option<RefName> {
    what.split('@').next()?.parse().ok()
}

/// Checks the caller's right. Returns its team, unless it administers all names.
fn authorize(app: &App, request: &PurgeRequest) -> Result<Option<Team>, ApiError> {
    let Some(lead) = app.caller.token().filter(|_| !app.caller.may_all(Right::Administer)) else {
        return Ok(None);
    };
    let name = name_in(&request.what).filter(|_| !request.origin);
    let name = name.ok_or_else(|| {
        app.caller.refuse("purge anything but a name or NAME@VERSION, or purge in the origin")
    })?;
    app.require(name.as_str())?;
    app.services.access.require_current_members().map_err(refusal)?;
    Ok(Some(Team { lead: lead.clone(), tokens: team_tokens(app) }))
}

/// Removes what would tell a team whether others have the same files.
fn restrict(app: &App, mut view: PurgeView) -> PurgeView {
    view.restricted = !app.caller.may_all(Right::Observe);
    for node in view.nodes.iter_mut().filter(|_| view.restricted) {
        node.bytes = 0;
        node.kept_files = 0;
        node.kept_for.clear();
        node.user_files.clear();
        node.obstacle = None;
    }
    view
}

/// Returns the purges that the caller may see.
async fn visible(app: &App, only: Option<u64>) -> Vec<PurgeView> {
    let is_selected = |number, what: &str| {
        only.is_none_or(|only| only == number)
            && (app.caller.may_all(Right::Observe)
                || name_in(what).is_some_and(|name| app.shows(name.as_str())))
    };
    app.services
        .retention
        .purges
        .status(&is_selected)
        .await
        .into_iter()
        .map(|view| restrict(app, view))
        .collect()
}

async fn plan(app: &App, request: &PurgeRequest, team: Option<&Team>) -> Result<PurgePlan, ApiError> {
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
        // The purge removes all entries of the name from the backup, so no later one finds a version that it misses.
        let saved = match request.origin {
            true => app.services.backups.list_content(&name).await.map_err(failed)?,
            false => Vec::new(),
        };
        match purges.plan(what, PurgeSubject::Name(name, saved), team, *dry_run).await {
            // It may be the start of an id.
            Err(Failure { code: FailureCode::NotFound, .. }) if team.is_none() => {}
            result => return result.map_err(refusal),
        }
    }
    let subject = match numbered_version(app, what).await? {
        Some(subject) => subject,
        None if team.is_some() => {
            return Err(ApiError::not_found(format!(
                "there is no version `{what}`: `velo ref log` lists them"
            )));
        }
        None => PurgeSubject::Content(content(app, what).await?, None),
    };
    purges.plan(what, subject, team, *dry_run).await.map_err(refusal)
}

/// Resolves an id. Its kind must be certain, because the purge of a table as a blob would leave the files.
async fn content(app: &App, what: &str) -> Result<ObjectId, ApiError> {
    let id = resolve_reference(app, what).await?.id.parse().map_err(ApiError::invalid)?;
    let Ok(typed) = what.parse() else { return Ok(id) };
    with_kind_in_origin(app, &typed, id).await.map_err(|cause| {
        failed(Failure::unavailable(format!(
            "no node has `{what}`, and the origin cannot tell whether it is a directory: write `tree:` or `blob:` before it \
             ({cause})"
        )))
    })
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
    let team = authorize(app, &request)?;
    name_in(&request.what).iter().try_for_each(|name| app.caller.require_mutable(name))?;
    let mut plan = plan(app, &request, team.as_ref()).await?;
    let versions = Vec::from_iter(&plan.ids | &plan.foreign);
    let own_names = Vec::from_iter(name_in(&request.what));
    if !request.dry_run {
        app.caller.add_detail(Vec::from_iter(plan.ids.iter().map(ToString::to_string)).join(", "));
    }
    let team = team.filter(|_| !request.dry_run);
    let pins = &app.services.access.payers;
    if let Some(team) = &team {
        // The order spares every pin without a name.
        let puts = Releasing {
            ids: versions.clone(),
            names: Vec::new(),
            tokens: team.tokens.clone(),
            payers: own_payers(app),
        };
        pins.release(puts).await.map_err(refusal)?;
    }
    let foreign = Vec::from_iter(plan.foreign.iter().copied());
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
        ids: versions.iter().map(ToString::to_string).collect(),
        removed_name: is_name.then_some(request.what),
        spared_for: plan.spared_for.iter().map(ToString::to_string).collect(),
        equal_versions: plan.equal_versions.iter().cloned().collect(),
        in_origin: plan.in_origin,
        unlisted: versions.iter().filter(|id| plan.unlisted.contains(id)).map(ToString::to_string).collect(),
        has_uploads: plan.has_uploads(),
        backup_unread: plan.is_backup_unread && !request.origin,
        purge: match request.dry_run {
            true => restrict(app, purges.preview(&plan).await),
            false => view(app, purges.start(plan).await.map_err(start_error)?).await?,
        },
    };
    if team.is_some() {
        pins.release(Releasing { ids: foreign, names: own_names, ..Releasing::default() })
            .await
            .map_err(refusal)?;
    }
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
    let view = visible(app, Some(number)).await.pop();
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
    Json(visible(&app, None).await)
}

pub(super) async fn status(
    app: App,
    Input { path: number, .. }: Input<routes::GetPurge>,
) -> JsonResult<PurgeView> {
    view(&app, number).await.map(Json)
}
