//! The names of the cluster as repositories. No request about them reaches the real hub.
//!
//! A tag is a revision, and `main` is the tag `main` or else the name without a tag. A commit is the first 40
//! digits of a tree's id, and an entity tag is the id of a file. Symbolic links are left out.

use axum::Json;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use serde_json::{Value, json};
use velo_http_server::content::content_response;
use velo_http_server::{ApiError, Caller};
use velo_object::{Entry, EntryKind, Lookup, ObjectId, ObjectKind};
use velo_peers::access::Right;
use velo_peers::refs::{RefState, is_internal};
use velo_upstream::hub::{
    NO_REVISION, PAGE_ENTRIES, Page, Repo, ResolvedPath, RevisionPath, form_encoded, is_commit,
    selects_fields,
};

use super::route::Route;
use super::{Request, error_response, file_headers, head_response, listing, missing_entry, with_headers};
use crate::hub::{Endpoint, xet};

/// Smaller files are not worth the additional requests of Xet.
const MIN_XET_BYTES: u64 = 8 << 20;

/// A tag of a name.
struct Branch {
    name: String,
    tree: ObjectId,
    /// The trees in its history. A download that began before the tag moved still needs one of them.
    history: Vec<ObjectId>,
}

fn commit(tree: &ObjectId) -> String {
    tree.blob.to_hex()[..40].to_owned()
}

/// Returns the tags that the caller may read.
fn branches(endpoint: &Endpoint, caller: &Caller, name: &str) -> Vec<Branch> {
    let refs = endpoint.node.names();
    let tagged = format!("{name}:");
    let untagged = name.parse().ok().and_then(|name| refs.live(&name));
    let is_tree = |id: &ObjectId| id.kind == ObjectKind::Tree;
    let branch = |entry: &RefState| {
        let record =
            Some(&entry.current.record).filter(|record| caller.may(Right::Read, record.name.as_str()))?;
        Some(Branch {
            name: record.name.as_str().strip_prefix(&tagged).unwrap_or("main").to_owned(),
            tree: entry.current.id().filter(|id| is_tree(id) && !is_internal(record.name.as_str()))?,
            // Versions from before a deletion stay deleted.
            history: record.values.iter().map_while(|value| value.id).filter(is_tree).collect(),
        })
    };
    let mut branches: Vec<Branch> = refs.with_prefix(&tagged).filter_map(branch).collect();
    if branches.iter().all(|branch| branch.name != "main") {
        branches.extend(untagged.and_then(branch));
    }
    branches
}

fn resolve(branches: &[Branch], revision: &str) -> Option<ObjectId> {
    let mut trees = branches.iter().flat_map(|branch| &branch.history).copied();
    let by_commit = is_commit(revision).then(|| trees.find(|tree| commit(tree) == revision)).flatten();
    by_commit.or_else(|| branches.iter().find(|branch| branch.name == revision).map(|branch| branch.tree))
}

/// Handles a request for the repository that represents `name`.
pub(super) async fn handle(
    endpoint: &Endpoint,
    repo: &Repo,
    name: &str,
    route: &Route,
    request: &Request,
) -> Response {
    let caller = &request.caller;
    let namespace = &endpoint.client.namespace;
    if namespace.is_key(super::bearer_token(&request.headers)) {
        caller.used_key("hub.names_key");
    } else if caller.token().is_none() && !(namespace.is_open() && caller.access().allows_anonymous) {
        let reason = "names of the cluster need a token: use an access token, or `hub.names_key` of the node";
        return error_response(ApiError::new(StatusCode::UNAUTHORIZED, "denied", reason), "");
    }
    endpoint.node.publish_uploads(&format!("{name}:")).await;
    let branches = branches(endpoint, caller, name);
    if branches.is_empty() {
        if let Err(error) = caller.require(Right::Read, name) {
            return error_response(error, "");
        }
        let reason = format!("the cluster has no directory with the name {name}: see `velo ls`");
        return error_response(ApiError::not_found(reason), "RepoNotFound");
    }
    let revision_path = match route {
        Route::Revision(_, revision) | Route::Token(_, revision) | Route::Paths(_, revision) => {
            RevisionPath::root(revision)
        }
        Route::Tree(_, revision_path) | Route::File(_, revision_path) => revision_path.clone(),
        Route::Detail(_, detail) if detail == "auth-check" => return StatusCode::OK.into_response(),
        Route::Refs(_) => return refs_response(&branches),
        Route::Manifest(..) | Route::Detail(..) | Route::Other => {
            return error_response(
                ApiError::not_found("names of the cluster support only downloads and listings"),
                "",
            );
        }
    };
    // Tags have no slashes.
    let (revision, path) = revision_path.shortest();
    let Some(tree) = resolve(&branches, revision) else {
        let tags: Vec<&str> = branches.iter().take(20).map(|branch| branch.name.as_str()).collect();
        let reason = format!("{name} has no tag {revision}: use a revision such as {}", tags.join(", "));
        return error_response(ApiError::not_found(reason), NO_REVISION);
    };
    let resolved =
        ResolvedPath { revision: revision.to_owned(), commit: commit(&tree), path: path.to_owned() };
    let response = serve_tree(endpoint, repo, tree, &resolved, route, request).await;
    response.unwrap_or_else(|error| error_response(xet::retryable(error), ""))
}

