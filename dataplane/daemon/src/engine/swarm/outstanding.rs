//! The reads and hole checks that the planner has issued and that have not finished.

use std::collections::HashMap;

use velo_config::Fabric;
use velo_object::{BlobId, NodeId};
use velo_swarm::Tag;

#[derive(Debug)]
pub(crate) struct OutstandingRead {
    /// The source, or `None` for a hole check.
    pub(crate) node: Option<NodeId>,
    pub(crate) blob: BlobId,
    pub(crate) purpose: ReadPurpose,
    /// Set once the read is posted to a worker.
    pub(crate) fabric: Option<Fabric>,
}

#[derive(Debug)]
pub(crate) enum ReadPurpose {
    Piece {
        index: u64,
        len: u32,
    },
    /// An encoded outboard, which is read in parts of one buffer each.
    Outboard {
        /// Serial number of the want.
        serial: u64,
        /// The blob size that the outboard must state.
        size_bytes: u64,
        encoded_bytes: u64,
        received: Vec<u8>,
    },
}

#[derive(Debug, Default)]
pub(crate) struct OutstandingReads(HashMap<Tag, OutstandingRead>);

impl OutstandingReads {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn insert(&mut self, tag: Tag, node: Option<NodeId>, blob: BlobId, kind: ReadPurpose) {
        self.0.insert(tag, OutstandingRead { node, blob, purpose: kind, fabric: None });
    }

    pub(crate) fn get(&self, tag: Tag) -> Option<&OutstandingRead> {
        self.0.get(&tag)
    }

    pub(crate) fn get_mut(&mut self, tag: Tag) -> Option<&mut OutstandingRead> {
        self.0.get_mut(&tag)
    }

    pub(crate) fn remove(&mut self, tag: Tag) -> Option<OutstandingRead> {
        self.0.remove(&tag)
    }

    pub(crate) fn remove_pieces_of(&mut self, blob: BlobId) {
        self.0.retain(|_, read| read.blob != blob || !matches!(read.purpose, ReadPurpose::Piece { .. }));
    }

    /// Returns whether an outboard of the blob is being read or checked.
    pub(crate) fn has_outboard_of(&self, blob: BlobId) -> bool {
        self.0.values().any(|read| read.blob == blob && matches!(read.purpose, ReadPurpose::Outboard { .. }))
    }

    pub(super) fn any_from(&self, node: NodeId) -> bool {
        self.0.values().any(|read| read.node == Some(node))
    }
}
