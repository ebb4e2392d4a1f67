//! Node operations that several areas use.

use std::path::Path;

use anyhow::{Context as _, ensure};
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind};
use velo_socket::JobState;
use velo_tests::{Node, local};

use crate::timing::{Timing, timed};

/// A path as an argument of `velo`.
pub fn text(path: &Path) -> anyhow::Result<&str> {
    path.to_str().context("a path in UTF-8")
}

/// Returns the process ids of the nodes' daemons.
pub fn pids(nodes: &[Node]) -> Vec<i32> {
    nodes.iter().flat_map(|node| [node.velod_pid(), node.control_pid()]).collect()
}

/// The id of a running node.
pub fn node_id(node: &Node) -> anyhow::Result<NodeId> {
    Ok(node.id().parse()?)
}

/// Runs `velo put` with these further arguments.
pub fn put(node: &Node, path: &Path, extra: &[&str]) -> anyhow::Result<ObjectId> {
    let response = node.json(&[&["put", text(path)?], extra].concat());
    Ok(response["id"].as_str().context("an id")?.parse()?)
}

/// Fetches a blob into the store.
pub fn pull(node: &Node, blob: BlobId, sources: Vec<NodeId>) -> anyhow::Result<()> {
    let mut socket = node.socket();
    let job = local::pull(&mut socket, ObjectId { kind: ObjectKind::Blob, blob }, sources)?;
    let end = local::finish(&mut socket, job)?;
    ensure!(end.state == JobState::Complete, "the job ended {:?}", end.state);
    Ok(())
}

/// Times fetching a blob from `provider` into the receiver's store, and then removes it.
pub fn timed_pull(receiver: &Node, id: BlobId, provider: NodeId, pids: &[i32]) -> anyhow::Result<Timing> {
    let taken = timed(pids, || pull(receiver, id, vec![provider]));
    receiver.ok(&["rm", &id.to_string()]);
    taken
}
