//! The disk usage of a node, the removal of content, and the rules for old versions.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
pub use velo_peers::retention::Reason;

use crate::{PathFilter, RefVersionView};

/// A blob or tree on a node.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct StoredItem {
    /// Its id.
    pub id: String,
    /// A name or a URL that refers to it, or did so. A current name is preferred.
    pub name: Option<String>,
    /// The newest version of that name with this content.
    pub version: Option<u64>,
    /// The reason for which it is on the node.
    pub reason: Reason,
    /// The time of its last pin by a user, or else of its first pin, if that is known.
    pub pinned_ms: Option<u64>,
    /// The owners of its pins: `version:NAME`, `put`, `put:TOKEN`, `pin`, `repository:NAME`, `watch:NAME`, `job`,
    /// `policy`, `upload`, or `unknown` if none was recorded.
    #[serde(default)]
    pub owners: Vec<String>,
    /// The last time at which one of its files was stored or read, if that is known.
    pub used_ms: Option<u64>,
    /// The bytes of its files in the store, including shared ones. In the result of a prune, those that are freed.
    pub bytes: u64,
}

/// The space that all versions of a name take on a node.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct NameUsage {
    /// The name or URL. `None` stands for all content without one.
    pub name: Option<String>,
    /// The number of its versions on the node.
    pub items: u64,
    /// The last time at which one of its files was stored or read, if that is known.
    pub used_ms: Option<u64>,
    /// The reason for most of its bytes.
    pub reason: Reason,
    /// The bytes of its files. Each file counts once.
    pub bytes: u64,
    /// The part of `bytes` that other names use too.
    pub shared_bytes: u64,
    /// The part of `bytes` that is cache or an old version.
    pub reclaimable_bytes: u64,
}

/// Response of `GET /v1/du`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DiskUsage {
    /// The bytes of content for each reason.
    pub reasons: BTreeMap<Reason, u64>,
    /// The bytes of Git repositories, databases and quarantined files.
    pub other_bytes: u64,
    /// The bytes of unfinished uploads.
    #[serde(default)]
    pub incoming_bytes: u64,
    /// The bytes with a pin whose owner is `unknown`. No rule releases them.
    #[serde(default)]
    pub unknown_owner_bytes: u64,
    /// The names, the largest first.
    pub names: Vec<NameUsage>,
    /// The items, if they were requested. Content with several names has an entry for each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub items: Vec<StoredItem>,
}

/// One member in the response of `GET /v1/du/cluster`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct MemberUsage {
    /// Its id.
    pub node: String,
    /// Its name.
    pub name: String,
    /// The bytes of content for each reason. `None` if it did not respond.
    pub reasons: Option<BTreeMap<Reason, u64>>,
}

/// Request of `POST /v1/prune`.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct PruneRequest {
    /// Also remove cache with a name, unless it is the last copy.
    pub all: bool,
    /// Also remove the old versions of names that no rule keeps.
    pub old_versions: bool,
    /// Remove nothing.
    pub dry_run: bool,
}

/// Response of `POST /v1/prune`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct Pruned {
    /// As in the request.
    pub dry_run: bool,
    /// Files of the store that were removed, or would be.
    pub blobs: u64,
    /// Bytes that they take on the disk.
    pub bytes: u64,
    /// Earlier versions of names that were unpinned.
    pub old_versions: Vec<String>,
    /// The names whose cache stays because no other node has it.
    pub last_copies: Vec<String>,
    /// In a dry run, the content that would lose files, the largest first.
    pub items: Vec<StoredItem>,
    /// The bytes that stay.
    pub left: Left,
}

/// The remaining bytes, by reason.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
pub struct Left {
    /// Pinned by a user or a policy, or in use.
    pub pinned_bytes: u64,
    /// The part of `pinned_bytes` that replication policies keep.
    pub policy_bytes: u64,
    /// Cache with a name.
    pub named_bytes: u64,
    /// Pinned earlier versions of names.
    pub old_versions_bytes: u64,
    /// Cache with a name that no other node has.
    pub last_copy_bytes: u64,
}

