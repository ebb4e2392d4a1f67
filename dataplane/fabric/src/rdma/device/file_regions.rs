//! Registers files of the memory tier with a device, in segments and on demand.
//!
//! A segment that peers read needs no memory window: sealed pieces never change, and the kernel frees the pages only
//! after the registration has ended. Its key also gives access to the other pieces of the segment, which every member
//! may read. Segments that the device writes have separate registrations, without remote access.
//!
//! A thread ends the registrations that are unused, so that the pages of evicted files are freed.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{io, thread};

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use rustix::thread::{CapabilitySet, capabilities};
use velo_files::mapped::{MappedFile, MappedRange, Place};

use super::Device;
use super::regions::{Purpose, Region, register};
use crate::landing::{DeviceAccess, Landing};
use crate::rdma::table::{REGION_LOCAL_WRITE, REGION_REMOTE_READ};
use crate::source::{ExposedRange, Sendable};

/// A larger segment needs fewer registrations, but delays its first read and allocates more for a partial fetch.
const SEGMENT_BYTES: u64 = 32 << 20;
/// Time after which an unused registration ends.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// The bytes of the segments of all devices. The kernel counts a page once for each registration.
static LOCKED_BYTES: AtomicU64 = AtomicU64::new(0);

/// The segments that are registered with one device. Clones share them.
#[derive(Clone)]
pub struct FileRegions(Arc<Segments>);

/// The segments by address, with the time of the last use. A segment keeps its mapping, so the address is unique.
type SegmentTable = HashMap<(usize, Purpose), (Arc<Segment>, Instant)>;

struct Segments {
    device: Device,
    table: Mutex<SegmentTable>,
    has_warned: AtomicBool,
}

struct Segment {
    /// `None` if the registration has failed. It is tried again after the segment was idle.
    region: OnceLock<Option<Region>>,
    file: Arc<MappedFile>,
    range: Range<u64>,
    /// Dropped after the region.
    _device: Device,
}

impl Drop for Segment {
    fn drop(&mut self) {
        if let Some(Some(mut region)) = self.region.take() {
            if region.close() {
                LOCKED_BYTES.fetch_sub(self.range.end - self.range.start, Relaxed);
            } else {
                std::mem::forget(region);
            }
        }
    }
}

impl FileRegions {
    /// Starts the thread that ends unused registrations. It exits with the last clone.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub fn new(device: Device) -> io::Result<Self> {
        let segments =
            Arc::new(Segments { device, table: Mutex::default(), has_warned: AtomicBool::new(false) });
        let watched = Arc::downgrade(&segments);
        thread::Builder::new().name("velo-rdma-idle".to_owned()).spawn(move || {
            while watched.upgrade().inspect(|segments| segments.remove_idle()).is_some() {
                thread::sleep(IDLE_TIMEOUT / 3);
            }
        })?;
        Ok(Self(segments))
    }

    /// Whether [`Self::landing`] would not block.
    pub fn is_ready(&self, place: &Place) -> bool {
        self.0.segment(place.file(), place.range().start, Purpose::ReadTarget).region.get().is_some()
    }

    /// Prepares a piece as the destination of a READ. Returns `None` if it cannot be registered.
    pub fn landing(&self, place: Place) -> Option<Landing> {
        let segment = self.0.segment(place.file(), place.range().start, Purpose::ReadTarget);
        let lkey = self.0.region(&segment, Purpose::ReadTarget)?.keys.lkey;
        Some(Landing { place, access: Some(DeviceAccess { lkey, _registration: segment }) })
    }

    /// Returns what a data source needs to serve the memory tier through this device.
    pub fn sendable(&self) -> Sendable {
        let segments = self.0.clone();
        Sendable::Registered(Arc::new(move |range| segments.expose(range)))
    }
}

impl Segments {
    fn expose(&self, range: &MappedRange) -> Option<ExposedRange> {
        let Range { start, end } = range.range();
        let segment = Some(self.segment(range.file(), start, Purpose::Leased));
        let segment = segment.filter(|segment| end <= segment.range.end)?;
        let region = self.region(&segment, Purpose::Leased)?;
        let address = region.remote_address(range.file().address_of(start).addr());
        let rkey = region.keys.rkey;
        Some(ExposedRange { range: range.clone(), address, rkey, _registration: segment })
    }

    fn segment(&self, file: &Arc<MappedFile>, offset_bytes: u64, purpose: Purpose) -> Arc<Segment> {
        let start = offset_bytes - offset_bytes % SEGMENT_BYTES;
        let now = Instant::now();
        let mut table = self.table.lock();
        let (segment, used_at) = table.entry((file.address_of(start).addr(), purpose)).or_insert_with(|| {
            let range = start..file.size_bytes().min(start + SEGMENT_BYTES);
            let segment =
                Segment { region: OnceLock::new(), file: file.clone(), range, _device: self.device.clone() };
            (Arc::new(segment), now)
        });
        *used_at = now;
        segment.clone()
    }

    fn region<'a>(&self, segment: &'a Segment, purpose: Purpose) -> Option<&'a Region> {
        if segment.region.get().is_none() {
            // All threads that wait for the segment help with this, which takes longest.
            segment.file.allocate(segment.range.clone()).ok()?;
        }
        let register = || {
            let registered = self.register(segment, purpose);
            if let Err(error) = &registered
                && !self.has_warned.swap(true, Relaxed)
            {
                tracing::warn!(port = %self.device.port(), %error, "cannot register the memory tier: copying its pieces instead");
            }
            registered.ok()
        };
        segment.region.get_or_init(register).as_ref()
    }

    fn register(&self, segment: &Segment, purpose: Purpose) -> io::Result<Region> {
        let shared = &*self.device.shared;
        let bytes = segment.range.end - segment.range.start;
        let locked_bytes = LOCKED_BYTES.fetch_add(bytes, Relaxed) + bytes;
        // The pools and the queue pairs come first.
        let registered = if may_lock(locked_bytes + shared.planned_lock_bytes.load(Relaxed)) {
            let flags = if purpose == Purpose::Leased { REGION_REMOTE_READ } else { REGION_LOCAL_WRITE };
            let memory = (segment.file.address_of(segment.range.start) as usize, bytes as usize);
            register(shared, segment.file.clone(), memory, purpose, flags)
                .map_err(|error| io::Error::from_raw_os_error(-error))
        } else {
            Err(io::Error::other("RLIMIT_MEMLOCK is too low: set it to unlimited, or grant CAP_IPC_LOCK"))
        };
        registered.inspect_err(|_| _ = LOCKED_BYTES.fetch_sub(bytes, Relaxed))
    }

    fn remove_idle(&self) {
        let is_idle = |_: &_, (segment, used_at): &mut (Arc<Segment>, Instant)| {
            Arc::strong_count(segment) == 1 && used_at.elapsed() >= IDLE_TIMEOUT
        };
        // Deregistering may block, so it happens after the table is unlocked.
        let _idle: Vec<_> = self.table.lock().extract_if(is_idle).collect();
    }
}

fn may_lock(bytes: u64) -> bool {
    getrlimit(Resource::Memlock).current.is_none_or(|limit| bytes <= limit)
        || capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::IPC_LOCK))
}
