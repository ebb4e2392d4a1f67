//! Parses the path of a hub request into a route.

use velo_api::HubKind;
use velo_upstream::hub::{Repo, RevisionPath, is_revision, kind, percent_decode};

/// A route of the hub's API.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Route {
    Revision(Repo, String),
    /// The files in a folder of a revision.
    Tree(Repo, RevisionPath),
    File(Repo, RevisionPath),
    /// A token for Xet.
    Token(Repo, String),
    /// The entries at given paths of a revision (`paths-info`).
    Paths(Repo, String),
    /// The branches and tags.
    Refs(Repo),
    /// The GGUF file for a tag, such as `Q4_K_M`.
    Manifest(Repo, String),
    /// Another route of a repository, such as `commits`.
    Detail(Repo, String),
    /// Any other route of the API.
    Other,
}

impl Route {
    pub(super) fn repo(&self) -> Option<&Repo> {
        match self {
            Self::Revision(repo, _)
            | Self::Tree(repo, _)
            | Self::File(repo, _)
            | Self::Token(repo, _)
            | Self::Paths(repo, _)
            | Self::Refs(repo)
            | Self::Manifest(repo, _)
            | Self::Detail(repo, _) => Some(repo),
            Self::Other => None,
        }
    }
}

/// Parses a path. Returns `None` if it is invalid or unsupported.
pub(super) fn parse_route(path: &str) -> Option<Route> {
    let path = path.trim_start_matches('/');
    let api = path.strip_prefix("api/");
    let (kind, rest) = kind(api.unwrap_or(path));
    let has_kind = kind.is_some();
    let kind = kind.unwrap_or(HubKind::Models);
    // The action follows the repository's name, which has two parts, or one for old repositories.
    let parts: Vec<&str> = rest.split('/').collect();
    let is_action = |part: &&str| match api {
        Some(_) => ["revision", "tree", "xet-read-token", "paths-info"].contains(part),
        None => *part == "resolve",
    };
    if api.is_some() && !has_kind {
        return Some(Route::Other);
    }
    let Some(action_index) =
        [2, 1].into_iter().find(|action_index| parts.get(*action_index).is_some_and(is_action))
    else {
        if api.is_none() {
            return parse_manifest(path);
        }
        // A route below a repository, such as `refs` or `commits`.
        if parts.len() > 2 {
            return Some(match (Repo::new(kind, &parts[..2].join("/")), &parts[2..]) {
                (Some(repo), ["refs"]) => Route::Refs(repo),
                (Some(repo), detail) => Route::Detail(repo, detail.join("/")),
                (None, _) => Route::Other,
            });
        }
        let repo = Repo::new(kind, rest);
        return Some(repo.map_or(Route::Other, |repo| Route::Revision(repo, "main".to_owned())));
    };
    let repo = Repo::new(kind, &parts[..action_index].join("/"))?;
    let rest = parts[action_index + 1..].join("/");
    if parts[action_index] != "tree" && parts[action_index] != "resolve" {
        let revision = percent_decode(&rest).filter(|revision| is_revision(revision))?;
        return Some(match parts[action_index] {
            "xet-read-token" => Route::Token(repo, revision),
            "paths-info" => Route::Paths(repo, revision),
            _ => Route::Revision(repo, revision),
        });
    }
    let rest = rest.trim_end_matches('/');
    // Reject invalid percent-encoding, wherever the revision ends.
    percent_decode(rest)?;
    let revision_path = RevisionPath::parse(rest, |path| percent_decode(path).unwrap_or_default())?;
    Some(if parts[action_index] == "tree" {
        Route::Tree(repo, revision_path)
    } else {
        Route::File(repo, revision_path.with_path()?)
    })
}

