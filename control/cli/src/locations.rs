//! The files outside the store in which a node keeps content, for `velo ls`, `stat` and `verify`.

use std::path::Path;

use velo_context::node::Node;
use velo_object::{BlobId, ObjectId, PIECE_BYTES, Tree};
use velo_order::Order as _;
use velo_socket::Location;

/// Blobs in one request. Their paths must fit one frame.
const BATCH_SIZE: usize = 32;
/// The text lists at most this many paths.
const MAX_LISTED_PATHS: usize = 10;

/// The locations of a blob, or of the files of a tree, in the order of their paths.
pub fn list(node: &Node, id: ObjectId, tree: Option<&Tree<Vec<u8>>>) -> anyhow::Result<Vec<Location>> {
    let blobs: Vec<BlobId> = match tree {
        Some(tree) => tree
            .blobs()
            .filter(|sized_blob| sized_blob.size_bytes > PIECE_BYTES)
            .map(|sized_blob| sized_blob.blob)
            .collect(),
        None => vec![id.blob],
    };
    let mut velod = node.velod()?;
    let mut locations = Vec::new();
    for batch in blobs.chunks(BATCH_SIZE) {
        locations.extend(velod.locations(batch.to_vec())?);
    }
    locations.sort();
    locations.dedup();
    Ok(locations)
}

/// The path of the only available file, or the deepest directory that contains all of them.
pub fn common_path(locations: &[Location]) -> Option<String> {
    let paths =
        locations.iter().filter(|location| location.available).map(|location| Path::new(&location.path));
    let common = paths.reduce(|common, path| {
        common.ancestors().find(|ancestor| path.starts_with(ancestor)).unwrap_or(common)
    });
    Some(common?.display().to_string())
}

/// One line for each of the first locations, the unavailable ones first.
pub fn format_lines(locations: &[Location]) -> String {
    let mut sorted: Vec<&Location> = locations.iter().collect();
    sorted.order_by_key(|location| location.available);
    let line = |location: &&Location| {
        format!("  {}{}\n", location.path, if location.available { "" } else { " (unavailable)" })
    };
    let mut text: String = sorted.iter().take(MAX_LISTED_PATHS).map(line).collect();
    if locations.len() > MAX_LISTED_PATHS {
        text.push_str(&format!("  and {} more, which --json lists\n", locations.len() - MAX_LISTED_PATHS));
    }
    text
}
