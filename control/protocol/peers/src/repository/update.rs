//! One entry of a repository's log: which refs changed, and the pack with the objects that came with them.
//!
//! An update is the body of a signed statement, stored as a blob. The name `repositories/NAME` refers to the
//! newest one. Each update lists the ids of its predecessors, so the newest one authenticates the entire log.
//! It is encoded with `postcard` and starts with [`VERSION`].

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use velo_object::{BlobId, SizedBlob};
use velo_order::Order as _;

use super::{LfsFile, ObjectFormat, Oid, Refs, RepositoryName, check_ref_name};
use crate::signed::Statement;

/// The version of this format.
pub const VERSION: u8 = 2;
/// Number of predecessors that an update lists, so that a lagging replica can fetch them in batches.
pub const MAX_PREDECESSORS: usize = 8;
/// Prefix of the entries with a repository's rules. They have the form of refs, so that nodes of 0.17.0 carry them along.
pub const RULE_ENTRIES: &str = "refs/velo/rule/";
const MAX_ZONES: usize = 64;
const MAX_ZONE_BYTES: usize = 64;

/// The nodes that must have a push before it succeeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Acknowledgement {
    /// The primary.
    #[default]
    Local,
    /// Another node of its zone as well.
    Zone,
    /// One node in each of a majority of zones.
    Quorum,
}

impl Acknowledgement {
    /// Returns the name used on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Zone => "zone",
            Self::Quorum => "quorum",
        }
    }
}

impl std::str::FromStr for Acknowledgement {
    type Err = &'static str;
    fn from_str(word: &str) -> Result<Self, Self::Err> {
        let all = [Self::Local, Self::Zone, Self::Quorum];
        all.into_iter().find(|one| one.name() == word).ok_or("write `local`, `zone` or `quorum`")
    }
}

/// The change of one ref.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefChange {
    /// The full ref name.
    pub name: String,
    /// The old value, or `None` if the ref is created.
    pub old: Option<Oid>,
    /// The new value, or `None` if the ref is deleted.
    pub new: Option<Oid>,
}

/// An entry of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    /// [`VERSION`].
    pub version: u8,
    /// The cluster id, which prevents replay in another cluster.
    pub cluster: [u8; 32],
    /// The repository.
    pub repository: RepositoryName,
    /// Increases when another node becomes the primary; within one epoch one node signs.
    pub epoch: u64,
    /// Sequence number, starting at 1.
    pub sequence: u64,
    /// The ids of the preceding updates, newest first.
    pub predecessors: Vec<BlobId>,
    /// When it was written, in ms since 1970.
    pub written_ms: u64,
    /// The hash algorithm.
    pub format: ObjectFormat,
    /// The zones that keep replicas. Empty means all.
    pub zones: Vec<String>,
    /// The acknowledgement level from this update on.
    pub acknowledgement: Acknowledgement,
    /// The target of HEAD. Empty if HEAD is detached.
    pub head: String,
    /// A thin pack of the new objects, if there are any.
    pub pack: Option<SizedBlob>,
    /// The new Git LFS files.
    pub lfs_files: Vec<LfsFile>,
    /// The changed refs, sorted by name.
    pub changes: Vec<RefChange>,
    /// The newest [`Snapshot`](super::Snapshot), from which new replicas start.
    pub snapshot: SizedBlob,
}

/// An invalid update or snapshot.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UpdateError {
    /// It cannot be decoded.
    #[error("invalid encoding")]
    Malformed,
    /// It has another format version.
    #[error("it has version {0} of the format, and this node reads version {VERSION}: update this node")]
    Version(u8),
    /// It contains an invalid ref name.
    #[error("invalid ref name {name:?}: {reason}")]
    Name {
        /// The name.
        name: String,
        /// The rule that the name breaks.
        reason: &'static str,
    },
    /// It breaks another rule.
    #[error("{0}")]
    Invalid(&'static str),
}

/// Checks that ref names are valid and strictly ascending.
pub(super) fn check_names<'a>(names: impl Iterator<Item = &'a str>) -> Result<(), UpdateError> {
    let mut previous = "";
    for name in names {
        check_ref_name(name)
            .map_err(|reason| UpdateError::Name { name: name.chars().take(200).collect(), reason })?;
        if name <= previous {
            return Err(UpdateError::Invalid("refs are not sorted"));
        }
        previous = name;
    }
    Ok(())
}