/// Parses `v2/REPO/manifests/TAG`.
fn parse_manifest(path: &str) -> Option<Route> {
    let (name, tag) = path.strip_prefix("v2/")?.rsplit_once("/manifests/")?;
    let tag = percent_decode(tag).filter(|tag| is_revision(tag))?;
    Some(Route::Manifest(Repo::new(HubKind::Models, name)?, tag))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_client_paths_into_routes() {
        let read = |path: &str| match parse_route(path)? {
            Route::Revision(repo, revision) => Some(format!("{} {} is {revision}", repo.kind, repo.name)),
            Route::Tree(repo, revision_path) => {
                Some(format!("{} {} lists {revision_path}", repo.kind, repo.name))
            }
            Route::File(repo, revision_path) => {
                Some(format!("{} {} has {revision_path}", repo.kind, repo.name))
            }
            Route::Token(repo, revision) => Some(format!("{} {} opens {revision}", repo.kind, repo.name)),
            Route::Paths(repo, revision) => Some(format!("{} {} knows {revision}", repo.kind, repo.name)),
            Route::Refs(repo) => Some(format!("{} {} has branches", repo.kind, repo.name)),
            Route::Manifest(repo, tag) => Some(format!("{} {} chooses {tag}", repo.kind, repo.name)),
            Route::Detail(repo, route) => Some(format!("{} {} {route}", repo.kind, repo.name)),
            Route::Other => Some("other".to_owned()),
        };
        for (path, expected) in [
            ("/api/models/org/model", "models org/model is main"),
            ("/api/datasets/squad", "datasets squad is main"),
            ("/api/datasets/squad/xet-read-token/c0", "datasets squad opens c0"),
            ("/api/datasets/o/s/paths-info/refs%2Fpr%2F1", "datasets o/s knows refs/pr/1"),
            ("/api/whoami-v2", "other"),
            ("/api/models", "other"),
            ("/api/datasets/o/s/refs", "datasets o/s has branches"),
            ("/api/datasets/o/s/commits/main", "datasets o/s commits/main"),
            ("/v2/org/model/manifests/Q4_K_M", "models org/model chooses Q4_K_M"),
            ("/v2/model/resolve/main/manifests/x", "models v2/model has main:manifests/x main/manifests:x"),
            ("/api/models/org/model/revision/v1", "models org/model is v1"),
            ("/api/models/org/model/revision/feature/x", "models org/model is feature/x"),
            ("/api/models/org/model/revision/refs%2Fpr%2F1", "models org/model is refs/pr/1"),
            ("/api/models/org/tree/revision/tree", "models org/tree is tree"),
            ("/api/models/org/model/tree/abc", "models org/model lists abc:"),
            ("/api/models/org/model/tree/refs%2Fpr%2F1/a%20b/c/", "models org/model lists refs/pr/1:a b/c"),
            ("/api/models/org/model/tree/refs/pr/1", "models org/model lists refs/pr/1:"),
            ("/api/models/gpt2/tree/main/tree/x", "models gpt2 lists main:tree/x main/tree:x main/tree/x:"),
            ("/org/model/resolve/main/a%20b/c.txt", "models org/model has main:a b/c.txt"),
            ("/gpt2/resolve/main/resolve", "models gpt2 has main:resolve"),
            ("/datasets/org/set/resolve/refs%2Fpr%2F1/x", "datasets org/set has refs/pr/1:x"),
            (
                "/datasets/org/set/resolve/refs/convert/parquet/x",
                "datasets org/set has refs/convert/parquet:x",
            ),
            ("/org/model/resolve/feature/x/c.txt", "models org/model has feature:x/c.txt feature/x:c.txt"),
        ] {
            assert_eq!(read(path).as_deref(), Some(expected), "{path}");
        }
        for other in [
            "/",
            "/org/model",
            "/org/model/resolve/main",
            "/o/m/resolve/main/%zz",
            "/o/m/resolve/../x",
            "/v2/o/m/manifests/..",
            "/v2/o/../manifests/latest",
            "/api/models/o/m/revision/a%2F..%2Fb",
        ] {
            assert_eq!(parse_route(other), None, "{other}");
        }
    }
}
