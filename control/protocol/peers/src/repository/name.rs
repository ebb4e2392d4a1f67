//! Validates the names of repositories and refs.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::refs::{REPOSITORIES, RefName};

/// The longest name of a repository, in bytes, without the suffix of a mirror.
pub const MAX_NAME_BYTES: usize = 150;
/// Number of hexadecimal digits in the suffix of a mirror.
const MIRROR_DIGITS: usize = 12;
/// Tag of a log whose repository name 0.14.0 does not accept.
const ESCAPED_TAG: &str = "escaped";
/// Maximum length of a ref name. It must fit into a path together with the repository's directory.
const MAX_REF_BYTES: usize = 1024;

/// The name of a repository: parts of `a-z A-Z 0-9 . _ -` between slashes. It is used as a relative path, so
/// it must not allow path traversal.
///
/// The name of a mirror ends with `@` and a hash of its URL. Its content can therefore never be mistaken for
/// that of another URL, or of a repository without access control. Release 0.14.0 cannot parse such a name,
/// so it neither copies a mirror nor serves one from its disk.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RepositoryName(String);

/// An invalid repository name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is not a valid repository name: use at most 150 bytes of letters, digits, `.`, `_` and `-`, with `/` between parts; no part may be `.` or `..`, or end with `.git`"
)]
pub struct RepositoryNameError(String);

impl RepositoryName {
    /// The text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Parses the path of a clone URL, with or without `.git` and surrounding slashes.
    ///
    /// # Errors
    /// [`RepositoryNameError`].
    pub fn from_url_path(path: &str) -> Result<Self, RepositoryNameError> {
        let path = path.trim_matches('/');
        path.strip_suffix(".git").unwrap_or(path).trim_end_matches('/').parse()
    }

    /// Returns the name that clients use, without the suffix of a mirror.
    pub fn base(&self) -> &str {
        self.0.split_once('@').map_or(&self.0, |(base, _)| base)
    }

    /// Returns whether the repository follows a forge.
    pub fn is_mirror(&self) -> bool {
        self.0.contains('@')
    }

    /// Returns the name of the mirror of `url`.
    ///
    /// # Errors
    /// [`RepositoryNameError`] if the result is too long.
    pub fn mirror_of(&self, url: &str) -> Result<Self, RepositoryNameError> {
        let hash = blake3::hash(url.as_bytes()).to_hex();
        format!("{}@{}", self.base(), &hash[..MIRROR_DIGITS]).parse()
    }

    /// Returns `repositories/NAME:TAG`, unless it is too long. Parts that cannot start a name get a leading
    /// `0`, and so do those that have one.
    pub fn tagged(&self, tag: &str) -> Option<RefName> {
        let escape = |part: &str| match part.starts_with(['0', '.', '_', '-']) {
            true => format!("0{part}"),
            false => part.to_owned(),
        };
        let parts: Vec<String> = self.base().split('/').map(escape).collect();
        format!("{REPOSITORIES}{}:{tag}", parts.join("/")).parse().ok()
    }

    /// Reverses [`Self::tagged`].
    pub fn from_tagged(name: &RefName) -> Option<(Self, &str)> {
        let (path, tag) = name.as_str().strip_prefix(REPOSITORIES)?.split_once(':')?;
        let parts: Vec<&str> = path.split('/').map(|part| part.strip_prefix('0').unwrap_or(part)).collect();
        Some((parts.join("/").parse().ok()?, tag))
    }

    fn log_tag(&self) -> Option<&str> {
        let needs_escape = |part: &str| part.starts_with(['.', '_', '-']) || part.ends_with(".lock");
        match self.0.split_once('@') {
            Some((_, hash)) => Some(hash),
            None => self.0.split('/').any(needs_escape).then_some(ESCAPED_TAG),
        }
    }

    /// Returns the name that refers to the head of the log. Release 0.14.0 ignores those with a tag.
    pub fn log_name(&self) -> RefName {
        let name = match self.log_tag() {
            Some(tag) => self.tagged(tag),
            None => format!("{REPOSITORIES}{self}").parse().ok(),
        };
        name.expect("checked by the constructor")
    }

    /// Reverses [`Self::log_name`].
    pub fn from_log_name(name: &RefName) -> Option<Self> {
        match Self::from_tagged(name) {
            Some((name, ESCAPED_TAG)) => Some(name),
            Some((name, hash)) => format!("{name}@{hash}").parse().ok(),
            None => name.as_str().strip_prefix(REPOSITORIES)?.parse().ok(),
        }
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
            !matches!(part, "" | "." | "..")
                && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
                && !part.ends_with(".git")
                // The prefix of staging directories.
                && !part.starts_with(".incoming-")
        };
        let is_hash =
            |hash: &str| hash.len() == MIRROR_DIGITS && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
        let name = Self(name);
        if name.base().len() <= MAX_NAME_BYTES
            && name.base().split('/').all(valid)
            && name.0.split_once('@').is_none_or(|(_, hash)| is_hash(hash))
            && name.log_tag().is_none_or(|tag| name.tagged(tag).is_some())
        {
            Ok(name)
        } else {
            Err(RepositoryNameError(name.0.chars().take(MAX_NAME_BYTES).collect()))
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
        for valid in ["a", "team/project", "linux-6.1", "a/b/c_d", "org/.github", "_a/-b", "yarn.lock"] {
            assert!(valid.parse::<RepositoryName>().is_ok(), "{valid}");
        }
        let long = "a".repeat(151);
        for bad in
            ["", "/a", "a/", "a//b", "..", "a/../b", "a/.", "a b", "a.git", "a.git/b", "a@b", "a:b", &long]
        {
            assert!(bad.parse::<RepositoryName>().is_err(), "{bad}");
        }
    }

    proptest::proptest! {
        #[test]
        fn log_names_round_trip(text in "[0a._/-]{1,12}") {
            if let Ok(name) = text.parse::<RepositoryName>() {
                let mirror = name.mirror_of("https://forge/a").expect("a short name");
                assert!(mirror.log_name().as_str().contains(':'), "0.14.0 must not parse it");
                for name in [name, mirror] {
                    assert_eq!(RepositoryName::from_log_name(&name.log_name()), Some(name));
                }
            }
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
