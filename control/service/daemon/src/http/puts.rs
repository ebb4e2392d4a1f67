//! Handlers for the puts of remote clients.

use std::sync::Arc;

use axum::Json;
use velo_api::{PositionQuery, PutView, routes};
use velo_object::{ObjectId, ObjectKind, SizedBlob};

use super::handler::{Input, JsonResult};
use super::transfers::refuse_drained;
use super::{ApiError, App};

fn parse_id(text: &str) -> Result<ObjectId, ApiError> {
    text.parse().map_err(ApiError::invalid)
}

pub(super) async fn advance(
    app: App,
    Input { path, body: request, .. }: Input<routes::AdvancePut>,
) -> JsonResult<PutView> {
    refuse_drained(&app)?;
    let view = app.puts.advance(&app.caller, parse_id(&path)?, request.size_bytes).await?;
    if view.is_complete() {
        app.services.leaving.after_write().await.map_err(super::leaving::not_handed_over)?;
    }
    Ok(Json(PutView { takes_zeros: true, ..view }))
}

pub(super) async fn receive(
    app: App,
    Input { path: (root, blob), query: PositionQuery { size, offset, zeros }, body, .. }: Input<
        routes::UploadBlob,
    >,
) -> JsonResult<()> {
    if offset.saturating_add(zeros) > size {
        return Err(ApiError::invalid("the offset is beyond the end of the file"));
    }
    let content = SizedBlob { blob: parse_id(&blob)?.blob, size_bytes: size };
    Arc::clone(&app.puts)
        .receive(app.caller.clone(), parse_id(&root)?, (content, offset..offset + zeros), body)
        .await
        .map(Json)
}

pub(super) async fn receive_pack(
    app: App,
    Input { path, body, .. }: Input<routes::UploadPack>,
) -> JsonResult<()> {
    let root = parse_id(&path)?;
    if root.kind != ObjectKind::Tree {
        return Err(ApiError::invalid("only a tree has packs"));
    }
    app.puts.receive_pack(&app.caller, root, body).await.map(Json)
}
