//! Handlers for the versions of names, their rules, disk usage and the removal of content.

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use serde::Deserialize;
use velo_api::{
    Availability, DiskUsage, HistoryView, MemberUsage, Moved, PruneRequest, Pruned, RefVersionView, Removal,
    RetentionRule, RetentionView, StoredItem,
};
use velo_object::ObjectId;
use velo_proto::retention::{NamePattern, Rule};
use velo_proto::table::Schema as _;

use super::api::{Body, JsonResult, Query, no_such_name, parse_name, resolve_reference};
use super::{ApiError, App};

type TextPath = Result<Path<String>, PathRejection>;

async fn resolve(app: &App, path: TextPath) -> Result<ObjectId, ApiError> {
    resolve_reference(app, &path?).await?.id.parse().map_err(ApiError::invalid)
}

fn parse_rule(RetentionRule { versions, age_ms }: RetentionRule) -> Result<Rule, ApiError> {
    let rule = Rule { versions, age_ms };
    rule.validate().map(|()| rule).map_err(ApiError::invalid)
}

fn rule_view(pattern: &NamePattern, Rule { versions, age_ms }: Rule) -> RetentionView {
    RetentionView { names: pattern.to_string(), keep: RetentionRule { versions, age_ms } }
}

pub(super) async fn history(State(app): State<App>, path: TextPath) -> JsonResult<HistoryView> {
    let name = parse_name(&path?)?;
    let versions = app.services.retention.history.versions(&name, None).await?;
    let newest = versions.first().ok_or_else(|| no_such_name(name.as_str()))?;
    let removed_ms = newest.id.is_none().then_some(newest.written_ms);
    Ok(Json(HistoryView { removed_ms, versions: RefVersionView::of(&versions) }))
}

pub(super) async fn rules(State(app): State<App>) -> Json<Vec<RetentionView>> {
    let rules = app.services.retention.history.rules.lock();
    Json(rules.iter().map(|(pattern, rule, _)| rule_view(pattern, *rule)).collect())
}

pub(super) async fn set_rule(
    State(app): State<App>,
    path: TextPath,
    Body(rule): Body<RetentionRule>,
) -> JsonResult<RetentionView> {
    let (pattern, rule) = (path?.parse::<NamePattern>().map_err(ApiError::invalid)?, parse_rule(rule)?);
    app.services.retention.history.rules.set(pattern.clone(), Some(rule)).await?;
    Ok(Json(rule_view(&pattern, rule)))
}

pub(super) async fn remove_rule(State(app): State<App>, path: TextPath) -> JsonResult<RetentionView> {
    let (pattern, rules) =
        (path?.parse::<NamePattern>().map_err(ApiError::invalid)?, &app.services.retention.history.rules);
    let absent =
        || ApiError::not_found(format!("there is no rule for `{pattern}`: `velo ref keep` lists them"));
    let rule = rules.lock().get(&pattern).copied().ok_or_else(absent)?;
    rules.set(pattern.clone(), None).await?;
    Ok(Json(rule_view(&pattern, rule)))
}

pub(super) async fn prune(State(app): State<App>, Body(request): Body<PruneRequest>) -> JsonResult<Pruned> {
    // A client that disconnects must not end the protection of last copies while velod is still deleting.
    let retention = app.services.retention.clone();
    Ok(Json(
        velo_runtime::task::run_to_completion(async move { retention.collector.prune(request).await })
            .await?,
    ))
}

pub(super) async fn prune_versions(
    State(app): State<App>,
    path: TextPath,
    Body(rule): Body<RetentionRule>,
) -> JsonResult<Removal> {
    Ok(Json(app.services.retention.collector.expire(&[(parse_name(&path?)?, parse_rule(rule)?)]).await?))
}

pub(super) async fn remove(State(app): State<App>, path: TextPath) -> JsonResult<Removal> {
    Ok(Json(app.services.retention.collector.remove(resolve(&app, path).await?).await?))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct UsageQuery {
    #[serde(default)]
    items: bool,
}

pub(super) async fn usage(State(app): State<App>, Query(query): Query<UsageQuery>) -> JsonResult<DiskUsage> {
    Ok(Json(
        app.services.retention.usage(query.items, &app.services.repositories.pinned_blobs().await).await?,
    ))
}

pub(super) async fn cluster_usage(State(app): State<App>) -> Json<Vec<MemberUsage>> {
    Json(app.services.retention.cluster_usage().await)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct IdQuery {
    id: Option<String>,
}

pub(super) async fn last_copies(
    State(app): State<App>,
    Query(query): Query<IdQuery>,
) -> JsonResult<Vec<StoredItem>> {
    let only: Option<ObjectId> =
        query.id.as_deref().map(str::parse).transpose().map_err(ApiError::invalid)?;
    app.services.uploads.publish_own(velo_core::peers::CALL_TIMEOUT).await;
    Ok(Json(app.services.retention.collector.last_copies(only).await?))
}

pub(super) async fn availability(State(app): State<App>, path: TextPath) -> JsonResult<Availability> {
    Ok(Json(Availability {
        available: app.services.retention.copies.is_available(resolve(&app, path).await?).await?,
    }))
}

pub(super) async fn move_away(State(app): State<App>, path: TextPath) -> JsonResult<Moved> {
    let moved = app.services.retention.copies.move_away(resolve(&app, path).await?).await;
    let node = moved.map_err(|error| ApiError::new(StatusCode::BAD_GATEWAY, "unreachable", error))?;
    Ok(Json(Moved { node: app.services.cluster.name_of(&node) }))
}
