//! Registers buffer pools with a device, in several regions and on all cores.
//!
//! The pool for local reads is registered with every device, because a read may use any path. Leased buffers
//! come from a separate pool for each port. Locked memory is faster, so on-demand paging is only a fallback
//! for the read pool if `RLIMIT_MEMLOCK` is too low. That fallback was not tested on hardware.
#![allow(unsafe_code)]

use std::any::Any;
use std::ffi::c_int;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use super::error::RdmaError;
use super::{Device, Shared};
use crate::pool::{Buffer, Pool};
use crate::rdma::limits::{PAIR_LOCKED_BYTES, REGION_MAX_BYTES};
use crate::rdma::table::{
    Keys, REGION_LOCAL_WRITE, REGION_ON_DEMAND, REGION_RELAXED_ORDERING, REGION_REMOTE_READ, REGION_WINDOWS,
    RegionHandle, Table,
};
use crate::rdma::verbs::LeaseMode;

/// The use of a registered pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Purpose {
    /// The destination of local READs. The device may write to it, and peers have no access.
    ReadTarget,
    /// The source of remote READs. Peers may read leased buffers, and the device never writes to it.
    Leased,
}

/// The result of registering a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Registered {
    /// The registered size.
    pub bytes: u64,
    /// The number of regions.
    pub regions: usize,
    /// The duration of the registration.
    pub duration: Duration,
    /// Whether on-demand paging is used, because the pages could not be locked.
    pub on_demand: bool,
}

/// A slice of a pool or of a file.
pub(super) struct Region {
    table: &'static Table,
    pub(super) handle: NonNull<RegionHandle>,
    pub(super) keys: Keys,
    pub(super) purpose: Purpose,
    start: usize,
    len: usize,
    /// Keeps the memory mapped.
    owner: Arc<dyn Any + Send + Sync>,
    is_closed: bool,
}

// SAFETY: the plugin allows use from any thread, and `owner` keeps the memory.
unsafe impl Send for Region {}
// SAFETY: as above.
unsafe impl Sync for Region {}

impl Region {
    pub(super) fn contains(&self, address: usize) -> bool {
        (self.start..self.start + self.len).contains(&address)
    }

    /// Returns the address by which peers read a byte of the region.
    pub(super) fn remote_address(&self, address: usize) -> u64 {
        self.keys.remote_start + (address - self.start) as u64
    }

    /// Deregisters the region. Returns false if the device refuses.
    pub(super) fn close(&mut self) -> bool {
        // SAFETY: the region is deregistered once, after the queue pairs and windows that use it, which hold
        // the device.
        std::mem::replace(&mut self.is_closed, true)
            || unsafe { (self.table.deregister)(self.handle.as_ptr()) } == 0
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        self.close();
    }
}

impl Device {
    /// Registers a pool, in parallel slices.
    ///
    /// # Errors
    /// [`RdmaError::MemlockLimit`] if the pool exceeds `RLIMIT_MEMLOCK` and on-demand paging is not possible.
    pub fn register(&self, pool: &Pool, purpose: Purpose) -> Result<Registered, RdmaError> {
        let locked = self.register_with_flags(pool, purpose, 0);
        let can_page_on_demand = purpose == Purpose::ReadTarget && self.shared.info.on_demand != 0;
        match locked {
            Err(RdmaError::MemlockLimit { .. }) if can_page_on_demand => {
                self.register_with_flags(pool, purpose, REGION_ON_DEMAND)
            }
            other => other,
        }
    }

