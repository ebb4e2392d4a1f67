//! The work requests of one queue pair: their numbers, their limit, and the buffers that the device uses for
//! them.
#![allow(unsafe_code)]

use super::pair::PreparedPair;
use crate::pool::Buffer;
use crate::rdma::limits::{MESSAGE_BYTES, READS_PER_PATH, SENDS_PER_PATH, SIGNALLED_EVERY};
use crate::rdma::table::WorkRequest;

/// The kind of a work request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Read = 1,
    Send,
    Bind,
    Invalidate,
}

/// Builds a work request id from its kind, its tag and its sequence number.
fn work_request_id(kind: Kind, tag: u32, number: u32) -> u64 {
    (kind as u64) << 56 | u64::from(tag & 0xff_ffff) << 32 | u64::from(number)
}

pub(super) struct Pair {
    /// None while it is being destroyed.
    pub(super) prepared: Option<PreparedPair>,
    /// The buffers that the device fills.
    pub(super) reads: [Option<Buffer>; READS_PER_PATH],
    /// The remote key of each lease.
    pub(super) lease_keys: [u32; READS_PER_PATH],
    /// The numbers of posted work requests and of those known to be complete.
    posted: u32,
    pub(super) completed: u32,
    unsignalled: usize,
    /// Work requests that are not flushed yet, with their inline messages.
    pub(super) pending: Vec<(WorkRequest, [u8; MESSAGE_BYTES])>,
    pub(super) failed: bool,
}

// SAFETY: the pointers in `pending` refer to objects of this value or of the device, none of which is bound
// to a thread.
unsafe impl Send for Pair {}

impl Pair {
    pub(super) fn new(prepared: PreparedPair) -> Self {
        Self {
            prepared: Some(prepared),
            reads: [const { None }; READS_PER_PATH],
            lease_keys: [0; READS_PER_PATH],
            posted: 0,
            completed: 0,
            unsignalled: 0,
            pending: Vec::with_capacity(SENDS_PER_PATH),
            failed: false,
        }
    }

    /// Leaks the READ buffers, because the device did not destroy the queue pair and may still write to them.
    pub(super) fn leak_read_buffers(&mut self) {
        self.reads.iter_mut().flatten().for_each(Buffer::leak);
    }

    pub(super) fn free_entries(&self) -> usize {
        SENDS_PER_PATH.saturating_sub(self.posted.wrapping_sub(self.completed) as usize)
    }

    pub(super) fn push(&mut self, kind: Kind, tag: u32, mut work: WorkRequest, message: &[u8]) {
        self.posted = self.posted.wrapping_add(1);
        // READs and invalidations always need a completion.
        self.unsignalled += 1;
        if matches!(kind, Kind::Read | Kind::Invalidate) || self.unsignalled >= SIGNALLED_EVERY {
            work.signalled = 1;
            self.unsignalled = 0;
        }
        work.id = work_request_id(kind, tag, self.posted);
        let mut bytes = [0; MESSAGE_BYTES];
        bytes[..message.len()].copy_from_slice(message);
        self.pending.push((work, bytes));
    }
}
