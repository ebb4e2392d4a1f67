//! An opened port of a device: its context and protection domain, registered memory, memory windows, and
//! asynchronous events.

use std::ffi::{CStr, c_int, c_void};
use std::mem::zeroed;
use std::ptr::{self, NonNull};

use rdma_sys::{
    ibv_access_flags, ibv_alloc_mw, ibv_alloc_pd, ibv_async_event, ibv_close_device, ibv_context,
    ibv_dealloc_pd, ibv_dereg_mr, ibv_device_attr, ibv_device_cap_flags, ibv_event_type,
    ibv_free_device_list, ibv_get_async_event, ibv_get_device_list, ibv_get_device_name, ibv_mr, ibv_mw,
    ibv_mw_type, ibv_open_device, ibv_pd, ibv_query_device,
};
use velo_fabric::rdma::table::{
    ASYNC_ADDRESSES, ASYNC_DEVICE, ASYNC_OTHER, ASYNC_PAIR, ASYNC_PORT_DOWN, ASYNC_PORT_UP, AsyncEvent,
    DeviceInfo, DeviceRequest, Keys, NO_PARTITION, REGION_LOCAL_WRITE, REGION_ON_DEMAND,
    REGION_RELAXED_ORDERING, REGION_REMOTE_READ, REGION_WINDOWS,
};

use crate::verbs::{
    ACCESS_RELAXED_ORDERING, check_status, ibv_query_pkey, ibv_reg_mr_iova2, non_null, query_port,
    supports_on_demand_reads,
};

/// `IBV_LINK_LAYER_ETHERNET`.
const ETHERNET: u8 = 2;
/// `IBV_QPF_GRH_REQUIRED`: the port's subnet requires a global route header.
const GRH_REQUIRED: u8 = 1;
/// The bit of a partition key that distinguishes full from limited members.
const FULL_MEMBER: u16 = 0x8000;

pub struct Device {
    pub context: NonNull<ibv_context>,
    pub domain: NonNull<ibv_pd>,
    pub port: u8,
    partition: u16,
    pub traffic_class: u8,
    pub service_level: u8,
    pub reads_out: u8,
    pub reads_in: u8,
}

/// The attributes of a port that the subnet manager or the operator can change at any time.
pub struct PortState {
    pub mtu: u32,
    pub lid: u16,
    pub partition_index: u16,
    /// Whether every packet needs a global header.
    pub needs_grh: bool,
}

// SAFETY: libibverbs' objects may be used from any thread.
unsafe impl Send for Device {}
// SAFETY: libibverbs objects are thread-safe.
unsafe impl Sync for Device {}

impl Device {
    pub fn open(name: &CStr, request: &DeviceRequest, info: &mut DeviceInfo) -> Result<Self, c_int> {
        let context = open_by_name(name)?;
        // SAFETY: the context is open, and is only closed here if no `Device` owns it.
        let device = unsafe {
            Self::open_port(context, request, info).inspect_err(|_| {
                ibv_close_device(context.as_ptr());
            })
        }?;
        device.port_state().map(|_| device)
    }

    /// # Safety
    /// The context is open.
    unsafe fn open_port(
        context: NonNull<ibv_context>,
        request: &DeviceRequest,
        info: &mut DeviceInfo,
    ) -> Result<Self, c_int> {
        let port = u8::try_from(request.port).map_err(|_| -libc::EINVAL)?;
        // SAFETY: a zeroed `ibv_device_attr` is valid.
        let mut device: ibv_device_attr = unsafe { zeroed() };
        // SAFETY: the context is open.
        check_status(unsafe { ibv_query_device(context.as_ptr(), &mut device) })?;
        let windows = ibv_device_cap_flags::IBV_DEVICE_MEM_WINDOW_TYPE_2A
            | ibv_device_cap_flags::IBV_DEVICE_MEM_WINDOW_TYPE_2B;
        *info = DeviceInfo {
            completions_max: device.max_cqe.max(0) as u32,
            windows: u32::from(device.device_cap_flags & windows.0 != 0),
            // SAFETY: the context is open.
            on_demand: u32::from(unsafe { supports_on_demand_reads(context.as_ptr()) }),
            ..DeviceInfo::default()
        };
        // SAFETY: the context is open.
        let domain = non_null(unsafe { ibv_alloc_pd(context.as_ptr()) })?;
        let byte = |value: c_int| value.clamp(0, u8::MAX.into()) as u8;
        Ok(Self {
            context,
            domain,
            port,
            partition: request.partition,
            traffic_class: request.traffic_class,
            service_level: request.service_level,
            reads_out: byte(device.max_qp_init_rd_atom),
            reads_in: byte(device.max_qp_rd_atom),
        })
    }

