//! Finds the downloads that wait for a caller's volume, so that other callers can pass them.
//!
//! A blocked write cannot be cancelled, and it keeps its draft open. So a file has several *lanes*, each with its own
//! draft and board. All nodes use lane 0 unless it is stalled.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use velo_origin_client::redact_url;

use super::download::{Download, Lane, Offer};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// A download is stalled after this many consecutive samples with a pending write and no new piece.
const STALL_SAMPLES: u32 = 12;
/// The number of such samples after which the operator is told.
const STUCK_SAMPLES: u32 = 40;

#[derive(Default)]
pub(super) struct Stalls {
    /// The newest is last.
    offers: Mutex<Vec<Weak<Offer>>>,
    stalled: watch::Sender<Vec<Arc<Download>>>,
    /// Each stuck download has a reference.
    stuck: Arc<()>,
}

impl Stalls {
    pub(super) fn has_stuck(&self) -> bool {
        Arc::strong_count(&self.stuck) > 1
    }

    pub(super) fn add_offer(&self, offer: &Arc<Offer>) {
        let mut offers = self.offers.lock();
        offers.retain(|offer| offer.strong_count() > 0);
        offers.push(Arc::downgrade(offer));
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Vec<Arc<Download>>> {
        self.stalled.subscribe()
    }

    /// Whether a lane waits for a file that does not belong to `own`.
    pub(super) fn blocks(&self, lane: Lane, own: Option<&Weak<Offer>>) -> bool {
        self.stalled.borrow().iter().any(|download| {
            let is_own = download.offer.get().zip(own).is_some_and(|(offer, own)| offer.ptr_eq(own));
            download.lane == lane && !is_own
        })
    }

    /// Whether a new download in this lane would go to a destination on which another file has stalled.
    pub(super) fn would_block(&self, lane: Lane) -> bool {
        let stalled = self.stalled.borrow();
        stalled.iter().filter_map(|download| download.offer.get()).any(|offer| covers(offer, lane))
    }

    /// Watches a download until it has ended and its last write has returned.
    pub(super) async fn watch(self: Arc<Self>, download: Arc<Download>) {
        let mut pieces = 0;
        let mut samples = 0_u32;
        while download.result.borrow().is_none() || download.writes.has_open_sink() {
            let before = std::mem::replace(&mut pieces, download.written_pieces());
            samples =
                if self.is_waiting(&download) && pieces <= before { samples.saturating_add(1) } else { 0 };
            self.set_stalled(&download, samples >= STALL_SAMPLES);
            let _stuck = (samples >= STUCK_SAMPLES).then(|| Arc::clone(&self.stuck));
            velo_runtime::tick(SAMPLE_INTERVAL).await;
        }
        self.set_stalled(&download, false);
    }

    /// Whether a download is waiting for a caller's file right now.
    fn is_waiting(&self, download: &Download) -> bool {
        let Download { lane, writes, .. } = download;
        if download.result.borrow().is_some() {
            return writes.has_open_sink();
        }
        if let Some(offer) = self.offers.lock().iter().rfind(|offer| covers(offer, *lane)) {
            download.offer.get_or_init(|| Weak::clone(offer));
        }
        let uses_sink = match download.arrivals.draft() {
            Some(draft) => {
                writes.record_draft(&draft);
                draft.is_sink()
            }
            // Opening a draft waits for the offered file, unless an earlier download still has the lane.
            None => download.offer.get().is_some_and(|offer| !self.blocks(*lane, Some(offer))),
        };
        uses_sink && writes.are_pending()
    }

    fn set_stalled(&self, download: &Arc<Download>, is_stalled: bool) {
        if !download.writes.set_stalled(is_stalled) {
            return;
        }
        if is_stalled {
            let url = redact_url(&download.access.file.url);
            tracing::info!(url, "a download waits for the volume of its destination");
            self.stalled.send_modify(|stalled| stalled.push(Arc::clone(download)));
        } else {
            self.stalled.send_modify(|stalled| stalled.retain(|other| !Arc::ptr_eq(other, download)));
        }
    }
}

fn covers(offer: &Weak<Offer>, lane: Lane) -> bool {
    offer.upgrade().is_some_and(|offer| offer.get(&lane.source) == Some(&lane))
}
