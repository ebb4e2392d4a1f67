//! Parses the path of a hub request into a route.

use crate::hub::client::{Repo, RevisionPath, decoded, is_revision, kind};

/// A route of the hub's API.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Asked {
    Revision(Repo, String),
    /// The files in a folder of a revision.
    Tree(Repo, RevisionPath),
    File(Repo, RevisionPath),
    /// A token for Xet.
    Token(Repo, String),
    /// The entries at given paths of a revision (`paths-info`).
    Paths(Repo, String),
    /// Another route of a repository, such as `refs`.
    Detail(Repo, String),
    /// Any other route of the API.
    Other,
}

impl Asked {
    pub(super) fn repo(&self) -> Option<&Repo> {
        match self {
            Self::Revision(repo, _)
            | Self::Tree(repo, _)
            | Self::File(repo, _)
            | Self::Token(repo, _)
            | Self::Paths(repo, _)
            | Self::Detail(repo, _) => Some(repo),
            Self::Other => None,
        }
    }
}

/// Parses a path. Returns `None` if it is invalid or unsupported.
pub(super) fn asked(path: &str) -> Option<Asked> {
    let path = path.trim_start_matches('/');
    let api = path.strip_prefix("api/");
    let (kind, rest) = kind(api.unwrap_or(path));
    let is_named = kind.is_some();
    let kind = kind.unwrap_or("models");
    // The action follows the repository's name, which has two parts, or one for old repositories.
    let parts: Vec<&str> = rest.split('/').collect();
    let asks = |part: &&str| match api {
        Some(_) => ["revision", "tree", "xet-read-token", "paths-info"].contains(part),
        None => *part == "resolve",
    };
    if api.is_some() && !is_named {
        return Some(Asked::Other);
    }
    let Some(at) = [2, 1].into_iter().find(|at| parts.get(*at).is_some_and(asks)) else {
        api?;
        // A route below a repository, such as `refs` or `commits`.
        if parts.len() > 2 {
            let repo = Repo::new(kind, &parts[..2].join("/"));
            return Some(repo.map_or(Asked::Other, |repo| Asked::Detail(repo, parts[2..].join("/"))));
        }
        let repo = Repo::new(kind, rest);
        return Some(repo.map_or(Asked::Other, |repo| Asked::Revision(repo, "main".to_owned())));
    };
    let (repo, rest) = (Repo::new(kind, &parts[..at].join("/"))?, parts[at + 1..].join("/"));
    if parts[at] != "tree" && parts[at] != "resolve" {
        let revision = decoded(&rest).filter(|revision| is_revision(revision))?;
        return Some(match parts[at] {
            "xet-read-token" => Asked::Token(repo, revision),
            "paths-info" => Asked::Paths(repo, revision),
            _ => Asked::Revision(repo, revision),
        });
    }
    let rest = rest.trim_end_matches('/');
    // Reject invalid percent-encoding, wherever the revision ends.
    decoded(rest)?;
    let place = RevisionPath::read(rest, |path| decoded(path).unwrap_or_default())?;
    Some(if parts[at] == "tree" { Asked::Tree(repo, place) } else { Asked::File(repo, place.with_path()?) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_read_as_clients_write_them() {
        let read = |path: &str| match asked(path)? {
            Asked::Revision(repo, revision) => Some(format!("{} {} is {revision}", repo.kind, repo.name)),
            Asked::Tree(repo, place) => Some(format!("{} {} lists {place}", repo.kind, repo.name)),
            Asked::File(repo, place) => Some(format!("{} {} has {place}", repo.kind, repo.name)),
            Asked::Token(repo, revision) => Some(format!("{} {} opens {revision}", repo.kind, repo.name)),
            Asked::Paths(repo, revision) => Some(format!("{} {} knows {revision}", repo.kind, repo.name)),
            Asked::Detail(repo, route) => Some(format!("{} {} {route}", repo.kind, repo.name)),
            Asked::Other => Some("other".to_owned()),
        };
        for (path, expected) in [
            ("/api/models/org/model", "models org/model is main"),
            ("/api/datasets/squad", "datasets squad is main"),
            ("/api/datasets/squad/xet-read-token/c0", "datasets squad opens c0"),
            ("/api/datasets/o/s/paths-info/refs%2Fpr%2F1", "datasets o/s knows refs/pr/1"),
            ("/api/whoami-v2", "other"),
            ("/api/models", "other"),
            ("/api/datasets/o/s/refs", "datasets o/s refs"),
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
            "/api/models/o/m/revision/a%2F..%2Fb",
        ] {
            assert_eq!(asked(other), None, "{other}");
        }
    }
}
