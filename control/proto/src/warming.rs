//! What members say to each other when content is brought to nodes ahead of time.

use serde::{Deserialize, Serialize};
use velo_object::ObjectId;
use velo_socket::ErrorCode;

/// What is to be brought.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WarmContent {
    /// Content of the cluster.
    Id(ObjectId),
    /// What a URL names.
    Url {
        /// `s3://…`, `https://…` or `hf://…`.
        url: String,
        /// The hub behind `hf://`, and a bearer token for it. Without a hub, the callee asks its own.
        hub: Option<String>,
        /// See `hub`.
        token: Option<String>,
    },
}

/// What a member is asked to do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WarmingRequest {
    /// To bring this into its store.
    Begin(WarmContent),
    /// To say how far it is with what has this number there.
    Look(u64),
    /// To end it. What has come stays.
    Stop(u64),
}

/// How far a member is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarmState {
    /// The number by which it is asked about this.
    pub number: u64,
    /// Bytes that are there.
    pub done_bytes: u64,
    /// Bytes in all, as far as is known.
    pub total_bytes: u64,
    /// For people: what it waits for.
    pub waiting: Option<String>,
    /// How it ended, if it has.
    pub ended: Option<WarmEnd>,
}

/// How it ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WarmEnd {
    /// All is there. Files that could not be read are counted.
    Complete {
        /// What it is.
        id: ObjectId,
        /// Files that are not part of it.
        left_out: u64,
    },
    /// It is not.
    Failed {
        /// For programs.
        code: ErrorCode,
        /// For people.
        why: String,
    },
}
