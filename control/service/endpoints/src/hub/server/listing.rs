//! Listings as the hub gives them: the files and folders of a revision, and the entries at given paths.

use axum::Json;
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, stream};
use reqwest::Url;
use serde_json::Value;
use velo_http_server::ApiError;
use velo_upstream::hub::{
    HubError, HubFile, ListRequest, Page, Repo, ResolvedPath, RevisionPath, Selection, Upstream, View,
};

use super::{Request, error_response, missing_entry, with_headers};
use crate::hub::{Endpoint, xet};

/// Maximum number of concurrent lookups for the entries of a listing.
const MAX_CONCURRENT_LOOKUPS: usize = 32;

/// The values of a field in a query or form.
pub(super) fn form_values(form: &str, field: &str) -> Vec<String> {
    let Ok(url) = Url::parse(&format!("http://form/?{form}")) else { return Vec::new() };
    url.query_pairs().filter(|(name, _)| name == field).map(|(_, value)| value.into_owned()).collect()
}

/// Whether a flag is set in a query or form.
pub(super) fn has_flag(form: &str, flag: &str) -> bool {
    form_values(form, flag).iter().any(|value| value.eq_ignore_ascii_case("true") || value == "1")
}

/// Lists a folder, and with `recursive=true` also its subfolders.
pub(super) async fn tree(
    endpoint: &Endpoint,
    hub: &Upstream,
    repo: &Repo,
    revision_path: &RevisionPath,
    request: &Request,
) -> Result<Response, HubError> {
    let resolved = endpoint.client.resolve_path(hub, repo, revision_path).await?;
    let query = request.query();
    let selection =
        Selection::Folder { path: &resolved.path, recursive: has_flag(query, "recursive"), query };
    list(
        endpoint,
        hub,
        repo,
        &resolved,
        ListRequest { selection, expand: has_flag(query, "expand") },
        request,
    )
    .await
}

/// Lists the entries at the paths in the request body.
pub(super) async fn paths(
    endpoint: &Endpoint,
    hub: &Upstream,
    repo: &Repo,
    revision: &str,
    request: &Request,
) -> Result<Response, HubError> {
    let resolved = endpoint.client.resolve_path(hub, repo, &RevisionPath::root(revision)).await?;
    let (paths, expand) = match requested_paths(request) {
        Ok(body) => body,
        Err(error) => return Ok(error_response(error, "")),
    };
    list(endpoint, hub, repo, &resolved, ListRequest { selection: Selection::Paths(&paths), expand }, request)
        .await
}

async fn list(
    endpoint: &Endpoint,
    hub: &Upstream,
    repo: &Repo,
    resolved: &ResolvedPath,
    list_request: ListRequest<'_>,
    request: &Request,
) -> Result<Response, HubError> {
    let client = &endpoint.client;
    let view = View { hub, repo, commit: &resolved.commit };
    let Some(Page { entries, next }) = client.page(view, list_request).await? else {
        return Ok(missing_entry(repo, resolved));
    };
    let open = client.is_open(view).await?;
    let entries = stream::iter(entries).map(|entry: Value| with_xet_hash(endpoint, view, open, entry));
    let entries = entries.buffered(MAX_CONCURRENT_LOOKUPS).collect().await;
    Ok(respond(request, repo, resolved, Page { entries, next }))
}

/// Sends a page. The link to the next one names the commit, because a branch may move in between.
pub(super) fn respond(request: &Request, repo: &Repo, folder: &ResolvedPath, page: Page) -> Response {
    let link = page.next.map(|query| {
        let path = repo.tree_path(&folder.commit, &folder.path);
        (header::LINK, format!("<{}{path}?{query}>; rel=\"next\"", xet::base_url(&request.headers)))
    });
    with_headers(Json(page.entries).into_response(), link.into_iter().collect())
}

/// The paths in the body of a request, and its flag `expand`.
pub(super) fn requested_paths(request: &Request) -> Result<(Vec<String>, bool), ApiError> {
    let kind = request.headers.get(header::CONTENT_TYPE);
    let is_json = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/json"));
    parse_paths(is_json, &request.body).ok_or_else(|| {
        ApiError::invalid("the body contains no paths: send `paths=PATH`, or {\"paths\": [PATH]}")
    })
}

fn parse_paths(is_json: bool, body: &[u8]) -> Option<(Vec<String>, bool)> {
    if is_json {
        let body: Value = serde_json::from_slice(body).ok()?;
        let paths = match &body["paths"] {
            Value::String(path) => vec![path.clone()],
            paths => serde_json::from_value(paths.clone()).ok()?,
        };
        return Some((paths, body["expand"] == true));
    }
    let form = std::str::from_utf8(body).ok()?;
    Some((form_values(form, "paths"), has_flag(form, "expand")))
}

/// Gives an entry a Xet hash only if the client can use it at once. Without one the client sends HEAD first,
/// and so gets a gate's refusal as the proper error. Masked entries stay as they are: clients do not cache
/// them.
async fn with_xet_hash(endpoint: &Endpoint, view: View<'_>, open: bool, mut entry: Value) -> Value {
    if let (Ok(Some(file)), Some(fields)) = (HubFile::parse(&entry), entry.as_object_mut()) {
        let source = view.hub.source(view.repo, view.commit, &file);
        if open && xet::is_offered(endpoint, &source, file.xet_hash()).await {
            fields.insert("xetHash".to_owned(), file.xet_hash().into());
        } else {
            fields.remove("xetHash");
        }
    }
    entry
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_come_as_a_form_or_as_json() {
        let both = |expand| Some((vec!["a b/c".to_owned(), "d".to_owned()], expand));
        assert_eq!(parse_paths(false, b"paths=a+b%2Fc&paths=d&expand=False"), both(false));
        assert_eq!(parse_paths(true, br#"{"paths": ["a b/c", "d"], "expand": true}"#), both(true));
        assert_eq!(parse_paths(true, br#"{"paths": "d"}"#), Some((vec!["d".to_owned()], false)));
        assert_eq!(parse_paths(true, b"{}"), None);
        assert!(has_flag("recursive=True&expand=false", "recursive") && !has_flag("expand=false", "expand"));
    }
}
