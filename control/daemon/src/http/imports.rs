//! Handlers for imports of content by URL.

use std::sync::atomic::Ordering;

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use velo_api::{
    ErrorView, ImportRequest, ImportView, JobPhase, ListedFile, PartRequest, PartView, SnapshotView,
};
use velo_remote::redact_url;
use velo_upstream::hub::Upstream;
use velo_upstream::imports::{Import, Source};

use super::api::{Body, JsonResult, Query};
use super::transfers::refuse_drained;
use super::{ApiError, App};

fn view(import: &Import) -> ImportView {
    // Both lists can be long, so only the final state includes them.
    let (mut skipped_files, mut notes) = Default::default();
    let (state, id, error) = match import.result() {
        None => (JobPhase::Running, None, None),
        Some(Ok(id)) => {
            (skipped_files, notes) = (import.skipped_files(), import.notes());
            (JobPhase::Complete, Some(id.to_string()), None)
        }
        Some(Err(error)) => {
            let error = ApiError::from(error);
            (JobPhase::Failed, None, Some(ErrorView { code: error.code.to_owned(), message: error.message }))
        }
    };
    let [files, files_done] = [0, 1].map(|index: usize| import.file_counts[index].load(Ordering::Relaxed));
    ImportView {
        import: import.number,
        url: redact_url(&import.url),
        state,
        id,
        error,
        files,
        files_done,
        total_bytes: import.total_bytes.load(Ordering::Relaxed),
        done_bytes: import.done_bytes(),
        waiting: import.retry_status().filter(|_| state == JobPhase::Running),
        left_out: skipped_files,
        notes,
    }
}

#[derive(serde::Deserialize)]
pub(super) struct StartQuery {
    #[serde(default)]
    on_demand: bool,
}

pub(super) async fn start(
    State(app): State<App>,
    Query(query): Query<StartQuery>,
    Body(request): Body<ImportRequest>,
) -> JsonResult<ImportView> {
    refuse_drained(&app)?;
    if request.url.len() > velo_proto::messages::MAX_URL_BYTES {
        return Err(ApiError::invalid("the URL is too long"));
    }
    let hub = select_upstream(&request, &app.services.imports.hub_url, std::env::var("HF_TOKEN").ok());
    let source = Source { url: request.url, hub, filter: request.filter };
    Ok(Json(view(&app.services.imports.start(source, query.on_demand))))
}

/// Selects the hub and the token for an import request.
fn select_upstream(request: &ImportRequest, configured: &str, daemon_token: Option<String>) -> Upstream {
    Upstream::for_import(
        &request.url,
        request.hub.as_deref(),
        request.token.clone(),
        configured,
        daemon_token,
    )
}

fn find(app: &App, path: Result<Path<u64>, PathRejection>) -> Result<std::sync::Arc<Import>, ApiError> {
    let Path(number) = path?;
    let import = app.services.imports.find(number);
    import.ok_or_else(|| ApiError::not_found(format!("there is no import {number}")))
}

pub(super) async fn status(
    State(app): State<App>,
    path: Result<Path<u64>, PathRejection>,
) -> JsonResult<ImportView> {
    Ok(Json(view(&*find(&app, path)?)))
}

pub(super) async fn snapshot(
    State(app): State<App>,
    path: Result<Path<u64>, PathRejection>,
) -> JsonResult<SnapshotView> {
    let import = find(&app, path)?;
    let not_found = || {
        let url = redact_url(&import.url);
        ApiError::not_found(format!("{url} is not a repository of the hub, or has not been listed yet"))
    };
    import.snapshot().map(Json).ok_or_else(not_found)
}

pub(super) async fn files(
    State(app): State<App>,
    path: Result<Path<u64>, PathRejection>,
) -> JsonResult<Option<Vec<ListedFile>>> {
    Ok(Json(find(&app, path)?.listed.get().map(|listed| {
        let files = listed.files.iter();
        files
            .map(|(path, file)| ListedFile { path: path.clone(), size_bytes: file.size_bytes.unwrap_or(0) })
            .collect()
    })))
}

pub(super) async fn part(
    State(app): State<App>,
    path: Result<Path<u64>, PathRejection>,
    Body(request): Body<PartRequest>,
) -> JsonResult<Option<PartView>> {
    let import = find(&app, path)?;
    let part = app.services.imports.poll_part(&import, request.file, request.offset).await?;
    Ok(Json(part.map(|part| PartView {
        id: part.blob.to_string(),
        start: part.bytes.start,
        end: part.bytes.end,
    })))
}

pub(super) async fn cancel(
    State(app): State<App>,
    path: Result<Path<u64>, PathRejection>,
) -> JsonResult<ImportView> {
    let import = find(&app, path)?;
    app.services.imports.cancel(&import);
    Ok(Json(view(&import)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sends_the_daemon_token_only_to_the_configured_hub() {
        let configured = "https://hub.example/hf";
        let token = |url: &str, requested_hub: Option<&str>, request_token: Option<&str>| {
            let (hub_url, token) = (requested_hub.map(str::to_owned), request_token.map(str::to_owned));
            let request =
                ImportRequest { url: url.to_owned(), hub: hub_url, token, filter: Default::default() };
            select_upstream(&request, configured, Some("own".to_owned())).token
        };
        let daemon_token = Some("own".to_owned());
        assert_eq!(token("hf://org/model", None, None), daemon_token);
        assert_eq!(token("hf://org/model", Some("https://HUB.example:443/hf/"), None), daemon_token);
        assert_eq!(token("https://hub.example/hf/file", None, None), None);
        for other in [
            "https://evil.example",
            "https://hub.example.evil.example/hf",
            "https://hub.example@evil.example/hf",
            "http://hub.example/hf",
            "https://hub.example/other",
            "",
        ] {
            assert_eq!(token("hf://org/model", Some(other), None), None, "{other}");
            assert_eq!(token("hf://org/model", Some(other), Some("given")), Some("given".to_owned()));
        }
    }
}
