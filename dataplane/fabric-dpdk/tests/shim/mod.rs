//! A fake of the C shim with one device, in which any step can fail.

use std::cell::RefCell;
use std::ffi::{c_char, c_int};
use std::ptr;

use velo_fabric::packet::port::dpdk::table::{LinkInfo, PortInfo, PortRequest, Statistics};

/// `struct rte_mempool`.
pub(crate) struct RteMempool;

/// A step of opening a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    Mempool,
    Queue(u16),
    Start,
}

/// The behaviour of the fake device.
pub(crate) struct FakeDevice {
    pub(crate) fails: Option<Step>,
    /// Descriptors of each ring, and receive rings of each queue.
    pub(crate) descriptors: u32,
    pub(crate) rings: u32,
}

impl Default for FakeDevice {
    fn default() -> Self {
        Self { fails: None, descriptors: 256, rings: 1 }
    }
}

#[derive(Default)]
struct State {
    fake: FakeDevice,
    ended: Vec<&'static str>,
    mbufs: u32,
}

thread_local! {
    static STATE: RefCell<State> = RefCell::default();
}

/// Resets the fake with this behaviour.
pub(crate) fn install(fake: FakeDevice) {
    STATE.set(State { fake, ..State::default() });
}

/// Returns the teardown calls since the last call.
pub(crate) fn ended() -> Vec<&'static str> {
    STATE.with_borrow_mut(|state| std::mem::take(&mut state.ended))
}

/// Returns the size of the mempool.
pub(crate) fn mbufs() -> u32 {
    STATE.with_borrow(|state| state.mbufs)
}

fn step(step: Step, error: c_int) -> c_int {
    STATE.with_borrow(|state| if state.fake.fails == Some(step) { error } else { 0 })
}

fn ends(subject: &'static str) {
    STATE.with_borrow_mut(|state| state.ended.push(subject));
}

pub(crate) unsafe fn velo_mempool_create(
    _: *const c_char,
    mbufs: u32,
    _: u32,
    _: c_int,
    error: *mut c_int,
) -> *mut RteMempool {
    let failed = step(Step::Mempool, -libc::ENOMEM);
    STATE.with_borrow_mut(|state| state.mbufs = mbufs);
    // SAFETY: the caller passes valid pointers.
    unsafe { *error = failed };
    if failed == 0 { ptr::dangling_mut() } else { ptr::null_mut() }
}

pub(crate) unsafe fn rte_mempool_free(_: *mut RteMempool) {
    ends("freed");
}

pub(crate) unsafe fn velo_port_configure(
    _: *const c_char,
    _: *const PortRequest,
    info: *mut PortInfo,
    port: *mut u16,
) -> c_int {
    let descriptors = STATE.with_borrow(|state| state.fake.descriptors);
    // SAFETY: the caller passes valid pointers.
    unsafe {
        *port = 7;
        ((*info).rx_descriptors, (*info).tx_descriptors) = (descriptors, descriptors);
    }
    0
}

pub(crate) unsafe fn velo_port_mbufs(_: u16, info: *const PortInfo) -> u32 {
    let rings = STATE.with_borrow(|state| state.fake.rings);
    // SAFETY: the caller passes valid pointers.
    unsafe { (*info).rx_descriptors * rings + (*info).tx_descriptors }
}

pub(crate) unsafe fn velo_port_queue(
    _: u16,
    queue: u16,
    _: *const PortInfo,
    _: *mut RteMempool,
    stage: *mut u32,
) -> c_int {
    // SAFETY: the caller passes valid pointers.
    unsafe { *stage = 4 };
    step(Step::Queue(queue), -libc::EIO)
}

pub(crate) unsafe fn velo_port_start(_: u16, _: *const PortRequest, info: *mut PortInfo) -> c_int {
    // SAFETY: the caller passes valid pointers.
    unsafe { (*info).stage = 6 };
    step(Step::Start, -libc::EIO)
}

pub(crate) unsafe fn velo_port_close(_: u16, started: c_int) {
    if started != 0 {
        ends("stopped");
    }
    ends("closed");
}

pub(crate) unsafe fn velo_port_link(_: u16, _: *mut LinkInfo) {}

pub(crate) unsafe fn velo_port_statistics(_: u16, _: *mut Statistics) {}
