//! The queue of blobs that background threads must check. It also carries their stop signal.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use velo_object::BlobId;

#[derive(Debug, Default)]
struct QueueState {
    order: VecDeque<BlobId>,
    /// The blobs in `order`, and those that are being checked.
    pending: HashSet<BlobId>,
    closed: bool,
}

/// Blobs with a file that must be hashed, or that has become available again.
#[derive(Debug, Default)]
pub(crate) struct CheckQueue {
    queued: Mutex<QueueState>,
    pushed: Condvar,
    closing: Condvar,
}

impl CheckQueue {
    pub fn push(&self, id: BlobId) {
        let mut queued = self.queued.lock();
        if queued.pending.insert(id) {
            queued.order.push_back(id);
            self.pushed.notify_one();
        }
    }

    /// Waits for the next blob. Returns `None` when the background threads must end.
    pub fn pop(&self) -> Option<BlobId> {
        let mut queued = self.queued.lock();
        self.pushed.wait_while(&mut queued, |queued| queued.order.is_empty() && !queued.closed);
        if queued.closed { None } else { queued.order.pop_front() }
    }

    /// Ends the check of a popped blob, so that it can be queued again.
    pub fn finish(&self, id: &BlobId) {
        self.queued.lock().pending.remove(id);
    }

    /// Sleeps. Returns false immediately when the background threads must end.
    pub fn sleep(&self, duration: Duration) -> bool {
        let mut queued = self.queued.lock();
        self.closing.wait_while_for(&mut queued, |queued| !queued.closed, duration);
        !queued.closed
    }

    pub fn is_closed(&self) -> bool {
        self.queued.lock().closed
    }

    pub fn set_closed(&self, closed: bool) {
        self.queued.lock().closed = closed;
        self.pushed.notify_all();
        self.closing.notify_all();
    }
}
