//! Repositories and revisions of the hub, as they appear in URLs.
//!
//! A branch such as `feature/x` contains slashes, and so do `refs/pr/1` and `refs/convert/parquet`. Clients
//! encode them as `%2F`, but people do not. In that case only the hub knows where the revision ends and the
//! path begins, so a [`RevisionPath`] keeps every possible split.

use std::borrow::Cow;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use velo_api::HubKind;

/// Characters that are percent-encoded in a path segment.
const ESCAPED: AsciiSet = NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~')
    .remove(b'+')
    .remove(b'=')
    .remove(b'@')
    .remove(b',')
    .remove(b'!')
    .remove(b'(')
    .remove(b')');

/// The kinds of repository.
pub(crate) const KINDS: [HubKind; 4] =
    [HubKind::Models, HubKind::Datasets, HubKind::Spaces, HubKind::Kernels];
/// Maximum number of slash-separated parts in a revision. Each candidate can cost a request.
const MAX_REVISION_PARTS: usize = 8;

/// A repository, such as `models/ORG/NAME`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repo {
    /// One of `KINDS`.
    pub kind: HubKind,
    /// `ORG/NAME`, or a name alone.
    pub name: String,
}

impl Repo {
    /// Parses `[KIND/]ORG/NAME[@REVISION][/PATH]`, which follows `hf://`.
    pub fn parse(text: &str) -> Option<(Self, RevisionPath)> {
        let (kind, rest) = kind(text.trim_end_matches('/'));
        // Some old repositories have no organisation: `gpt2@main/config.json`.
        let has_no_owner =
            rest.split('/').next().is_some_and(|first| first.contains('@')) || !rest.contains('/');
        let name_end =
            rest.match_indices('/').nth(usize::from(!has_no_owner)).map_or(rest.len(), |(at, _)| at);
        let (name, after) = rest.split_at(name_end);
        let (name, revision_path) = match name.split_once('@') {
            Some((name, revision)) => {
                (name, RevisionPath::parse(&format!("{revision}{after}"), str::to_owned)?)
            }
            None => (name, RevisionPath(vec![("main".to_owned(), after.trim_start_matches('/').to_owned())])),
        };
        Some((Self::new(kind.unwrap_or(HubKind::Models), name)?, revision_path))
    }

    /// Returns `None` if the name is invalid.
    pub fn new(kind: HubKind, name: &str) -> Option<Self> {
        let is_valid_part =
            |part: &str| !["", ".", ".."].contains(&part) && !part.contains(['?', '#', '%', '\\', '@']);
        let is_valid = name.split('/').count() <= 2 && name.split('/').all(is_valid_part);
        is_valid.then(|| Self { kind, name: name.to_owned() })
    }

    /// The path in the URL of a file.
    pub fn file_path(&self, commit: &str, path: &str) -> String {
        format!("/{}/resolve/{commit}{}", self.url_prefix(), encoded_path(path))
    }

    /// The path in the URL of a folder's listing.
    pub fn tree_path(&self, commit: &str, folder: &str) -> String {
        format!("/api/{}/{}/tree/{commit}{}", self.kind, self.name, encoded_path(folder))
    }

    /// Returns the repository's prefix in file URLs. Models have no kind there.
    pub(super) fn url_prefix(&self) -> String {
        if self.kind == HubKind::Models { self.name.clone() } else { format!("{}/{}", self.kind, self.name) }
    }
}

/// Splits off a leading repository kind.
pub fn kind(text: &str) -> (Option<HubKind>, &str) {
    let rest = |kind: &HubKind| Some((Some(*kind), text.strip_prefix(&kind.to_string())?.strip_prefix('/')?));
    KINDS.iter().find_map(rest).unwrap_or((None, text))
}

/// All possible splits of `REVISION/PATH`, shortest revision first. An empty path selects all files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RevisionPath(pub(super) Vec<(String, String)>);

impl RevisionPath {
    /// Parses `REVISION[/PATH]`. The revision may be percent-encoded. `path` decodes the path.
    pub fn parse(text: &str, path: impl Fn(&str) -> String) -> Option<Self> {
        let ends = text.match_indices('/').map(|(at, _)| at).chain([text.len()]);
        let first = text.split('/').next().unwrap_or_default();
        let parts = if first.to_ascii_lowercase().contains("%2f") || is_commit(first) {
            1..=1
        } else if first == "refs" {
            // `refs/pr/1`, `refs/convert/parquet`
            3..=MAX_REVISION_PARTS
        } else {
            1..=MAX_REVISION_PARTS
        };
        let splits = (1..).zip(ends).filter(|(count, _)| parts.contains(count)).filter_map(|(_, end)| {
            let revision = percent_decode(&text[..end]).filter(|revision| is_revision(revision))?;
            Some((revision, path(text[end..].trim_start_matches('/'))))
        });
        let splits: Vec<_> = splits.collect();
        (!splits.is_empty()).then_some(Self(splits))
    }

    /// Selects all files of a revision.
    pub fn root(revision: &str) -> Self {
        Self(vec![(revision.to_owned(), String::new())])
    }

    /// Returns the split with the shortest revision.
    pub fn shortest(&self) -> (&str, &str) {
        self.0.first().map_or(("", ""), |(revision, path)| (revision, path))
    }