fn refs_response(branches: &[Branch]) -> Response {
    let branch = |Branch { name, tree, .. }: &Branch| json!({"name": name, "ref": format!("refs/heads/{name}"), "targetCommit": commit(tree)});
    let branches: Vec<Value> = branches.iter().map(branch).collect();
    Json(json!({"branches": branches, "tags": [], "converts": [], "pullRequests": []})).into_response()
}

async fn serve_tree(
    endpoint: &Endpoint,
    repo: &Repo,
    tree: ObjectId,
    resolved: &ResolvedPath,
    route: &Route,
    request: &Request,
) -> Result<Response, ApiError> {
    let table = endpoint.node.content().load_table(tree).await?;
    let ResolvedPath { commit, path, .. } = resolved;
    Ok(match route {
        Route::Token(..) => {
            xet::issue_token(endpoint, &request.caller, None, repo, tree.to_string(), &request.headers)?
        }
        Route::Paths(..) => {
            let (paths, _) = listing::requested_paths(request)?;
            let entry = |path: &String| {
                let path = path.trim_matches('/');
                let folder = || has_folder(&table, path).then(|| folder_entry(commit, path));
                find_file(&table, path).map(|file| file_entry(path, &file)).or_else(folder)
            };
            Json(paths.iter().filter_map(entry).collect::<Vec<_>>()).into_response()
        }
        Route::Tree(..) if !path.is_empty() && !has_folder(&table, path) => missing_entry(repo, resolved),
        Route::Tree(..) => {
            let recursive = listing::has_flag(request.query(), "recursive");
            let after = listing::form_values(request.query(), "cursor").pop().unwrap_or_default();
            let (entries, last) = list(&table, resolved, recursive, &after, PAGE_ENTRIES);
            let next = |last: String| format!("recursive={recursive}&cursor={}", form_encoded(&last));
            listing::respond(request, repo, resolved, Page { entries, next: last.map(next) })
        }
        Route::File(..) => {
            let Some(file) = find_file(&table, path) else { return Ok(missing_entry(repo, resolved)) };
            let id = file.blob.to_hex();
            let mut headers = file_headers(commit, &id, file.size_bytes);
            if file.size_bytes >= MIN_XET_BYTES {
                headers.extend(xet::offer_headers(&request.headers, repo, commit, &id));
            }
            if request.method == Method::HEAD {
                return Ok(with_headers(head_response(repo, resolved, file.size_bytes), headers));
            }
            // A tag can move.
            headers.push((header::CACHE_CONTROL, "private, no-cache".to_owned()));
            with_headers(
                content_response(
                    &request.method,
                    &request.headers,
                    endpoint
                        .node
                        .content()
                        .open_path(tree, path.as_bytes(), (&request.method, &request.headers))
                        .await?,
                ),
                headers,
            )
        }
        _ => {
            let mut description =
                json!({"id": repo.name, "sha": commit, "private": true, "gated": false, "tags": []});
            if !selects_fields(request.query()) || request.query().contains("siblings") {
                let sibling = |file: Entry<'_>| {
                    Some(json!({"rfilename": str::from_utf8(file.path).ok()?, "size": file.size_bytes}))
                };
                description["siblings"] = table.files_from(&|_| false).filter_map(sibling).collect();
            }
            Json(description).into_response()
        }
    })
}

