//! Divides the upload of a file into requests that omit its holes, and the pieces of its previous version.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use rangemap::{RangeMap, RangeSet};
use velo_api::PositionQuery;
use velo_api::client::Client;
use velo_context::interrupt::Interrupt;
use velo_context::job::Limits;
use velo_object::{BlobId, ObjectId, ObjectKind, Outboard, SizedBlob, Tree};
use velo_socket::Priority;

use crate::get::remote::Download;

/// A shorter hole is sent, because skipping it takes another request.
const MIN_HOLE_BYTES: u64 = 1 << 20;
/// The bytes that the node copies for one request, so that no proxy takes it for idle.
const MAX_COPIED_BYTES: u64 = 256 << 20;
/// The rounds that rely on the previous version. The node may have lost that, or its copy may be damaged.
const MAX_ROUNDS: u32 = 2;

/// One request. The bytes from `offset` up to the body are those of `base`, or zeros.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Segment {
    pub(super) offset: u64,
    base: Option<BlobId>,
    pub(super) body: Range<u64>,
}

impl Segment {
    /// Returns a request that omits nothing.
    pub(super) fn of(body: Range<u64>) -> Self {
        Self { offset: body.start, base: None, body }
    }

    pub(super) fn position(&self, size: u64) -> PositionQuery {
        let base = self.base.map(|base| base.to_string());
        PositionQuery { size, offset: self.offset, omitted: self.body.start - self.offset, base }
    }
}

/// Returns the requests for the `rest` of a file with these `data` extents. `shared` has the ranges of a base.
pub(super) fn segments(
    data: &[Range<u64>],
    shared: Option<(BlobId, RangeSet<u64>)>,
    rest: Range<u64>,
) -> Vec<Segment> {
    let mut omitted = RangeMap::new();
    if let Some((base, ranges)) = shared {
        omitted.extend(ranges.into_iter().map(|range| (range, Some(base))));
    }
    let data: RangeSet<u64> = data.iter().filter(|extent| !extent.is_empty()).cloned().collect();
    omitted.extend(
        data.gaps(&rest).filter(|hole| hole.end - hole.start >= MIN_HOLE_BYTES).map(|hole| (hole, None)),
    );
    let mut segments = Vec::new();
    let mut last = Segment::of(rest.clone());
    for (range, &base) in omitted.overlapping(&rest) {
        let limit = if base.is_some() { MAX_COPIED_BYTES } else { range.end };
        for offset in (range.start.max(rest.start)..range.end).step_by(limit as usize) {
            last.body.end = offset;
            segments.extend((last.offset < offset).then_some(last));
            last = Segment { offset, base, body: range.end.min(offset + limit)..rest.end };
        }
    }
    segments.push(last);
    segments
}

/// The version that a put replaces. Anything that the token may not read of it is sent.
pub(super) struct Previous<'a> {
    download: Download<'a>,
    id: Option<ObjectId>,
    table: OnceLock<Option<Tree<Vec<u8>>>>,
    /// The outboards of the new files.
    outboards: HashMap<BlobId, Outboard>,
    is_used: AtomicBool,
    rounds: u32,
}

impl<'a> Previous<'a> {
    pub(super) fn new(
        client: &'a Client,
        interrupt: &'a Interrupt,
        id: Option<ObjectId>,
        outboards: HashMap<BlobId, Outboard>,
    ) -> Self {
        let download =
            Download::new(client, Limits { priority: Priority::Normal, interrupt, timeout: Duration::ZERO });
        Self { download, id, table: OnceLock::new(), outboards, is_used: AtomicBool::new(false), rounds: 0 }
    }

    /// Returns the previous version of a file, and the ranges in which both are equal. A single file has no path.
    pub(super) fn shared_with(&self, path: Option<&[u8]>, blob: BlobId) -> Option<(BlobId, RangeSet<u64>)> {
        let id = self.id.filter(|_| self.rounds < MAX_ROUNDS)?;
        let new = self.outboards.get(&blob)?;
        let base = match (id.kind, path) {
            (ObjectKind::Blob, None) => {
                SizedBlob { blob: id.blob, size_bytes: self.download.size(id.blob).ok()? }
            }
            (ObjectKind::Tree, Some(path)) => {
                let entry = self.table.get_or_init(|| self.download.table(id).ok()).as_ref()?.find(path)?;
                SizedBlob { blob: entry.blob, size_bytes: entry.size_bytes }
            }
            _ => return None,
        };
        // The node asks for an unchanged file only if the cluster has lost it.
        let old = self.download.outboard(Some(base).filter(|base| base.blob != blob)?).ok()??;
        let equal = (0..).zip(new.values().iter().zip(old.values())).filter(|(_, (new, old))| new == old);
        let ranges: RangeSet<u64> = equal.map(|(index, _)| new.pieces().range(index)).collect();
        self.is_used.fetch_or(!ranges.is_empty(), Relaxed);
        Some((base.blob, ranges))
    }

    /// Ends a round of uploads. Returns whether it has relied on this version.
    pub(super) fn end_round(&mut self) -> bool {
        let was_used = std::mem::take(self.is_used.get_mut());
        self.rounds += u32::from(was_used);
        was_used
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn in_mib(segments: Vec<Segment>) -> Vec<(u64, bool, Range<u64>)> {
        let scale =
            |Segment { offset, base, body }| (offset / MIB, base.is_some(), body.start / MIB..body.end / MIB);
        segments.into_iter().map(scale).collect()
    }

    #[test]
    fn long_holes_are_left_out() {
        let data = [2 * MIB..3 * MIB, 3 * MIB + 4096..4 * MIB, 8 * MIB..9 * MIB];
        assert_eq!(
            in_mib(segments(&data, None, 0..16 * MIB)),
            [(0, false, 2..4), (4, false, 8..9), (9, false, 16..16)]
        );
        assert_eq!(in_mib(segments(&data, None, 3 * MIB..9 * MIB)), [(3, false, 3..4), (4, false, 8..9)]);
        assert_eq!(segments(&[], None, 0..0), [Segment::of(0..0)]);
    }

    #[test]
    fn a_resumed_upload_copies_shared_data_in_bounded_steps() {
        let data = [0..400 * MIB, 500 * MIB..600 * MIB];
        let shared = Some((BlobId::of(b"base"), RangeSet::from_iter([0..300 * MIB, 301 * MIB..599 * MIB])));
        let expected = [
            (10, true, 266..266),
            (266, true, 300..301),
            (301, true, 400..400),
            (400, false, 500..500),
            (500, true, 599..600),
        ];
        assert_eq!(in_mib(segments(&data, shared, 10 * MIB..600 * MIB)), expected);
    }
}
