//! Tokens, revocations, the nodes that hold the cluster's authority, and the network between members.

use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use velo_api::{AuthorityReply, NetworkView, RevokeReply, TokenReply, routes};
use velo_core::cluster::survey::survey_zones;
use velo_object::NodeId;
use velo_runtime::now_ms;

use super::api::{find_member, find_running_member};
use super::handler::{Input, JsonResult};
use super::{ApiError, App};
use crate::services::Services;

pub(super) async fn create_token(
    app: App,
    Input { body: request, .. }: Input<routes::CreateJoinToken>,
) -> JsonResult<TokenReply> {
    let services = app.services.clone();
    let task = velo_runtime::spawn_blocking(move || {
        services.admission.create_token(request.uses, Duration::from_secs(request.expires_s))
    });
    let token =
        task.await.map_err(|error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "io", error))??;
    app.services.admission.share_tokens().await;
    Ok(Json(TokenReply {
        token: token.to_string(),
        cluster: hex::encode(token.cluster),
        expires_ms: token.expires_s.saturating_mul(1000),
        uses: request.uses,
        addresses: app.services.cluster.addresses().iter().map(ToString::to_string).collect(),
    }))
}

pub(super) async fn revoke(
    app: App,
    Input { body: request, .. }: Input<routes::RevokeNode>,
) -> JsonResult<RevokeReply> {
    let services = &app.services;
    let node = find_member(services, &request.node)?;
    let name = services.cluster.name_of(&node);
    app.caller.add_detail(format_args!("node {name} ({node})"));
    tracing::warn!(node = %node.short(), name, at_ms = now_ms(), "revoking a node");
    let revoked = services.admission.revoke(node).await?;
    if let Err(error) = services.names.replace_revoked_voters().await {
        tracing::warn!(%error, "cannot replace the revoked voters: run `velo ref voters --reset`");
    }
    Ok(Json(RevokeReply {
        node: node.to_hex(),
        name,
        serial: revoked.serial,
        confirmed: revoked.confirmed.iter().map(NodeId::to_hex).collect(),
        unreached: revoked.unconfirmed.iter().map(NodeId::to_hex).collect(),
    }))
}

pub(super) async fn network(app: App, _: Input<routes::TestNetwork>) -> Json<NetworkView> {
    Json(survey_zones(&app.services.cluster).await)
}

fn authority_reply(services: &Services, node: &NodeId) -> AuthorityReply {
    AuthorityReply { node: node.to_hex(), name: services.cluster.name_of(node) }
}

pub(super) async fn add_holder(
    app: App,
    Input { body: request, .. }: Input<routes::AddAuthorityHolder>,
) -> JsonResult<AuthorityReply> {
    let node = find_running_member(&app.services, &request.node)?;
    app.caller.add_detail(format_args!("node {}", app.services.cluster.describe(&node)));
    app.services.admission.add_holder(node).await?;
    Ok(Json(authority_reply(&app.services, &node)))
}

pub(super) async fn release_authority(
    app: App,
    _: Input<routes::ReleaseAuthority>,
) -> JsonResult<AuthorityReply> {
    app.services.admission.release_authority().await?;
    Ok(Json(authority_reply(&app.services, &app.services.node)))
}
