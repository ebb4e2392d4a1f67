//! A fake device behind the plugin's table. It records its calls, and fails on request.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::{CStr, c_int, c_void};
use std::os::fd::{AsRawFd, OwnedFd};
use std::ptr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::{Device, DevicePort, Plugin, PortOptions, RdmaError};
use crate::rdma::table::{
    ABI, AsyncEvent, ConnectionInfo, DeviceHandle, DeviceInfo, DeviceRequest, Keys, PairHandle, PairRequest,
    QueueHandle, ReceiveRequest, RegionHandle, Table, WindowHandle, WorkCompletion, WorkRequest,
};

static FAKES: Mutex<BTreeMap<String, Arc<Fake>>> = Mutex::new(BTreeMap::new());

/// The address, length and flags of a region.
type Registration = (usize, usize, u32);

/// One device.
pub(super) struct Fake {
    name: String,
    registrations: Mutex<Registrations>,
    registration_started: Condvar,
    async_events: Mutex<VecDeque<AsyncEvent>>,
    busy: AtomicBool,
    stuck: AtomicBool,
    /// Whether the device lacks reliable connections.
    datagram_only: AtomicBool,
    /// Whether the device advertises memory windows, and whether it can create them.
    windows: [AtomicBool; 2],
    descriptor: OwnedFd,
}

#[derive(Default)]
struct Registrations {
    live: Vec<Registration>,
    in_progress: usize,
    max_concurrent: usize,
    started: usize,
    /// The index of the registration that fails, and its error number.
    fails: Option<(usize, c_int)>,
}

struct FakeRegion(Arc<Fake>, Registration);

impl Fake {
    pub(super) fn new(name: &str) -> Arc<Self> {
        let fake = Arc::new(Self {
            name: name.to_owned(),
            registrations: Mutex::default(),
            registration_started: Condvar::new(),
            async_events: Mutex::default(),
            busy: AtomicBool::new(false),
            stuck: AtomicBool::new(false),
            datagram_only: AtomicBool::new(false),
            windows: Default::default(),
            descriptor: rustix::event::eventfd(0, rustix::event::EventfdFlags::CLOEXEC).unwrap(),
        });
        FAKES.lock().insert(name.to_owned(), fake.clone());
        fake
    }

    pub(super) fn device(&self) -> Device {
        self.open().unwrap()
    }

    fn open(&self) -> Result<Device, RdmaError> {
        let plugin = Plugin { table: &TABLE, provider: String::new() };
        Device::open(&plugin, &DevicePort { device: self.name.clone(), number: 1 }, PortOptions::default())
    }

    /// Returns the current registrations.
    pub(super) fn live(&self) -> Vec<Registration> {
        self.registrations.lock().live.clone()
    }

    /// Returns the highest number of concurrent registrations.
    pub(super) fn max_concurrent(&self) -> usize {
        self.registrations.lock().max_concurrent
    }

    /// Makes a registration fail after `after` successful ones.
    pub(super) fn fail_registration_after(&self, after: usize, error: c_int) {
        let mut registrations = self.registrations.lock();
        registrations.fails = Some((registrations.started + after, error));
    }

    pub(super) fn push_event(&self, kind: u32) {
        self.async_events.lock().push_back(AsyncEvent { kind, number: 0 });
    }

    /// Makes every later poll return completions.
    pub(super) fn set_busy(&self) {
        self.busy.store(true, Ordering::Relaxed);
    }

    /// Sets whether the device advertises memory windows, and whether it can create them.
    pub(super) fn set_window_support(&self, advertised: bool, works: bool) {
        self.windows[0].store(advertised, Ordering::Relaxed);
        self.windows[1].store(works, Ordering::Relaxed);
    }

    /// Makes the device accept work without completing it, and refuse to destroy queue pairs.
    pub(super) fn set_stuck(&self) {
        self.stuck.store(true, Ordering::Relaxed);
    }

    fn register(&self, registration: Registration) -> Result<(), c_int> {
        let mut registrations = self.registrations.lock();
        let nth = registrations.started;
        registrations.started += 1;
        registrations.in_progress += 1;
        registrations.max_concurrent = registrations.max_concurrent.max(registrations.in_progress);
        self.registration_started.notify_all();
        // Wait for concurrent registrations to start.
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        self.registration_started.wait_while_for(
            &mut registrations,
            |now| now.in_progress < cores,
            Duration::from_millis(50),
        );
        registrations.in_progress -= 1;
        match registrations.fails {
            Some((at, error)) if at == nth => Err(-error),
            _ => {
                registrations.live.push(registration);
                Ok(())
            }
        }
    }
}

/// # Safety
/// `handle` must refer to an open fake device.
unsafe fn fake<'a, H>(handle: *mut H) -> &'a Fake {
    // SAFETY: the handle came from `open` or `queue`, and is not closed yet.
    unsafe { &*handle.cast::<Fake>() }
}

