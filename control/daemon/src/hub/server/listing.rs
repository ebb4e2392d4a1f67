//! Listings as the hub gives them: the files and folders of a revision, and the entries at given paths.

use axum::Json;
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, stream};
use reqwest::Url;
use serde_json::Value;

use super::{Question, missing_entry, refused, with};
use crate::endpoint::ApiError;
use crate::hub::client::{
    Found, HubError, HubFile, ListRequest, Page, Repo, RevisionPath, Selection, Upstream, View,
};
use crate::hub::{Endpoint, xet};

/// Maximum number of concurrent lookups for the entries of a listing.
const AT_ONCE: usize = 32;

/// The values of a field in a query or form.
pub(super) fn values(form: &str, field: &str) -> Vec<String> {
    let Ok(url) = Url::parse(&format!("http://form/?{form}")) else { return Vec::new() };
    url.query_pairs().filter(|(name, _)| name == field).map(|(_, value)| value.into_owned()).collect()
}

/// Whether a flag is set in a query or form.
pub(super) fn wants(form: &str, flag: &str) -> bool {
    values(form, flag).iter().any(|value| value.eq_ignore_ascii_case("true") || value == "1")
}

/// Lists a folder, and with `recursive=true` also its subfolders.
pub(super) async fn tree(
    endpoint: &Endpoint,
    hub: &Upstream,
    repo: &Repo,
    place: &RevisionPath,
    question: &Question,
) -> Result<Response, HubError> {
    let (found, query) = (endpoint.client.find(hub, repo, place).await?, question.query());
    let selection = Selection::Folder { path: &found.path, recursive: wants(query, "recursive"), query };
    list(endpoint, hub, repo, &found, ListRequest { selection, expand: wants(query, "expand") }, question)
        .await
}

/// Lists the entries at the paths in the request body.
pub(super) async fn paths(
    endpoint: &Endpoint,
    hub: &Upstream,
    repo: &Repo,
    revision: &str,
    question: &Question,
) -> Result<Response, HubError> {
    let found = endpoint.client.find(hub, repo, &RevisionPath::whole(revision)).await?;
    let (paths, expand) = match paths_of(question) {
        Ok(body) => body,
        Err(error) => return Ok(refused(error, "")),
    };
    list(endpoint, hub, repo, &found, ListRequest { selection: Selection::Paths(&paths), expand }, question)
        .await
}

async fn list(
    endpoint: &Endpoint,
    hub: &Upstream,
    repo: &Repo,
    found: &Found,
    request: ListRequest<'_>,
    question: &Question,
) -> Result<Response, HubError> {
    let (client, view) = (&endpoint.client, View { hub, repo, commit: &found.commit });
    let Some(Page { entries, next }) = client.page(view, request).await? else {
        return Ok(missing_entry(repo, found));
    };
    let open = client.is_open(view).await?;
    let entries = stream::iter(entries).map(|entry: Value| with_xet_hash(endpoint, view, open, entry));
    let entries = entries.buffered(AT_ONCE).collect().await;
    Ok(respond(question, repo, found, Page { entries, next }))
}

/// Sends a page. The link to the next one names the commit, because a branch may move in between.
pub(super) fn respond(question: &Question, repo: &Repo, folder: &Found, page: Page) -> Response {
    let link = page.next.map(|query| {
        let path = repo.tree_path(&folder.commit, &folder.path);
        (header::LINK, format!("<{}{path}?{query}>; rel=\"next\"", xet::base(&question.headers)))
    });
    with(Json(page.entries).into_response(), link.into_iter().collect())
}

/// The paths in the body of a request, and its flag `expand`.
pub(super) fn paths_of(question: &Question) -> Result<(Vec<String>, bool), ApiError> {
    let kind = question.headers.get(header::CONTENT_TYPE);
    let is_json = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/json"));
    named(is_json, &question.body).ok_or_else(|| {
        ApiError::invalid("the body names no paths: send `paths=PATH`, or {\"paths\": [PATH]}")
    })
}

fn named(is_json: bool, body: &[u8]) -> Option<(Vec<String>, bool)> {
    if is_json {
        let body: Value = serde_json::from_slice(body).ok()?;
        let paths = match &body["paths"] {
            Value::String(path) => vec![path.clone()],
            paths => serde_json::from_value(paths.clone()).ok()?,
        };
        return Some((paths, body["expand"] == true));
    }
    let form = std::str::from_utf8(body).ok()?;
    Some((values(form, "paths"), wants(form, "expand")))
}

/// Gives an entry a Xet hash only if the client can use it at once. Without one the client sends HEAD first, and
/// so gets a gate's refusal as the proper error. Masked entries stay as they are: clients do not cache them.
async fn with_xet_hash(endpoint: &Endpoint, view: View<'_>, open: bool, mut entry: Value) -> Value {
    if let (Ok(Some(file)), Some(fields)) = (HubFile::read(&entry), entry.as_object_mut()) {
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
        assert_eq!(named(false, b"paths=a+b%2Fc&paths=d&expand=False"), both(false));
        assert_eq!(named(true, br#"{"paths": ["a b/c", "d"], "expand": true}"#), both(true));
        assert_eq!(named(true, br#"{"paths": "d"}"#), Some((vec!["d".to_owned()], false)));
        assert_eq!(named(true, b"{}"), None);
        assert!(wants("recursive=True&expand=false", "recursive") && !wants("expand=false", "expand"));
    }
}
