//! Names, their history, and their resolution to ids.

use serde::{Deserialize, Serialize};

/// A name and its target.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RefView {
    /// The name.
    pub name: String,
    /// Current target.
    pub id: String,
    /// Incremented by every change.
    pub version: u64,
    /// Id of the node that applies changes to the name.
    pub writer: String,
    /// That node's name, if known.
    pub writer_name: String,
    /// Time of the last change.
    pub updated_ms: u64,
    /// Up to 10 versions, newest first, including the current one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<RefVersionView>,
    /// A concurrent creation of the same name that lost the conflict, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_to_this: Option<RefConflictView>,
}

/// One version in the history of a name.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RefVersionView {
    /// Target of this version.
    pub id: String,
    /// Version number.
    pub version: u64,
    /// Time of the change.
    pub updated_ms: u64,
}

/// The losing side of two concurrent creations of a name.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RefConflictView {
    /// Target id.
    pub id: String,
    /// Id of the creating node.
    pub writer: String,
    /// Creation time.
    pub created_ms: u64,
}

/// Request of `PUT /v1/refs/NAME`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RefPut {
    /// New target: a full id with its kind.
    pub id: String,
    /// Required current version, or 0 if the name must not exist. If absent, the update is unconditional.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expect: Option<u64>,
}

/// Response of `GET /v1/resolve`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Resolved {
    /// Full id with its kind.
    pub id: String,
    /// The name, if the query was one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// That name's version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
}