    pub fn port_state(&self) -> Result<PortState, c_int> {
        // SAFETY: the context is open.
        let attr = unsafe { query_port(self.context.as_ptr(), self.port) }?;
        let keys = (0..attr.pkey_tbl_len).map_while(|index| {
            let mut key = 0;
            // SAFETY: the context is open, and the output pointer is valid.
            let status = unsafe { ibv_query_pkey(self.context.as_ptr(), self.port, index.into(), &mut key) };
            (status == 0).then(|| u16::from_be(key))
        });
        Ok(PortState {
            mtu: attr.active_mtu,
            lid: attr.lid,
            partition_index: partition_index(self.partition, keys).ok_or(NO_PARTITION)?,
            needs_grh: needs_global_header(attr.link_layer, attr.flags),
        })
    }

    /// # Safety
    /// The memory stays mapped until it is deregistered.
    pub unsafe fn register(
        &self,
        address: *mut c_void,
        len: usize,
        purpose: u32,
        keys: &mut Keys,
    ) -> Result<NonNull<ibv_mr>, c_int> {
        let mut access = 0;
        for (bit, flags) in [
            (REGION_LOCAL_WRITE, ibv_access_flags::IBV_ACCESS_LOCAL_WRITE),
            (REGION_REMOTE_READ, ibv_access_flags::IBV_ACCESS_REMOTE_READ),
            (REGION_WINDOWS, ibv_access_flags::IBV_ACCESS_MW_BIND),
            (REGION_ON_DEMAND, ibv_access_flags::IBV_ACCESS_ON_DEMAND),
            (REGION_RELAXED_ORDERING, ACCESS_RELAXED_ORDERING),
        ] {
            if purpose & bit != 0 {
                access |= flags.0;
            }
        }
        let remote_start = address as u64;
        // SAFETY: the domain lives as long as the device, and the caller keeps the memory mapped.
        let region =
            non_null(unsafe { ibv_reg_mr_iova2(self.domain.as_ptr(), address, len, remote_start, access) })?;
        // SAFETY: the region was just created.
        *keys = unsafe {
            Keys { lkey: (*region.as_ptr()).lkey.into(), remote_start, rkey: (*region.as_ptr()).rkey }
        };
        Ok(region)
    }

    pub fn alloc_window(&self) -> Option<NonNull<ibv_mw>> {
        // SAFETY: the domain lives as long as the device.
        let window = unsafe { ibv_alloc_mw(self.domain.as_ptr(), ibv_mw_type::IBV_MW_TYPE_2) };
        window.and_then(NonNull::new)
    }

    pub fn async_descriptor(&self) -> c_int {
        // SAFETY: the context is open.
        unsafe { (*self.context.as_ptr()).async_fd }
    }

    /// Returns the next asynchronous event without blocking.
    pub fn poll_async_event(&self) -> Result<Option<AsyncEvent>, c_int> {
        // SAFETY: a zeroed event is valid.
        let mut event: ibv_async_event = unsafe { zeroed() };
        // SAFETY: the context is open, and `event` is writable.
        if unsafe { ibv_get_async_event(self.context.as_ptr(), &mut event) } != 0 {
            let error = crate::verbs::errno();
            return if error == -libc::EAGAIN { Ok(None) } else { Err(error) };
        }
        // SAFETY: libibverbs has initialised the event.
        let translated = unsafe { translate(&event, self.port) };
        // SAFETY: the event was received above, and is acknowledged once.
        unsafe { rdma_sys::ibv_ack_async_event(&mut event) };
        Ok(Some(translated))
    }
}

/// Translates an event for the user of `port`. A device reports the events of all its ports to every context.
///
/// # Safety
/// `event.element` must be valid for the event's type.
unsafe fn translate(event: &ibv_async_event, port: u8) -> AsyncEvent {
    use ibv_event_type as Kind;
    let if_local_port = |kind| {
        // SAFETY: `port_num` is the valid union member for port events.
        let other = c_int::from(port) != unsafe { event.element.port_num };
        if other { ASYNC_OTHER } else { kind }
    };
    let kind = match event.event_type {
        Kind::IBV_EVENT_QP_FATAL | Kind::IBV_EVENT_QP_REQ_ERR | Kind::IBV_EVENT_QP_ACCESS_ERR => {
            // SAFETY: these are events of a queue pair, which is not destroyed before they are acknowledged.
            return AsyncEvent { kind: ASYNC_PAIR, number: unsafe { (*event.element.qp).qp_num } };
        }
        Kind::IBV_EVENT_PORT_ERR => if_local_port(ASYNC_PORT_DOWN),
        Kind::IBV_EVENT_PORT_ACTIVE => if_local_port(ASYNC_PORT_UP),
        Kind::IBV_EVENT_DEVICE_FATAL => ASYNC_DEVICE,
        Kind::IBV_EVENT_GID_CHANGE | Kind::IBV_EVENT_LID_CHANGE | Kind::IBV_EVENT_PKEY_CHANGE => {
            if_local_port(ASYNC_ADDRESSES)
        }
        _ => ASYNC_OTHER,
    };
    AsyncEvent { kind, number: 0 }
}

