//! The functions of `shim.c`. Errors are negative error numbers, and `-EAGAIN` asks for a later attempt.

use std::ffi::{c_char, c_int, c_void};

use velo_fabric::rdma::table::{DeviceHandle, Keys, RegionHandle};

/// An endpoint with its address vector and completion queue. Opaque.
#[repr(C)]
pub struct EndpointHandle {
    _opaque: [u8; 0],
}

/// The end of an operation.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default)]
pub struct Completion {
    pub token: u64,
    /// The length of a received message.
    pub len: u32,
    /// 0, or the positive error number.
    pub error: c_int,
}

/// The use of registered memory.
#[repr(u32)]
#[derive(Clone, Copy)]
pub enum Access {
    ReadTarget,
    RemoteRead,
    Messages,
}

unsafe extern "C" {
    pub fn velo_list(provider: *const c_char, to: *mut u8, capacity: usize) -> usize;
    pub fn velo_open_domain(
        provider: *const c_char,
        name: *const c_char,
        opened: &mut *mut DeviceHandle,
        address: &mut [u8; 16],
    ) -> c_int;
    pub fn velo_close_domain(domain: *mut DeviceHandle);
    fn velo_register(
        domain: *mut DeviceHandle,
        address: *mut c_void,
        len: usize,
        access: Access,
        region: &mut *mut RegionHandle,
        descriptor: &mut u64,
        remote_start: &mut u64,
        remote_key: &mut u32,
    ) -> c_int;
    pub fn velo_deregister(region: *mut RegionHandle) -> c_int;
    /// Sets `descriptor` to -1 if the provider has none to wait on. `name_len` is first the capacity of `name`.
    pub fn velo_open_endpoint(
        domain: *mut DeviceHandle,
        entries: usize,
        opened: &mut *mut EndpointHandle,
        descriptor: &mut c_int,
        name: *mut u8,
        name_len: &mut usize,
    ) -> c_int;
    /// Ends all operations without completions. The endpoint remains after a failure.
    pub fn velo_close_endpoint(endpoint: *mut EndpointHandle, has_reads: bool) -> c_int;
    pub fn velo_insert(endpoint: *mut EndpointHandle, name: *const u8, address: &mut u64) -> c_int;
    pub fn velo_remove(endpoint: *mut EndpointHandle, address: u64);
    pub fn velo_send(
        endpoint: *mut EndpointHandle,
        token: u64,
        from: *const u8,
        len: usize,
        descriptor: u64,
        peer: u64,
    ) -> c_int;
    pub fn velo_receive(
        endpoint: *mut EndpointHandle,
        token: u64,
        to: *mut u8,
        len: usize,
        descriptor: u64,
    ) -> c_int;
    pub fn velo_read(
        endpoint: *mut EndpointHandle,
        token: u64,
        to: *mut c_void,
        len: usize,
        descriptor: u64,
        peer: u64,
        remote: u64,
        key: u32,
    ) -> c_int;
    /// Lets the provider work, and returns the number of completions.
    pub fn velo_poll(endpoint: *mut EndpointHandle, to: &mut [Completion; 32]) -> c_int;
    /// Returns 0 if the descriptor will announce the next event.
    pub fn velo_try_wait(endpoint: *mut EndpointHandle) -> c_int;
}

pub fn check(status: c_int) -> Result<(), c_int> {
    if status < 0 { Err(status) } else { Ok(()) }
}

/// # Safety
/// The domain is open, and the memory stays mapped until it is deregistered.
pub unsafe fn register(
    domain: *mut DeviceHandle,
    address: *mut c_void,
    len: usize,
    access: Access,
) -> Result<(*mut RegionHandle, Keys), c_int> {
    let mut region = std::ptr::null_mut();
    let mut keys = Keys::default();
    let Keys { lkey, remote_start, rkey } = &mut keys;
    // SAFETY: guaranteed by the caller.
    check(unsafe { velo_register(domain, address, len, access, &mut region, lkey, remote_start, rkey) })?;
    Ok((region, keys))
}
