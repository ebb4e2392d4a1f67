//! The queues of each device. Workers, verifiers and the engine leave everything that can wait for a disk or for a
//! caller's volume to these, so a device that stops holds up only its own transfers.

mod queue;
mod stuck;

use std::collections::HashMap;
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use velo_fabric::loading::{Loading, Readiness};
use velo_fabric::ring::Waker;
pub(crate) use velo_files::disk::device_of;
use velo_files::page_cache;
use velo_swarm::DeviceId;

use self::queue::{Depth, Queue};
pub(crate) use self::stuck::StuckDevices;

/// Stands for the store until a blob has a file on one of its disks.
pub(crate) const STORE: DeviceId = 0;
/// Enough pieces for the queue of a fast array.
const MAX_READS: usize = 32;
/// Each waiting read may keep a file open.
const MAX_WAITING_READS: usize = 2048;
const MIN_WRITES: usize = 8;
/// Each copy uses all cores, but the kernel serialises its writes.
const MIN_COPIES: usize = 2;
/// The time for which a stopping velod waits for its devices.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The kinds of operations. Each has its own queue, so that short ones do not wait behind long ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Work {
    Read,
    Write,
    /// Opening or committing a caller's file.
    Task,
    /// Copying a whole blob.
    Copy,
}

/// All queues.
pub(crate) struct Devices {
    cores: usize,
    concurrent_writes: usize,
    queues: Mutex<HashMap<(DeviceId, Work), Arc<Queue>>>,
}

impl std::fmt::Debug for Devices {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Devices").finish_non_exhaustive()
    }
}

impl Devices {
    /// `verifiers` is the configured number. Each device gets one write at a time for each of them.
    pub(crate) fn new(cores: usize, verifiers: Option<usize>) -> Arc<Self> {
        let concurrent_writes = verifiers.unwrap_or_else(|| crate::sizing::verifiers(cores).max(MIN_WRITES));
        Arc::new(Self { cores, concurrent_writes, queues: Mutex::default() })
    }

    fn queue(&self, device: DeviceId, work: Work) -> Arc<Queue> {
        let create = || match work {
            Work::Read => Queue::new("velod-load", Depth::Adaptive(MAX_READS)),
            Work::Write => Queue::new("velod-write", Depth::Fixed(self.concurrent_writes)),
            Work::Task => Queue::new("velod-task", Depth::Fixed(crate::sizing::store_threads(self.cores))),
            Work::Copy => Queue::new("velod-copy", Depth::Fixed((self.cores / 8).max(MIN_COPIES))),
        };
        self.queues.lock().entry((device, work)).or_insert_with(create).clone()
    }

    /// Queues an operation. The callers bound their number: by buffers, or by admitted blobs.
    pub(crate) fn run(&self, device: DeviceId, work: Work, operation: impl FnOnce() + Send + 'static) {
        self.queue(device, work).push(Box::new(|| {
            operation();
            true
        }));
    }

    /// Brings a range into the page cache, unless it is there.
    pub(crate) fn load(&self, file: Arc<File>, range: Range<u64>, waker: &Waker) -> Readiness {
        if page_cache::is_cached(&file, range.clone()) {
            return Readiness::Ready;
        }
        let queue = self.queue(device_of(&file), Work::Read);
        if queue.is_stalled() || queue.waiting() >= MAX_WAITING_READS {
            return Readiness::Stalled;
        }
        let loading = Loading::new(waker.clone());
        let wanted = Arc::downgrade(&loading);
        queue.push(Box::new(move || {
            wanted.upgrade().inspect(|loading| loading.run(|| page_cache::load(&file, range))).is_some()
        }));
        Readiness::Loading(loading)
    }

    /// Forgets unused queues, and returns the devices whose writes are stalled.
    pub(crate) fn check(&self) -> Vec<DeviceId> {
        let mut queues = self.queues.lock();
        queues.retain(|_, queue| queue.maintain());
        let stalled = queues.iter().filter(|((_, work), queue)| *work == Work::Write && queue.is_stalled());
        stalled.map(|((device, _), _)| *device).collect()
    }

    /// Ends all threads, except those that a device does not release.
    pub(crate) fn close(&self) {
        let deadline = Instant::now() + STOP_TIMEOUT;
        let queues = std::mem::take(&mut *self.queues.lock());
        queues.values().for_each(|queue| queue.close(deadline));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn a_device_that_stops_holds_up_only_its_own_writes() {
        let devices = Devices::new(2, None);
        let gate = Arc::new(Mutex::new(()));
        let closed_gate = gate.lock();
        let (done, finished) = channel();
        for device in [1; 100].into_iter().chain([2]) {
            let gate = gate.clone();
            let done = done.clone();
            devices.run(device, Work::Write, move || {
                drop((device == 1).then(|| gate.lock()));
                done.send(device).expect("a receiver");
            });
        }
        assert_eq!(finished.recv(), Ok(2));
        while devices.check() != [1] {
            std::thread::sleep(Duration::from_millis(50));
        }
        drop((closed_gate, done));
        assert_eq!(finished.iter().count(), 100);
    }
}
