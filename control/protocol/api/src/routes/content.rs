//! Finding, reading and uploading content.

use super::payload::{ByteBuffer, ByteStream, Json};
use crate::{
    Availability, Holders, HoldersQuery, MAX_PUT_PACK_BYTES, OwnerQuery, PositionQuery, PutRequest, PutView,
    ReferenceQuery, TiersView, TreeRequest, TreeView,
};

routes! {
    CONTENT = "Content";

    /// Lists the nodes that have content.
    ///
    /// Errors: `not_found`, `ambiguous`.
    FindHolders: GET "/v1/where", On(Observe), Reads, query(HoldersQuery) -> Json<Vec<Holders>>;

    /// Looks content up in each tier: this host, the cache, the members and the origin.
    ///
    /// Errors: `not_found`, `ambiguous`.
    GetTiers: GET "/v1/tiers", On(Observe), Reads, query(ReferenceQuery) -> Json<TiersView>;

    /// Reports whether a reachable node or the origin has all of some content.
    GetAvailability: GET "/v1/copies/{id}", On(Observe), Reads, path(id: String) -> Json<Availability>;

    /// [Reads](./api.md#read-content) a blob, or the table of a tree.
    ///
    /// Errors: `not_found`, `ambiguous`, `limit`.
    ReadBlob: GET "/v1/blobs/{id}", On(Read), Reads, path(id: String) -> ByteStream;

    /// Returns the outboard of a blob, which has the hash of each piece. It is empty for a blob of one piece.
    ///
    /// Errors: `not_found`, `ambiguous`, `limit`.
    ReadOutboard: GET "/v1/outboards/{id}", On(Read), Reads, path(id: String) -> ByteStream;

    /// Lists the entries of a tree.
    ///
    /// Errors: `not_found`, `invalid` for a blob or a table of more than 256 MiB, `mismatch`.
    GetTree: GET "/v1/trees/{id}", On(Read), Reads, path(id: String) -> Json<TreeView>;

    /// [Reads](./api.md#read-content) a file of a tree.
    ///
    /// Errors: `not_found`, `invalid` if it is not a file, `mismatch`.
    ReadTreeFile: GET "/v1/trees/{id}/{*path}", On(Read), Reads, path(id: String, path: String) -> ByteStream;

    /// Makes a tree of existing blobs. Each has more than 128 KiB, and can be on any node. This node pins the
    /// tree, which keeps the files that it has. With `name`, that name's rule releases the pin.
    CreateTree: POST "/v1/trees", On(Write), Uploads, query(OwnerQuery), json(TreeRequest) -> Json<TreeView>;

    /// Lists what an [upload](./api.md#upload-content) lacks. If that is nothing, the node has pinned the
    /// content. With `name`, it refuses at once what the limits of that name would refuse later.
    ///
    /// Errors: `full`, `quota`, `immutable`, `mismatch`, `unreachable`.
    AdvancePut: POST "/v1/puts/{id}", On(Write), Uploads, path(id: String), query(OwnerQuery), json(PutRequest) -> Json<PutView>;

    /// Receives a pack with small files of the tree `id`.
    ///
    /// Errors: `mismatch`.
    UploadPack: PUT "/v1/puts/{id}", On(Write), Uploads,
        path(id: String), raw(ByteBuffer), limit(MAX_PUT_PACK_BYTES) -> Json<()>;

    /// Receives the bytes of one blob of the content `id`. The body has no size limit.
    ///
    /// Errors: `conflict`, `full`.
    UploadBlob: PUT "/v1/puts/{id}/{blob}", On(Write), Uploads,
        path(id: String, blob: String), query(PositionQuery), raw(ByteStream) -> Json<()>;
}