unsafe extern "C" fn open(request: *const DeviceRequest, info: *mut DeviceInfo) -> *mut DeviceHandle {
    // SAFETY: the table's contract.
    let (name, info) = unsafe { (CStr::from_ptr((*request).name), &mut *info) };
    let fake = FAKES.lock()[name.to_str().unwrap()].clone();
    let windows = u32::from(fake.windows[0].load(Ordering::Relaxed));
    *info = DeviceInfo { completions_max: 1 << 20, windows, ..DeviceInfo::default() };
    Arc::into_raw(fake).cast_mut().cast()
}

unsafe extern "C" fn close(device: *mut DeviceHandle) {
    // SAFETY: the handle came from `open`.
    drop(unsafe { Arc::from_raw(device.cast::<Fake>()) });
}

unsafe extern "C" fn register(
    device: *mut DeviceHandle,
    address: *mut c_void,
    len: usize,
    purpose: u32,
    _: *mut Keys,
    error: *mut c_int,
) -> *mut RegionHandle {
    let registration = (address as usize, len, purpose);
    // SAFETY: the fake is open, and the output pointer is valid.
    unsafe {
        if let Err(reason) = fake(device).register(registration) {
            *error = reason;
            return ptr::null_mut();
        }
        Arc::increment_strong_count(device.cast::<Fake>());
        let region = FakeRegion(Arc::from_raw(device.cast()), registration);
        Box::into_raw(Box::new(region)).cast()
    }
}

unsafe extern "C" fn deregister(region: *mut RegionHandle) -> c_int {
    // SAFETY: the handle came from `register`.
    let region = unsafe { Box::from_raw(region.cast::<FakeRegion>()) };
    let live = &mut region.0.registrations.lock().live;
    live.swap_remove(live.iter().position(|live| *live == region.1).expect("the region is registered"));
    0
}

unsafe extern "C" fn queue(device: *mut DeviceHandle, _: u32, _: *mut c_int) -> *mut QueueHandle {
    device.cast()
}

unsafe extern "C" fn drop_queue(_: *mut QueueHandle) -> c_int {
    0
}

unsafe extern "C" fn queue_descriptor(queue: *mut QueueHandle) -> c_int {
    // SAFETY: the handle refers to an open fake device.
    rustix::io::dup(unsafe { &fake(queue).descriptor }).map_or(-1, std::os::fd::IntoRawFd::into_raw_fd)
}

unsafe extern "C" fn async_descriptor(device: *mut DeviceHandle) -> c_int {
    // SAFETY: the handle refers to an open fake device.
    unsafe { fake(device) }.descriptor.as_raw_fd()
}

unsafe extern "C" fn poll(queue: *mut QueueHandle, to: *mut WorkCompletion, count: u32) -> c_int {
    // SAFETY: the fake is open, and the output pointer is valid.
    unsafe {
        if !fake(queue).busy.load(Ordering::Relaxed) {
            return 0;
        }
        std::slice::from_raw_parts_mut(to, count as usize).fill(WorkCompletion::default());
    }
    count as c_int
}

unsafe extern "C" fn arm(_: *mut QueueHandle) -> c_int {
    0
}

unsafe extern "C" fn take_async(device: *mut DeviceHandle, to: *mut AsyncEvent) -> c_int {
    // SAFETY: the fake is open, and the output pointer is valid.
    unsafe {
        let Some(event) = fake(device).async_events.lock().pop_front() else { return 0 };
        *to = event;
    }
    1
}

unsafe extern "C" fn window(device: *mut DeviceHandle, _: *mut u32) -> *mut WindowHandle {
    // SAFETY: the handle refers to an open fake device.
    if unsafe { fake(device) }.windows[1].load(Ordering::Relaxed) { device.cast() } else { ptr::null_mut() }
}

unsafe extern "C" fn drop_window(_: *mut WindowHandle) -> c_int {
    0
}

/// The queue pair number. Each test uses a single queue pair.
const PAIR: u32 = 1;

unsafe extern "C" fn pair(
    device: *mut DeviceHandle,
    _: *mut QueueHandle,
    _: *const PairRequest,
    connection_info: *mut ConnectionInfo,
    error: *mut c_int,
) -> *mut PairHandle {
    // SAFETY: the fake is open, and the output pointer is valid.
    unsafe {
        if fake(device).datagram_only.load(Ordering::Relaxed) {
            *error = -libc::EOPNOTSUPP;
            return ptr::null_mut();
        }
    }
    // SAFETY: the caller passes valid pointers.
    unsafe { (*connection_info).number = PAIR };
    device.cast()
}

unsafe extern "C" fn connect(
    _: *mut PairHandle,
    _: u32,
    _: *const ConnectionInfo,
    _: *const ConnectionInfo,
) -> c_int {
    -libc::EINVAL
}

unsafe extern "C" fn fail_pair(_: *mut PairHandle) -> c_int {
    0
}

unsafe extern "C" fn drop_pair(pair: *mut PairHandle) -> c_int {
    // SAFETY: the handle refers to an open fake device.
    if unsafe { fake(pair) }.stuck.load(Ordering::Relaxed) { -libc::EBUSY } else { 0 }
}

