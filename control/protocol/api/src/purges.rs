//! The erasure of content from all nodes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Request of `POST /v1/purges`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PurgeRequest {
    /// A name with all its versions, one version, or an id.
    pub what: String,
    /// Erase nothing.
    #[serde(default)]
    pub dry_run: bool,
    /// Erase nothing while a node is cut off or has crashed, because it may have given the content a name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wait_for_absent: bool,
    /// Also erase the objects in the origin that nothing else needs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub origin: bool,
}

/// Response of `POST /v1/purges`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct PurgeReply {
    /// The content that is erased.
    pub ids: Vec<String>,
    /// The name that is removed.
    pub removed_name: Option<String>,
    /// The other names that keep one of its versions, as their current one or by a rule. That version stays.
    pub spared_for: Vec<String>,
    /// The other versions that have the same content, and are erased with it.
    pub equal_versions: Vec<String>,
    /// Whether the origin has some of the content, or cannot be checked. It is deleted there only on request.
    pub in_origin: bool,
    /// The directories among `ids` whose table no reachable node has. Cached files of them may remain.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unlisted: Vec<String>,
    /// Whether S3 clients have uploaded to the name. A node that is cut off can publish those objects in a new version.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_uploads: bool,
    /// Whether the backup could not be listed. The versions that only it knows may remain.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backup_unread: bool,
    /// The result of `origin` in the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<crate::OriginRemoval>,
    /// The state of the nodes.
    #[serde(flatten)]
    pub purge: PurgeView,
}

/// A purge.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct PurgeView {
    /// Its number, unless this is a dry run.
    pub number: Option<u64>,
    /// As in the request.
    pub what: String,
    /// The time of its start, unless this is a dry run.
    pub started_ms: Option<u64>,
    /// The members.
    pub nodes: Vec<PurgeNode>,
    /// Whether sizes and other names are left out, because the caller may not observe all names.
    #[serde(default)]
    pub restricted: bool,
}

/// The state of a purge on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum PurgeState {
    /// The node has responded to a dry run.
    Planned,
    /// The node has not finished.
    Pending,
    /// The node has erased all files that no other content needs.
    Erased,
    /// The node does not respond.
    Unreachable,
    /// The node needs an upgrade to erase or find all of the content.
    Unsupported,
}

/// A purge on one node.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct PurgeNode {
    /// Node id.
    pub node: String,
    /// Display name.
    pub name: String,
    /// Its state.
    pub state: PurgeState,
    /// The reason for which it has not finished.
    pub obstacle: Option<String>,
    /// The bytes of the files that no other content needs.
    pub bytes: u64,
    /// The number of files that stay for other content.
    pub kept_files: u64,
    /// The first names or ids of that content.
    pub kept_for: Vec<String>,
    /// The first paths of users' files with the content, which Velo does not delete.
    pub user_files: Vec<String>,
}
