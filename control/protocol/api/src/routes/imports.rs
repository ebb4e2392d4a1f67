//! Imports of URLs.

use super::payload::{ByteStream, Json};
use crate::{
    FilePlacement, ImportQuery, ImportRequest, ImportView, ListedFile, PartRequest, PartView, SnapshotView,
    VersionQuery, WaitQuery,
};

routes! {
    IMPORTS = "Imports of URLs";

    /// Starts to import a URL. `filter` [selects files](./files.md#select-files). The import ends when no
    /// client has polled it for a minute.
    StartImport: POST "/v1/imports", On(Read), Reads,
        query(ImportQuery), json(ImportRequest) -> Json<ImportView>;

    /// Returns the state of an import.
    ///
    /// Errors: `not_found`.
    GetImport: GET "/v1/imports/{import}", On(Read), Reads,
        path(import: u64), query(WaitQuery) -> Json<ImportView>;

    /// Cancels an import.
    ///
    /// Errors: `not_found`.
    CancelImport: DELETE "/v1/imports/{import}", On(Read), Reads, path(import: u64) -> Json<ImportView>;

    /// Returns the revision and the files of an import with `hf://`.
    ///
    /// Errors: `not_found`.
    GetImportSnapshot: GET "/v1/imports/{import}/snapshot", On(Read), Reads,
        path(import: u64) -> Json<SnapshotView>;

    /// Lists the files of an import on demand. The response is `null` until the URL is listed.
    ///
    /// Errors: `not_found`.
    ListImportFiles: GET "/v1/imports/{import}/files", On(Read), Reads,
        path(import: u64) -> Json<Option<Vec<ListedFile>>>;

    /// Fetches a listed file into a local blob. The response is `null` after a second: repeat the request.
    ///
    /// Errors: `not_found`, and those of the import.
    FetchImportFile: POST "/v1/imports/{import}/files", On(Read), Reads,
        path(import: u64), query(VersionQuery), json(PartRequest) -> Json<Option<PartView>>;

    /// Reads a listed file. `file` is its index in the list.
    ///
    /// Errors: `not_found`, and those of the import.
    ReadImportFile: GET "/v1/imports/{import}/files/{file}", On(Read), Reads,
        path(import: u64, file: usize), query(VersionQuery) -> ByteStream;

    /// Continues an import with `placed=true`, which waits with a `plan` of its large files.
    ///
    /// Errors: `not_found`.
    PlaceImport: POST "/v1/imports/{import}/placement", All(Administer), Reads,
        path(import: u64), json(FilePlacement) -> Json<ImportView>;
}
