//! Handlers for `/v1/backup`: the versions of names in the origin.

use std::collections::HashMap;

use axum::Json;
use velo_api::{
    BackupCheck, BackupCluster, BackupPolicyView, BackupProgress, BackupState, BackupView, OriginRemoval,
    RestoredName, routes,
};
use velo_core::audit::Kind;
use velo_object::Failure;
use velo_peers::access::Right;
use velo_peers::backup::BackupPolicy;
use velo_peers::refs::{DELTAS, REPOSITORIES, RefName};
use velo_peers::repository::RepositoryName;
use velo_peers::retention::NamePattern;
use velo_runtime::task::run_to_completion;

use super::handler::{Input, JsonResult};
use super::names::{parse_name, parse_pattern};
use super::{ApiError, App};

pub(super) fn failed(failure: Failure) -> ApiError {
    let (status, code) = velo_http_server::error::code(failure.code.into());
    ApiError::new(status, code, failure)
}

fn log(app: &App, detail: impl std::fmt::Display, dry_run: bool) {
    app.caller.add_detail(detail);
    if dry_run {
        app.caller.log_as(Kind::Read);
    }
}

fn not_coverable(name: impl std::fmt::Display) -> ApiError {
    ApiError::invalid(format!(
        "`{name}` is one of Velo's own names: deltas go with their images, and mirrors need no backup"
    ))
}

pub(super) async fn status(
    app: App,
    Input { query, .. }: Input<routes::GetBackup>,
) -> JsonResult<BackupView> {
    if query.cluster.is_some() && !app.caller.may_all(Right::Administer) {
        return Err(app.caller.refuse("read the backup of another cluster"));
    }
    let names: Option<NamePattern> =
        query.names.map(|text| text.parse()).transpose().map_err(ApiError::invalid)?;
    // Acknowledged uploads that are in no version yet must not pass for saved.
    let policies =
        Vec::from_iter(app.services.backup.policies.lock().iter().map(|(names, ..)| names.to_string()));
    for policy in policies {
        app.services.uploads.publish_prefix(policy.trim_end_matches('*')).await;
    }
    let mut view =
        app.services.backups.status(query.cluster.as_deref(), names.as_ref()).await.map_err(failed)?;
    if view.cluster == hex::encode(app.services.cluster.id) {
        add_unpublished(&app, &mut view);
    }
    view.policies.retain(|policy| app.shows(&policy.name));
    view.names.retain(|name| app.shows(&name.name));
    Ok(Json(view))
}

/// Reports the names as behind whose newest uploads are in no version.
fn add_unpublished(app: &App, view: &mut BackupView) {
    let mut unpublished = app.services.uploads.unpublished();
    unpublished.retain(|(name, _)| app.services.backup.policy(name).is_some());
    let mut errors: HashMap<String, _> =
        unpublished.into_iter().map(|(name, error)| (name.into(), error)).collect();
    for name in view.names.iter_mut().filter(|name| name.state == BackupState::Saved) {
        if let Some(error) = errors.remove(&name.name) {
            name.state = BackupState::Behind;
            name.error = error;
        }
    }
}

pub(super) async fn set(
    app: App,
    Input { path, body, .. }: Input<routes::SetBackupPolicy>,
) -> JsonResult<BackupPolicyView> {
    let names = parse_pattern(&app, &path)?;
    if path.starts_with(DELTAS) || names.name().is_some_and(|name| !BackupPolicy::can_cover(&name)) {
        return Err(not_coverable(names));
    }
    if body.ack && path.starts_with(REPOSITORIES) {
        return Err(ApiError::invalid(
            "a push does not wait for the origin: run `velo backup wait` after it",
        ));
    }
    app.services
        .backups
        .set_policy(names.clone(), Some(BackupPolicy { ack: body.ack }))
        .await
        .map_err(failed)?;
    Ok(Json(BackupPolicyView { name: names.into(), ack: body.ack }))
}