fn find_file<'a>(table: &'a Lookup, path: &str) -> Option<Entry<'a>> {
    let (entry, _) = table.find(path.as_bytes())?;
    matches!(entry.kind, EntryKind::File | EntryKind::Executable).then_some(entry)
}

fn has_folder(table: &Lookup, path: &str) -> bool {
    let prefix = format!("{path}/").into_bytes();
    table.files_from(&|path| path < &prefix[..]).next().is_some_and(|file| file.path.starts_with(&prefix))
}

fn file_entry(path: &str, file: &Entry<'_>) -> Value {
    json!({"type": "file", "path": path, "size": file.size_bytes, "oid": file.blob.to_hex()})
}

fn folder_entry(commit: &str, path: &str) -> Value {
    let oid = blake3::hash(format!("{commit}/{path}").as_bytes()).to_hex();
    json!({"type": "directory", "path": path, "size": 0, "oid": &oid[..40]})
}

/// Up to `max` entries of a folder that follow the cursor `after`, and the next cursor if more remain. A
/// cursor is the path of the last entry, with a final slash for a folder. Each entry costs one binary search.
fn list(
    table: &Lookup,
    folder: &ResolvedPath,
    recursive: bool,
    after: &str,
    max: usize,
) -> (Vec<Value>, Option<String>) {
    let prefix = if folder.path.is_empty() { String::new() } else { format!("{}/", folder.path) };
    let mut entries = Vec::new();
    let mut last = after.max(&prefix).to_owned();
    loop {
        let skips_folder = !recursive && last != prefix && last.ends_with('/');
        let is_done =
            |path: &[u8]| path <= last.as_bytes() || skips_folder && path.starts_with(last.as_bytes());
        let mut files =
            table.files_from(&is_done).take_while(|file| file.path.starts_with(prefix.as_bytes()));
        let Some((path, file)) = files.find_map(|file| Some((str::from_utf8(file.path).ok()?, file))) else {
            return (entries, None);
        };
        if entries.len() == max {
            return (entries, Some(last));
        }
        let mut parents = path.match_indices('/').map(|(end, _)| &path[..=end]);
        let next = parents.find(|parent| *parent > last.as_str()).unwrap_or(path);
        entries.push(match next.strip_suffix('/') {
            Some(parent) => folder_entry(&folder.commit, parent),
            None => file_entry(path, &file),
        });
        next.clone_into(&mut last);
    }
}

#[cfg(test)]
mod tests {
    use velo_object::{BlobId, SizedBlob, TreeBuilder, path_order};

    use super::*;

    #[test]
    fn pages_of_any_size_give_each_entry_once() {
        let mut paths = ["a-b", "a/b/c", "a/b/d", "a/x", "a0", "e/f/g", "z"];
        paths.sort_by(|a, b| path_order(a.as_bytes(), b.as_bytes()));
        let mut builder = TreeBuilder::new();
        for path in paths {
            let content = SizedBlob { blob: BlobId::of(b"large"), size_bytes: 1 << 20 };
            builder.content(path.as_bytes(), EntryKind::File, content, 0).expect("an entry");
        }
        let table = Lookup::parse(builder.finish(&[]).expect("a tree").into_bytes()).expect("a table");
        for (path, recursive, expected) in [
            ("", false, "a-b a a0 e z"),
            ("", true, "a-b a a/b a/b/c a/b/d a/x a0 e e/f e/f/g z"),
            ("a", false, "a/b a/x"),
            ("a", true, "a/b a/b/c a/b/d a/x"),
            ("e/f", false, "e/f/g"),
        ] {
            let folder =
                ResolvedPath { revision: String::new(), commit: String::new(), path: path.to_owned() };
            for max in 1..13 {
                let mut all = Vec::new();
                let mut cursor = Some(String::new());
                while let Some(after) = cursor {
                    let (entries, next) = list(&table, &folder, recursive, &after, max);
                    assert!((1..=max).contains(&entries.len()));
                    all.extend(entries);
                    cursor = next;
                }
                let all: Vec<_> = all.iter().filter_map(|entry| entry["path"].as_str()).collect();
                assert_eq!(all.join(" "), expected, "{path} {recursive} {max}");
            }
        }
    }
}
