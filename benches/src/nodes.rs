//! Commands on nodes that several areas measure.

use std::path::Path;

use anyhow::{Context as _, ensure};
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind};
use velo_socket::JobState;
use velo_tests::{Node, local};

use crate::timing::{Taken, timed};

/// A path as an argument of `velo`.
pub fn text(path: &Path) -> anyhow::Result<&str> {
    path.to_str().context("a path in UTF-8")
}

/// The daemons of these nodes.
pub fn pids(nodes: &[Node]) -> Vec<i32> {
    nodes.iter().flat_map(|node| [node.velod_pid(), node.control_pid()]).collect()
}

/// The id of a running node.
pub fn node_id(node: &Node) -> anyhow::Result<NodeId> {
    Ok(node.id().parse()?)
}

/// Runs `velo put` with these further arguments.
pub fn put(node: &Node, path: &Path, more: &[&str]) -> anyhow::Result<ObjectId> {
    let answer = node.json(&[&["put", text(path)?], more].concat());
    Ok(answer["id"].as_str().context("an id")?.parse()?)
}

/// Fetches a blob into the store.
pub fn pull(node: &Node, blob: BlobId, sources: Vec<NodeId>) -> anyhow::Result<()> {
    let mut socket = node.socket();
    let job = local::pull(&mut socket, ObjectId { kind: ObjectKind::Blob, blob }, sources)?;
    let end = local::finish(&mut socket, job)?;
    ensure!(end.state == JobState::Complete, "the job ended {:?}", end.state);
    Ok(())
}

/// One run: a blob from `provider` into the receiver's store. It is removed again when the clock has stopped.
pub fn into_the_store(receiver: &Node, id: BlobId, provider: NodeId, pids: &[i32]) -> anyhow::Result<Taken> {
    let taken = timed(pids, || pull(receiver, id, vec![provider]));
    receiver.ok(&["rm", &id.to_string()]);
    taken
}
