//! Handlers for `/v1/purges`: the erasure of content from all nodes.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use velo_api::{PurgeReply, PurgeRequest, PurgeView};
use velo_core::names::WriteNames as _;
use velo_core::replication::PolicyError;
use velo_object::ObjectId;
use velo_proto::refs::{Change, RefName, is_internal};

use super::api::{Body, JsonResult, resolve_reference};
use super::{ApiError, App};

/// The content that a purge concerns.
struct Subject {
    ids: BTreeSet<ObjectId>,
    /// The name that is purged with all its versions, unless it is removed already.
    name: Option<RefName>,
    /// The other names that keep some of these versions.
    spared_for: Vec<String>,
}

async fn find_subject(app: &App, what: &str) -> Result<Subject, ApiError> {
    let (mut ids, mut name) = (BTreeSet::new(), what.parse::<RefName>().ok());
    if let Some(name) = &name {
        if is_internal(name.as_str()) {
            return Err(ApiError::invalid(format!(
                "`{name}` is one of Velo's own names, and cannot be purged"
            )));
        }
        // Objects that cannot be published are deleted with the name.
        let _ = app.services.uploads.publish(name).await;
        ids.extend(
            app.services.retention.history.versions(name, None).await?.iter().filter_map(|value| value.id),
        );
    }
    if ids.is_empty() {
        name = None;
        ids.insert(resolve_reference(app, what).await?.id.parse().map_err(ApiError::invalid)?);
    }
    let (refs, all, mut spared_for) = (app.services.names.refs(), ids.clone(), Vec::new());
    for state in refs.iter_live().filter(|state| Some(state.name()) != name.as_ref()) {
        if let Some(id) = state.current.id().filter(|id| all.contains(id)) {
            ids.remove(&id);
            spared_for.push(state.name().to_string());
        }
    }
    if let Some(user) = spared_for.first().filter(|_| ids.is_empty()) {
        let message = format!(
            "`{what}` is the current content of `{user}`: purge that name, or first give it other content with `velo ref rollback` or `velo put`"
        );
        return Err(ApiError::new(StatusCode::CONFLICT, "conflict", message));
    }
    Ok(Subject { ids, name: name.filter(|name| refs.live(name).is_some()), spared_for })
}

async fn run(app: &App, request: PurgeRequest) -> Result<PurgeReply, ApiError> {
    let (services, Subject { ids, name, spared_for }) =
        (&app.services, find_subject(app, &request.what).await?);
    let (ids, purges) = (Vec::from_iter(ids), &services.retention.purges);
    let mut plan = purges.plan(&request.what, &ids).await.map_err(ApiError::invalid)?;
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
        spared_for,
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
    State(app): State<App>,
    Body(request): Body<PurgeRequest>,
) -> JsonResult<PurgeReply> {
    velo_runtime::task::run_to_completion(async move { run(&app, request).await }).await.map(Json)
}

pub(super) async fn list(State(app): State<App>) -> Json<Vec<PurgeView>> {
    Json(app.services.retention.purges.status(None).await)
}

pub(super) async fn status(
    State(app): State<App>,
    path: Result<Path<u64>, PathRejection>,
) -> JsonResult<PurgeView> {
    view(&app, path?.0).await.map(Json)
}
