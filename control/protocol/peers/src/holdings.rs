//! The answers to questions about who has some content.

use serde::{Deserialize, Serialize};
use velo_object::NodeId;

use crate::directory::Key;

/// A member's state of one blob.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holding {
    /// Its size, if known.
    pub size_bytes: Option<u64>,
    /// Whether the blob is complete.
    pub complete: bool,
    /// Number of stored pieces.
    pub pieces: u64,
    /// Whether a job is fetching it.
    pub pulling: bool,
    /// Bytes read from the origin so far, if a job is fetching the blob and may use the origin.
    pub origin_bytes: Option<u64>,
}

/// The result of an index lookup: a list of members for each key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HolderLists {
    nodes: Vec<NodeId>,
    /// For each key, indexes into `nodes`.
    lists: Vec<Vec<u16>>,
}

impl HolderLists {
    /// Appends the list for the next key.
    pub fn push(&mut self, nodes: &[NodeId]) {
        let index = |node: &NodeId| {
            let existing = self.nodes.iter().position(|existing| existing == node);
            let index = existing.unwrap_or_else(|| {
                self.nodes.push(*node);
                self.nodes.len() - 1
            });
            u16::try_from(index).ok()
        };
        let indexes = nodes.iter().filter_map(index).collect();
        self.lists.push(indexes);
    }

    /// Returns the distinct members of all lists.
    pub fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    /// Pairs the requested `keys` with their members, at most `max` for each key.
    pub fn iter<'a>(&'a self, keys: &'a [Key], max: usize) -> impl Iterator<Item = (Key, NodeId)> + 'a {
        let resolve = move |indexes: &'a Vec<u16>| {
            indexes.iter().take(max).filter_map(|index| self.nodes.get(usize::from(*index)))
        };
        keys.iter()
            .zip(&self.lists)
            .flat_map(move |(key, indexes)| resolve(indexes).map(|node| (*key, *node)))
    }
}

/// The completeness of a tree on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreeHolding {
    /// Number of complete packs and large files.
    pub complete: u64,
    /// Number of all packs and large files.
    pub total: u64,
}
