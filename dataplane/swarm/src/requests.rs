//! The table of outstanding reads and hole checks.

use std::collections::{BTreeMap, HashMap, VecDeque};

use velo_object::NodeId;

use crate::action::Tag;
use crate::blob::{BlobSlot, DeviceId};
use crate::source::SourceSlot;

/// Number of cancelled tags that are remembered, to count their late arrivals as duplicates.
const MAX_CANCELLED: usize = 1024;
/// The pseudo-index of a blob's outboard.
pub(crate) const OUTBOARD: u64 = u64::MAX;
/// Marks a request that has no source, or whose source was removed.
pub(crate) const NO_SOURCE: SourceSlot = SourceSlot::MAX;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestKind {
    Outboard,
    Piece,
    Hole,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Request {
    pub(crate) slot: BlobSlot,
    /// The piece index, or [`OUTBOARD`].
    pub(crate) index: u64,
    pub(crate) source: SourceSlot,
    pub(crate) node: NodeId,
    pub(crate) kind: RequestKind,
    /// The blob size that the request assumes.
    pub(crate) size: u64,
    /// Bytes to transfer; 0 for a hole.
    pub(crate) bytes: u64,
    pub(crate) started_us: u64,
    pub(crate) device: DeviceId,
    /// Whether the source is a puller in this zone.
    pub(crate) is_from_neighbour: bool,
    /// Whether the data has arrived and is being verified.
    pub(crate) arrived: bool,
}

impl Request {
    pub(crate) fn awaits_data(&self) -> bool {
        self.kind != RequestKind::Hole && !self.arrived
    }

    pub(crate) fn awaits_piece(&self) -> bool {
        self.kind == RequestKind::Piece && !self.arrived
    }
}

#[derive(Debug, Default)]
pub(crate) struct Requests {
    /// Tags increase, so the oldest request comes first.
    by_tag: BTreeMap<Tag, Request>,
    by_piece: HashMap<(BlobSlot, u64), Vec<Tag>>,
    last_tag: Tag,
    cancelled: VecDeque<Tag>,
    from_neighbours: u32,
}

impl Requests {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_tag.is_empty()
    }

    /// Returns whether a piece is on its way from a puller in this zone.
    pub(crate) fn any_from_neighbours(&self) -> bool {
        self.from_neighbours > 0
    }

    pub(crate) fn get(&self, tag: Tag) -> Option<Request> {
        self.by_tag.get(&tag).copied()
    }

    /// Returns all requests, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Request> {
        self.by_tag.values()
    }

    pub(crate) fn tags_where(&self, matches: impl Fn(&Request) -> bool) -> Vec<Tag> {
        self.by_tag.iter().filter(|(_, request)| matches(request)).map(|(tag, _)| *tag).collect()
    }

    pub(crate) fn tags_of_piece(&self, slot: BlobSlot, index: u64) -> &[Tag] {
        self.by_piece.get(&(slot, index)).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn insert(&mut self, request: Request) -> Tag {
        self.last_tag += 1;
        self.by_tag.insert(self.last_tag, request);
        self.by_piece.entry((request.slot, request.index)).or_default().push(self.last_tag);
        self.from_neighbours += u32::from(request.is_from_neighbour);
        self.last_tag
    }

    pub(crate) fn remove(&mut self, tag: Tag) -> Option<Request> {
        let request = self.by_tag.remove(&tag)?;
        let piece = (request.slot, request.index);
        if let Some(tags) = self.by_piece.get_mut(&piece) {
            tags.retain(|other| *other != tag);
            if tags.is_empty() {
                self.by_piece.remove(&piece);
            }
        }
        self.from_neighbours -= u32::from(request.is_from_neighbour);
        Some(request)
    }

    /// Records the arrival of a request's data. Returns `None` for an unknown tag, another kind or a repeat.
    pub(crate) fn mark_arrived(&mut self, tag: Tag, kind: RequestKind) -> Option<Request> {
        let request = self.by_tag.get_mut(&tag).filter(|request| request.kind == kind && !request.arrived)?;
        request.arrived = true;
        Some(*request)
    }

    pub(crate) fn remember_cancelled(&mut self, tag: Tag) {
        self.cancelled.push_back(tag);
        if self.cancelled.len() > MAX_CANCELLED {
            self.cancelled.pop_front();
        }
    }

    /// Returns true, once, for a recently cancelled tag.
    pub(crate) fn take_cancelled(&mut self, tag: Tag) -> bool {
        let position = self.cancelled.iter().position(|cancelled| *cancelled == tag);
        position.and_then(|position| self.cancelled.remove(position)).is_some()
    }

    /// Detaches requests from a removed source, because another source may reuse its slot.
    pub(crate) fn detach_source(&mut self, source: SourceSlot) {
        for request in self.by_tag.values_mut().filter(|request| request.source == source) {
            request.source = NO_SOURCE;
        }
    }
}
