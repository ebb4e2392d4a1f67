//! The roots and files of the store, as the requests about retention describe them.

use serde::{Deserialize, Serialize};
use velo_object::{BlobId, ObjectId};

/// Pinned content, with the creators of its pins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Root {
    /// The blob or tree.
    pub id: ObjectId,
    /// The time of its last pin by a user, or else of its first pin. Releases up to 0.15.0 recorded none.
    pub since_ms: Option<u64>,
    /// Whether it has the pin of the request `Pin`.
    pub by_user: bool,
    /// Whether it has the pin of the request `SetPolicyPin`.
    pub by_policy: bool,
    /// Whether it has a [`ChainPin::Watch`].
    pub by_watch: bool,
    /// Whether it has the pin of the request `SetUploadPins`.
    pub by_upload: bool,
}

/// The pin that is set together with a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChainPin {
    /// The same pin as that of a put.
    Caller,
    /// The pin of `velo vm watch`, which it can release without affecting a pin of the user.
    Watch,
    /// No new pin. The chain is recorded only if the version is pinned already.
    Existing,
}

/// The file of the store that contains a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredFile {
    /// The blob itself, or a pack.
    pub file: BlobId,
    /// The time of its last use, if that is known.
    pub used_ms: Option<u64>,
}