    fn register_with_flags(
        &self,
        pool: &Pool,
        purpose: Purpose,
        extra_flags: u32,
    ) -> Result<Registered, RdmaError> {
        let started = Instant::now();
        let (start, len) = pool.pin_for_registration();
        let slices: Vec<(usize, usize)> = (0..len)
            .step_by(REGION_MAX_BYTES)
            .map(|from| (start + from, REGION_MAX_BYTES.min(len - from)))
            .collect();
        let shared = &*self.shared;
        let flags = extra_flags
            | match (purpose, self.lease_mode()) {
                // This registration only locks the pages. Peers get keys from `register_for_pair`.
                (Purpose::Leased, _) if shared.info.keys_per_pair != 0 => REGION_LOCAL_WRITE,
                (Purpose::Leased, LeaseMode::WholePool) => REGION_REMOTE_READ,
                (Purpose::Leased, LeaseMode::Windows) => REGION_WINDOWS,
                (Purpose::ReadTarget, _) => REGION_LOCAL_WRITE,
            };
        let threads = thread::available_parallelism().map_or(1, usize::from).min(slices.len());
        let mut new_regions = Vec::new();
        for group in slices.chunks(threads.max(1)) {
            let group = thread::scope(|scope| {
                let slices: Vec<_> = group
                    .iter()
                    .map(|(start, len)| {
                        scope.spawn(move || {
                            register(shared, Arc::new(pool.clone()), (*start, *len), purpose, flags)
                        })
                    })
                    .collect();
                let join = |slice: thread::ScopedJoinHandle<'_, Result<Region, c_int>>| {
                    slice.join().unwrap_or(Err(-libc::EIO))
                };
                slices.into_iter().map(join).collect::<Result<Vec<_>, _>>()
            });
            new_regions.extend(group.map_err(|error| self.registration_error(len, error))?);
        }
        let bytes = len as u64;
        let regions = new_regions.len();
        let took = started.elapsed();
        let registered =
            Registered { bytes, regions, duration: took, on_demand: extra_flags & REGION_ON_DEMAND != 0 };
        let mut regions = self.shared.regions.lock();
        regions.extend(new_regions.into_iter().map(Arc::new));
        Ok(registered)
    }

    /// Registers the leased pools for one queue pair, if the device's keys would otherwise outlive it.
    pub(super) fn register_for_pair(&self) -> Result<Vec<Region>, RdmaError> {
        let mut regions = self.regions();
        regions.retain(|region| region.purpose == Purpose::Leased && self.shared.info.keys_per_pair != 0);
        let share = |region: &Arc<Region>| {
            register(
                &self.shared,
                region.owner.clone(),
                (region.start, region.len),
                Purpose::Leased,
                REGION_REMOTE_READ,
            )
            .map_err(|error| self.registration_error(region.len, error))
        };
        regions.iter().map(share).collect()
    }

    /// Returns the memory that the device locks for a read pool, a lease pool and `pairs` queue pairs. The kernel
    /// counts a page once for each registration.
    pub fn locked_bytes(&self, read_bytes: u64, lease_bytes: u64, pairs: usize) -> u64 {
        let pair_bytes = PAIR_LOCKED_BYTES + u64::from(self.shared.info.keys_per_pair) * lease_bytes;
        read_bytes + lease_bytes + pairs as u64 * pair_bytes
    }

    /// Sets the total memory that the process plans to lock for all devices, so that an error can state the
    /// required limit.
    pub fn set_planned_lock_bytes(&self, bytes: u64) {
        self.shared.planned_lock_bytes.store(bytes, Ordering::Relaxed);
    }

    fn registration_error(&self, len: usize, error: c_int) -> RdmaError {
        self.shared.lock_error(len, "registering memory", error)
    }

    /// Returns the current regions.
    pub(super) fn regions(&self) -> Vec<Arc<Region>> {
        self.shared.regions.lock().clone()
    }
}

impl Shared {
    /// Converts the error of an operation that tried to lock `len` more bytes.
    pub(super) fn lock_error(&self, len: usize, stage: &'static str, error: c_int) -> RdmaError {
        let limit = rustix::process::getrlimit(rustix::process::Resource::Memlock).current;
        let already_registered = self.regions.lock();
        let already_registered: usize = already_registered.iter().map(|region| region.len).sum();
        let required_bytes =
            self.planned_lock_bytes.load(Ordering::Relaxed).max((already_registered + len) as u64);
        memlock_error(&self.port.device, required_bytes, limit, error)
            .unwrap_or_else(|| RdmaError::device(&self.port, stage, error))
    }
}

/// Returns [`RdmaError::MemlockLimit`] if `limit` explains the error.
fn memlock_error(device: &str, required_bytes: u64, limit: Option<u64>, error: c_int) -> Option<RdmaError> {
    let limit = limit.filter(|limit| *limit < required_bytes)?;
    matches!(-error, libc::ENOMEM | libc::EAGAIN | libc::EPERM).then(|| RdmaError::MemlockLimit {
        device: device.to_owned(),
        wanted_mib: required_bytes.div_ceil(1 << 20),
        limit_mib: limit >> 20,
    })
}

pub(super) fn register(
    shared: &Shared,
    owner: Arc<dyn Any + Send + Sync>,
    (start, len): (usize, usize),
    purpose: Purpose,
    flags: u32,
) -> Result<Region, c_int> {
    let flags = flags | if shared.relaxed_ordering { REGION_RELAXED_ORDERING } else { 0 };
    let mut keys = Keys::default();
    let mut error = 0;
    let device = shared.handle.as_ptr();
    // SAFETY: the region holds the owner, which keeps the memory mapped.
    let handle =
        unsafe { (shared.table.register)(device, start as *mut _, len, flags, &mut keys, &mut error) };
    let handle = NonNull::new(handle).ok_or(error)?;
    Ok(Region { table: shared.table, handle, keys, purpose, start, len, owner, is_closed: false })
}

/// Returns the key by which the device writes to `buffer`.
pub(super) fn local_key(regions: &[Arc<Region>], buffer: &Buffer) -> Option<u64> {
    buffer.landing_key().or_else(|| Some(find_containing(regions, buffer, Purpose::ReadTarget)?.keys.lkey))
}

