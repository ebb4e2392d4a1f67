//! Searches for the size of a blob, and remembers the result for the fetch that usually follows.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use velo_object::BlobId;

use super::round::{FIRST_HOLDER_TIMEOUT, Round};
use crate::directory::{Holders, Purpose};

/// Time for which a result spares a job the wait for its own search.
const LIFETIME: Duration = Duration::from_secs(5);
const MAX_RESULTS: usize = 256;

/// Recent searches for single blobs, oldest first.
#[derive(Default)]
pub(super) struct Probes(Mutex<VecDeque<(Instant, Round)>>);

impl Probes {
    /// Returns the unverified size that the first holder reports.
    pub(super) async fn size(
        &self,
        directory: &dyn Holders,
        blob: BlobId,
        accepts_partial: bool,
    ) -> Option<u64> {
        let mut responses = directory.search(&[blob], Purpose::Probe);
        let mut round = Round::of(&[blob]);
        let first = async {
            loop {
                let (node, holdings) = responses.recv().await?;
                round.record(node, holdings.as_deref());
                if let Some([Some(holding)]) = holdings.as_deref()
                    && (holding.complete || (accepts_partial && holding.pieces > 0))
                {
                    return holding.size_bytes;
                }
            }
        };
        let size_bytes = tokio::time::timeout(FIRST_HOLDER_TIMEOUT, first).await.ok().flatten();
        let mut results = self.0.lock();
        results.retain(|(at, earlier)| at.elapsed() < LIFETIME && earlier.ids != round.ids);
        if results.len() == MAX_RESULTS {
            results.pop_front();
        }
        results.push_back((Instant::now(), round));
        size_bytes
    }

    /// Takes the result of a recent search for exactly these blobs.
    pub(super) fn take(&self, ids: &[BlobId]) -> Option<Round> {
        let mut results = self.0.lock();
        let position = results.iter().position(|(at, round)| round.ids == ids && at.elapsed() < LIFETIME)?;
        results.remove(position).map(|(_, round)| round)
    }
}
