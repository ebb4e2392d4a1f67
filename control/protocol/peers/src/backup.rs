//! The policies that keep the versions of names in the origin, and the requests about them.

use serde::{Deserialize, Serialize};
use velo_object::Failure;

use crate::refs::{RefName, is_internal};
use crate::repository::RepositoryName;
use crate::retention::NamePattern;
use crate::signed::Signed;
use crate::table::{Digest, Record, Schema, Table};

/// Keeps the versions of a name, or of all names with a prefix, in the origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPolicy {
    /// Whether a write succeeds only when the origin has it.
    pub ack: bool,
}

impl BackupPolicy {
    /// Returns whether a name can be backed up. Of Velo's own names, only the logs of repositories can, except mirrors.
    pub fn can_cover(name: &RefName) -> bool {
        !is_internal(name.as_str())
            || RepositoryName::from_log_name(name).is_some_and(|name| !name.is_mirror())
    }

    /// Returns the policy of a name: its own, or that of its longest prefix.
    pub fn of(policies: &Table<Self>, name: &RefName) -> Option<Self> {
        if policies.change_count() == 0 || !Self::can_cover(name) {
            return None;
        }
        NamePattern::covering(name).find_map(|pattern| policies.get(&pattern).copied())
    }
}

impl Schema for BackupPolicy {
    type Key = NamePattern;
    /// Each record has its own digest.
    type Partition = NamePattern;

    const NAME: &'static str = "backups";
    const DOMAIN: &'static str = "velo/backup/1";
    const MAX_RECORDS: usize = 10_000;
    const MAX_RECORD_BYTES: usize = 512;
    const PAGE_RECORDS: usize = 1000;

    fn rank(record: &Record<Self>) -> impl Ord {
        record.version
    }

    fn validate(&self) -> Result<(), String> {
        Ok(())
    }

    fn partition(pattern: &NamePattern) -> NamePattern {
        pattern.clone()
    }
}

/// A request about backups.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum BackupRequest {
    /// Delivers policies.
    Push(Vec<Signed>),
    /// Anti-entropy: the caller's digest of each policy. [`BackupResponse::Policies`].
    Pull(Vec<Digest>),
    /// Has the callee back a name up, and waits for a moment. [`BackupResponse::Attempt`].
    Save {
        /// The name.
        name: RefName,
        /// The version that the caller knows.
        version: u64,
        /// Whether the callee may leave the work to others.
        may_pass_on: bool,
    },
    /// Queries the callee's work on a name. [`BackupResponse::Attempt`].
    Query(RefName),
    /// Asks whether the callee has seen content in the folder with this hash of its path. [`BackupResponse::Seen`].
    /// Since 0.18.0.
    HasSeenFolder([u8; 32]),
}

impl BackupRequest {
    pub(crate) fn within_limits(&self) -> bool {
        match self {
            Self::Push(records) => records.len() <= BackupPolicy::PAGE_RECORDS,
            Self::Pull(digests) => digests.len() <= BackupPolicy::MAX_RECORDS,
            Self::Save { .. } | Self::Query(_) | Self::HasSeenFolder(_) => true,
        }
    }
}

/// A node's work on the backup of one name.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Attempt {
    /// The version up to which the backup is complete.
    pub saved_version: Option<u64>,
    /// The bytes of the current work that the origin has.
    pub done_bytes: u64,
    /// The bytes of that work.
    pub total_bytes: u64,
    /// The reason for which the last attempt has failed.
    pub failure: Option<Failure>,
}

/// The response to a [`BackupRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum BackupResponse {
    /// Policies that the caller lacks.
    Policies(Vec<Signed>),
    /// The callee's work.
    Attempt(Attempt),
    /// Whether it has.
    Seen(bool),
}
