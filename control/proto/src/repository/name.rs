//! Validates the names of repositories and refs.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The longest name of a repository, in bytes.
pub const MAX_NAME_BYTES: usize = 150;
/// Maximum length of a ref name. It must fit into a path together with the repository's directory.
const MAX_REF_BYTES: usize = 1024;

/// The name of a repository: parts of `a-z A-Z 0-9 . _ -` between slashes. It is used as a relative path, so
/// it must not allow path traversal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RepositoryName(String);

/// An invalid repository name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is not a valid repository name: use at most 150 bytes of letters, digits, `.`, `_` and `-`, with `/` between parts; no part may end with `.git` or `.lock`"
)]
pub struct RepositoryNameError(String);

impl RepositoryName {
    /// The text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for RepositoryName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<RepositoryName> for String {
    fn from(name: RepositoryName) -> Self {
        name.0
    }
}

impl TryFrom<String> for RepositoryName {
    type Error = RepositoryNameError;
    fn try_from(name: String) -> Result<Self, RepositoryNameError> {
        let valid = |part: &str| {
            part.bytes().next().is_some_and(|first| first.is_ascii_alphanumeric())
                && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
                && !part.ends_with(".git")
                && !part.ends_with(".lock")
        };
        if name.len() <= MAX_NAME_BYTES && name.split('/').all(valid) {
            Ok(Self(name))
        } else {
            Err(RepositoryNameError(name.chars().take(MAX_NAME_BYTES).collect()))
        }
    }
}

impl FromStr for RepositoryName {
    type Err = RepositoryNameError;
    fn from_str(name: &str) -> Result<Self, RepositoryNameError> {
        Self::try_from(name.to_owned())
    }
}

/// Checks that a ref name is below `refs/` and follows the rules of `git check-ref-format`. Invalid names are
/// never passed to Git.
///
/// # Errors
/// The rule that the name breaks.
pub fn check_ref_name(name: &str) -> Result<(), &'static str> {
    let Some(rest) = name.strip_prefix("refs/") else { return Err("it does not begin with `refs/`") };
    if name.len() > MAX_REF_BYTES {
        return Err("it is longer than 1024 bytes");
    }
    if name.bytes().any(|byte| byte <= b' ' || byte == 0x7f || b"~^:?*[\\".contains(&byte)) {
        return Err("it contains a character that is not allowed in refs");
    }
    if name.contains("..") || name.contains("@{") || name.ends_with('.') {
        return Err("Git does not allow `..`, `@{` or a trailing dot");
    }
    let valid = |part: &str| !part.is_empty() && !part.starts_with('.') && !part.ends_with(".lock");
    if !rest.split('/').all(valid) {
        return Err("one of its parts is empty, begins with a dot or ends with `.lock`");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repository_names_cannot_traverse_paths() {
        for valid in ["a", "team/project", "linux-6.1", "a/b/c_d"] {
            assert!(valid.parse::<RepositoryName>().is_ok(), "{valid}");
        }
        let long = "a".repeat(151);
        for bad in
            ["", "/a", "a/", "a//b", "..", "a/../b", ".a", "a b", "a.git", "a.git/b", "a.lock", "a:b", &long]
        {
            assert!(bad.parse::<RepositoryName>().is_err(), "{bad}");
        }
    }

    #[test]
    fn validates_ref_names() {
        for valid in
            ["refs/heads/main", "refs/tags/v1.0", "refs/notes/commits", "refs/heads/ä/@", "refs/heads/a.b"]
        {
            assert_eq!(check_ref_name(valid), Ok(()), "{valid}");
        }
        let long = format!("refs/{}", "a".repeat(1024));
        for bad in [
            "",
            "HEAD",
            "refs/",
            "../../x",
            "refs/../../x",
            "refs/heads/a b",
            "refs/heads/a\nb",
            "refs/heads/.a",
            "refs/heads/a.lock",
            "refs/heads/a.lock/b",
            "refs/heads//a",
            "refs/heads/a.",
            "refs/heads/a@{1}",
            "refs/heads/a~1",
            "refs/heads/a\\b",
            "refs/heads/a\0",
            &long,
        ] {
            assert!(check_ref_name(bad).is_err(), "{bad:?}");
        }
    }
}