impl Drop for Device {
    fn drop(&mut self) {
        // SAFETY: `open` created both, and the caller has destroyed all dependent objects.
        unsafe {
            ibv_dealloc_pd(self.domain.as_ptr());
            ibv_close_device(self.context.as_ptr());
        }
    }
}

/// Opens the named device, and makes its event descriptor nonblocking.
fn open_by_name(name: &CStr) -> Result<NonNull<ibv_context>, c_int> {
    let mut count = 0;
    // SAFETY: the list is null or has `count` devices, and lives until it is freed below.
    unsafe {
        let list = non_null(ibv_get_device_list(&mut count))?.as_ptr();
        let devices = std::slice::from_raw_parts(list, count.max(0) as usize);
        let matching_device =
            devices.iter().copied().find(|device| CStr::from_ptr(ibv_get_device_name(*device)) == name);
        let context = matching_device.map_or(ptr::null_mut(), |device| ibv_open_device(device));
        let error = crate::verbs::errno();
        ibv_free_device_list(list);
        let Some(context) = NonNull::new(context) else {
            return Err(if matching_device.is_none() { -libc::ENODEV } else { error });
        };
        let descriptor = (*context.as_ptr()).async_fd;
        let flags = libc::fcntl(descriptor, libc::F_GETFL);
        if flags < 0 || libc::fcntl(descriptor, libc::F_SETFL, flags | libc::O_NONBLOCK) < 0 {
            let error = crate::verbs::errno();
            ibv_close_device(context.as_ptr());
            return Err(error);
        }
        Ok(context)
    }
}

/// # Safety
/// `region` must come from [`Device::register`] and must no longer be in use.
pub unsafe fn deregister(region: *mut ibv_mr) -> c_int {
    // SAFETY: guaranteed by the caller.
    check_status(unsafe { ibv_dereg_mr(region) }).err().unwrap_or(0)
}

/// # Safety
/// `window` must come from [`Device::alloc_window`].
pub unsafe fn drop_window(window: *mut ibv_mw) -> c_int {
    // SAFETY: guaranteed by the caller.
    check_status(unsafe { rdma_sys::ibv_dealloc_mw(window) }).err().unwrap_or(0)
}

/// Whether a port with this link layer and these flags needs a global route header.
fn needs_global_header(link_layer: u8, flags: u8) -> bool {
    link_layer == ETHERNET || flags & GRH_REQUIRED != 0
}

/// Finds a partition in a port's table. Two limited members cannot talk, so a full membership is preferred.
fn partition_index(partition: u16, keys: impl Iterator<Item = u16>) -> Option<u16> {
    if partition == 0 {
        return Some(0);
    }
    let entries = (0..).zip(keys).filter(|(_, key)| key | FULL_MEMBER == partition | FULL_MEMBER);
    entries.min_by_key(|(_, key)| !key).map(|(index, _)| index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ethernet_and_grh_required_ports_use_global_headers() {
        const INFINIBAND: u8 = 1;
        assert!(!needs_global_header(INFINIBAND, 0) && !needs_global_header(INFINIBAND, !GRH_REQUIRED));
        assert!(needs_global_header(INFINIBAND, GRH_REQUIRED) && needs_global_header(ETHERNET, 0));
    }

    #[test]
    fn a_partition_is_found_with_either_membership() {
        let index = |partition| partition_index(partition, [0xffff, 0x0001, 0x8001, 0x0002, 0].into_iter());
        assert_eq!([0, 1, 0x8001, 0x8002, 3].map(index), [Some(0), Some(2), Some(2), Some(3), None]);
    }

    #[test]
    fn events_of_other_ports_are_ignored() {
        use ibv_event_type as Kind;
        let cases = [
            (Kind::IBV_EVENT_PORT_ERR, ASYNC_PORT_DOWN),
            (Kind::IBV_EVENT_PORT_ACTIVE, ASYNC_PORT_UP),
            (Kind::IBV_EVENT_GID_CHANGE, ASYNC_ADDRESSES),
            (Kind::IBV_EVENT_LID_CHANGE, ASYNC_ADDRESSES),
            (Kind::IBV_EVENT_PKEY_CHANGE, ASYNC_ADDRESSES),
        ];
        // SAFETY: all zeros are a valid value.
        let mut event: ibv_async_event = unsafe { zeroed() };
        for (case, (kind, local_kind)) in cases.into_iter().enumerate() {
            event.event_type = kind;
            for (port, expected) in [(1, ASYNC_OTHER), (2, local_kind), (3, ASYNC_OTHER)] {
                event.element.port_num = port;
                // SAFETY: `port_num` is set for this port event.
                let translated = unsafe { translate(&event, 2) };
                assert_eq!((translated.kind, translated.number), (expected, 0), "case {case}, port {port}");
            }
        }
        // A device event has no port number.
        event.event_type = Kind::IBV_EVENT_DEVICE_FATAL;
        event.element.port_num = 0;
        // SAFETY: an event of the device.
        assert_eq!(unsafe { translate(&event, 2) }.kind, ASYNC_DEVICE);
    }
}
