//! Creates, connects and destroys queue pairs. These operations may block.
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::ptr::NonNull;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use super::error::RdmaError;
use super::queue::Queue;
use super::regions::Region;
use super::{Device, Shared};
use crate::rdma::limits::{
    MESSAGE_BYTES, PAIR_LOCKED_BYTES, READS_PER_PATH, RECEIVES_PER_PATH, SENDS_PER_PATH,
};
use crate::rdma::table::{
    BATCH, ConnectionInfo, Keys, PairHandle, PairRequest, REGION_LOCAL_WRITE, ReceiveRequest, RegionHandle,
    WindowHandle,
};
use crate::rdma::verbs::{LeaseMode, QueuePair};

/// Attempts to destroy a queue pair, and the initial pause between them, which doubles each time.
const DESTROY_ATTEMPTS: u32 = 4;
const DESTROY_PAUSE: Duration = Duration::from_millis(50);

/// Marks the id of a receive request. The other bits are the index of its buffer.
pub(super) const RECEIVE_FLAG: u64 = 1 << 63;

/// A memory window and its most recent key.
pub(super) struct Window {
    pub(super) handle: NonNull<WindowHandle>,
    pub(super) rkey: u32,
}

/// A queue pair with posted receive buffers. Dropping it destroys it, which may block.
pub struct PreparedPair {
    pub(super) queue: Arc<Queue>,
    pub(super) handle: NonNull<PairHandle>,
    connection_info: ConnectionInfo,
    /// The receive buffers.
    receive_buffers: Box<[[u8; MESSAGE_BYTES]]>,
    region: NonNull<RegionHandle>,
    keys: Keys,
    pub(super) windows: Vec<Window>,
    /// Its own registrations of the leased pools, if the device needs them.
    pub(super) lease_regions: Vec<Region>,
    /// Whether destruction was already attempted.
    destroy_attempted: bool,
}

// SAFETY: the plugin allows use from any one thread at a time, and this value owns the queue pair.
unsafe impl Send for PreparedPair {}

impl Device {
    /// Creates a queue pair for `queue`. `sequence` is the initial packet sequence number, which should be
    /// random.
    ///
    /// # Errors
    /// [`RdmaError`].
    pub fn create_queue_pair(&self, queue: &Arc<Queue>, sequence: u32) -> Result<PreparedPair, RdmaError> {
        let shared: &Shared = &self.shared;
        let device_error = |stage| move |error: c_int| RdmaError::device(&shared.port, stage, error);
        let table = shared.table;
        let device = shared.handle.as_ptr();
        let mut memory = vec![[0; MESSAGE_BYTES]; RECEIVES_PER_PATH].into_boxed_slice();
        let mut keys = Keys::default();
        let mut error = 0;
        let start = memory.as_mut_ptr().cast();
        let bytes = size_of_val(&*memory);
        // SAFETY: `memory` lives until the region is deregistered.
        let region =
            unsafe { (table.register)(device, start, bytes, REGION_LOCAL_WRITE, &mut keys, &mut error) };
        let lock_error =
            |stage| move |error: c_int| shared.lock_error(PAIR_LOCKED_BYTES as usize, stage, error);
        let region = NonNull::new(region).ok_or(error).map_err(lock_error("registering message buffers"))?;
        let request = PairRequest {
            sends: SENDS_PER_PATH as u32,
            receives: RECEIVES_PER_PATH as u32,
            inline_bytes: MESSAGE_BYTES as u32,
        };
        let mut connection_info = ConnectionInfo { sequence, ..ConnectionInfo::default() };
        // SAFETY: the device is open, the queue belongs to it, and all pointers are valid.
        let handle = unsafe {
            (table.pair)(device, queue.handle.as_ptr(), &request, &mut connection_info, &mut error)
        };
        let Some(handle) = NonNull::new(handle) else {
            // SAFETY: registered above, and used by nothing.
            unsafe { (table.deregister)(region.as_ptr()) };
            return Err(lock_error("creating a queue pair")(error));
        };
        queue.unadopted_pairs().insert(connection_info.number);
        let mut prepared = PreparedPair {
            queue: queue.clone(),
            handle,
            connection_info,
            receive_buffers: memory,
            region,
            keys,
            windows: Vec::new(),
            lease_regions: Vec::new(),
            destroy_attempted: false,
        };
        prepared.lease_regions = self.register_for_pair()?;
        if self.lease_mode() == LeaseMode::Windows {
            for _ in 0..READS_PER_PATH {
                let mut rkey = 0;
                // SAFETY: the device is open, and the output pointer is valid.
                let window = NonNull::new(unsafe { (table.window)(device, &mut rkey) });
                let handle = window.ok_or(-libc::ENOMEM).map_err(device_error("creating a memory window"))?;
                prepared.windows.push(Window { handle, rkey });
            }
        }
        let indices: Vec<usize> = (0..RECEIVES_PER_PATH).collect();
        if prepared.post_receives(&indices) < indices.len() {
            return Err(device_error("posting receive buffers")(-libc::ENOMEM));
        }
        Ok(prepared)
    }
}