    /// Keeps only the splits that can name a file. Returns `None` if none remains.
    pub fn with_path(mut self) -> Option<Self> {
        self.0.retain(|(_, path)| !path.is_empty());
        (!self.0.is_empty()).then_some(self)
    }
}

impl std::fmt::Display for RevisionPath {
    /// Writes `REVISION:PATH` for each split.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let splits: Vec<_> = self.0.iter().map(|(revision, path)| format!("{revision}:{path}")).collect();
        f.write_str(&splits.join(" "))
    }
}

/// Returns a path relative to a folder, or `None` if it is outside. The empty folder is the root.
pub(crate) fn relative_path<'a>(folder: &str, path: &'a str) -> Option<&'a str> {
    if folder.is_empty() { Some(path) } else { path.strip_prefix(folder)?.strip_prefix('/') }
}

/// Whether a revision is a commit, which never changes.
pub fn is_commit(revision: &str) -> bool {
    revision.len() == 40 && revision.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Whether Git allows this name, as far as it matters in a URL.
pub fn is_revision(revision: &str) -> bool {
    let bad = |part: &str| part.is_empty() || part.starts_with('.') || part.contains("..");
    !revision.split('/').any(bad) && !revision.contains(|c: char| c.is_control() || " ~^:?*[\\".contains(c))
}

/// Decodes percent-encoding. Returns `None` for an invalid escape or invalid UTF-8.
pub fn percent_decode(text: &str) -> Option<String> {
    let is_escape = |digits: &[u8]| digits.len() == 2 && digits.iter().all(u8::is_ascii_hexdigit);
    let bytes = text.as_bytes();
    let at = (0..bytes.len()).filter(|at| bytes[*at] == b'%');
    if !at.clone().all(|at| bytes.get(at + 1..at + 3).is_some_and(is_escape)) {
        return None;
    }
    percent_decode_str(text).decode_utf8().ok().map(Cow::into_owned)
}

/// One part of a path, percent-encoded.
pub(super) fn encode_segment(part: &str) -> String {
    utf8_percent_encode(part, &ESCAPED).to_string()
}

/// A path with a slash before each percent-encoded part.
fn encoded_path(path: &str) -> String {
    path.split_terminator('/').flat_map(|part| ["/".to_owned(), encode_segment(part)]).collect()
}

/// The value of a field in a query or form, percent-encoded.
pub fn form_encoded(value: &str) -> String {
    utf8_percent_encode(value, NON_ALPHANUMERIC).to_string()
}

/// Whether a path has `.` or `..` as a part. In a URL it could lead to another repository.
pub(super) fn has_dot_part(path: &str) -> bool {
    path.split('/').any(|part| part == "." || part == "..")
}

/// Whether the query of a description selects fields (`expand`). The hub also decodes the names of
/// parameters.
pub fn selects_fields(query: &str) -> bool {
    percent_decode_str(query).decode_utf8_lossy().contains("expand")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Option<String> {
        let (repo, revision_path) = Repo::parse(text)?;
        Some(format!("{} {} {revision_path}", repo.kind, repo.name))
    }

    #[test]
    fn parses_repository_revision_and_path() {
        let commit = "0123456789abcdef0123456789abcdef01234567";
        for (text, expected) in [
            ("org/model", "models org/model main:"),
            ("org/model/a/b@c.txt", "models org/model main:a/b@c.txt"),
            ("org/model@v1", "models org/model v1:"),
            ("datasets/org/set@abc/", "datasets org/set abc:"),
            ("kernels/org/k", "kernels org/k main:"),
            ("gpt2", "models gpt2 main:"),
            ("gpt2@main", "models gpt2 main:"),
            ("gpt2@main/a", "models gpt2 main:a main/a:"),
            ("datasets/squad@refs/pr/1", "datasets squad refs/pr/1:"),
            ("org/model@v1/a b", "models org/model v1:a b"),
            ("org/model@feature/x", "models org/model feature:x feature/x:"),
            ("org/model@feature%2Fx/a%20b", "models org/model feature/x:a%20b"),
            ("org/model@refs/pr/1", "models org/model refs/pr/1:"),
            ("org/model@refs%2fpr%2f1", "models org/model refs/pr/1:"),
            (
                "org/set@refs/convert/parquet/a",
                "models org/set refs/convert/parquet:a refs/convert/parquet/a:",
            ),
        ] {
            assert_eq!(parse(text).as_deref(), Some(expected), "{text}");
        }
        assert_eq!(parse(&format!("org/model@{commit}/a/b")), Some(format!("models org/model {commit}:a/b")));
        assert_eq!(
            parse(&format!("o/m@b{}", "/b".repeat(99))).expect("read").split(' ').count(),
            2 + MAX_REVISION_PARTS
        );
        for bad in [
            "",
            "/x",
            "org/mo?del",
            "org/x@",
            "../x",
            "org/x@..",
            "org/x@a%2F..%2Fb",
            "org/x@a?b",
            "org/x@refs",
        ] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn a_part_is_encoded_and_decoded() {
        for part in ["a b", "50%", "é", "refs/pr/1", "#?"] {
            assert_eq!(percent_decode(&encode_segment(part)).as_deref(), Some(part));
        }
        assert_eq!(encode_segment("refs/pr/1"), "refs%2Fpr%2F1");
        for bad in ["%", "%2", "%zz", "%+1", "%ff"] {
            assert_eq!(percent_decode(bad), None, "{bad}");
        }
    }
}
