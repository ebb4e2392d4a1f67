//! The table of C functions between velod and the plugins `velo-fabric-rdma` and `velo-fabric-libfabric`. Nothing else
//! crosses the boundary between them. Both sides compile this file, so that [`ABI`] and [`Table::size`] reveal a plugin
//! of another build.

use std::ffi::{c_char, c_int, c_void};

/// The only exported symbol of the plugin for libibverbs, a `static` [`Table`]. Its suffix is [`ABI`].
pub const SYMBOL: &str = "velo_rdma_v2";
/// The same for libfabric.
pub const LIBFABRIC_SYMBOL: &str = "velo_libfabric_v2";
/// The ABI version. Every change of a layout, value or signature in this file needs a new one.
pub const ABI: u32 = 2;
/// Maximum work requests or completions in one call.
pub const BATCH: usize = 32;
/// Maximum length of the name of a libfabric endpoint.
pub const ENDPOINT_BYTES: usize = 128;

/// An opened port of a device, with its protection domain. Opaque.
#[repr(C)]
pub struct DeviceHandle {
    _opaque: [u8; 0],
}

/// A completion queue with its event channel. Opaque.
#[repr(C)]
pub struct QueueHandle {
    _opaque: [u8; 0],
}

/// A reliable-connected queue pair. Opaque.
#[repr(C)]
pub struct PairHandle {
    _opaque: [u8; 0],
}

/// Registered memory. Opaque.
#[repr(C)]
pub struct RegionHandle {
    _opaque: [u8; 0],
}

/// A memory window of type 2. Opaque.
#[repr(C)]
pub struct WindowHandle {
    _opaque: [u8; 0],
}

/// Parameters for opening a port.
#[repr(C)]
#[derive(Debug, Clone, Copy)]
pub struct DeviceRequest {
    /// The provider of libfabric, as a C string.
    pub provider: *const c_char,
    /// The name of the device, as a C string.
    pub name: *const c_char,
    /// The port, from 1.
    pub port: u32,
    /// The partition key, or 0 for the first one.
    pub partition: u16,
    /// The traffic class.
    pub traffic_class: u8,
    /// The service level.
    pub service_level: u8,
}

/// [`DeviceInfo::error`]: the port is not a member of the partition.
pub const NO_PARTITION: i32 = -4096;

/// The attributes of a device and its port.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default)]
pub struct DeviceInfo {
    /// 0, or the negative error number.
    pub error: i32,
    /// Maximum size of a completion queue.
    pub completions_max: u32,
    /// Whether it has memory windows of type 2.
    pub windows: u32,
    /// Whether it supports on-demand paging for READs.
    pub on_demand: u32,
    /// Whether a remote key outlives the queue pairs, so that each of them needs its own registration.
    pub keys_per_pair: u32,
    /// The IP address of a libfabric domain, mapped to IPv6. Zeros if it has none.
    pub address: [u8; 16],
}

/// Region flag: the local device may write to it.
pub const REGION_LOCAL_WRITE: u32 = 1;
/// Region flag: peers may read it with its remote key.
pub const REGION_REMOTE_READ: u32 = 2;
/// Region flag: peers may read it only through memory windows.
pub const REGION_WINDOWS: u32 = 4;
/// Region flag: use on-demand paging instead of locking the pages.
pub const REGION_ON_DEMAND: u32 = 8;
/// Region flag: the device may reorder its accesses. Completions still follow their data.
pub const REGION_RELAXED_ORDERING: u32 = 16;

/// The keys of registered memory.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default)]
pub struct Keys {
    /// The local key.
    pub lkey: u64,
    /// The address by which peers read the first byte.
    pub remote_start: u64,
    /// The remote key.
    pub rkey: u32,
}

/// Parameters for creating a queue pair.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default)]
pub struct PairRequest {
    /// Depth of the send queue.
    pub sends: u32,
    /// Depth of the receive queue.
    pub receives: u32,
    /// The longest inline message.
    pub inline_bytes: u32,
}

/// The parameters that a peer needs to connect to a queue pair.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ConnectionInfo {
    /// The queue pair number.
    pub number: u32,
    /// The initial packet sequence number.
    pub sequence: u32,
    /// The MTU as an `ibv_mtu`.
    pub mtu: u32,
    /// The LID, on InfiniBand.
    pub lid: u32,
    /// Maximum outstanding READs as the responder.
    pub reads_in: u32,
    /// The GID in network byte order.
    pub gid: [u8; 16],
    /// The name of the libfabric endpoint.
    pub endpoint: EndpointName,
}

