//! Resolves what a caller has typed: a name, a version of one, an id, or the beginning of an id.

use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use velo_api::*;
use velo_core::resolve::ResolveError;
use velo_object::{Failure, IdPrefix, ObjectId, ObjectKind};
use velo_peers::refs::RefName;

use super::handler::{Input, JsonResult};
use super::names::{no_such_name, parse_name};
use super::{ApiError, App};

/// Time for which the resolution of an id waits for the origin.
const KIND_TIMEOUT: Duration = Duration::from_secs(2);

/// Resolves `NAME@VERSION`.
async fn resolve_version(app: &App, text: &str, version: u64) -> Result<Resolved, ApiError> {
    let name = parse_name(app, text)?;
    let versions = app.services.retention.history.versions(&name, Some(version)).await?;
    let newest = versions.first().ok_or_else(|| absent_or_unknown(app, &name))?.version;
    if version > newest && app.services.sync.may_lack_names() {
        return Err(cannot_tell(&format!("{name}@{version}")));
    }
    if app.services.retention.purges.purged_versions(&name, &versions).contains(&version) {
        return Err(ApiError::not_found(format!(
            "version {version} of `{name}` was purged: `velo purge --status` shows when"
        )));
    }
    let id = versions.iter().find(|value| value.version == version).and_then(|value| value.id).ok_or_else(
        || {
            let cause = if !(1..=newest).contains(&version) {
                "does not exist"
            } else if app.services.transfers.origin.is_some() {
                "was a removal, or no reachable node has it and the backup lacks it or cannot be read"
            } else {
                "was a removal, or no reachable node has it"
            };
            ApiError::not_found(format!(
                "version {version} of `{name}` {cause}: `velo ref log {name}` lists the versions"
            ))
        },
    )?;
    Ok(Resolved { id: id.to_string(), name: Some(text.to_owned()), version: Some(version) })
}

pub(super) async fn resolve_part(
    app: App,
    Input { body: request, .. }: Input<routes::ResolvePart>,
) -> JsonResult<Resolved> {
    let id = app.services.uploads.build_part(&parse_name(&app, &request.name)?, &request.filter).await?;
    let id = id.ok_or_else(|| ApiError::not_found(format!("`{}` has no uploads", request.name)))?;
    app.entitlements.remember(&app.caller, id, Right::Read);
    Ok(Json(Resolved { id: id.to_string(), name: Some(request.name), version: None }))
}

/// Resolves a name, a version of one, a complete id or an id prefix, on which the caller has the route's right.
pub(super) async fn resolve_reference(app: &App, reference: &str) -> Result<Resolved, ApiError> {
    let resolved = find_reference(app, reference).await?;
    let id: ObjectId = resolved.id.parse().map_err(ApiError::invalid)?;
    match &resolved.name {
        Some(name) => {
            remember_version(app, name, id);
            app.caller.name_transfers();
            app.services.live.records.note_request(id, reference, app.caller.who());
        }
        None => app.entitlements.require(&app.caller, id, app.right).await?,
    }
    Ok(resolved)
}

/// Gives the caller its right on a name for one of its versions, which only another node may remember.
pub(super) fn remember_version(app: &App, name: &str, id: ObjectId) {
    let right =
        [Right::Write, Right::Read, Right::Observe].into_iter().find(|right| app.caller.may(*right, name));
    right.into_iter().for_each(|right| app.entitlements.remember(&app.caller, id, right));
}

/// Asks the origin for the kind of an id that was typed in full without one, if no node has its content.
pub(super) async fn with_kind_in_origin(
    app: &App,
    typed: &IdPrefix,
    id: ObjectId,
) -> Result<ObjectId, Failure> {
    let transfers = &app.services.transfers;
    let is_guessed = typed.kind.is_none() && typed.full_id().is_some() && id.kind == ObjectKind::Blob;
    let Some(origin) = transfers.origin.as_ref().filter(|_| is_guessed) else { return Ok(id) };
    let holders = app.services.retention.locator.holders(&[(id, 1)].into()).await;
    if holders.values().any(|holders| !holders.nodes.is_empty()) {
        return Ok(id);
    }
    transfers.folder.confirm().await?;
    Ok(if origin.is_table(id.blob).await? { ObjectId { kind: ObjectKind::Tree, ..id } } else { id })
}

