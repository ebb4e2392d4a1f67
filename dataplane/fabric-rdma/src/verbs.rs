//! Error conversion, and the inline functions of `infiniband/verbs.h` that are missing or wrong in
//! `rdma-sys`.

use std::ffi::{c_int, c_uint, c_void};
use std::io;
use std::mem::offset_of;
use std::ptr::{self, NonNull};

use rdma_sys::{
    ibv_access_flags, ibv_context, ibv_device_attr_ex, ibv_mr, ibv_odp_general_caps,
    ibv_odp_transport_cap_bits, ibv_pd, ibv_port_attr, verbs_context,
};

/// `IBV_ACCESS_RELAXED_ORDERING`. Devices and kernels without it ignore it.
pub const ACCESS_RELAXED_ORDERING: ibv_access_flags = ibv_access_flags(1 << 20);

unsafe extern "C" {
    /// The form of `ibv_reg_mr` that takes optional access flags.
    pub fn ibv_reg_mr_iova2(
        domain: *mut ibv_pd,
        address: *mut c_void,
        len: usize,
        iova: u64,
        access: c_uint,
    ) -> *mut ibv_mr;
    /// Reads an entry of a port's partition table, in network byte order.
    pub fn ibv_query_pkey(context: *mut ibv_context, port: u8, index: c_int, key: *mut u16) -> c_int;
}

/// Returns the negated `errno`.
pub fn errno() -> c_int {
    -io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO)
}

/// Converts the result of a function that returns null and sets `errno` on failure.
pub fn non_null<T>(pointer: *mut T) -> Result<NonNull<T>, c_int> {
    NonNull::new(pointer).ok_or_else(errno)
}

/// Converts the result of a function that returns an error number, or −1 with `errno`.
pub fn check_status(result: c_int) -> Result<(), c_int> {
    match result {
        0 => Ok(()),
        error if error > 0 => Err(-error),
        _ => Err(errno()),
    }
}

/// Wraps `ibv_query_port`, whose exported symbol takes an older, shorter struct.
///
/// # Safety
/// The context is open.
pub unsafe fn query_port(context: *mut ibv_context, port: u8) -> Result<ibv_port_attr, c_int> {
    // SAFETY: a zeroed `ibv_port_attr` is valid.
    let mut attr: ibv_port_attr = unsafe { std::mem::zeroed() };
    // SAFETY: the context is open, and `attr` is at least as large as the library expects.
    check_status(unsafe { rdma_sys::___ibv_query_port(context, port, &mut attr) })?;
    Ok(attr)
}

/// Whether `ibv_query_device_ex` reports on-demand paging for READs.
///
/// # Safety
/// The context is open.
pub unsafe fn supports_on_demand_reads(context: *mut ibv_context) -> bool {
    // SAFETY: this follows `verbs_get_ctx_op`. An extended context is embedded in a `verbs_context`, whose
    // size is checked before use.
    unsafe {
        // `__VERBS_ABI_IS_EXTENDED`: all bits.
        if (*context).abi_compat as usize != usize::MAX {
            return false;
        }
        let extended = context.byte_sub(offset_of!(verbs_context, context)).cast::<verbs_context>();
        if (*extended).sz < size_of::<verbs_context>() - offset_of!(verbs_context, query_device_ex) {
            return false;
        }
        let Some(query) = (*extended).query_device_ex else { return false };
        // A zeroed struct is valid.
        let mut attr: ibv_device_attr_ex = std::mem::zeroed();
        if query(context, ptr::null(), &mut attr, size_of::<ibv_device_attr_ex>()) != 0 {
            return false;
        }
        let general = attr.odp_caps.general_caps;
        let connected = attr.odp_caps.per_transport_caps.rc_odp_caps;
        general & u64::from(ibv_odp_general_caps::IBV_ODP_SUPPORT.0) != 0
            && connected & ibv_odp_transport_cap_bits::IBV_ODP_SUPPORT_READ.0 != 0
    }
}
