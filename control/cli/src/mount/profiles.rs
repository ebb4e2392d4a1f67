//! Profiles of mounted trees: each is a blob, to which all members have the name `profiles/TREE`.

use std::io::Seek as _;
use std::os::fd::AsFd as _;

use velo_api::{RefPut, RefView};
use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_proto::refs::PROFILES;

use crate::control::path_of;
use crate::node::Node;

/// What is known of a tree; none where nobody has published it.
pub fn read(node: &Node, tree: ObjectId) -> anyhow::Result<Option<Vec<u8>>> {
    let control = node.control()?;
    let name = name(tree);
    let refs: Vec<RefView> = control.get("/v1/refs", &[("prefix", name.as_str())])?;
    let Some(view) = refs.into_iter().find(|view| view.name == name) else { return Ok(None) };
    let id: ObjectId = view.id.parse()?;
    // The control service has it fetched.
    control.bytes(&format!("/v1/blobs/{}", id.blob.to_hex())).map(Some)
}

/// Keeps a profile on this node, as content that makes room for other when the store is full, and tells all members.
pub fn publish(node: &Node, tree: ObjectId, profile: &[u8]) -> anyhow::Result<()> {
    let blob = BlobId::of(profile);
    let mut file = velo_socket::memory_file("velo-profile", profile)?;
    file.rewind()?;
    node.velod()?.ingest(blob, file.as_fd())?;
    let id = ObjectId { kind: ObjectKind::Blob, blob }.to_string();
    node.control()?
        .put::<RefView>(&format!("/v1/refs/{}", path_of(&name(tree))), &RefPut { id, expect: None })?;
    Ok(())
}

fn name(tree: ObjectId) -> String {
    format!("{PROFILES}{}", tree.blob.to_hex())
}
