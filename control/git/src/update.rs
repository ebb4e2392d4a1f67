//! One entry of a repository's log: which refs changed, and the pack with the objects that came with them.
//!
//! An update is the body of a signed statement, and that is a blob; the name `repositories/NAME` means the newest one. Each names the ones before
//! it, so that whoever has the newest can find all others, and can trust them as much. Written with `postcard`, beginning with [`VERSION`].

use serde::{Deserialize, Serialize};
use velo_object::{BlobId, Named};

use crate::{LargeFile, ObjectFormat, Oid, Refs, RepositoryName, check_ref_name};

/// The version of this format.
pub const VERSION: u8 = 2;
/// How many updates before it an update names, so that who is behind asks for several at once.
pub const EARLIER: usize = 8;
/// The most zones.
const MAX_ZONES: usize = 64;
/// The longest name of a zone, in bytes.
const MAX_ZONE_BYTES: usize = 64;

/// Who must have a push before it is done.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Acknowledgement {
    /// The primary.
    #[default]
    Local,
    /// Another node of its zone as well.
    Zone,
    /// A node in each of most zones.
    Quorum,
}

impl Acknowledgement {
    /// The word for it.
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

/// What became of one ref.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefChange {
    /// Its whole name.
    pub name: String,
    /// What it pointed to; none: it was not there.
    pub old: Option<Oid>,
    /// What it points to; none: it is gone.
    pub new: Option<Oid>,
}

/// An entry of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    /// [`VERSION`].
    pub version: u8,
    /// The cluster, so that it never passes in another.
    pub cluster: [u8; 32],
    /// The repository.
    pub repository: RepositoryName,
    /// Rises when another node becomes the primary; within one epoch one node signs.
    pub epoch: u64,
    /// The first update has 1.
    pub sequence: u64,
    /// The ids of the updates before it, the one just before it first.
    pub earlier: Vec<BlobId>,
    /// When it was written, in ms since 1970.
    pub written_ms: u64,
    /// The hash of its objects.
    pub format: ObjectFormat,
    /// The zones that keep replicas; none for all.
    pub zones: Vec<String>,
    /// Who must have a push before it is done, from now on.
    pub acknowledgement: Acknowledgement,
    /// What HEAD points to; empty where it is no branch.
    pub head: String,
    /// The objects that these changes need and that replicas lack; none where they lack none.
    pub pack: Option<Named>,
    /// Content of Git LFS that came with them.
    pub large: Vec<LargeFile>,
    /// In order of their names.
    pub changes: Vec<RefChange>,
    /// The newest [`Snapshot`](crate::Snapshot), for who has nothing yet.
    pub snapshot: Named,
}

/// Why an update is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UpdateError {
    /// It cannot be read.
    #[error("it cannot be read")]
    Garbled,
    /// Another version wrote it.
    #[error("it has version {0} of the format, and this node reads version {VERSION}: update this node")]
    Version(u8),
    /// A ref has a name that it must not have.
    #[error("it names the ref {name:?}: {why}")]
    Name {
        /// The name.
        name: String,
        /// What is wrong.
        why: &'static str,
    },
    /// Something else does not hold together.
    #[error("{0}")]
    Shape(&'static str),
}

/// Checks a list of names that must be in order.
pub(crate) fn check_names<'a>(names: impl Iterator<Item = &'a str>) -> Result<(), UpdateError> {
    let mut before = "";
    for name in names {
        check_ref_name(name)
            .map_err(|reason| UpdateError::Name { name: name.chars().take(200).collect(), why: reason })?;
        if name <= before {
            return Err(UpdateError::Shape("its refs are not in order"));
        }
        before = name;
    }
    Ok(())
}

/// Checks what HEAD is said to point to.
pub(crate) fn check_head(head: &str) -> Result<(), UpdateError> {
    if head.is_empty() { Ok(()) } else { check_names(std::iter::once(head)) }
}

/// Reads what begins with its version, and ends where `bytes` do.
pub(crate) fn parse<'a, T: Deserialize<'a>>(bytes: &'a [u8], version: u8) -> Result<T, UpdateError> {
    match bytes.first() {
        Some(found) if *found == version => {}
        Some(&other) => return Err(UpdateError::Version(other)),
        None => return Err(UpdateError::Garbled),
    }
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        _ => Err(UpdateError::Garbled),
    }
}

impl Update {
    /// Writes it.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("plain data")
    }

    /// Reads and checks one.
    ///
    /// # Errors
    /// [`UpdateError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, UpdateError> {
        let update: Self = parse(bytes, VERSION)?;
        update.check().map(|()| update)
    }

    /// Whether it holds together by itself.
    ///
    /// # Errors
    /// [`UpdateError`].
    pub fn check(&self) -> Result<(), UpdateError> {
        if self.version != VERSION {
            return Err(UpdateError::Version(self.version));
        }
        check_names(self.changes.iter().map(|change| change.name.as_str()))?;
        check_head(&self.head)?;
        let known = usize::try_from(self.sequence.saturating_sub(1)).unwrap_or(usize::MAX).min(EARLIER);
        if self.sequence == 0 || self.earlier.len() != known {
            return Err(UpdateError::Shape("it does not name the updates before it"));
        }
        let zone = |zone: &String| {
            !zone.is_empty() && zone.len() <= MAX_ZONE_BYTES && !zone.contains(char::is_control)
        };
        if self.zones.len() > MAX_ZONES || !self.zones.iter().all(zone) {
            return Err(UpdateError::Shape("it has too many zones, or an invalid zone name"));
        }
        let of_format = |oid: &Option<Oid>| oid.is_none_or(|oid| oid.format() == self.format);
        if !self
            .changes
            .iter()
            .all(|change| change.old != change.new && of_format(&change.old) && of_format(&change.new))
        {
            return Err(UpdateError::Shape("one of its changes is empty or uses a different hash algorithm"));
        }
        Ok(())
    }

    /// The blobs that came with it.
    pub fn content(&self) -> impl Iterator<Item = Named> + '_ {
        self.pack.into_iter().chain(self.large.iter().map(|large| large.content))
    }

    /// Makes its changes in a list of refs.
    pub fn apply(&self, refs: &mut Refs) {
        self.changes.iter().for_each(|change| set(refs, &change.name, change.new));
    }

    /// Takes its changes back.
    pub fn undo(&self, refs: &mut Refs) {
        self.changes.iter().for_each(|change| set(refs, &change.name, change.old));
    }
}

fn set(refs: &mut Refs, name: &str, value: Option<Oid>) {
    match value {
        Some(oid) => _ = refs.insert(name.to_owned(), oid),
        None => _ = refs.remove(name),
    }
}

impl RefChange {
    /// What leads from one list of refs to another, in order of their names.
    pub fn between(old: &Refs, new: &Refs) -> Vec<Self> {
        let gone = old.keys().filter(|name| !new.contains_key(*name));
        let mut changes: Vec<Self> = gone
            .chain(new.keys())
            .map(|name| Self { name: name.clone(), old: old.get(name).copied(), new: new.get(name).copied() })
            .filter(|change| change.old != change.new)
            .collect();
        changes.sort_by(|one, other| one.name.cmp(&other.name));
        changes
    }
}
