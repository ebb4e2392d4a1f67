//! The backup of names and their versions in the origin.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Request of `PUT /v1/backup/policies/NAME`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BackupPolicyPut {
    /// Whether puts and S3 uploads succeed only when the origin has them.
    pub ack: bool,
}

/// A policy that keeps names in the origin.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct BackupPolicyView {
    /// The name, or a prefix followed by `*`.
    pub name: String,
    /// Whether puts and S3 uploads succeed only when the origin has them.
    pub ack: bool,
}

/// Query of `GET /v1/backup`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct BackupQuery {
    /// Only this name, or the names with a prefix that ends with `*`.
    pub names: Option<String>,
    /// The id of another cluster, whose backup is shown instead.
    pub cluster: Option<String>,
}

/// The backup of a cluster.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct BackupView {
    /// The URL of the origin.
    pub origin: String,
    /// The id of the cluster.
    pub cluster: String,
    /// Its policies.
    pub policies: Vec<BackupPolicyView>,
    /// The names that have a policy or a saved version.
    pub names: Vec<BackupName>,
    /// Why the origin may lack the current rules, policies or quotas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings_error: Option<String>,
}

/// The state of the backup of a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum BackupState {
    /// The origin has the current version.
    Saved,
    /// It lacks the current version, and a policy demands that.
    Behind,
    /// It has only other versions, and the name has no policy.
    Outdated,
    /// A verification has found damage that it could not repair.
    Damaged,
}

/// The backup of a name.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct BackupName {
    /// The name. That of a Git repository begins with `repositories/`.
    pub name: String,
    /// Its current version, if it exists.
    pub version: Option<u64>,
    /// Its state.
    pub state: BackupState,
    /// The reason for which it is not saved, if that is a failure or the backup is newer than the cluster.
    pub error: Option<String>,
    /// The versions that a restore brings back, the newest first.
    pub saved: Vec<SavedVersion>,
    /// The saved versions that the cluster has lost, and whose numbers it has used again. Their ids stay readable.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub diverged: Vec<SavedVersion>,
}

/// A version in the origin.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SavedVersion {
    /// Its number.
    pub version: u64,
    /// Its content.
    pub id: String,
    /// The time at which the name got it.
    pub written_ms: u64,
}

/// Request of `POST /v1/backup/save`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupSave {
    /// The name.
    pub name: String,
    /// The version to wait for. Defaults to the current one.
    pub version: Option<u64>,
}

/// The progress of the backup of a version.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct BackupProgress {
    /// The version.
    pub version: u64,
    /// Whether the backup is complete up to that version.
    pub saved: bool,
    /// The bytes of the current work that the origin has.
    pub done_bytes: u64,
    /// The bytes of that work.
    pub total_bytes: u64,
    /// The reason for which the last attempt has failed.
    pub error: Option<String>,
}

/// A cluster that has a backup in the origin.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct BackupCluster {
    /// Its id.
    pub cluster: String,
    /// Whether it is the cluster of this node.
    pub this: bool,
    /// The number of its names there.
    pub names: u64,
    /// The time of its newest version.
    pub written_ms: u64,
}

/// Request of `POST /v1/backup/restore`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupRestore {
    /// The id of the cluster that has made the backup.
    pub cluster: String,
    /// The names.
    pub names: Vec<String>,
    /// Change nothing.
    #[serde(default)]
    pub dry_run: bool,
}

/// The result of restoring a name.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RestoredName {
    /// The name.
    pub name: String,
    /// The number of its restored versions. It is 0 if the cluster had the name already.
    pub versions: u64,
    /// Remarks for the user.
    pub warnings: Vec<String>,
    /// The reason for which it was not restored, or not completely.
    pub error: Option<String>,
}

/// Request of `POST /v1/backup/verify`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupVerify {
    /// The name.
    pub name: String,
    /// Compare only the sizes of the objects.
    #[serde(default)]
    pub quick: bool,
    /// Change nothing.
    #[serde(default)]
    pub dry_run: bool,
}

/// The result of verifying the backup of a name.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct BackupCheck {
    /// The number of checked objects.
    pub objects: u64,
    /// Their size.
    pub bytes: u64,
    /// The number of objects that were written again.
    pub repaired: u64,
    /// The versions that are still damaged, each with the reason.
    pub damaged: Vec<String>,
}

/// Request of `POST /v1/backup/prune`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupPrune {
    /// Only the versions that were released at least this long ago.
    pub older_than_ms: u64,
    /// Change nothing.
    #[serde(default)]
    pub dry_run: bool,
}

/// The objects that were deleted from the origin, or would be.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct OriginRemoval {
    /// The removed versions, such as `NAME@7`.
    pub versions: Vec<String>,
    /// The number of deleted objects.
    pub objects: u64,
    /// Their size.
    pub bytes: u64,
    /// The other names and ids for which some of their objects stay.
    pub kept_for: Vec<String>,
    /// The number of released versions that are too recent.
    pub recent_versions: u64,
}