unsafe extern "C" fn work(pair: *mut PairHandle, _: *const WorkRequest, count: u32) -> u32 {
    // SAFETY: the handle refers to an open fake device.
    if unsafe { fake(pair) }.stuck.load(Ordering::Relaxed) { count } else { 0 }
}

unsafe extern "C" fn receive(_: *mut PairHandle, _: *const ReceiveRequest, count: u32) -> u32 {
    count
}

static TABLE: Table = Table {
    abi: ABI,
    size: size_of::<Table>() as u32,
    list: None,
    open,
    close,
    register,
    deregister,
    window,
    drop_window,
    queue,
    drop_queue,
    queue_descriptor,
    pair,
    connect,
    fail: fail_pair,
    drop_pair,
    work,
    receive,
    poll,
    arm,
    async_descriptor,
    take_async,
};

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::pool::Pool;
    use crate::rdma::device::Purpose;
    use crate::rdma::table::{ASYNC_DEVICE, ASYNC_OTHER, BATCH};
    use crate::rdma::verbs::{Event, LeaseMode, Span, Verbs as _};

    #[test]
    fn a_busy_worker_receives_asynchronous_events() {
        let fake = Fake::new("busy");
        let mut completions = fake.device().create_completion_queue(1).unwrap();
        fake.set_busy();
        // An irrelevant event must not hide the next one.
        fake.push_event(ASYNC_OTHER);
        fake.push_event(ASYNC_DEVICE);
        let started = Instant::now();
        let mut failed = false;
        while !failed {
            assert!(started.elapsed() < Duration::from_secs(5), "the device failure was not reported");
            assert!(
                completions.poll(&mut |_, event| failed |= matches!(event, Event::DeviceFailed { .. })) > 0
            );
        }
    }

    #[test]
    fn a_device_without_connections_is_refused() {
        let fake = Fake::new("datagrams");
        fake.datagram_only.store(true, Ordering::Relaxed);
        let error = fake.open().map(|_| ()).unwrap_err();
        assert!(
            matches!(error, RdmaError::NoReliableConnections { .. }) && error.to_string().contains("`udp`"),
            "{error}"
        );
        fake.datagram_only.store(false, Ordering::Relaxed);
        fake.device();
    }

    #[test]
    fn unusable_memory_windows_are_not_used() {
        let fake = Fake::new("windows");
        for (advertised, works, lease_mode) in [
            (true, true, LeaseMode::Windows),
            (true, false, LeaseMode::WholePool),
            (false, true, LeaseMode::WholePool),
            (false, false, LeaseMode::WholePool),
        ] {
            fake.set_window_support(advertised, works);
            let device = fake.device();
            assert_eq!(device.lease_mode(), lease_mode);
            // Creating a queue pair works in both modes.
            let completions = device.create_completion_queue(1).unwrap();
            device.create_queue_pair(completions.queue(), 1).unwrap();
        }
    }

    #[test]
    fn a_busy_queue_has_bounded_polls_and_reports_destroyed_pairs() {
        let fake = Fake::new("endless");
        let device = fake.device();
        let mut completions = device.create_completion_queue(1).unwrap();
        let prepared = device.create_queue_pair(completions.queue(), 1).unwrap();
        let qp = completions.adopt(prepared).unwrap();
        fake.set_busy();
        completions.retire(qp);
        let started = Instant::now();
        let mut gone = false;
        while !gone {
            assert!(started.elapsed() < Duration::from_secs(5), "the queue pair was not destroyed");
            let count = completions.poll(&mut |_, event| gone |= matches!(event, Event::Destroyed { .. }));
            assert!(count <= 10 * BATCH, "{count} completions in one poll");
        }
    }

    #[test]
    fn read_buffers_are_leaked_if_a_queue_pair_cannot_be_destroyed() {
        let fake = Fake::new("stuck");
        let device = fake.device();
        let pool = Pool::new(2 << 20).unwrap();
        device.register(&pool, Purpose::ReadTarget).unwrap();
        let mut completions = device.create_completion_queue(1).unwrap();
        let prepared = device.create_queue_pair(completions.queue(), 1).unwrap();
        let qp = completions.adopt(prepared).unwrap();
        fake.set_stuck();
        let span = Span { address: 1 << 20, rkey: 1, len: 4096 };
        assert!(completions.read(qp, 3, span, pool.take().unwrap()).is_ok());
        completions.retire(qp);
        let started = Instant::now();
        let mut events = Vec::new();
        while events.len() < 2 {
            assert!(started.elapsed() < Duration::from_secs(20), "timed out waiting for events: {events:?}");
            completions.poll(&mut |_, event| match event {
                Event::Read { tag: 3, result: Err(_), .. } => events.push("read"),
                Event::Destroyed { leaked: true, .. } => events.push("gone"),
                other => panic!("{other:?}"),
            });
        }
        assert_eq!(events, ["read", "gone"]);
        assert_eq!(pool.counters().in_use, 1, "the device may still write to the buffer");
    }
}
