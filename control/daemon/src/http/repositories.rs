//! The handlers for Git repositories.

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use velo_git::RepositoryName;
use velo_object::NodeId;
use velo_proto::payloads::CopyStatus;

use super::api::{Body, JsonResult};
use super::{ApiError, App};
use crate::repositories::{RepositoryError, TakeoverMode, Transaction};
use crate::services::Services;
use velo_api::*;

impl From<RepositoryError> for ApiError {
    fn from(error: RepositoryError) -> Self {
        let (status, code) = match error {
            RepositoryError::Velod(error) => return error.into(),
            RepositoryError::Change(error) => return error.into(),
            RepositoryError::Read(error) => return error.into(),
            RepositoryError::NotFound(_) | RepositoryError::NoLocalCopy(_) => {
                (StatusCode::NOT_FOUND, "not_found")
            }
            RepositoryError::AlreadyExists { .. }
            | RepositoryError::NotPrimary { .. }
            | RepositoryError::HandoverInProgress(_)
            | RepositoryError::Busy(_) => (StatusCode::CONFLICT, "conflict"),
            RepositoryError::PrimaryUnreachable { .. }
            | RepositoryError::Missing { .. }
            | RepositoryError::Etcd(_) => (StatusCode::BAD_GATEWAY, "unreachable"),
            RepositoryError::Unacknowledged { .. } => (StatusCode::GATEWAY_TIMEOUT, "unacknowledged"),
            RepositoryError::Update { .. } | RepositoryError::Chain { .. } => {
                (StatusCode::UNPROCESSABLE_ENTITY, "mismatch")
            }
            RepositoryError::Refused(_) | RepositoryError::Git(_) => (StatusCode::CONFLICT, "refused"),
        };
        Self::new(status, code, error)
    }
}

fn parse_name(path: Result<Path<String>, PathRejection>) -> Result<RepositoryName, ApiError> {
    let Path(text) = path?;
    RepositoryName::from_url_path(&text).map_err(ApiError::invalid)
}

fn copy_view(
    services: &Services,
    primary: NodeId,
    node: NodeId,
    copy: Result<CopyStatus, String>,
) -> RepositoryCopyView {
    let zone = services
        .cluster
        .roster()
        .get(&node)
        .map(|entry| entry.member.record.zone.clone())
        .unwrap_or_default();
    let copy = copy.unwrap_or_else(|reason| CopyStatus { problem: Some(reason), ..CopyStatus::default() });
    RepositoryCopyView {
        node: node.to_hex(),
        name: services.cluster.name_of(&node),
        zone,
        primary: node == primary,
        sequence: copy.sequence,
        behind_updates: copy.behind_updates,
        behind_ms: copy.behind_ms,
        problem: copy.problem,
    }
}

fn view(
    services: &Services,
    name: &RepositoryName,
    primary: NodeId,
    copies: Vec<(NodeId, Result<CopyStatus, String>)>,
) -> RepositoryView {
    let path = services.repositories.repository_path(name);
    let mut conflicts: Vec<String> = copies
        .iter()
        .filter_map(|(_, copy)| copy.as_ref().ok())
        .flat_map(|copy| copy.conflicts.clone())
        .collect();
    conflicts.sort();
    conflicts.dedup();
    // The primary comes first.
    let acknowledgement =
        copies.iter().find_map(|(_, copy)| copy.as_ref().ok()).map(|copy| copy.acknowledgement);
    RepositoryView {
        name: name.to_string(),
        primary: primary.to_hex(),
        primary_name: services.cluster.name_of(&primary),
        path: path.is_dir().then(|| path.to_string_lossy().into_owned()),
        acknowledgement,
        conflicts,
        copies: copies.into_iter().map(|(node, copy)| copy_view(services, primary, node, copy)).collect(),
    }
}

pub(super) async fn list(State(app): State<App>) -> Json<Vec<RepositoryView>> {
    let services = &app.services;
    let entries = services.repositories.list().into_iter();
    let views = entries.map(|(name, primary, copy)| {
        let copies = copy.map(|copy| (services.node, Ok(copy))).into_iter().collect();
        view(services, &name, primary, copies)
    });
    Json(views.collect())
}

pub(super) async fn status(
    State(app): State<App>,
    path: Result<Path<String>, PathRejection>,
) -> JsonResult<RepositoryView> {
    let name = parse_name(path)?;
    let report = app.services.repositories.repository_status(&name).await?;
    Ok(Json(view(&app.services, &name, report.primary, report.copies)))
}

pub(super) async fn add(
    state: State<App>,
    path: Result<Path<String>, PathRejection>,
    Body(request): Body<RepositoryPut>,
) -> JsonResult<RepositoryView> {
    let name = parse_name(path)?;
    state.services.repositories.add_repository(&name, request.zones, request.acknowledgement).await?;
    status(state, Ok(Path(name.to_string()))).await
}

pub(super) async fn remove(
    state: State<App>,
    path: Result<Path<String>, PathRejection>,
) -> JsonResult<RepositoryView> {
    let name = parse_name(path)?;
    let last_status = status(State(state.0.clone()), Ok(Path(name.to_string()))).await?;
    state.services.repositories.remove_repository(&name).await?;
    Ok(last_status)
}

pub(super) async fn run_action(
    State(app): State<App>,
    path: Result<Path<String>, PathRejection>,
    Body(action): Body<RepositoryAction>,
) -> JsonResult<RepositoryActionReply> {
    let (name, services) = (parse_name(path)?, &app.services);
    let mut reply = RepositoryActionReply { problems: Vec::new(), objects: 0 };
    match action {
        RepositoryAction::Change { phase, process, changes } => {
            services.repositories.handle_transaction(&name, Transaction { phase, process, changes }).await?;
        }
        RepositoryAction::Promote { force } => {
            let mode = if force { TakeoverMode::Forced } else { TakeoverMode::Handover };
            services.repositories.promote_repository(&name, mode).await?;
        }
        RepositoryAction::Acknowledge { level } => {
            services.repositories.set_acknowledgement(&name, level).await?
        }
        RepositoryAction::Moved { path } => services.repositories.follow_move(&name, path).await?,
        RepositoryAction::Index {} => reply.objects = services.repositories.index_repository(&name).await?,
        RepositoryAction::Verify {} => {
            reply.problems = services.repositories.verify_repository(&name).await?
        }
    }
    Ok(Json(reply))
}
