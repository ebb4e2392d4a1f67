//! Names, their versions and their conflicts.

use super::payload::Json;
use crate::{
    Catalog, ConflictsQuery, ExpectQuery, HistoryQuery, HistoryView, NameConflicts, PartOfName, RefPut,
    RefView, ReferenceQuery, RefsQuery, Resolved, SearchQuery, VoterView,
};

routes! {
    NAMES = "Names";

    /// Lists names.
    ListRefs: GET "/v1/refs", On(Observe), Reads, query(RefsQuery) -> Json<Vec<RefView>>;

    /// Returns a name with its history of up to ten versions.
    ///
    /// Errors: `not_found`.
    GetRef: GET "/v1/refs/{*name}", On(Observe), Reads, path(name: String) -> Json<RefView>;

    /// Points a name to content. Names that begin with `repositories/` belong to Git repositories, and cannot
    /// be changed here.
    ///
    /// Errors: `conflict`, `limit`, `quota`, `immutable`, `unreachable`.
    SetRef: PUT "/v1/refs/{*name}", On(Write), Changes, path(name: String), json(RefPut) -> Json<RefView>;

    /// Removes a name, and returns it as it was. If it had only [uploads](../concepts/uploads.md) that could
    /// not be published, `id` is empty and `version` is 0.
    ///
    /// Errors: `not_found`, `conflict`, `unreachable`.
    RemoveRef: DELETE "/v1/refs/{*name}", On(Write), Changes,
        path(name: String), query(ExpectQuery) -> Json<RefView>;

    /// Returns the id that a reference stands for.
    ///
    /// Errors: `not_found`, `ambiguous`.
    Resolve: GET "/v1/resolve", On(Observe), Reads, query(ReferenceQuery) -> Json<Resolved>;

    /// Returns the id of an unpublished tree with the selected uploads of a name. It works while other
    /// uploads are lost.
    ///
    /// Errors: `not_found`, `unavailable`.
    ResolvePart: POST "/v1/resolve", On(Read), Reads, json(PartOfName) -> Json<Resolved>;

    /// Returns all known versions of a name, also of a removed one.
    ///
    /// Errors: `not_found`.
    GetHistory: GET "/v1/history/{*name}", On(Observe), Reads,
        path(name: String), query(HistoryQuery) -> Json<HistoryView>;

    /// Returns up to 50 names with their sizes and holders. Those that lack copies are first.
    SearchCatalog: GET "/v1/catalog", On(Observe), Reads, query(SearchQuery) -> Json<Catalog>;

    /// Returns up to 50 versions of a name with their sizes and holders.
    ///
    /// Errors: `not_found`.
    GetCatalogVersions: GET "/v1/catalog/{*name}", On(Observe), Reads, path(name: String) -> Json<Catalog>;

    /// Lists the names with an unresolved [conflict](../concepts/names.md#conflicts).
    ListConflicts: GET "/v1/conflicts", On(Observe), Reads, query(ConflictsQuery) -> Json<Vec<NameConflicts>>;

    /// Marks the conflicts of a name as resolved.
    ///
    /// Errors: `not_found`.
    DismissConflicts: DELETE "/v1/conflicts/{*name}", On(Write), Changes,
        path(name: String) -> Json<NameConflicts>;

    /// Lists the [voters](../concepts/names.md#voters).
    ListVoters: GET "/v1/voters", On(Observe), Reads -> Json<Vec<VoterView>>;
}
