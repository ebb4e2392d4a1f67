//! Finds the pieces for which a server could be a better source than the peers.
//!
//! A trial of the server costs traffic. So only one of the pullers that know each other makes it, and only while few nodes
//! have the blob. If many holders are too slow together, the limit is probably this node's own link or disk.

use std::ops::Range;

use velo_object::{BlobId, NodeId};

use crate::blob::{Blob, Phase};
use crate::credit::Credit;
use crate::source_table::SourceTable;

const MAX_COMPLETE_HOLDERS: usize = 2;
const MAX_RANGES: usize = 1024;
/// A node that announces nothing for this long only keeps a part of the blob.
const PULLER_TIMEOUT_US: u64 = 30_000_000;

/// A blob that depends on few holders.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Awaited {
    /// Its id.
    pub blob: BlobId,
    /// The first ranges of the pieces that are wanted, and not yet requested.
    pub pieces: Vec<Range<u64>>,
    /// The number of other nodes in this zone that fetch it.
    pub pullers: u32,
}

impl Awaited {
    pub(crate) fn of(
        now: u64,
        blob: &Blob,
        local_node: NodeId,
        sources: &SourceTable,
        credit: &Credit,
    ) -> Option<Self> {
        let mut complete = 0;
        let mut pullers = 0;
        for holder in &blob.holders {
            let source = sources.get(holder.source)?;
            let is_puller = !holder.is_complete()
                && source.is_in_zone()
                && now < source.last_announcement_us + PULLER_TIMEOUT_US;
            // The server's bytes might cross the link whose traffic is limited.
            if is_puller && source.node > local_node || credit.is_limited(&source.route) {
                return None;
            }
            complete += usize::from(holder.is_complete());
            pullers += u32::from(is_puller);
        }
        (blob.phase == Phase::Open && (1..=MAX_COMPLETE_HOLDERS).contains(&complete)).then(|| Self {
            blob: blob.id,
            pieces: unrequested_ranges(blob),
            pullers,
        })
    }
}

fn unrequested_ranges(blob: &Blob) -> Vec<Range<u64>> {
    let bits = &blob.unrequested;
    let range_from = |from| {
        let start = bits.next(from)?;
        Some(start..(start..bits.len()).find(|index| !bits.contains(*index)).unwrap_or(bits.len()))
    };
    std::iter::successors(range_from(0), |last| range_from(last.end)).take(MAX_RANGES).collect()
}
