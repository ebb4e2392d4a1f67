//! The one exported symbol: the table, and the functions in it.

use std::ffi::{c_int, c_void};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::{ptr, slice};

use rustix::event::{EventfdFlags, eventfd};
use velo_fabric::rdma::table::{
    ABI, AsyncEvent, ConnectionInfo, DeviceHandle, DeviceInfo, DeviceRequest, Keys, PairHandle, PairRequest,
    QueueHandle, REGION_REMOTE_READ, ReceiveRequest, RegionHandle, Table, WindowHandle, WorkCompletion,
    WorkRequest,
};

use crate::endpoint::Endpoint;
use crate::queue::Queue;
use crate::shim::{self, Access, check};

/// The symbol that velod loads.
#[unsafe(no_mangle)]
#[allow(non_upper_case_globals)]
pub static velo_libfabric_v2: Table = Table {
    abi: ABI,
    size: size_of::<Table>() as u32,
    list: Some(shim::velo_list),
    open,
    close,
    register,
    deregister: shim::velo_deregister,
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

struct Device {
    domain: *mut DeviceHandle,
    /// Never becomes readable: a domain has no asynchronous events.
    events: OwnedFd,
}

struct PairReference {
    queue: *const Queue,
    number: u32,
}

/// # Safety
/// The handle came from `pair`, and is not dropped yet. Its queue outlives it.
unsafe fn resolve<'a>(pair: *mut PairHandle) -> (&'a Queue, u32) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let reference = &*pair.cast::<PairReference>();
        (&*reference.queue, reference.number)
    }
}

/// Returns the handle, or sets `error` and returns null.
fn or_null<H>(handle: Result<*mut H, c_int>, error: &mut c_int) -> *mut H {
    handle.inspect_err(|reason| *error = *reason).unwrap_or(ptr::null_mut())
}

fn boxed<T, H>(object: T) -> *mut H {
    Box::into_raw(Box::new(object)).cast()
}

unsafe extern "C" fn open(request: *const DeviceRequest, info: *mut DeviceInfo) -> *mut DeviceHandle {
    // SAFETY: both pointers are valid.
    let (request, info) = unsafe { (&*request, &mut *info) };
    *info = DeviceInfo { completions_max: 1 << 30, keys_per_pair: 1, ..DeviceInfo::default() };
    let device =
        eventfd(0, EventfdFlags::CLOEXEC).map_err(|error| -error.raw_os_error()).and_then(|events| {
            let mut domain = ptr::null_mut();
            // SAFETY: the request has C strings.
            check(unsafe {
                shim::velo_open_domain(request.provider, request.name, &mut domain, &mut info.address)
            })?;
            Ok(boxed(Device { domain, events }))
        });
    or_null(device, &mut info.error)
}

unsafe extern "C" fn close(device: *mut DeviceHandle) {
    // SAFETY: the handle came from `open`, and is not used any more.
    unsafe { shim::velo_close_domain(Box::from_raw(device.cast::<Device>()).domain) };
}

unsafe extern "C" fn register(
    device: *mut DeviceHandle,
    address: *mut c_void,
    len: usize,
    purpose: u32,
    keys: *mut Keys,
    error: *mut c_int,
) -> *mut RegionHandle {
    let access = if purpose & REGION_REMOTE_READ != 0 { Access::RemoteRead } else { Access::ReadTarget };
    // SAFETY: the device is open, the output pointers are valid, and the caller keeps the memory mapped.
    unsafe {
        let registered = shim::register((*device.cast::<Device>()).domain, address, len, access);
        or_null(registered.inspect(|(_, new)| *keys = *new).map(|(region, _)| region), &mut *error)
    }
}

extern "C" fn window(_: *mut DeviceHandle, _: *mut u32) -> *mut WindowHandle {
    ptr::null_mut()
}

extern "C" fn drop_window(_: *mut WindowHandle) -> c_int {
    -libc::EINVAL
}

