//! The writes of downloads to one device. A device that has stopped must leave threads and connections for the others.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use velo_files::Loads;

/// The pieces that are hashed and written at a time, on a small host.
const WRITES: usize = 12;
const STALL_TIME: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Device {
    permits: Arc<Semaphore>,
    last_start: Mutex<Instant>,
    pub(super) loads: Loads,
}

impl Device {
    pub(super) fn of(file: &File) -> Arc<Self> {
        static DEVICES: Mutex<BTreeMap<u64, Weak<Device>>> = Mutex::new(BTreeMap::new());
        let mut devices = DEVICES.lock();
        devices.retain(|_, device| device.strong_count() > 0);
        let entry = devices.entry(velo_files::disk::device_of(file)).or_default();
        let device = entry.upgrade().unwrap_or_else(|| {
            let permits = Arc::new(Semaphore::new(velo_runtime::host::scaled(WRITES)));
            Arc::new(Self { permits, last_start: Mutex::new(Instant::now()), loads: Loads::default() })
        });
        *entry = Arc::downgrade(&device);
        device
    }

    pub(super) async fn start_write(&self) -> OwnedSemaphorePermit {
        let permit = Arc::clone(&self.permits).acquire_owned().await.expect("the semaphore is never closed");
        *self.last_start.lock() = Instant::now();
        permit
    }

    /// Returns once no write has started for a long time. The caller's own write must be pending.
    pub(super) async fn stalled(&self) {
        loop {
            tokio::time::sleep(STALL_TIME / 20).await;
            if self.last_start.lock().elapsed() >= STALL_TIME {
                return;
            }
        }
    }
}
