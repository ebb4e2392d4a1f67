//! Retention rules, disk usage and the removal of content.

use super::payload::Json;
use crate::{
    DiscardRequest, DiskUsage, IdQuery, LastFiles, LastFilesRequest, MemberUsage, Moved, OwnerQuery,
    PrefixPut, PrefixUsage, PrefixView, PruneRequest, Pruned, PurgeReply, PurgeRequest, PurgeView, Released,
    Removal, RetentionRule, RetentionView, SpaceReply, SpaceRequest, StoredItem, UsageQuery,
};

routes! {
    SPACE = "Versions and disk space";

    /// Lists the rules for [old versions](../operation/retention.md).
    ListRules: GET "/v1/retention", On(Observe), Reads -> Json<Vec<RetentionView>>;

    /// Sets the rule of a name, or of a prefix that ends with `*`.
    SetRule: PUT "/v1/retention/{*names}", On(Write), Changes,
        path(names: String), json(RetentionRule) -> Json<RetentionView>;

    /// Removes a rule, and returns it as it was.
    ///
    /// Errors: `not_found`.
    RemoveRule: DELETE "/v1/retention/{*names}", On(Write), Changes,
        path(names: String) -> Json<RetentionView>;

    /// Applies a rule to a name once, on this node.
    PruneVersions: POST "/v1/prune/{*name}", On(Write), Changes,
        path(name: String), json(RetentionRule) -> Json<Removal>;

    /// Lists the prefixes that have [limits](../guides/quotas.md).
    ListPrefixes: GET "/v1/prefixes", On(Observe), Reads -> Json<Vec<PrefixView>>;

    /// Returns what the cluster has pinned for a prefix.
    ///
    /// Errors: `unavailable`.
    GetPrefix: GET "/v1/prefixes/{*prefix}", On(Observe), Reads, path(prefix: String) -> Json<PrefixUsage>;

    /// Changes the limits of a prefix. Everything but making it immutable needs the right on all names.
    ///
    /// Errors: `conflict` if a member does not support limits.
    SetPrefix: PUT "/v1/prefixes/{*prefix}", On(Administer), Changes,
        path(prefix: String), json(PrefixPut) -> Json<PrefixView>;

    /// Releases the pins that the caller's names and tokens have on a version or an id, on all members.
    ///
    /// Errors: `not_found`, `in_use`, `immutable`.
    ReleaseContent: POST "/v1/release/{id}", On(Administer), Changes, path(id: String) -> Json<Released>;

    /// Returns the disk usage of this node, by reason and by name.
    GetDiskUsage: GET "/v1/du", All(Observe), Reads, query(UsageQuery) -> Json<DiskUsage>;

    /// Returns the disk usage of each member.
    GetClusterUsage: GET "/v1/du/cluster", All(Observe), Reads -> Json<Vec<MemberUsage>>;

    /// Lists the items of which this node has the last copy. `id` must be a full id.
    ListLastCopies: GET "/v1/copies", All(Observe), Reads, query(IdQuery) -> Json<Vec<StoredItem>>;

    /// Lists the files in place that have one of some sizes, and belong to the last copy of a name.
    FindLastFiles: POST "/v1/last-files", All(Observe), Reads, json(LastFilesRequest) -> Json<LastFiles>;

    /// Frees space on this node, as `velo prune` does.
    Prune: POST "/v1/prune", All(Administer), Changes, json(PruneRequest) -> Json<Pruned>;

    /// Removes content from this node. With `name`, it stays if it has another owner than that name.
    ///
    /// Errors: `not_found`, `in_use`.
    RemoveContent: POST "/v1/remove/{id}", All(Administer), Changes,
        path(id: String), query(OwnerQuery) -> Json<Removal>;

    /// Deletes cached files from this node, except those that are in use or belong to the last copy of a name.
    DiscardCache: POST "/v1/discard", All(Administer), Changes, json(DiscardRequest) -> Json<Removal>;

    /// Makes space for a write: applies the rules, and releases copies of earlier versions that other nodes keep.
    MakeSpace: POST "/v1/space", All(Administer), Changes, json(SpaceRequest) -> Json<SpaceReply>;

    /// Makes other members take over the uploads of this node, and lists them.
    ///
    /// Errors: `unreachable`.
    MoveUploads: POST "/v1/copies", All(Administer), Changes -> Json<Vec<Moved>>;

    /// Makes another member fetch and pin content.
    ///
    /// Errors: `unreachable`.
    MoveCopy: POST "/v1/copies/{id}", All(Administer), Changes, path(id: String) -> Json<Moved>;

    /// Starts to [erase](../operation/purges.md) a name or an id from all nodes. An id and `origin` need the right on
    /// all names.
    ///
    /// Errors: `not_found`, `conflict`, `limit`, `unreachable`.
    StartPurge: POST "/v1/purges", On(Administer), Changes, json(PurgeRequest) -> Json<PurgeReply>;

    /// Lists the last 20 purges.
    ListPurges: GET "/v1/purges", On(Observe), Reads -> Json<Vec<PurgeView>>;

    /// Returns the progress of a purge.
    ///
    /// Errors: `not_found`.
    GetPurge: GET "/v1/purges/{number}", On(Observe), Reads, path(number: u64) -> Json<PurgeView>;
}