/// The name of a libfabric endpoint. It is empty for libibverbs.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EndpointName {
    /// The name, followed by zeros.
    pub bytes: [u8; ENDPOINT_BYTES],
    /// Its length.
    pub len: u32,
}

impl EndpointName {
    /// Copies a name, and cuts it at [`ENDPOINT_BYTES`].
    pub fn new(name: &[u8]) -> Self {
        let len = name.len().min(ENDPOINT_BYTES);
        let mut bytes = [0; ENDPOINT_BYTES];
        bytes[..len].copy_from_slice(&name[..len]);
        Self { bytes, len: len as u32 }
    }

    /// Returns the name.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..ENDPOINT_BYTES.min(self.len as usize)]
    }
}

impl Default for EndpointName {
    fn default() -> Self {
        Self::new(&[])
    }
}

/// [`WorkRequest::kind`]: read remote memory.
pub const WORK_READ: u32 = 1;
/// [`WorkRequest::kind`]: send `len` bytes at `address` as a message, inline.
pub const WORK_SEND: u32 = 2;
/// [`WorkRequest::kind`]: bind a window to local memory.
pub const WORK_BIND: u32 = 3;
/// [`WorkRequest::kind`]: invalidate `rkey`.
pub const WORK_INVALIDATE: u32 = 4;

/// A work request.
#[repr(C)]
#[derive(Debug, Clone, Copy)]
pub struct WorkRequest {
    /// The id, which is returned in the [`WorkCompletion`].
    pub id: u64,
    /// `WORK_…`.
    pub kind: u32,
    /// Whether a completion is generated on success.
    pub signalled: u32,
    /// The local address.
    pub address: *mut c_void,
    /// The local key.
    pub lkey: u64,
    /// The remote address.
    pub remote: u64,
    /// The length in bytes.
    pub len: u32,
    /// The remote key, or the new key of a window.
    pub rkey: u32,
    /// The window to bind.
    pub window: *mut WindowHandle,
    /// The region to bind the window to.
    pub region: *mut RegionHandle,
}

/// A receive request.
#[repr(C)]
#[derive(Debug, Clone, Copy)]
pub struct ReceiveRequest {
    /// The id, which is returned in the [`WorkCompletion`].
    pub id: u64,
    /// The address of the buffer.
    pub address: *mut c_void,
    /// The length in bytes.
    pub len: u32,
    /// The local key.
    pub lkey: u64,
}

/// A work completion.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default)]
pub struct WorkCompletion {
    /// The id of the request.
    pub id: u64,
    /// The queue pair number.
    pub number: u32,
    /// The `ibv_wc_status`, which is 0 on success.
    pub status: u32,
    /// The length of a received message.
    pub len: u32,
    /// The vendor's error code.
    pub vendor: u32,
}

/// [`AsyncEvent::kind`]: a queue pair has failed; its number is in `number`.
pub const ASYNC_PAIR: u32 = 1;
/// [`AsyncEvent::kind`]: the port is down.
pub const ASYNC_PORT_DOWN: u32 = 2;
/// [`AsyncEvent::kind`]: the port is up again.
pub const ASYNC_PORT_UP: u32 = 3;
/// [`AsyncEvent::kind`]: the device was removed or has failed.
pub const ASYNC_DEVICE: u32 = 4;
/// [`AsyncEvent::kind`]: the port's addresses have changed.
pub const ASYNC_ADDRESSES: u32 = 5;
/// [`AsyncEvent::kind`]: something else.
pub const ASYNC_OTHER: u32 = 6;

/// An asynchronous event of a device.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default)]
pub struct AsyncEvent {
    /// `ASYNC_…`.
    pub kind: u32,
    /// The queue pair number, for [`ASYNC_PAIR`].
    pub number: u32,
}