unsafe extern "C" fn queue(device: *mut DeviceHandle, _: u32, error: *mut c_int) -> *mut QueueHandle {
    // SAFETY: the device outlives its queues, and the output pointer is valid.
    unsafe {
        or_null(
            Endpoint::open((*device.cast::<Device>()).domain).and_then(Queue::new).map(boxed),
            &mut *error,
        )
    }
}

unsafe extern "C" fn drop_queue(queue: *mut QueueHandle) -> c_int {
    // SAFETY: the handle came from `queue`, and is not used any more.
    drop(unsafe { Box::from_raw(queue.cast::<Queue>()) });
    0
}

unsafe extern "C" fn queue_descriptor(queue: *mut QueueHandle) -> c_int {
    // SAFETY: the handle came from `queue`.
    unsafe { (*queue.cast::<Queue>()).descriptor() }
}

unsafe extern "C" fn pair(
    _: *mut DeviceHandle,
    queue: *mut QueueHandle,
    _: *const PairRequest,
    end: *mut ConnectionInfo,
    _: *mut c_int,
) -> *mut PairHandle {
    let queue = queue.cast::<Queue>();
    // SAFETY: the handle came from `queue`, and the output pointer is valid.
    boxed(PairReference { queue, number: unsafe { (*queue).endpoint.lock().add_pair(&mut *end) } })
}

unsafe extern "C" fn connect(
    pair: *mut PairHandle,
    _: u32,
    _: *const ConnectionInfo,
    remote: *const ConnectionInfo,
) -> c_int {
    // SAFETY: the handle came from `pair`, and the pointer is valid.
    let ((queue, number), remote) = unsafe { (resolve(pair), &*remote) };
    queue.endpoint.lock().connect(number, remote).err().unwrap_or(0)
}

unsafe extern "C" fn fail(pair: *mut PairHandle) -> c_int {
    // SAFETY: the handle came from `pair`.
    let (queue, number) = unsafe { resolve(pair) };
    if let Some(pair) = queue.endpoint.lock().pair(number) {
        pair.has_failed = true;
    }
    0
}

unsafe extern "C" fn drop_pair(pair: *mut PairHandle) -> c_int {
    // SAFETY: the handle came from `pair`, and the caller only uses it again after a failure.
    unsafe {
        let (queue, number) = resolve(pair);
        // Other errors would count as the removal of the device.
        queue.destroy_pair(number).map_or(-libc::EBUSY, |()| {
            drop(Box::from_raw(pair.cast::<PairReference>()));
            0
        })
    }
}

unsafe extern "C" fn work(pair: *mut PairHandle, requests: *const WorkRequest, count: u32) -> u32 {
    // SAFETY: the handle came from `pair`, there are `count` requests, and the caller keeps their memory alive.
    unsafe {
        let (queue, number) = resolve(pair);
        queue.endpoint.lock().post_work(number, slice::from_raw_parts(requests, count as usize)) as u32
    }
}

unsafe extern "C" fn receive(pair: *mut PairHandle, requests: *const ReceiveRequest, count: u32) -> u32 {
    // SAFETY: as in `work`.
    unsafe {
        let (queue, number) = resolve(pair);
        queue.endpoint.lock().post_buffers(number, slice::from_raw_parts(requests, count as usize)) as u32
    }
}

unsafe extern "C" fn poll(queue: *mut QueueHandle, to: *mut WorkCompletion, count: u32) -> c_int {
    // SAFETY: the handle came from `queue`, and `to` has `count` entries.
    let polled = unsafe { (*queue.cast::<Queue>()).poll(slice::from_raw_parts_mut(to, count as usize)) };
    polled.map_or_else(|error| error, |count| count as c_int)
}

unsafe extern "C" fn arm(queue: *mut QueueHandle) -> c_int {
    // SAFETY: the handle came from `queue`.
    unsafe { (*queue.cast::<Queue>()).arm() }.err().unwrap_or(0)
}

unsafe extern "C" fn async_descriptor(device: *mut DeviceHandle) -> c_int {
    // SAFETY: the device is open.
    unsafe { (*device.cast::<Device>()).events.as_raw_fd() }
}

extern "C" fn take_async(_: *mut DeviceHandle, _: *mut AsyncEvent) -> c_int {
    0
}
