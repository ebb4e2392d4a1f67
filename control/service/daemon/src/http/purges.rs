//! Handlers for `/v1/purges`: the erasure of content from all nodes.

use std::collections::BTreeSet;

use axum::Json;
use axum::http::StatusCode;
use velo_api::{PurgeReply, PurgeRequest, PurgeView, routes};
use velo_core::audit::Kind;
use velo_core::names::WriteNames as _;
use velo_core::replication::PolicyError;
use velo_object::ObjectId;
use velo_peers::refs::{Change, RefName, is_internal};

use super::api::resolve_reference;
use super::handler::{Input, JsonResult};
use super::{ApiError, App};

/// The content that a purge concerns.
struct Subject {
    ids: BTreeSet<ObjectId>,
    /// The name that is purged with all its versions, and the number of the last one.
    versions: Option<(RefName, u64)>,
    /// The other names that keep some of these versions.
    spared_for: BTreeSet<RefName>,
}

fn conflict(message: String) -> ApiError {
    ApiError::new(StatusCode::CONFLICT, "conflict", message)
}

async fn find_subject(app: &App, what: &str) -> Result<Subject, ApiError> {
    let history = &app.services.retention.history;
    if what.contains("://") || what.ends_with(['*', '/']) {
        return Err(ApiError::invalid(format!(
            "a purge takes one name or id: `velo du '{what}'` lists the ids of a URL or a prefix"
        )));
    }
    if let Ok(name) = what.parse::<RefName>() {
        if is_internal(name.as_str()) {
            return Err(ApiError::invalid(format!(
                "`{name}` is one of Velo's own names, and cannot be purged"
            )));
        }
        // Objects that cannot be published are deleted with the name.
        let _ = app.services.uploads.publish(&name).await;
        let values = history.versions(&name, None).await?;
        let mut ids: BTreeSet<ObjectId> = values.iter().filter_map(|value| value.id).collect();
        let keepers = history.keepers(&ids, Some(&name));
        keepers.iter().for_each(|(_, id)| _ = ids.remove(id));
        if let Some((user, _)) = keepers.first().filter(|_| ids.is_empty()) {
            return Err(conflict(format!(
                "`{user}` keeps the same content as `{name}`: to erase it, run `velo ref rm {user}` first"
            )));
        }
        if let Some(last) = values.first() {
            let spared_for = keepers.into_iter().map(|(user, _)| user).collect();
            return Ok(Subject { ids, versions: Some((name, last.version)), spared_for });
        }
    }
    let id = resolve_reference(app, what).await?.id.parse().map_err(ApiError::invalid)?;
    if let Some(user) = app
        .services
        .names
        .refs()
        .iter_live()
        .find(|state| state.current.id() == Some(id))
        .map(|state| state.name())
    {
        return Err(conflict(format!(
            "`{what}` is the current content of `{user}`: first give that name other content with `velo ref rollback` or `velo put`, or remove it with `velo ref rm`"
        )));
    }
    Ok(Subject { ids: [id].into(), versions: None, spared_for: BTreeSet::new() })
}

async fn run(app: &App, request: PurgeRequest) -> Result<PurgeReply, ApiError> {
    let (services, Subject { ids, versions, spared_for }) =
        (&app.services, find_subject(app, &request.what).await?);
    let name = versions.as_ref().map(|(name, _)| name.clone());
    let equal_versions = services.retention.history.versions_among(&ids, name.as_ref()).into_iter();
    let equal_versions = equal_versions
        .filter(|(name, _)| !is_internal(name.as_str()))
        .map(|(name, value)| format!("{name}@{}", value.version));
    let equal_versions = equal_versions.filter(|version| *version != request.what).collect();
    let name = name.filter(|name| services.names.resolve_name(name).is_some());
    let (ids, purges) = (Vec::from_iter(ids), &services.retention.purges);
    let mut plan = purges.plan(&request.what, &ids, versions).await.map_err(ApiError::invalid)?;
    let in_origin = plan.in_origin;
    let mut purge = purges.preview(&mut plan).await;
    if !request.dry_run {
        // The order comes last. If a step fails, the same command can be repeated.
        if let Some(name) = name.clone() {
            services.uploads.change_name(Change { name, id: None, expect: None }).await?;
        }
        for id in &ids {
            match services.replication.set_policy(*id, None).await {
                Err(PolicyError::Absent(_)) => {}
                result => result?,
            }
        }
        for name in std::mem::take(&mut plan.delta_names) {
            // A name that stays only costs its readers a failed attempt.
            let _ = services.names.change_ref(Change { name, id: None, expect: None }).await;
        }
        purge = view(app, purges.start(plan).await?).await?;
    }
    Ok(PurgeReply {
        ids: ids.iter().map(ToString::to_string).collect(),
        removed_name: name.map(Into::into),
        spared_for: spared_for.into_iter().map(Into::into).collect(),
        equal_versions,
        in_origin,
        purge,
    })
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
