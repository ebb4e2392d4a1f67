//! Messages for warming: fetching content to nodes ahead of time.

use serde::{Deserialize, Serialize};
use velo_object::{ErrorCode, ObjectId};

/// The content to fetch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WarmContent {
    /// Content of the cluster.
    Id(ObjectId),
    /// The content at a URL.
    Url {
        /// `s3://…`, `https://…` or `hf://…`.
        url: String,
        /// The hub for `hf://`. Defaults to the callee's own.
        hub: Option<String>,
        /// A bearer token for the hub.
        token: Option<String>,
    },
    /// Some files of a URL. Since 0.17.0.
    Selection {
        /// As in [`Self::Url`].
        url: String,
        /// As in [`Self::Url`].
        hub: Option<String>,
        /// As in [`Self::Url`].
        token: Option<String>,
        /// The filter, as the JSON of the HTTP API.
        filter: String,
    },
}

/// A request about a warming task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WarmingRequest {
    /// Starts to fetch this content into the store.
    Begin(WarmContent),
    /// Queries the task with this number.
    Status(u64),
    /// Stops the task. Fetched data stays.
    Stop(u64),
}

/// The progress of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarmState {
    /// The task's number on that member.
    pub number: u64,
    /// Bytes stored.
    pub done_bytes: u64,
    /// Total size, as far as it is known.
    pub total_bytes: u64,
    /// A description of the current delay, or at the end that of the first omitted file.
    pub waiting: Option<String>,
    /// The outcome, once the task has ended.
    pub ended: Option<WarmEnd>,
}

/// The outcome of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WarmEnd {
    /// The content is stored.
    Complete {
        /// Its id.
        id: ObjectId,
        /// Number of files that were omitted because they could not be read.
        skipped_files: u64,
    },
    /// The task has failed.
    Failed {
        /// The kind of error.
        code: ErrorCode,
        /// The error message.
        reason: String,
    },
}