/// The result of a removal from one node.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
pub struct Removal {
    /// Files that were deleted.
    pub blobs: u64,
    /// Bytes that were freed.
    pub bytes: u64,
    /// Files that other content needs.
    pub kept_blobs: u64,
}

impl std::ops::AddAssign for Removal {
    fn add_assign(&mut self, other: Self) {
        self.blobs += other.blobs;
        self.bytes += other.bytes;
        self.kept_blobs += other.kept_blobs;
    }
}

/// Request of `POST /v1/discard`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DiscardRequest {
    /// The full ids of the files.
    pub ids: Vec<String>,
}

/// Request of `POST /v1/last-files`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LastFilesRequest {
    /// The sizes of the files that the caller is about to replace or delete.
    pub sizes_bytes: Vec<u64>,
}

/// A file in place that the current version of a name needs, and of which no other node has a safe copy.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct LastFile {
    /// The id of the file.
    pub id: String,
    /// Its size. That of a file that was moved or touched is unknown.
    pub size_bytes: Option<u64>,
    /// One of the names that need it.
    pub name: String,
}

/// Response of `POST /v1/last-files`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct LastFiles {
    /// The files that must be saved before they are replaced.
    pub in_place: Vec<LastFile>,
    /// If there are any: the ids of the cached files of all last copies, which a save must not evict.
    pub cached: Vec<String>,
}

/// Request of `POST /v1/space`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SpaceRequest {
    /// The size of the content that is about to be written.
    pub bytes: u64,
}

/// Response of `POST /v1/space`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SpaceReply {
    /// The free and evictable space afterwards.
    pub available_bytes: u64,
}

/// The name for which a request pins or releases content.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct OwnerQuery {
    /// The name of which the content is a version, or is about to become one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

/// The versions of a name that stay: those that meet either condition, and always the current one.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RetentionRule {
    /// The number of the newest versions.
    pub versions: u32,
    /// The age up to which a version stays.
    pub age_ms: u64,
}

/// A rule with its names.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RetentionView {
    /// A name, or a prefix followed by `*`.
    pub names: String,
    /// The rule.
    pub keep: RetentionRule,
}

/// Response of `GET /v1/history/NAME`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct HistoryView {
    /// The time at which the name was removed, if it does not exist any more.
    pub removed_ms: Option<u64>,
    /// The author of that removal, if it was requested and is known.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed_by: Vec<String>,
    /// The last ten versions, and the earlier ones whose content a reachable node has. The newest is first.
    pub versions: Vec<RefVersionView>,
}

/// Response of `GET /v1/copies/ID`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, JsonSchema)]
pub struct Availability {
    /// Whether this node, another reachable node or the origin can supply all of the content.
    pub available: bool,
}

/// Response of `POST /v1/copies/ID`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Moved {
    /// The name of the node that has pinned the content.
    pub node: String,
}

/// A version of a name, with its holders.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct CatalogEntry {
    /// The name.
    pub name: String,
    /// The number of the version.
    pub version: u64,
    /// Its content.
    pub id: String,
    /// The time at which it was written.
    pub updated_ms: u64,
    /// The size of its files, if a holder knows it.
    pub size_bytes: Option<u64>,
    /// The names of nodes that can supply all of it.
    pub holders: Vec<String>,
    /// Whether there may be further holders.
    pub has_more_holders: bool,
    /// Whether it has no holder, but several nodes together have all of it.
    pub is_spread: bool,
    /// The copies that policies ask for, or 0.
    pub required_copies: u16,
}

/// Response of `GET /v1/catalog`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Catalog {
    /// The number of matches.
    pub total: u64,
    /// The first 50 of the matching names or versions.
    pub entries: Vec<CatalogEntry>,
}

/// Request of `POST /v1/resolve`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PartOfName {
    /// A name with uploads.
    pub name: String,
    /// The files that the caller needs.
    pub filter: PathFilter,
}
