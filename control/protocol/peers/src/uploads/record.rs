//! The records of a journal. They are stored and sent as `postcard`, so new variants go at the end.

use std::ops::Deref;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use velo_object::tree::check_path;
use velo_object::{BlobId, NodeId, ObjectId, SizedBlob};

use crate::refs::{HISTORY, RefName, Value, highest_number, is_internal};

/// Maximum size of the attributes of an object.
pub const MAX_ATTRIBUTE_BYTES: usize = 16 << 10;

/// A hybrid logical timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Timestamp {
    /// Microseconds since the Unix epoch.
    pub time_us: u64,
    /// The writer, which also stores the content of an object.
    pub node: NodeId,
    /// Zero, except in a [successor](Self::successor).
    pub step: u8,
}

impl Timestamp {
    /// Returns a timestamp for `now_ms` that is later than `latest`.
    pub fn after(latest: Option<Self>, node: NodeId, now_ms: u64) -> Self {
        let min_us = latest.map_or(0, |latest| latest.time_us.saturating_add(1));
        Self { time_us: now_ms.saturating_mul(1000).max(min_us), node, step: 0 }
    }

    /// Returns the timestamp that supersedes this write, but no later one.
    pub fn successor(self) -> Self {
        Self { step: self.step.saturating_add(1), ..self }
    }

    /// Returns the milliseconds since the Unix epoch.
    pub fn time_ms(self) -> u64 {
        self.time_us / 1000
    }
}

/// The properties of an object that a tree cannot store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    /// The ETag, without quotes.
    pub etag: String,
    /// Content type, user metadata and checksums, as HTTP headers with lower-case names.
    pub headers: Vec<(String, String)>,
}

impl Attributes {
    /// Returns the size that counts towards [`MAX_ATTRIBUTE_BYTES`].
    pub fn size_bytes(&self) -> usize {
        self.etag.len() + self.headers.iter().map(|(name, value)| name.len() + value.len() + 4).sum::<usize>()
    }
}

/// The state of one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyState {
    /// The key has this object.
    Object(SizedBlob, Attributes),
    /// A tombstone. It also hides the file of the base.
    Deleted,
    /// The key has the file of the base, if there is one.
    Inherited,
}

/// A value of a name that the journal accounts for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The content, or `None` for a deletion.
    pub id: Option<ObjectId>,
    /// The version that has this value, or the one before it. A publisher does not know the next number in
    /// advance.
    pub number: u64,
}

impl From<&Value> for Version {
    fn from(value: &Value) -> Self {
        Self { id: value.id, number: value.version }
    }
}

impl Version {
    /// Returns whether this is the first value of `history`, and not an earlier use of the same id.
    pub(super) fn heads(&self, history: &[Value]) -> bool {
        history.first().is_some_and(|value| value.id == self.id)
            && history
                .iter()
                .find(|value| value.id != self.id)
                .is_none_or(|value| value.version <= self.number)
    }
}

/// The versions that one node has built. It records each before it changes the name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publication {
    /// The digest of the journal from which the first version was built.
    pub digest: u128,
    /// Newest first; never empty, at most [`HISTORY`].
    pub versions: Vec<Version>,
}

/// The content of a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// A write of a key. The key is relative to the name: empty for the name itself, `/a/b` for a file, and
    /// `/` or `/a/` for a folder marker.
    Key(String, KeyState),
    /// A new base, which supersedes all earlier keys and bases.
    Replaced(Version),
    /// A new base that leaves the keys as they are.
    Rebased(Version),
    /// The publications of the record's writer.
    Published(Publication),
}

/// Returns the path in a tree for a relative key. It is empty for the root.
pub fn key_path(key: &str) -> &str {
    let path = key.strip_prefix('/').unwrap_or(key);
    path.strip_suffix('/').unwrap_or(path)
}

/// One change of a journal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The name of the journal.
    pub name: RefName,
    /// The position in the order of writes.
    pub timestamp: Timestamp,
    /// The change.
    pub body: Body,
}

impl Record {
    /// Encodes the record for the metadata database.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("plain data")
    }

    /// Returns whether a received record is within all limits, and can be superseded and published.
    pub fn is_valid(&self, now_ms: u64) -> bool {
        let is_valid_body = match &self.body {
            Body::Key(key, state) => {
                let is_path = key.starts_with('/') && check_path(key_path(key).as_bytes()).is_ok();
                let is_valid_state = match state {
                    KeyState::Object(content, attributes) => {
                        attributes.size_bytes() <= MAX_ATTRIBUTE_BYTES
                            && (content.size_bytes == 0) == (content.blob == BlobId::of(b""))
                    }
                    KeyState::Deleted | KeyState::Inherited => true,
                };
                (is_path || key.is_empty() || key == "/") && is_valid_state
            }
            Body::Replaced(_) | Body::Rebased(_) => true,
            Body::Published(publication) => (1..=HISTORY).contains(&publication.versions.len()),
        };
        is_valid_body
            && !is_internal(self.name.as_str())
            && self.timestamp.time_ms() <= highest_number(now_ms)
    }

    /// Returns the key, content and attributes if the record writes an object.
    pub fn object(&self) -> Option<(&str, SizedBlob, &Attributes)> {
        match &self.body {
            Body::Key(key, KeyState::Object(content, attributes)) => Some((key, *content, attributes)),
            _ => None,
        }
    }

    /// Returns the values of the name that the record accounts for.
    pub fn versions(&self) -> &[Version] {
        match &self.body {
            Body::Key(..) => &[],
            Body::Replaced(version) | Body::Rebased(version) => std::slice::from_ref(version),
            Body::Published(publication) => &publication.versions,
        }
    }
}

/// A record with the hash that identifies it.
#[derive(Debug, PartialEq, Eq)]
pub struct Hashed {
    /// The record.
    pub record: Record,
    /// The first 16 bytes of the BLAKE3 hash of its encoding.
    pub hash: u128,
    pub(super) encoded_bytes: usize,
}

pub(super) fn hash(bytes: &[u8]) -> u128 {
    u128::from_be_bytes(*blake3::hash(bytes).as_bytes().first_chunk().expect("16 of 32 bytes"))
}

impl Hashed {
    /// Hashes a record.
    pub fn new(record: Record) -> Arc<Self> {
        let encoded = record.encode();
        Arc::new(Self { record, hash: hash(&encoded), encoded_bytes: encoded.len() })
    }

    /// Compares in a total order. Timestamps can repeat after a node was restored from a backup.
    pub(super) fn is_later_than(&self, other: &Self) -> bool {
        (self.timestamp, self.hash) > (other.timestamp, other.hash)
    }
}

impl Deref for Hashed {
    type Target = Record;

    fn deref(&self) -> &Record {
        &self.record
    }
}
