//! Selection of files by path and by glob patterns, for imports and for the command line.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A glob pattern. A pattern without a slash matches a name at any depth. A pattern with a slash matches a
/// path from the root. A trailing slash matches only directories. If a directory matches, so do all its
/// contents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PathPattern {
    text: String,
    glob: glob::Pattern,
}

impl FromStr for PathPattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let trimmed = text.strip_prefix("./").unwrap_or(text).trim_matches('/');
        if trimmed.is_empty() {
            return Err("the pattern is empty: write a name or a glob such as '*.json'".to_owned());
        }
        let glob = trimmed.parse().map_err(|error| format!("`{text}` is not a valid pattern: {error}"))?;
        Ok(Self { text: text.to_owned(), glob })
    }
}

impl TryFrom<String> for PathPattern {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<PathPattern> for String {
    fn from(pattern: PathPattern) -> Self {
        pattern.text
    }
}

impl PathPattern {
    fn matches(&self, path: &[u8], is_directory: bool) -> bool {
        let path = String::from_utf8_lossy(path);
        let options = glob::MatchOptions { require_literal_separator: true, ..glob::MatchOptions::new() };
        let is_anchored = self.text.trim_end_matches('/').contains('/');
        let parents = path.match_indices('/').map(|(end, _)| &path[..end]);
        parents.chain((is_directory || !self.text.ends_with('/')).then_some(&*path)).any(|path| {
            let name = path.rsplit('/').next().unwrap_or(path);
            self.glob.matches_with(if is_anchored { path } else { name }, options)
        })
    }
}

/// A part of a directory. The default selects everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PathFilter {
    /// A file or subdirectory, without slashes at its ends. The patterns are relative to it.
    pub path: String,
    /// A file must match one of these, unless the list is empty.
    pub include: Vec<PathPattern>,
    /// A file must match none of these.
    pub exclude: Vec<PathPattern>,
}

impl PathFilter {
    /// Whether the filter has no conditions.
    pub fn is_empty(&self) -> bool {
        self.path.is_empty() && self.include.is_empty() && self.exclude.is_empty()
    }

    /// Whether the filter selects `path`, which is relative to the root directory.
    pub fn selects(&self, path: &[u8], is_directory: bool) -> bool {
        match path.strip_prefix(self.path.as_bytes()) {
            _ if self.path.is_empty() => self.matches(path, is_directory),
            Some([]) => true,
            Some([b'/', relative @ ..]) => self.matches(relative, is_directory),
            _ => false,
        }
    }

    /// Whether the patterns select a path that is relative to [`Self::path`].
    pub fn matches(&self, relative: &[u8], is_directory: bool) -> bool {
        let included = self.include.iter().any(|pattern| pattern.matches(relative, is_directory));
        (included || self.include.is_empty()) && !self.excludes(relative, is_directory)
    }

    /// Whether a relative path is excluded, together with everything below it.
    pub fn excludes(&self, relative: &[u8], is_directory: bool) -> bool {
        self.exclude.iter().any(|pattern| pattern.matches(relative, is_directory))
    }
}
