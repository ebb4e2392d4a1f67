//! The reads and hole checks that the planner has issued and that have not finished.

use std::collections::HashMap;
use std::ops::Range;

use velo_config::Fabric;
use velo_object::{BlobId, NodeId};
use velo_swarm::Tag;

/// The tags of gaps start here, far above the planner's.
const FIRST_GAP_TAG: Tag = 1 << 63;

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
    /// A piece of a pack of which only the gaps are read. It is never posted itself.
    Patch {
        index: u64,
        gaps: Range<Tag>,
        pending: usize,
    },
    /// One range of the [`Self::Patch`] with the tag `piece`.
    Gap {
        piece: Tag,
        offset_bytes: u64,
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

pub(crate) struct FinishedGap {
    pub(crate) blob: BlobId,
    pub(crate) offset_bytes: u64,
    /// The tag and the index of the piece, if this was its last gap.
    pub(crate) completes: Option<(Tag, u64)>,
}

#[derive(Debug, Default)]
pub(crate) struct OutstandingReads {
    reads: HashMap<Tag, OutstandingRead>,
    gap_count: u64,
}

impl OutstandingReads {
    pub(crate) fn len(&self) -> usize {
        self.reads.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    pub(crate) fn insert(&mut self, tag: Tag, node: Option<NodeId>, blob: BlobId, purpose: ReadPurpose) {
        self.reads.insert(tag, OutstandingRead { node, blob, purpose, fabric: None });
    }

    pub(crate) fn get(&self, tag: Tag) -> Option<&OutstandingRead> {
        self.reads.get(&tag)
    }

    pub(crate) fn get_mut(&mut self, tag: Tag) -> Option<&mut OutstandingRead> {
        self.reads.get_mut(&tag)
    }

    /// Adds the read of a piece that consists of `gaps`, and returns their tags.
    pub(crate) fn insert_gaps(
        &mut self,
        piece: Tag,
        node: NodeId,
        blob: BlobId,
        index: u64,
        gaps: &[Range<u64>],
    ) -> Range<Tag> {
        let first = FIRST_GAP_TAG + self.gap_count;
        self.gap_count += gaps.len() as u64;
        let tags = first..FIRST_GAP_TAG + self.gap_count;
        for (tag, gap) in tags.clone().zip(gaps) {
            let purpose =
                ReadPurpose::Gap { piece, offset_bytes: gap.start, len: (gap.end - gap.start) as u32 };
            self.insert(tag, Some(node), blob, purpose);
        }
        self.insert(
            piece,
            Some(node),
            blob,
            ReadPurpose::Patch { index, gaps: tags.clone(), pending: gaps.len() },
        );
        tags
    }

    /// Removes a gap whose bytes have arrived. Returns `None` for any other read.
    pub(crate) fn finish_gap(&mut self, tag: Tag) -> Option<FinishedGap> {
        let ReadPurpose::Gap { piece, offset_bytes, .. } = self.get(tag)?.purpose else { return None };
        let mut gap = FinishedGap { blob: self.reads.remove(&tag)?.blob, offset_bytes, completes: None };
        if let Some(ReadPurpose::Patch { index, pending, .. }) =
            self.get_mut(piece).map(|read| &mut read.purpose)
        {
            *pending -= 1;
            gap.completes = (*pending == 0).then_some((piece, *index));
        }
        Some(gap)
    }

    /// Returns the tag under which the planner knows a read.
    pub(super) fn planner_tag(&self, tag: Tag) -> Tag {
        match self.get(tag).map(|read| &read.purpose) {
            Some(ReadPurpose::Gap { piece, .. }) => *piece,
            _ => tag,
        }
    }

    /// Removes a read. A gap takes its piece with it, and a piece its queued gaps. Posted gaps finish by
    /// themselves.
    pub(crate) fn remove(&mut self, tag: Tag) -> Option<OutstandingRead> {
        let read = self.reads.remove(&tag)?;
        match &read.purpose {
            ReadPurpose::Gap { piece, .. } => _ = self.remove(*piece),
            ReadPurpose::Patch { gaps, .. } => {
                for gap in gaps.clone() {
                    if self.get(gap).is_some_and(|gap| gap.fabric.is_none()) {
                        self.reads.remove(&gap);
                    }
                }
            }
            _ => {}
        }
        Some(read)
    }

    pub(crate) fn remove_pieces_of(&mut self, blob: BlobId) {
        self.reads
            .retain(|_, read| read.blob != blob || matches!(read.purpose, ReadPurpose::Outboard { .. }));
    }

    /// Returns whether an outboard of the blob is being read or checked.
    pub(crate) fn has_outboard_of(&self, blob: BlobId) -> bool {
        self.reads
            .values()
            .any(|read| read.blob == blob && matches!(read.purpose, ReadPurpose::Outboard { .. }))
    }

    pub(super) fn any_from(&self, node: NodeId) -> bool {
        self.reads.values().any(|read| read.node == Some(node))
    }
}