/// Returns the region with this purpose that contains `buffer`.
pub(super) fn find_containing<'a>(
    regions: &'a [Arc<Region>],
    buffer: &Buffer,
    purpose: Purpose,
) -> Option<&'a Arc<Region>> {
    let address = buffer.as_ref().as_ptr() as usize;
    regions.iter().find(|region| region.purpose == purpose && region.contains(address))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pool::PoolOptions;
    use crate::rdma::device::fake_table::Fake;
    use crate::rdma::limits::{MESSAGE_BYTES, RECEIVES_PER_PATH};

    const GIB: usize = 1 << 30;

    fn pool(bytes: usize) -> Pool {
        // The pages are never touched.
        Pool::with(PoolOptions { bytes: bytes as u64, huge_pages: false, populate: false }).unwrap()
    }

    #[test]
    fn a_pool_is_registered_in_parallel_disjoint_slices() {
        let fake = Fake::new("slices");
        let device = fake.device();
        let pool = pool(5 * GIB + (3 << 20));
        let registered = device.register(&pool, Purpose::ReadTarget).unwrap();
        let (start, len) = pool.pin_for_registration();
        assert_eq!((registered.bytes, registered.regions), (len as u64, 6));
        let mut live = fake.live();
        live.sort();
        let mut next = start;
        for (from, bytes, purpose) in live {
            assert_eq!((from, purpose), (next, REGION_LOCAL_WRITE), "no gaps or overlaps");
            assert!(bytes < 4 * GIB && bytes > 0);
            next = from + bytes;
        }
        assert_eq!(next, start + len);
        let cores = thread::available_parallelism().map_or(1, usize::from);
        assert_eq!(fake.max_concurrent(), cores.min(6), "one concurrent registration per core");
        // Only the leased registration is remotely readable.
        device.register(&pool, Purpose::Leased).unwrap();
        assert_eq!(fake.live().iter().filter(|(.., purpose)| *purpose == REGION_REMOTE_READ).count(), 6);
        drop(device);
        assert_eq!(fake.live(), [], "closing the device deregisters all regions");
    }

    #[test]
    fn a_failed_registration_is_rolled_back() {
        for nth in [0, 1, 4, 5] {
            let fake = Fake::new(&format!("error-{nth}"));
            let device = fake.device();
            let pool = pool(6 * GIB);
            fake.fail_registration_after(nth, libc::EIO);
            let error = device.register(&pool, Purpose::ReadTarget).unwrap_err();
            assert!(error.to_string().contains("registering memory"), "{error}");
            assert_eq!(fake.live(), [], "regions leaked after failure {nth}");
            assert!(device.regions().is_empty());
            // A retry succeeds.
            assert_eq!(device.register(&pool, Purpose::ReadTarget).unwrap().regions, 6);
        }
    }

    #[test]
    fn a_memlock_error_states_the_required_limit() {
        let required_bytes = Fake::new("required").device().locked_bytes(64 << 20, 32 << 20, 100);
        assert_eq!(required_bytes, (96 << 20) + 100 * PAIR_LOCKED_BYTES);
        const { assert!(PAIR_LOCKED_BYTES as usize > RECEIVES_PER_PATH * MESSAGE_BYTES) };
        let message = memlock_error("rxe0", 2 << 30, Some(64 << 20), -libc::ENOMEM).unwrap().to_string();
        assert!(
            message.contains("may lock 64 MiB") && message.contains("RLIMIT_MEMLOCK to 2097152 KiB"),
            "{message}"
        );
        assert!(
            memlock_error("rxe0", 2 << 30, Some(2 << 30), -libc::ENOMEM).is_none(),
            "the limit is sufficient"
        );
        assert!(memlock_error("rxe0", 2 << 30, None, -libc::ENOMEM).is_none(), "there is no limit");
        assert!(memlock_error("rxe0", 2 << 30, Some(0), -libc::EIO).is_none(), "another error");
    }

    #[test]
    fn a_memlock_error_states_the_total_of_all_devices() {
        let fake = Fake::new("limit");
        let device = fake.device();
        let pool = pool(GIB);
        // Exceeds any finite limit.
        let planned_bytes = 1 << 60;
        device.set_planned_lock_bytes(planned_bytes);
        fake.fail_registration_after(0, libc::ENOMEM);
        let error = device.register(&pool, Purpose::ReadTarget).unwrap_err();
        match rustix::process::getrlimit(rustix::process::Resource::Memlock).current {
            Some(_) => {
                assert!(error.to_string().contains(&format!("to {} KiB", planned_bytes >> 10)), "{error}")
            }
            None => assert!(matches!(error, RdmaError::Device { .. }), "{error}"),
        }
    }
}
