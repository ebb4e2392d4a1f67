//! Tells a download that waits for its file from one that waits for its server.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use futures_util::StreamExt as _;
use parking_lot::Mutex;
use velo_core::drafts::Draft;
use velo_origin_client::Chunks;

/// The operations of one download on its file.
#[derive(Default)]
pub(super) struct Writes {
    /// Each pending operation has a reference.
    pending: Arc<()>,
    sink: Mutex<Weak<Draft>>,
    is_stalled: AtomicBool,
}

impl Writes {
    /// Counts an operation as pending until the result is dropped.
    pub(super) fn begin(&self) -> Arc<()> {
        Arc::clone(&self.pending)
    }

    pub(super) fn are_pending(&self) -> bool {
        Arc::strong_count(&self.pending) > 1
    }

    pub(super) fn record_draft(&self, draft: &Arc<Draft>) {
        if draft.is_sink() {
            *self.sink.lock() = Arc::downgrade(draft);
        }
    }

    /// Whether a draft in a caller's file is open. A blocked write keeps it open after the end of its download.
    pub(super) fn has_open_sink(&self) -> bool {
        self.sink.lock().strong_count() > 0
    }

    /// Whether a caller's file has stopped taking writes.
    pub(super) fn is_stalled(&self) -> bool {
        self.is_stalled.load(Ordering::Relaxed)
    }

    /// Returns whether that is a change.
    pub(super) fn set_stalled(&self, is_stalled: bool) -> bool {
        self.is_stalled.swap(is_stalled, Ordering::Relaxed) != is_stalled
    }

    /// Counts a write as pending from the arrival of a chunk until its task asks for the next.
    pub(super) fn track(&self, mut chunks: Chunks) -> Chunks {
        let pending = Arc::downgrade(&self.pending);
        let mut operation = None;
        Box::pin(futures_util::stream::poll_fn(move |context| {
            let polled = chunks.poll_next_unpin(context);
            drop(std::mem::replace(&mut operation, polled.is_ready().then(|| pending.upgrade())));
            polled
        }))
    }
}
