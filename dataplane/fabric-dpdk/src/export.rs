//! The exported function table, and its functions that are written in Rust.

use std::ffi::{CStr, c_char};
use std::mem;
use std::ptr;

use velo_fabric::packet::port::dpdk::table::{
    ABI, Frame, LinkInfo, PortHandle, PortInfo, PortRequest, QueueHandle, Statistics, Table,
};

use crate::eal;
use crate::port::{Port, Queue};
use crate::shim;

/// The symbol that velod loads.
#[unsafe(no_mangle)]
#[allow(non_upper_case_globals)]
pub static velo_dpdk_v3: Table = Table {
    abi: ABI,
    size: size_of::<Table>() as u32,
    version: shim::rte_version,
    start: eal::start,
    open,
    close,
    queue,
    link,
    statistics,
    rx_burst: cast_burst_fn(velo_rx_burst),
    alloc: cast_burst_fn(velo_alloc),
    tx_burst: cast_burst_fn(velo_tx_burst),
    free: cast_free_fn(velo_free),
};

// The burst functions of the C shim, which only the table refers to.
unsafe extern "C" {
    fn velo_rx_burst(queue: *mut Queue, frames: *mut Frame, count: u32) -> u32;
    fn velo_tx_burst(queue: *mut Queue, frames: *mut Frame, count: u32) -> u32;
    fn velo_alloc(queue: *mut Queue, frames: *mut Frame, count: u32) -> u32;
    fn velo_free(queue: *mut Queue, frames: *mut Frame, count: u32);
}

type BurstFn<Q, R> = unsafe extern "C" fn(*mut Q, *mut Frame, u32) -> R;

/// Casts a shim function to the table's opaque handle type, so that a burst needs no wrapper call.
const fn cast_burst_fn(function: BurstFn<Queue, u32>) -> BurstFn<QueueHandle, u32> {
    // SAFETY: the signatures differ only in a pointee type, and every handle points to a `Queue`.
    unsafe { mem::transmute(function) }
}

const fn cast_free_fn(function: BurstFn<Queue, ()>) -> BurstFn<QueueHandle, ()> {
    // SAFETY: as in `of_queue`.
    unsafe { mem::transmute(function) }
}

unsafe extern "C" fn open(
    name: *const c_char,
    request: *const PortRequest,
    info: *mut PortInfo,
) -> *mut PortHandle {
    // SAFETY: the caller passes a C string and two valid structs that are not aliased.
    let (name, request, info) = unsafe { (CStr::from_ptr(name), &*request, &mut *info) };
    match Port::open(name, request, info) {
        Ok(port) => Box::into_raw(Box::new(port)).cast(),
        Err(()) => ptr::null_mut(),
    }
}

unsafe extern "C" fn close(port: *mut PortHandle) {
    // SAFETY: the handle came from `open`, and is not used any more.
    drop(unsafe { Box::from_raw(port.cast::<Port>()) });
}

unsafe extern "C" fn queue(port: *mut PortHandle, index: u32) -> *mut QueueHandle {
    // SAFETY: the handle came from `open` and is not closed.
    let port = unsafe { &*port.cast::<Port>() };
    port.queue(index as usize).map_or(ptr::null_mut(), |queue| ptr::from_ref(queue).cast_mut().cast())
}

unsafe extern "C" fn link(port: *mut PortHandle, info: *mut LinkInfo) {
    // SAFETY: the port is open, and the output pointer is valid.
    unsafe { *info = (*port.cast::<Port>()).link() };
}

unsafe extern "C" fn statistics(port: *mut PortHandle, info: *mut Statistics) {
    // SAFETY: as in `link`.
    unsafe { *info = (*port.cast::<Port>()).statistics() };
}
