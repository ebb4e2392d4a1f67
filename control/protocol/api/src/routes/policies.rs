//! The policies that keep copies of ids and names.

use super::payload::Json;
use crate::{
    IdQuery, ReplicationPut, ReplicationView, RolloutPolicyView, RolloutTargets, RolloutView, ServerView,
};

routes! {
    POLICIES = "Copies";

    /// Lists the [followed names](../guides/rollouts.md).
    ListRollouts: GET "/v1/rollouts", On(Observe), Reads -> Json<Vec<RolloutPolicyView>>;

    /// Returns the version of a name on each node. The name needs no policy.
    ///
    /// Errors: `not_found`.
    GetRollout: GET "/v1/rollouts/{*name}", On(Observe), Reads, path(name: String) -> Json<RolloutView>;

    /// Makes nodes follow a name, or a prefix that ends with `*`.
    ///
    /// Errors: `not_found`, `ambiguous`, `limit`.
    SetRollout: PUT "/v1/rollouts/{*name}", On(Write), Changes,
        path(name: String), json(RolloutTargets) -> Json<RolloutView>;

    /// Removes the policy of a name or prefix, and returns it as it was.
    ///
    /// Errors: `not_found`.
    RemoveRollout: DELETE "/v1/rollouts/{*name}", On(Write), Changes,
        path(name: String) -> Json<RolloutPolicyView>;

    /// Records the version that a server runs. The report is valid for 30 seconds.
    ///
    /// Errors: `limit` above 512 servers.
    ReportServer: POST "/v1/rollouts/{*name}", On(Read), Reads,
        path(name: String), json(ServerView) -> Json<ServerView>;

    /// Lists the policies of ids, with their progress. `id` may be any reference.
    ///
    /// Errors: `not_found`.
    ListReplication: GET "/v1/replication", On(Observe), Reads, query(IdQuery) -> Json<Vec<ReplicationView>>;

    /// Sets the caller's number of copies of content. The largest of all callers applies.
    ///
    /// Errors: `not_found`, `limit`.
    SetReplication: PUT "/v1/replication/{id}", On(Write), Changes,
        path(id: String), json(ReplicationPut) -> Json<ReplicationView>;

    /// Removes the policy of content, or only a token's own share of it. Returns the policy as it was.
    ///
    /// Errors: `not_found`.
    RemoveReplication: DELETE "/v1/replication/{id}", On(Write), Changes,
        path(id: String) -> Json<ReplicationView>;
}
