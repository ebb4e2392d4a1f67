//! Removes the companion deltas of this node that no longer help other nodes.

use std::collections::{HashMap, HashSet};

use velo_context::node::Node;
use velo_object::BlobId;
use velo_order::Order as _;
use velo_peers::versions::expired_deltas;

use crate::vm::links::{Link, list_deltas, unpublish};
use crate::vm::remove::remove_delta;

/// Maximum number of ids in one stat request.
const MAX_STAT_IDS: usize = 4096;

/// Removes the deltas that [`expired_deltas`] selects. `newest` are the files that were just put. A failure
/// is only a warning, because the next call removes the rest.
pub fn release_old_deltas(node: &Node, newest: &[BlobId]) {
    if let Err(error) = try_release(node, newest) {
        node.output.warn(format!("cannot remove old deltas: {error:#}"));
    }
}

fn try_release(node: &Node, newest: &[BlobId]) -> anyhow::Result<()> {
    let mut velod = node.velod()?;
    let control = node.control()?;
    let mut links = list_deltas(&control)?;
    links.retain(Link::is_companion);
    if links.is_empty() {
        return Ok(());
    }
    // Only the node that put a delta has pinned it, and may unpublish it.
    let pinned: HashSet<BlobId> = velod.pins()?.iter().map(|root| root.blob).collect();
    links.retain(|link| pinned.contains(&link.delta));
    let ids: Vec<BlobId> = links.iter().flat_map(|link| [link.target, link.delta]).collect();
    let mut stored = HashMap::new();
    for batch in ids.chunks(MAX_STAT_IDS) {
        let stats = batch.iter().zip(velod.stat(batch.to_vec())?);
        stored.extend(
            stats.filter_map(|(id, stat)| Some((*id, stat.filter(|stat| stat.complete)?.size_bytes?))),
        );
    }
    let expired = expired_deltas(&links, &stored, newest);
    links.retain(|link| expired.contains(&link.delta));
    links.order_by_key(|link| link.delta);
    for (index, link) in links.iter().enumerate() {
        // A delta has a name for each base. Its pin goes last, so that an interrupted run finds it again.
        if links.get(index + 1).is_some_and(|next| next.delta == link.delta) {
            unpublish(&control, &link.name())?;
        } else {
            remove_delta(&mut velod, &control, link)?;
        }
    }
    Ok(())
}
