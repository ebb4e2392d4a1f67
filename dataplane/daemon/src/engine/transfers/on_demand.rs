//! Transfers that fetch only the pieces that readers want.
//!
//! A blob is restricted while only jobs on demand need it, or while it is withheld for a build. A job on demand
//! gives up a blob that has had all its wanted pieces for a while. These pieces stay in the store as cache.
//!
//! If they fill the store, the blob *rolls over* to a new file. No piece is ever removed from a file, because local
//! readers may have it mapped.

use std::ops::Range;

use velo_object::BlobId;
use velo_store::StageKind;

use crate::engine::swarm::Swarm;
use crate::engine::wants::{Stage, Wants};

/// Time after the last request of a reader for which a blob stays open.
const LINGER_US: u64 = 5_000_000;
/// A blob with more ranges that the planner does not know yet is fetched completely.
const MAX_EARLY_RANGES: usize = 1 << 16;

/// Number of requested ranges that are remembered for a rollover. Readers repeat any others.
const MAX_RECENT_RANGES: usize = 256;

impl Wants {
    /// Prepares the restart of a blob that lacks space, and returns the requests that its next file takes over. A file in
    /// memory then moves to a disk. Another is deleted with `may_drop`. Returns `None` if a restart would not help.
    pub(super) fn make_space(&self, blob: &BlobId, may_drop: bool) -> Option<Vec<Range<u64>>> {
        let want = self.get(blob)?;
        let staging = want.staging()?;
        let have = staging.have();
        let recent = want.restriction.iter().flat_map(|restriction| &restriction.recent);
        let clamped = recent.map(|range| range.start..range.end.min(have.len()));
        let unfinished: Vec<_> =
            clamped.filter(|range| !range.is_empty() && !have.contains_all(range.clone())).collect();
        let is_finished = |index: u64| !unfinished.iter().any(|range| range.contains(&index));
        // The owner of a draft moves it.
        let spills = staging.kind() == StageKind::Blob && !have.is_full() && staging.lacks_memory();
        let drops = may_drop && want.restriction.is_some() && have.iter().any(is_finished);
        (spills || drops && staging.abandon().is_ok()).then_some(unfinished)
    }

    /// Adds to the wanted pieces of a blob, if it is restricted.
    pub(super) fn want_pieces(&mut self, now: u64, swarm: &mut Swarm, blob: BlobId, pieces: Vec<Range<u64>>) {
        let Some(want) = self.get_mut(&blob) else { return };
        let Some(restriction) = &mut want.restriction else { return };
        restriction.wanted_at = now;
        restriction.recent.extend(pieces.iter().cloned());
        restriction.recent.drain(..restriction.recent.len().saturating_sub(MAX_RECENT_RANGES));
        // A blob without received data can go back to the queue, and the planner then forgets it.
        if want.stage != Stage::Active || want.done_bytes == 0 {
            restriction.early.extend(pieces.iter().cloned());
            restriction.early.dedup();
        }
        if restriction.early.len() > MAX_EARLY_RANGES {
            return self.lift_restriction(now, swarm, blob);
        }
        swarm.planner.want(now, &blob, pieces);
    }

    /// Passes the restriction of a blob to the planner, which has just got the blob.
    pub(super) fn apply_restriction(&self, now: u64, swarm: &mut Swarm, blob: BlobId) {
        if let Some(restriction) = self.get(&blob).and_then(|want| want.restriction.as_ref()) {
            swarm.planner.set_restricted(now, &blob, true);
            swarm.planner.want(now, &blob, restriction.early.iter().cloned());
        }
    }

    pub(super) fn lift_restriction(&mut self, now: u64, swarm: &mut Swarm, blob: BlobId) {
        if self.get_mut(&blob).and_then(|want| want.restriction.take()).is_some() {
            swarm.planner.set_restricted(now, &blob, false);
        }
    }

    /// Returns the restricted blobs that have their wanted pieces, and that nobody has asked for lately.
    pub(super) fn no_longer_wanted(&self, now: u64, swarm: &Swarm) -> Vec<BlobId> {
        let is_idle = |blob: &&BlobId| {
            let restriction = self.get(blob).and_then(|want| want.restriction.as_ref());
            restriction.is_some_and(|restriction| now >= restriction.wanted_at + LINGER_US)
                && swarm.planner.has_wanted_pieces(blob)
        };
        self.admitted().filter(is_idle).copied().collect()
    }
}