/// Resolves an id prefix. For a token, only the versions of its own names count.
async fn resolve_prefix(app: &App, prefix: &IdPrefix) -> Result<ObjectId, ApiError> {
    if app.caller.may_all(Right::Administer) {
        let id = app.services.resolver.resolve_prefix(prefix).await?;
        // A node may get the content later, so an origin that is away does not end the request.
        let asked = tokio::time::timeout(KIND_TIMEOUT, with_kind_in_origin(app, prefix, id)).await;
        return Ok(asked.ok().and_then(Result::ok).unwrap_or(id));
    }
    let versions = app.entitlements.versions(&app.caller, app.right).into_iter().map(|(id, _)| id);
    let matches =
        versions.filter(|id| prefix.matches(&id.blob) && prefix.kind.is_none_or(|kind| kind == id.kind));
    match (&Vec::from_iter(matches)[..], prefix.full_id()) {
        ([id], _) => Ok(*id),
        (_, Some(blob)) => Ok(ObjectId { kind: ObjectKind::Blob, blob }),
        ([], None) => Err(ResolveError::Unknown(prefix.digits().to_owned()).into()),
        (ids, None) => {
            let ids = ids.iter().take(8).map(ToString::to_string).collect();
            Err(ResolveError::Ambiguous { prefix: prefix.digits().to_owned(), ids }.into())
        }
    }
}

async fn find_reference(app: &App, reference: &str) -> Result<Resolved, ApiError> {
    if let Some((name, version)) = reference.split_once('@')
        && let Ok(version) = version.parse()
    {
        return resolve_version(app, name, version).await;
    }
    let as_name = reference.parse::<RefName>();
    if let Ok(name) = &as_name {
        app.require(reference)?;
        app.services.uploads.publish(name).await?;
    }
    let resolve_name = |name: &RefName| {
        let (id, version) = app.services.names.resolve_name(name)?;
        Some(Resolved { id: id.to_string(), name: Some(reference.to_owned()), version: Some(version) })
    };
    if let Some(resolved) = as_name.as_ref().ok().and_then(resolve_name) {
        return Ok(resolved);
    }
    match reference.parse::<IdPrefix>() {
        Ok(prefix) if prefix.kind.is_some() && prefix.full_id().is_some() => {
            let id: ObjectId = reference.parse().map_err(ApiError::invalid)?;
            Ok(Resolved { id: id.to_string(), name: None, version: None })
        }
        Ok(prefix) => {
            let id = resolve_prefix(app, &prefix).await?;
            Ok(Resolved { id: id.to_string(), name: None, version: None })
        }
        Err(error) => {
            let is_meant_as_id = ["blob:", "tree:"].iter().any(|kind| reference.starts_with(kind))
                || reference.bytes().all(|byte| byte.is_ascii_hexdigit());
            let name = as_name.map_err(|name_error| match is_meant_as_id {
                true => ApiError::invalid(error),
                false => ApiError::invalid(name_error),
            })?;
            app.services.sync.catch_up(|| resolve_name(&name).is_some()).await;
            app.services.uploads.publish(&name).await?;
            resolve_name(&name).ok_or_else(|| absent_or_unknown(app, &name))
        }
    }
}

/// A job that takes a name for absent starts again and replaces it, so only a node that has caught up may say so.
pub(super) fn absent_or_unknown(app: &App, name: &RefName) -> ApiError {
    let started_ms =
        velo_runtime::now_ms().saturating_sub(app.services.cluster.started.elapsed().as_millis() as u64);
    let removed_ms = app.services.names.refs().get(name).map(|state| state.current.value().written_ms);
    if !app.services.sync.may_lack_names() || removed_ms >= Some(started_ms) {
        return no_such_name(name.as_str());
    }
    let unknown = cannot_tell(name.as_str());
    if removed_ms.is_some() || is_among_known_content(app, name) {
        ApiError { uncertain: true, ..ApiError::not_found(unknown.message) }
    } else {
        unknown
    }
}

fn cannot_tell(what: &str) -> ApiError {
    let message = format!(
        "this node cannot tell whether `{what}` exists, because it has reached no other member since its start: start them, or \
         revoke those that are lost with `velo cluster revoke`"
    );
    ApiError::new(StatusCode::BAD_GATEWAY, "unreachable", message)
}

/// Returns whether a name may be a path within known content, or a folder of known names. Clients of 0.17.0 find the name in
/// `NAME/PATH` by trying shorter ones, and go on only after "not found".
fn is_among_known_content(app: &App, name: &RefName) -> bool {
    let text = name.as_str();
    let refs = app.services.names.refs();
    let is_content = |start: &str| {
        start.parse::<IdPrefix>().is_ok()
            || start.parse().is_ok_and(|start: RefName| refs.get(&start).is_some())
    };
    text.match_indices('/').any(|(at, _)| is_content(&text[..at]))
        || refs.with_prefix(&format!("{text}/")).next().is_some()
}

pub(super) async fn resolve(app: App, Input { query, .. }: Input<routes::Resolve>) -> JsonResult<Resolved> {
    resolve_reference(&app, &query.what).await.map(Json)
}
