//! Retention: the rules for old versions of names, and the reasons for which a node keeps content.
//!
//! Any member can sign a rule, the newest one wins, and all members hold all of them. Each node applies them to its
//! own store.

mod messages;
pub mod order;
mod purge;

use std::collections::HashSet;
use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use velo_object::ObjectId;

pub use self::messages::{MAX_LISTED_FILES, NameList, RetentionRequest, RetentionResponse, Shortage};
pub use self::purge::{Outcome, PartKey, Purge, PurgePart};
use crate::refs::{RefName, Value, is_internal};
use crate::table::{Record, Schema, Table};

/// The reason for which a file is on a node. Of several, the first counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// A replication policy keeps it.
    Policy,
    /// It belongs to objects that S3 clients have uploaded.
    Upload,
    /// It was put or pinned, or a Git repository or a watch needs it.
    Pinned,
    /// It was put or pinned, and is now only an earlier version of a name.
    OldVersion,
    /// It is cache with a name.
    Named,
    /// It is cache without a name.
    Cache,
    /// It is an incomplete transfer.
    Partial,
}

/// A name, or all names with a prefix. A prefix ends with `*`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NamePattern(String);

impl NamePattern {
    /// Returns the pattern that matches only this name.
    pub fn exactly(name: &RefName) -> Self {
        Self(name.to_string())
    }

    /// Returns the patterns that match a name, from the most specific. No prefix matches Velo's own names.
    pub fn matching(name: &RefName) -> impl Iterator<Item = Self> {
        Self::covering(name).take(if is_internal(name.as_str()) { 1 } else { usize::MAX })
    }

    /// Like [`Self::matching`], for any name.
    pub(crate) fn covering(name: &RefName) -> impl Iterator<Item = Self> {
        let ends = (0..=name.as_str().len()).rev();
        std::iter::once(Self::exactly(name))
            .chain(ends.map(move |end| Self(format!("{}*", &name.as_str()[..end]))))
    }

    /// Returns whether this is the name, or a prefix of it.
    pub fn covers(&self, name: &RefName) -> bool {
        self.prefix().map_or(self.0 == name.as_str(), |prefix| name.as_str().starts_with(prefix))
    }

    /// Returns the prefix, unless this is a name.
    pub fn prefix(&self) -> Option<&str> {
        self.0.strip_suffix('*')
    }

    /// Returns the name, unless this is a prefix.
    pub fn name(&self) -> Option<RefName> {
        self.0.parse().ok()
    }
}

impl FromStr for NamePattern {
    type Err = String;

    /// A text that ends with `/` or `:` is a prefix too.
    fn from_str(text: &str) -> Result<Self, String> {
        let prefix = text.strip_suffix('*').or_else(|| text.ends_with(['/', ':']).then_some(text));
        match prefix {
            Some(prefix) if format!("{prefix}x").parse::<RefName>().is_ok() => Ok(Self(format!("{prefix}*"))),
            Some(_) => {
                Err(format!("no name can match `{text:.200}`: write a name, or a prefix such as `models/*`"))
            }
            None => text.parse::<RefName>().map(|name| Self(name.into())).map_err(|error| error.to_string()),
        }
    }
}

impl TryFrom<String> for NamePattern {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<NamePattern> for String {
    fn from(pattern: NamePattern) -> Self {
        pattern.0
    }
}

impl fmt::Display for NamePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The versions of a name that stay: those that meet either condition, and always the current one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    /// The number of the newest versions. Versions with the same content count once.
    pub versions: u32,
    /// The age up to which a version stays.
    pub age_ms: u64,
}

impl Rule {
    /// Returns the rule for a name: its own, or that of its longest prefix. Velo's own names have none.
    pub fn of(rules: &Table<Self>, name: &RefName) -> Option<Self> {
        if rules.change_count() == 0 || is_internal(name.as_str()) {
            return None;
        }
        NamePattern::matching(name).find_map(|pattern| rules.get(&pattern).copied())
    }

    /// Returns the rule that keeps all that either keeps. No rule keeps everything.
    pub fn widest(a: Option<Self>, b: Option<Self>) -> Option<Self> {
        a.zip(b).map(|(a, b)| Self { versions: a.versions.max(b.versions), age_ms: a.age_ms.max(b.age_ms) })
    }

    /// Returns the content that stays. `versions` are ordered from the newest.
    pub fn retained(self, versions: &[Value], now_ms: u64) -> HashSet<ObjectId> {
        let mut retained = HashSet::new();
        for value in versions {
            let is_young = now_ms.saturating_sub(value.written_ms) < self.age_ms;
            if is_young || retained.len() < self.versions.max(1) as usize {
                retained.extend(value.id);
            }
        }
        retained
    }
}

impl Schema for Rule {
    type Key = NamePattern;
    /// Each record has its own digest.
    type Partition = NamePattern;

    const NAME: &'static str = "retention";
    const DOMAIN: &'static str = "velo/retention/1";
    const MAX_RECORDS: usize = 10_000;
    const MAX_RECORD_BYTES: usize = 512;
    const PAGE_RECORDS: usize = 1000;

    fn rank(record: &Record<Self>) -> impl Ord {
        record.version
    }

    fn validate(&self) -> Result<(), String> {
        if self.versions == 0 && self.age_ms == 0 {
            return Err("a rule needs a number of versions or an age above 0".to_owned());
        }
        Ok(())
    }

    fn partition(pattern: &NamePattern) -> NamePattern {
        pattern.clone()
    }
}

#[cfg(test)]
mod tests {
    use velo_object::{BlobId, ObjectKind};

    use super::*;

    fn id(content: u8) -> ObjectId {
        ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(&[content]) }
    }

    #[test]
    fn repeated_content_counts_once_and_either_condition_keeps_a_version() {
        let contents = [Some(3), Some(3), None, Some(2), Some(3), Some(1), Some(0)];
        let value = |(age, content): (u64, Option<u8>)| Value {
            id: content.map(id),
            version: 9 - age,
            written_ms: 100 - age,
        };
        let versions: Vec<Value> = (0..).zip(contents).map(value).collect();
        for (count, age_ms, expected) in
            [(2, 0, &[3, 2][..]), (0, 1, &[3]), (1, 6, &[3, 2, 1]), (4, 1, &[3, 2, 1, 0])]
        {
            let retained = Rule { versions: count, age_ms }.retained(&versions, 100);
            assert_eq!(retained, expected.iter().copied().map(id).collect(), "{count} versions, {age_ms} ms");
        }
        assert_eq!(Rule { versions: 0, age_ms: 1 }.retained(&versions, 9000), [id(3)].into());
    }

    #[test]
    fn patterns_are_names_or_prefixes() {
        for (text, pattern) in [("a/b", "a/b"), ("a/", "a/*"), ("a:", "a:*"), ("a/b*", "a/b*"), ("*", "*")] {
            assert_eq!(text.parse::<NamePattern>().map(String::from).as_deref(), Ok(pattern));
        }
        assert!(
            ["", "a*b", "**", "/", "a//*", "a b*"].iter().all(|text| text.parse::<NamePattern>().is_err())
        );
    }

    #[test]
    fn the_encoding_is_stable() {
        let key = "a/".parse().expect("a prefix");
        let value = Some(Rule { versions: 3, age_ms: 4 });
        let record = Record { cluster: [0; 32], key, version: 5, value };
        assert_eq!(postcard::to_vec(&record).expect("plain data")[32..], *b"\x03a/*\x05\x01\x03\x04");
    }
}