pub(super) async fn remove(
    app: App,
    Input { path, .. }: Input<routes::RemoveBackupPolicy>,
) -> JsonResult<BackupPolicyView> {
    let names = parse_pattern(&app, &path)?;
    let policy = app.services.backup.policies.lock().get(&names).copied();
    let policy = policy.ok_or_else(|| {
        ApiError::not_found(format!("there is no backup policy `{names}`: `velo backup status` lists them"))
    })?;
    app.services.backups.set_policy(names.clone(), None).await.map_err(failed)?;
    Ok(Json(BackupPolicyView { name: names.into(), ack: policy.ack }))
}

pub(super) async fn save(
    app: App,
    Input { body, .. }: Input<routes::SaveBackup>,
) -> JsonResult<BackupProgress> {
    let name = parse_name(&app, &body.name)?;
    if !BackupPolicy::can_cover(&name) {
        return Err(not_coverable(name));
    }
    if app.services.backup.policy(&name).is_none() && !app.caller.may_all(Right::Administer) {
        return Err(app.caller.refuse(format_args!("back up `{name}`, which has no backup policy")));
    }
    if body.version.is_none() {
        app.services.uploads.publish(&name).await?;
        if let Some(repository) = RepositoryName::from_log_name(&name) {
            app.services.repositories.log_pushes(&repository).await?;
        }
    }
    let current = app.services.names.resolve_name(&name);
    let (_, current) = current
        .ok_or_else(|| ApiError::not_found(format!("there is no name `{name}`: `velo ref ls` lists them")))?;
    let version = body.version.unwrap_or(current);
    let attempt = app.services.backups.request(&name, version).await;
    let saved = attempt.saved_version >= Some(version);
    let error = attempt.failure.filter(|_| !saved).map(|failure| failure.message);
    Ok(Json(BackupProgress {
        version,
        saved,
        done_bytes: attempt.done_bytes,
        total_bytes: attempt.total_bytes,
        error,
    }))
}

pub(super) async fn clusters(
    app: App,
    _: Input<routes::ListBackupClusters>,
) -> JsonResult<Vec<BackupCluster>> {
    app.services.backups.clusters().await.map(Json).map_err(failed)
}

pub(super) async fn forget(
    app: App,
    Input { path, .. }: Input<routes::ForgetBackupCluster>,
) -> JsonResult<BackupCluster> {
    let backups = &app.services.backups;
    let found = backups.clusters().await.map_err(failed)?.into_iter().find(|found| found.cluster == path);
    let found = found.ok_or_else(|| {
        ApiError::not_found("the origin has no backup of that cluster: `velo backup clusters` lists them")
    })?;
    backups.forget(&path).await.map(|()| Json(found)).map_err(failed)
}

pub(super) async fn restore(
    app: App,
    Input { body, .. }: Input<routes::RestoreBackup>,
) -> JsonResult<Vec<RestoredName>> {
    log(&app, body.names.join(" "), body.dry_run);
    let names = body
        .names
        .iter()
        .map(|name| name.parse())
        .collect::<Result<Vec<RefName>, _>>()
        .map_err(ApiError::invalid)?;
    let restore = async move { app.services.backups.restore(&body.cluster, names, body.dry_run).await };
    run_to_completion(restore).await.map(Json).map_err(failed)
}

pub(super) async fn verify(
    app: App,
    Input { body, .. }: Input<routes::VerifyBackup>,
) -> JsonResult<BackupCheck> {
    log(&app, &body.name, body.dry_run);
    app.services
        .backups
        .verify(&parse_name(&app, &body.name)?, body.quick, body.dry_run)
        .await
        .map(Json)
        .map_err(failed)
}

pub(super) async fn prune(
    app: App,
    Input { body, .. }: Input<routes::PruneBackup>,
) -> JsonResult<OriginRemoval> {
    // An interrupted run would leave its lock.
    run_to_completion(async move {
        let removal = app.services.backups.prune(body.older_than_ms, body.dry_run).await.map_err(failed)?;
        log(&app, removal.versions.join(" "), body.dry_run);
        Ok(Json(removal))
    })
    .await
}
