//! The handle to a completion queue, which its worker shares with the threads that create queue pairs.
#![allow(unsafe_code)]

use std::collections::HashSet;
use std::ptr::NonNull;

use parking_lot::{Mutex, MutexGuard};

use super::{Device, Shared};
use crate::rdma::limits::{RECEIVES_PER_PATH, SENDS_PER_PATH};
use crate::rdma::table::QueueHandle;

/// Maximum number of queued completions of one queue pair.
pub(super) const COMPLETIONS_PER_PAIR: usize = SENDS_PER_PATH + RECEIVES_PER_PATH;

/// A completion queue. Its queue pairs keep it alive.
pub struct Queue {
    device_state: Device,
    pub(super) handle: NonNull<QueueHandle>,
    /// Queue pairs that the worker has not adopted yet. They may already receive messages.
    unadopted_pairs: Mutex<HashSet<u32>>,
}

// SAFETY: the plugin allows use from any thread, and only the worker calls the functions that need exclusive
// access.
unsafe impl Send for Queue {}
// SAFETY: as above.
unsafe impl Sync for Queue {}

impl Queue {
    pub(super) fn new(device: Device, handle: NonNull<QueueHandle>) -> Self {
        Self { device_state: device, handle, unadopted_pairs: Mutex::default() }
    }

    pub(super) fn device_state(&self) -> &Shared {
        &self.device_state.shared
    }

    pub(super) fn unadopted_pairs(&self) -> MutexGuard<'_, HashSet<u32>> {
        self.unadopted_pairs.lock()
    }

    pub(super) fn owner(&self) -> &Device {
        &self.device_state
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        // SAFETY: the queue is destroyed once. Its queue pairs hold a reference, so none is left.
        unsafe { (self.device_state().table.drop_queue)(self.handle.as_ptr()) };
    }
}