impl PreparedPair {
    /// Returns the device of the queue pair.
    pub fn device(&self) -> &Device {
        self.queue.owner()
    }

    /// Returns the queue pair number.
    pub fn queue_pair(&self) -> QueuePair {
        QueuePair(self.connection_info.number)
    }

    /// Returns the connection parameters for the peer, without the GID.
    pub fn connection_info(&self) -> &ConnectionInfo {
        &self.connection_info
    }

    /// Connects to the peer, with the local GID at `gid_index`.
    ///
    /// # Errors
    /// [`RdmaError`] if the peer is unreachable.
    pub fn connect(&self, gid_index: u32, remote: &ConnectionInfo) -> Result<(), RdmaError> {
        let shared = self.queue.device_state();
        // SAFETY: the queue pair and both pointers are valid.
        match unsafe {
            (shared.table.connect)(self.handle.as_ptr(), gid_index, &self.connection_info, remote)
        } {
            0 => Ok(()),
            error => Err(RdmaError::device(&shared.port, "connecting a queue pair", error)),
        }
    }

    /// Returns the message in a receive buffer.
    pub(super) fn message(&self, index: usize, len: usize) -> &[u8] {
        self.receive_buffers.get(index).map_or(&[], |message| &message[..len.min(MESSAGE_BYTES)])
    }

    /// Posts the receive buffers with these indices, and returns the number posted.
    pub(super) fn post_receives(&mut self, indices: &[usize]) -> usize {
        let table = self.queue.device_state().table;
        let mut posted = 0;
        for indices in indices.chunks(BATCH) {
            let empty_request = ReceiveRequest { id: 0, address: std::ptr::null_mut(), len: 0, lkey: 0 };
            let mut receives = [empty_request; BATCH];
            for (receive, index) in receives.iter_mut().zip(indices) {
                let address = self.receive_buffers[*index].as_mut_ptr().cast();
                let id = RECEIVE_FLAG | *index as u64;
                let len = MESSAGE_BYTES as u32;
                *receive = ReceiveRequest { id, address, len, lkey: self.keys.lkey };
            }
            // SAFETY: the buffers live until the queue pair is destroyed.
            let count =
                unsafe { (table.receive)(self.handle.as_ptr(), receives.as_ptr(), indices.len() as u32) };
            posted += count as usize;
            if (count as usize) < indices.len() {
                break;
            }
        }
        posted
    }
}

impl PreparedPair {
    /// Destroys the queue pair. Returns false if the device refuses. Its memory is then leaked, because the
    /// device may still access it.
    pub(super) fn destroy(mut self) -> bool {
        let destroyed = self.try_destroy();
        if !destroyed {
            std::mem::forget(self);
        }
        destroyed
    }

    fn try_destroy(&mut self) -> bool {
        if std::mem::replace(&mut self.destroy_attempted, true) {
            return true;
        }
        let table = self.queue.device_state().table;
        self.queue.unadopted_pairs().remove(&self.connection_info.number);
        // SAFETY: each object is destroyed only once. In the error state the queue pair serves no requests.
        // The windows reference it, so they are destroyed first.
        unsafe {
            (table.fail)(self.handle.as_ptr());
            for window in &self.windows {
                (table.drop_window)(window.handle.as_ptr());
            }
            // These errors mean that the device was removed, so it cannot access memory any more.
            let refused = |error: c_int| error != 0 && !matches!(-error, libc::EIO | libc::ENODEV);
            let mut error = (table.drop_pair)(self.handle.as_ptr());
            for attempt in 1..DESTROY_ATTEMPTS {
                if !refused(error) {
                    break;
                }
                thread::sleep(DESTROY_PAUSE * (1 << (attempt - 1)));
                error = (table.drop_pair)(self.handle.as_ptr());
            }
            if refused(error) {
                let device = self.device().port();
                let error = std::io::Error::from_raw_os_error(-error);
                tracing::error!(%device, %error, "a queue pair cannot be destroyed: leaking its memory");
                return false;
            }
            (table.deregister)(self.region.as_ptr());
        }
        self.lease_regions.drain(..).all(|mut region| region.close())
    }
}

impl Drop for PreparedPair {
    fn drop(&mut self) {
        if !self.try_destroy() {
            self.lease_regions.clear();
            // Leak the receive buffers, because the device may still write to them.
            std::mem::forget(std::mem::take(&mut self.receive_buffers));
        }
    }
}