/// Checks the target of HEAD.
pub(super) fn check_head(head: &str) -> Result<(), UpdateError> {
    if head.is_empty() { Ok(()) } else { check_names(std::iter::once(head)) }
}

/// Decodes a value that starts with its version. Rejects trailing bytes.
pub(super) fn parse<'a, T: Deserialize<'a>>(bytes: &'a [u8], version: u8) -> Result<T, UpdateError> {
    match bytes.first() {
        Some(first_byte) if *first_byte == version => {}
        Some(&other) => return Err(UpdateError::Version(other)),
        None => return Err(UpdateError::Malformed),
    }
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        _ => Err(UpdateError::Malformed),
    }
}

impl Statement for Update {
    const DOMAIN: &'static str = "velo/repository/update/1";
}

impl Update {
    /// Encodes the update.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("plain data")
    }

    /// Decodes and validates an update.
    ///
    /// # Errors
    /// [`UpdateError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, UpdateError> {
        let update: Self = parse(bytes, VERSION)?;
        update.check().map(|()| update)
    }

    /// Checks that the update is well-formed.
    ///
    /// # Errors
    /// [`UpdateError`].
    pub fn check(&self) -> Result<(), UpdateError> {
        if self.version != VERSION {
            return Err(UpdateError::Version(self.version));
        }
        check_names(self.changes.iter().map(|change| change.name.as_str()))?;
        check_head(&self.head)?;
        let expected_predecessors =
            usize::try_from(self.sequence.saturating_sub(1)).unwrap_or(usize::MAX).min(MAX_PREDECESSORS);
        if self.sequence == 0 || self.predecessors.len() != expected_predecessors {
            return Err(UpdateError::Invalid("it does not name the updates before it"));
        }
        let zone = |zone: &String| {
            !zone.is_empty() && zone.len() <= MAX_ZONE_BYTES && !zone.contains(char::is_control)
        };
        if self.zones.len() > MAX_ZONES || !self.zones.iter().all(zone) {
            return Err(UpdateError::Invalid("it has too many zones, or an invalid zone name"));
        }
        let matches_format = |oid: &Option<Oid>| oid.is_none_or(|oid| oid.format() == self.format);
        if !self.changes.iter().all(|change| {
            change.old != change.new && matches_format(&change.old) && matches_format(&change.new)
        }) {
            return Err(UpdateError::Invalid(
                "one of its changes is empty or uses a different hash algorithm",
            ));
        }
        Ok(())
    }

    /// Returns its blobs: the pack, then the LFS files.
    pub fn content(&self) -> impl Iterator<Item = SizedBlob> + '_ {
        self.pack.into_iter().chain(self.lfs_files.iter().map(|lfs_file| lfs_file.content))
    }

    /// Applies its changes to `refs`.
    pub fn apply(&self, refs: &mut Refs) {
        self.changes.iter().for_each(|change| set_ref(refs, &change.name, change.new));
    }

    /// Reverts its changes in `refs`.
    pub fn undo(&self, refs: &mut Refs) {
        self.changes.iter().for_each(|change| set_ref(refs, &change.name, change.old));
    }
}

fn set_ref(refs: &mut Refs, name: &str, value: Option<Oid>) {
    match value {
        Some(oid) => _ = refs.insert(name.to_owned(), oid),
        None => _ = refs.remove(name),
    }
}

impl RefChange {
    /// Returns the changes from `old` to `new`, sorted by name. It leaves out the [`RULE_ENTRIES`], which no repository
    /// has as refs.
    pub fn between(old: &Refs, new: &Refs) -> Vec<Self> {
        let deleted = old.keys().filter(|name| !new.contains_key(*name));
        let mut changes: Vec<Self> = deleted
            .chain(new.keys())
            .filter(|name| !name.starts_with(RULE_ENTRIES))
            .map(|name| Self { name: name.clone(), old: old.get(name).copied(), new: new.get(name).copied() })
            .filter(|change| change.old != change.new)
            .collect();
        changes.order_by(|one, other| one.name.cmp(&other.name));
        changes
    }
}
