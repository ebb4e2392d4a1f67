//! Handlers for the puts of remote clients.

use std::sync::Arc;

use axum::Json;
use axum::body::Bytes;
use axum::extract::Path;
use axum::extract::rejection::{BytesRejection, PathRejection};
use serde::Deserialize;
use velo_api::{PutRequest, PutView};
use velo_object::{ObjectId, ObjectKind, SizedBlob};

use super::api::{Body, JsonResult, Query};
use super::transfers::refuse_drained;
use super::{ApiError, App};

fn parse_id(text: &str) -> Result<ObjectId, ApiError> {
    text.parse().map_err(ApiError::invalid)
}

pub(super) async fn advance(
    app: App,
    path: Result<Path<String>, PathRejection>,
    Body(request): Body<PutRequest>,
) -> JsonResult<PutView> {
    refuse_drained(&app)?;
    app.puts.advance(&app.caller, parse_id(&path?)?, request.size_bytes).await.map(Json)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Position {
    size: u64,
    #[serde(default)]
    offset: u64,
}

pub(super) async fn receive(
    app: App,
    path: Result<Path<(String, String)>, PathRejection>,
    Query(Position { size, offset }): Query<Position>,
    body: axum::body::Body,
) -> JsonResult<()> {
    let Path((root, blob)) = path?;
    if offset > size {
        return Err(ApiError::invalid("the offset is beyond the end of the file"));
    }
    let content = SizedBlob { blob: parse_id(&blob)?.blob, size_bytes: size };
    Arc::clone(&app.puts)
        .receive(app.caller.clone(), parse_id(&root)?, (content, offset), body)
        .await
        .map(Json)
}

pub(super) async fn receive_pack(
    app: App,
    path: Result<Path<String>, PathRejection>,
    body: Result<Bytes, BytesRejection>,
) -> JsonResult<()> {
    let (root, pack) = (
        parse_id(&path?)?,
        body.map_err(|error| ApiError::new(error.status(), "invalid", error.body_text()))?,
    );
    if root.kind != ObjectKind::Tree {
        return Err(ApiError::invalid("only a tree has packs"));
    }
    app.puts.receive_pack(&app.caller, root, pack).await.map(Json)
}
