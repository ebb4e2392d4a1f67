//! Selection of files by path and by glob patterns, for imports and for the command line.

use std::str::FromStr;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Maximum number of expansions of one pattern.
const MAX_ALTERNATIVES: usize = 64;

/// A glob pattern. A pattern without a slash matches a name at any depth. A pattern with a slash matches a
/// path from the root. A trailing slash matches only directories. If a directory matches, so do all its
/// contents. `{a,b}` stands for either text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
pub struct PathPattern {
    text: String,
    /// The text itself, which a file name may contain, and then the expansions of its braces.
    globs: Vec<Glob>,
}

/// A pattern without alternatives.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Glob {
    text: String,
    pattern: glob::Pattern,
}

impl FromStr for PathPattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = |text: String| {
            let trimmed = text.strip_prefix("./").unwrap_or(&text).trim_matches('/');
            if trimmed.is_empty() {
                return Err("the pattern is empty: write a name or a glob such as '*.json'".to_owned());
            }
            let pattern =
                trimmed.parse().map_err(|error| format!("`{text}` is not a valid pattern: {error}"))?;
            Ok(Glob { text, pattern })
        };
        let expansions = expand_braces(text).ok_or_else(|| {
            format!("`{text}` has more than {MAX_ALTERNATIVES} alternatives: use several patterns")
        })?;
        let texts = expansions.into_iter().filter(|expansion| expansion != text && !expansion.is_empty());
        let globs = std::iter::once(text.to_owned()).chain(texts).map(parse).collect::<Result<_, _>>()?;
        Ok(Self { text: text.to_owned(), globs })
    }
}

/// Expands braces that contain a comma, innermost first. Returns `None` if there are too many alternatives.
fn expand_braces(text: &str) -> Option<Vec<String>> {
    let mut expansions = Vec::new();
    let mut pending = vec![text.to_owned()];
    while let Some(text) = pending.pop() {
        let Some((before, items, after)) = split_at_braces(&text) else {
            expansions.push(text);
            continue;
        };
        if expansions.len() + pending.len() + items.split(',').count() > MAX_ALTERNATIVES {
            return None;
        }
        pending.extend(items.rsplit(',').map(|item| format!("{before}{}{after}", item.trim())));
    }
    Some(expansions)
}

fn split_at_braces(text: &str) -> Option<(&str, &str, &str)> {
    text.match_indices('{').find_map(|(start, _)| {
        let rest = &text[start + 1..];
        let (items, after) = rest.split_at(rest.find(['{', '}'])?);
        let after = after.strip_prefix('}').filter(|_| items.contains(','))?;
        Some((&text[..start], items, after))
    })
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
        self.globs.iter().any(|glob| glob.matches(path, is_directory))
    }
}

impl Glob {
    fn matches(&self, path: &[u8], is_directory: bool) -> bool {
        let path = String::from_utf8_lossy(path);
        let options = glob::MatchOptions { require_literal_separator: true, ..glob::MatchOptions::new() };
        let is_anchored = self.text.trim_end_matches('/').contains('/');
        let parents = path.match_indices('/').map(|(end, _)| &path[..end]);
        parents.chain((is_directory || !self.text.ends_with('/')).then_some(&*path)).any(|path| {
            let name = path.rsplit('/').next().unwrap_or(path);
            self.pattern.matches_with(if is_anchored { path } else { name }, options)
        })
    }
}

/// A part of a directory. The default selects everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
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

/// Finds the patterns that match no path, because they are probably mistyped.
#[derive(Debug, Default)]
pub struct UnmatchedPatterns(Vec<(PathPattern, AtomicBool)>);

impl UnmatchedPatterns {
    /// Starts with all of these patterns.
    pub fn new<'a>(patterns: impl IntoIterator<Item = &'a PathPattern>) -> Self {
        Self(patterns.into_iter().map(|pattern| (pattern.clone(), AtomicBool::new(true))).collect())
    }

    /// Removes the patterns that match a relative path.
    pub fn observe(&self, relative: &[u8], is_directory: bool) {
        for (pattern, is_unmatched) in &self.0 {
            if is_unmatched.load(Relaxed) && pattern.matches(relative, is_directory) {
                is_unmatched.store(false, Relaxed);
            }
        }
    }

    /// Returns a warning for each remaining pattern.
    pub fn warnings(&self) -> Vec<String> {
        let remaining = self.0.iter().filter(|(_, is_unmatched)| is_unmatched.load(Relaxed));
        remaining.map(|(pattern, _)| format!("the pattern `{}` matches no file", pattern.text)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn braces_expand_and_reach_other_nodes_as_plain_patterns() {
        for (text, expected) in [
            ("*.{pt,env}", &["*.pt", "*.env"][..]),
            ("{a,b}/{,x}y", &["a/y", "a/xy", "b/y", "b/xy"]),
            ("{{name}}", &["{{name}}"]),
            ("{a,b", &["{a,b"]),
        ] {
            assert_eq!(expand_braces(text).unwrap(), expected);
        }
        assert!("{a,b}".repeat(7).parse::<PathPattern>().unwrap_err().contains("alternatives"));

        let filter = PathFilter { exclude: vec!["{*.pt,{/a,b/}}".parse().unwrap()], ..PathFilter::default() };
        let selected =
            ["x/y.pt", "a", "x/a", "b", "x/b/c"].map(|path| filter.selects(path.as_bytes(), false));
        assert_eq!(selected, [false, false, true, true, false]);
        let sent = serde_json::to_value(&filter).unwrap();
        assert_eq!(sent["exclude"], serde_json::json!(["{*.pt,{/a,b/}}"]));
        let received: PathFilter = serde_json::from_value(sent.clone()).unwrap();
        assert_eq!(serde_json::to_value(received).unwrap(), sent);
    }
}
