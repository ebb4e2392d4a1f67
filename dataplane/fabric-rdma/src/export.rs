//! The one exported symbol: the table, and the functions in it.

use std::ffi::{CStr, c_int, c_void};
use std::{ptr, slice};

use velo_fabric::rdma::table::{
    ABI, AsyncEvent, ConnectionInfo, DeviceHandle, DeviceInfo, DeviceRequest, Keys, PairHandle, PairRequest,
    QueueHandle, ReceiveRequest, RegionHandle, Table, WindowHandle, WorkCompletion, WorkRequest,
};

use crate::device::{self, Device};
use crate::pair::Pair;
use crate::queue::Queue;

/// The symbol that velod loads.
#[unsafe(no_mangle)]
#[allow(non_upper_case_globals)]
pub static velo_rdma_v2: Table = Table {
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
    fail,
    drop_pair,
    work,
    receive,
    poll,
    arm,
    async_descriptor,
    take_async,
};

fn to_status(result: Result<(), c_int>) -> c_int {
    result.err().unwrap_or(0)
}

/// Boxes a new object as an opaque handle, or sets `error` and returns null.
fn into_handle<T, H>(object: Result<T, c_int>, error: &mut c_int) -> *mut H {
    match object {
        Ok(object) => Box::into_raw(Box::new(object)).cast(),
        Err(reason) => {
            *error = reason;
            ptr::null_mut()
        }
    }
}

unsafe extern "C" fn open(request: *const DeviceRequest, info: *mut DeviceInfo) -> *mut DeviceHandle {
    // SAFETY: the name is a C string, and the other pointers are valid.
    let (name, request, info) = unsafe { (CStr::from_ptr((*request).name), &*request, &mut *info) };
    let mut error = 0;
    let device: *mut DeviceHandle = into_handle(Device::open(name, request, info), &mut error);
    if device.is_null() {
        info.error = error;
    }
    device
}

unsafe extern "C" fn close(device: *mut DeviceHandle) {
    // SAFETY: the handle came from `open`, and is not used any more.
    drop(unsafe { Box::from_raw(device.cast::<Device>()) });
}

unsafe extern "C" fn register(
    device: *mut DeviceHandle,
    address: *mut c_void,
    len: usize,
    purpose: u32,
    keys: *mut Keys,
    error: *mut c_int,
) -> *mut RegionHandle {
    // SAFETY: the device is open, the output pointers are valid, and the caller keeps the memory mapped.
    unsafe {
        match (*device.cast::<Device>()).register(address, len, purpose, &mut *keys) {
            Ok(region) => region.as_ptr().cast(),
            Err(reason) => {
                *error = reason;
                ptr::null_mut()
            }
        }
    }
}

unsafe extern "C" fn deregister(region: *mut RegionHandle) -> c_int {
    // SAFETY: the handle came from `register`.
    unsafe { device::deregister(region.cast()) }
}

unsafe extern "C" fn window(device: *mut DeviceHandle, rkey: *mut u32) -> *mut WindowHandle {
    // SAFETY: the device is open, and the output pointer is valid.
    unsafe {
        let Some(window) = (*device.cast::<Device>()).alloc_window() else { return ptr::null_mut() };
        *rkey = (*window.as_ptr()).rkey;
        window.as_ptr().cast()
    }
}

unsafe extern "C" fn drop_window(window: *mut WindowHandle) -> c_int {
    // SAFETY: the handle came from `window`.
    unsafe { device::drop_window(window.cast()) }
}

unsafe extern "C" fn queue(device: *mut DeviceHandle, entries: u32, error: *mut c_int) -> *mut QueueHandle {
    // SAFETY: the device is open, and the output pointer is valid.
    unsafe { into_handle(Queue::new(&*device.cast::<Device>(), entries), &mut *error) }
}

unsafe extern "C" fn drop_queue(queue: *mut QueueHandle) -> c_int {
    // SAFETY: the handle came from `queue`, and is not used any more.
    unsafe { Box::from_raw(queue.cast::<Queue>()) }.destroy()
}

unsafe extern "C" fn queue_descriptor(queue: *mut QueueHandle) -> c_int {
    // SAFETY: the handle came from `queue`.
    unsafe { (*queue.cast::<Queue>()).descriptor() }
}

unsafe extern "C" fn pair(
    device: *mut DeviceHandle,
    queue: *mut QueueHandle,
    request: *const PairRequest,
    connection_info: *mut ConnectionInfo,
    error: *mut c_int,
) -> *mut PairHandle {
    // SAFETY: the device is open, the queue belongs to it, and the structs are valid and not aliased.
    unsafe {
        let device = &*device.cast::<Device>();
        let queue = &*queue.cast::<Queue>();
        into_handle(Pair::new(device, queue, &*request, &mut *connection_info), &mut *error)
    }
}

unsafe extern "C" fn connect(
    pair: *mut PairHandle,
    gid_index: u32,
    local: *const ConnectionInfo,
    remote: *const ConnectionInfo,
) -> c_int {
    // SAFETY: the handle came from `pair`, and both pointers are valid.
    unsafe { to_status((*pair.cast::<Pair>()).connect(gid_index, &*local, &*remote)) }
}

unsafe extern "C" fn fail(pair: *mut PairHandle) -> c_int {
    // SAFETY: the handle came from `pair`.
    unsafe { to_status((*pair.cast::<Pair>()).set_error_state()) }
}

unsafe extern "C" fn drop_pair(pair: *mut PairHandle) -> c_int {
    let pair = pair.cast::<Pair>();
    // SAFETY: the handle came from `pair`, and the caller only uses it again after a failure.
    unsafe {
        let result = (*pair).destroy();
        if result == 0 {
            drop(Box::from_raw(pair));
        }
        result
    }
}

unsafe extern "C" fn work(pair: *mut PairHandle, work: *const WorkRequest, count: u32) -> u32 {
    // SAFETY: the handle came from `pair`, `work` has `count` entries, and the caller keeps their memory
    // alive.
    unsafe { (*pair.cast::<Pair>()).post_send(slice::from_raw_parts(work, count as usize)) as u32 }
}

unsafe extern "C" fn receive(pair: *mut PairHandle, entries: *const ReceiveRequest, count: u32) -> u32 {
    // SAFETY: as in `work`.
    unsafe { (*pair.cast::<Pair>()).post_recv(slice::from_raw_parts(entries, count as usize)) as u32 }
}

unsafe extern "C" fn poll(queue: *mut QueueHandle, to: *mut WorkCompletion, count: u32) -> c_int {
    // SAFETY: the handle came from `queue`, and `to` has `count` entries.
    let polled = unsafe { (*queue.cast::<Queue>()).poll(slice::from_raw_parts_mut(to, count as usize)) };
    polled.map_or_else(|error| error, |count| count as c_int)
}

unsafe extern "C" fn arm(queue: *mut QueueHandle) -> c_int {
    // SAFETY: the handle came from `queue`.
    unsafe { to_status((*queue.cast::<Queue>()).arm()) }
}

unsafe extern "C" fn async_descriptor(device: *mut DeviceHandle) -> c_int {
    // SAFETY: an open device.
    unsafe { (*device.cast::<Device>()).async_descriptor() }
}

unsafe extern "C" fn take_async(device: *mut DeviceHandle, to: *mut AsyncEvent) -> c_int {
    // SAFETY: the device is open, and the output pointer is valid.
    unsafe {
        match (*device.cast::<Device>()).poll_async_event() {
            Ok(Some(translated)) => {
                *to = translated;
                1
            }
            Ok(None) => 0,
            Err(error) => error,
        }
    }
}
