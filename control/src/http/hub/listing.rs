//! Listings as the hub gives them: the files and folders of a revision, and what is at some paths.

use std::sync::Arc;

use axum::Json;
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, stream};
use reqwest::Url;
use serde_json::Value;

use super::{NO_ENTRY, Question, listed, refused};
use crate::http::{ApiError, App, xet};
use crate::imports::hub::{Found, HubError, HubTree, Repo, RevisionPath, Upstream};

/// Files of a listing that are looked up at once.
const AT_ONCE: usize = 32;

/// Whether a query says that something is wanted.
fn wants(query: &str, what: &str) -> bool {
    let is_true = |pair: &str| {
        pair.split_once('=').is_some_and(|(name, value)| name == what && value.eq_ignore_ascii_case("true"))
    };
    query.split('&').any(is_true)
}

/// The files and folders in a folder; with `recursive=true` also those below.
pub(super) async fn tree(
    app: &App,
    upstream: &Upstream,
    repo: &Repo,
    place: &RevisionPath,
    question: &Question,
) -> Result<Response, HubError> {
    let (trees, query) = (&app.services.imports.trees, question.query());
    let Found { commit, path: folder, .. } = trees.find(upstream, repo, place).await?;
    let tree = listed(app, upstream, repo, &commit, question).await?;
    if !folder.is_empty() && !tree.folders.contains_key(&folder) {
        let why = format!("{} has no folder {folder} at {commit}", repo.name);
        return Ok(refused(ApiError::not_found(why), NO_ENTRY));
    }
    // Only the hub knows who has changed a file last.
    if wants(query, "expand")
        && let Ok(entries) = upstream.expanded(repo, &commit, &folder, wants(query, "recursive")).await
    {
        return Ok(Json(offered(app, upstream, repo, &commit, &tree, entries).await).into_response());
    }
    let entries = tree.entries(&folder, wants(query, "recursive"));
    Ok(Json(offered(app, upstream, repo, &commit, &tree, entries).await).into_response())
}

/// What is at the paths that the body of a request names.
pub(super) async fn paths(
    app: &App,
    upstream: &Upstream,
    repo: &Repo,
    revision: &str,
    question: &Question,
) -> Result<Response, HubError> {
    let trees = &app.services.imports.trees;
    let place = RevisionPath::whole(revision);
    let Found { commit, .. } = trees.find(upstream, repo, &place).await?;
    let tree = listed(app, upstream, repo, &commit, question).await?;
    let is_json = question
        .headers
        .get("content-type")
        .is_some_and(|kind| kind.as_bytes().starts_with(b"application/json"));
    let Some(paths) = named(is_json, &question.body) else {
        let why = "the body names no paths: send `paths=PATH`, or {\"paths\": [PATH]}";
        return Ok(refused(ApiError::invalid(why), ""));
    };
    let entry = |path: &String| {
        let path = path.trim_matches('/');
        tree.file(path).map(|file| &file.about).or_else(|| tree.folders.get(path)).cloned()
    };
    let entries = paths.iter().filter_map(entry).collect();
    Ok(Json(offered(app, upstream, repo, &commit, &tree, entries).await).into_response())
}

/// The paths in a body, which is a form or JSON.
fn named(is_json: bool, body: &[u8]) -> Option<Vec<String>> {
    if is_json {
        let body: Value = serde_json::from_slice(body).ok()?;
        return match &body["paths"] {
            Value::String(path) => Some(vec![path.clone()]),
            paths => serde_json::from_value(paths.clone()).ok(),
        };
    }
    let form = Url::parse(&format!("http://form/?{}", std::str::from_utf8(body).ok()?)).ok()?;
    let paths = form.query_pairs().filter(|(name, _)| name == "paths");
    Some(paths.map(|(_, path)| path.into_owned()).collect())
}

/// These entries, of which only those have a hash of Xet that can be sent that way.
async fn offered(
    app: &App,
    upstream: &Upstream,
    repo: &Repo,
    commit: &str,
    tree: &HubTree,
    entries: Vec<Value>,
) -> Vec<Value> {
    let known = entries.into_iter().map(|about| {
        let file = about["path"].as_str().and_then(|path| tree.file(path));
        (file.map(|file| (upstream.source(repo, commit, file), file.xet_hash().map(str::to_owned))), about)
    });
    let known: Vec<_> = known.collect();
    let checked = known.into_iter().map(|(file, mut about)| {
        let services = Arc::clone(&app.services);
        async move {
            let mut hash = None;
            if let Some((source, found)) = &file
                && xet::is_offered(&services, source, found.as_deref()).await
            {
                hash.clone_from(found);
            }
            if let Some(about) = about.as_object_mut() {
                match hash {
                    Some(hash) => _ = about.insert("xetHash".to_owned(), hash.into()),
                    None => _ = about.remove("xetHash"),
                }
            }
            about
        }
    });
    stream::iter(checked).buffered(AT_ONCE).collect().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_come_as_a_form_or_as_json() {
        let both = Some(vec!["a b/c".to_owned(), "d".to_owned()]);
        assert_eq!(named(false, b"paths=a+b%2Fc&paths=d&expand=False"), both);
        assert_eq!(named(true, br#"{"paths": ["a b/c", "d"], "expand": false}"#), both);
        assert_eq!(named(true, br#"{"paths": "d"}"#), Some(vec!["d".to_owned()]));
        assert_eq!(named(true, b"{}"), None);
        assert!(wants("recursive=True&expand=false", "recursive") && !wants("expand=false", "expand"));
    }
}