/// The functions of the plugin. Errors are negative error numbers. Polling a queue and posting to its queue
/// pairs must not happen concurrently. All other functions are thread-safe.
#[repr(C)]
pub struct Table {
    /// [`ABI`].
    pub abi: u32,
    /// The size of this structure.
    pub size: u32,
    /// Writes the names of a libfabric provider's devices, each followed by a line feed. Returns the number of bytes.
    /// The devices of libibverbs are listed in sysfs instead.
    pub list: Option<unsafe extern "C" fn(provider: *const c_char, to: *mut u8, capacity: usize) -> usize>,
    /// Opens a port. On failure it returns null, and the last argument has the error.
    pub open: unsafe extern "C" fn(*const DeviceRequest, info: *mut DeviceInfo) -> *mut DeviceHandle,
    /// Closes a device. All its objects must have been destroyed.
    pub close: unsafe extern "C" fn(*mut DeviceHandle),
    /// Registers memory. On failure it returns null and sets `error`.
    pub register: unsafe extern "C" fn(
        *mut DeviceHandle,
        address: *mut c_void,
        len: usize,
        purpose: u32,
        keys: *mut Keys,
        error: *mut c_int,
    ) -> *mut RegionHandle,
    /// Deregisters memory.
    pub deregister: unsafe extern "C" fn(*mut RegionHandle) -> c_int,
    /// Allocates a memory window and sets `rkey`. Returns null on failure.
    pub window: unsafe extern "C" fn(*mut DeviceHandle, rkey: *mut u32) -> *mut WindowHandle,
    /// Deallocates a memory window.
    pub drop_window: unsafe extern "C" fn(*mut WindowHandle) -> c_int,
    /// Creates a completion queue. On failure it returns null and sets `error`.
    pub queue: unsafe extern "C" fn(*mut DeviceHandle, entries: u32, error: *mut c_int) -> *mut QueueHandle,
    /// Destroys a completion queue that no queue pair uses.
    pub drop_queue: unsafe extern "C" fn(*mut QueueHandle) -> c_int,
    /// Returns a descriptor that becomes readable on the first completion after `arm`.
    pub queue_descriptor: unsafe extern "C" fn(*mut QueueHandle) -> c_int,
    /// Creates a queue pair that accepts receive requests, and fills in `end` except for the GID.
    pub pair: unsafe extern "C" fn(
        *mut DeviceHandle,
        *mut QueueHandle,
        *const PairRequest,
        end: *mut ConnectionInfo,
        error: *mut c_int,
    ) -> *mut PairHandle,
    /// Connects a queue pair, with the local GID at `gid_index`.
    pub connect: unsafe extern "C" fn(
        *mut PairHandle,
        gid_index: u32,
        ours: *const ConnectionInfo,
        theirs: *const ConnectionInfo,
    ) -> c_int,
    /// Moves a queue pair to the error state, which flushes its work.
    pub fail: unsafe extern "C" fn(*mut PairHandle) -> c_int,
    /// Destroys a queue pair. After success, the device no longer accesses its memory.
    pub drop_pair: unsafe extern "C" fn(*mut PairHandle) -> c_int,
    /// Posts up to [`BATCH`] work requests with one doorbell. Returns the number posted.
    pub work: unsafe extern "C" fn(*mut PairHandle, *const WorkRequest, count: u32) -> u32,
    /// Posts up to [`BATCH`] receive requests. Returns the number posted.
    pub receive: unsafe extern "C" fn(*mut PairHandle, *const ReceiveRequest, count: u32) -> u32,
    /// Polls up to `count` completions. Returns their number, or an error.
    pub poll: unsafe extern "C" fn(*mut QueueHandle, *mut WorkCompletion, count: u32) -> c_int,
    /// Acknowledges pending notifications and requests the next one.
    pub arm: unsafe extern "C" fn(*mut QueueHandle) -> c_int,
    /// Returns a descriptor that is readable while asynchronous events are pending.
    pub async_descriptor: unsafe extern "C" fn(*mut DeviceHandle) -> c_int,
    /// Reads an asynchronous event. Returns 1, or 0 if there is none, or an error.
    pub take_async: unsafe extern "C" fn(*mut DeviceHandle, *mut AsyncEvent) -> c_int,
}

const _: () = assert!(
    size_of::<WorkRequest>() == 64 && size_of::<ReceiveRequest>() == 32 && size_of::<WorkCompletion>() == 24
);
const _: () = assert!(size_of::<ConnectionInfo>() == 168 && size_of::<Table>() == 8 + 20 * 8);
