//! Readers come before transfers into callers' files. A reader can only read from the store, and a blob is received at one place at a time.

use velo_object::BlobId;
use velo_socket::Priority;

use super::core::Engine;
use super::want::{Asked, Later, Stage};

impl Engine {
    /// If a reader waits behind the transfer of this blob into a caller's file, the blob goes into the store instead. The caller gets a copy when
    /// the store has all of it.
    pub(super) fn give_way_to_readers(&mut self, now: u64, blob: BlobId) {
        let Some(want) = self.wants.get(&blob).filter(|want| want.sink.is_some()) else { return };
        let is_reader = |later: &Later| {
            later.sink.is_none()
                && self.jobs.get(&later.job).is_some_and(|job| job.priority == Priority::Interactive)
        };
        let Some(reader) = want.later.iter().position(is_reader) else { return };
        // A task may be using the file. This is called again when it has ended.
        let is_staged =
            self.asks.values().any(|ask| ask.blob == blob && matches!(ask.what, Asked::Outboard { .. }));
        if is_staged || !matches!(want.stage, Stage::Queued | Stage::Active) {
            return;
        }
        // Otherwise the reader would fail, and interrupt the transfer again with each attempt.
        if want.size_bytes.is_some_and(|bytes| !self.store.may_fit(bytes)) {
            return;
        }
        self.want_anew(now, blob, Some(reader));
    }
}
