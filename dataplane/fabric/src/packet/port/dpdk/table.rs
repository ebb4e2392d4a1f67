//! The table of C functions between velod and the plugin `velo-fabric-dpdk`. Nothing else crosses the
//! boundary between them. Both sides compile this file, so that [`ABI`] and [`Table::size`] reveal a plugin
//! of another build.

use std::ffi::{c_char, c_int, c_void};

/// The plugin's only exported symbol, a `static` [`Table`]. Its suffix is [`ABI`].
pub const SYMBOL: &str = "velo_dpdk_v3";
/// The ABI version. Every change of a layout, value or signature in this file needs a new one.
pub const ABI: u32 = 3;
/// Maximum number of frames in one call.
pub const BURST: usize = 64;

/// Receive flag in [`Frame::flags`]: the device verified the IP and UDP checksums.
pub const ARRIVED_GOOD: u32 = 1;
/// Receive flag in [`Frame::flags`]: the device found a bad checksum.
pub const ARRIVED_BAD: u32 = 2;
/// Transmit flag in [`Frame::flags`]: offload the UDP checksum. The flags must also contain both header
/// lengths.
pub const FILL_CHECKSUM: u32 = 1;
/// Transmit flag, used with [`FILL_CHECKSUM`]: also offload the IPv4 header checksum.
pub const FILL_IPV4: u32 = 2;
/// Position of the Ethernet header length (8 bits) in [`Frame::flags`].
pub const LINK_BYTES_SHIFT: u32 = 8;
/// Position of the IP header length (16 bits) in [`Frame::flags`].
pub const NETWORK_BYTES_SHIFT: u32 = 16;

/// [`PortInfo::offloads`]: the device computes checksums on transmit.
pub const OFFLOAD_TX_CHECKSUM: u32 = 1;
/// [`PortInfo::offloads`]: the device verifies checksums on receive.
pub const OFFLOAD_RX_CHECKSUM: u32 = 2;

/// [`PortInfo::steering`]: one queue, or the device itself pairs its queues with the peer's.
pub const STEERING_NONE: u32 = 0;
/// [`PortInfo::steering`]: queue k gets UDP's port `udp_port_first` + k by a flow rule.
pub const STEERING_FLOW: u32 = 1;
/// [`PortInfo::steering`]: queues get flows by a hash of addresses and ports (RSS).
pub const STEERING_HASH: u32 = 2;

/// One frame in one mbuf.
#[repr(C)]
#[derive(Debug, Clone, Copy)]
pub struct Frame {
    /// The start of the frame data.
    pub data: *mut u8,
    /// The length, or the capacity of a newly allocated frame.
    pub len: u32,
    /// `ARRIVED_…` or `FILL_…`.
    pub flags: u32,
    /// The mbuf.
    pub mbuf: *mut c_void,
}

impl Frame {
    /// An empty placeholder.
    pub const NONE: Self = Self { data: std::ptr::null_mut(), len: 0, flags: 0, mbuf: std::ptr::null_mut() };
}

/// A configured and started device. Opaque.
#[repr(C)]
pub struct PortHandle {
    _opaque: [u8; 0],
}

/// An opaque handle to a receive and transmit queue. It lives as long as its port.
#[repr(C)]
pub struct QueueHandle {
    _opaque: [u8; 0],
}

/// Parameters for opening a device.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default)]
pub struct PortRequest {
    /// Queues in each direction.
    pub queues: u32,
    /// Data size of an mbuf.
    pub data_bytes: u32,
    /// The requested MTU, which is clamped to the device's range. 0 keeps the current one.
    pub mtu: u32,
    /// Descriptors of each queue and direction.
    pub descriptors: u32,
    /// Mbufs of each queue.
    pub mbufs: u32,
    /// The UDP port that a flow rule steers to queue 0. Further queues get the following ports. 0 means no
    /// rules.
    pub udp_port_first: u32,
    /// Whether checksum offload is allowed.
    pub offload: u32,
    /// Whether the kernel keeps all traffic except the UDP ports of the queues.
    pub shared: u32,
    /// Selects one of the device's ports by the index of its kernel interface or of its bond. Zeros if
    /// unknown.
    pub interfaces: [u32; 2],
    /// Selects the port by MAC address, for drivers that report no interface. Zeros select the first port.
    pub mac: [u8; 6],
    /// The MAC address of the host if `shared` is set. On a bridge it may differ from `mac`.
    pub host_mac: [u8; 6],
}

/// The result of opening a device.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default)]
pub struct PortInfo {
    /// 0, or DPDK's negative error number.
    pub error: i32,
    /// The step that failed, as an index into [`STAGES`].
    pub stage: u32,
    /// The hardware address.
    pub mac: [u8; 6],
    /// The resulting MTU.
    pub mtu: u16,
    /// The maximum frame size that the device reports.
    pub frame_max_bytes: u32,
    /// `OFFLOAD_…`.
    pub offloads: u32,
    /// `STEERING_…`.
    pub steering: u32,
    /// Descriptors of a receiving queue.
    pub rx_descriptors: u32,
    /// Descriptors of a sending queue.
    pub tx_descriptors: u32,
    /// NUMA node of the device; −1 where it has none.
    pub numa_node: i32,
}

/// The steps of opening a device, by [`PortInfo::stage`].
pub const STAGES: [&str; 11] = [
    "finding the device",
    "querying its capabilities",
    "configuring its queues",
    "creating its mempool",
    "setting up a receiving queue",
    "setting up a sending queue",
    "starting it",
    "reading its hardware address",
    "the number of queues",
    "leaving other traffic to the kernel (flow isolated mode)",
    "taking its UDP ports from the kernel",
];

/// A device's link.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default)]
pub struct LinkInfo {
    /// Whether it is up.
    pub up: u32,
    /// Megabits per second; 0 unknown.
    pub megabits_per_s: u32,
}

/// A device's own counters (`rte_eth_stats`), and the plugin's.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default)]
pub struct Statistics {
    /// Frames received.
    pub rx_frames: u64,
    /// Frames sent.
    pub tx_frames: u64,
    /// Bytes received.
    pub rx_bytes: u64,
    /// Bytes sent.
    pub tx_bytes: u64,
    /// Frames dropped because no descriptor was free.
    pub rx_missed: u64,
    /// Frames received with errors.
    pub rx_errors: u64,
    /// Frames that could not be sent.
    pub tx_errors: u64,
    /// Failed mbuf allocations on receive.
    pub rx_no_mbuf: u64,
    /// Multi-segment frames that could not be linearised.
    pub rx_unjoined: u64,
}

/// Callback for EAL's log. Levels range from 1 (emergency) to 8 (debug).
pub type LogFn = unsafe extern "C" fn(level: u32, text: *const c_char, len: usize);

/// The functions of the plugin. Any thread may call the functions of a queue, but not concurrently.
#[repr(C)]
pub struct Table {
    /// [`ABI`].
    pub abi: u32,
    /// The size of this structure.
    pub size: u32,
    /// DPDK's version.
    pub version: unsafe extern "C" fn() -> *const c_char,
    /// Starts EAL for the lifetime of the process. Returns a negative error number on failure.
    pub start: unsafe extern "C" fn(argc: c_int, argv: *const *const c_char, log: LogFn) -> c_int,
    /// Configures and starts the named device. On failure it returns null, and the last argument has the
    /// error.
    pub open: unsafe extern "C" fn(*const c_char, *const PortRequest, info: *mut PortInfo) -> *mut PortHandle,
    /// Stops and closes a device and frees its mempool. All its mbufs must have been freed.
    pub close: unsafe extern "C" fn(*mut PortHandle),
    /// Returns a queue, or null if `index` is out of range.
    pub queue: unsafe extern "C" fn(*mut PortHandle, index: u32) -> *mut QueueHandle,
    /// Reads the link state.
    pub link: unsafe extern "C" fn(*mut PortHandle, *mut LinkInfo),
    /// Reads the counters.
    pub statistics: unsafe extern "C" fn(*mut PortHandle, *mut Statistics),
    /// Receives up to `count` frames. The caller owns them until [`free`](Self::free).
    pub rx_burst: unsafe extern "C" fn(*mut QueueHandle, *mut Frame, count: u32) -> u32,
    /// Allocates `count` frames, or none. The caller owns them until [`free`](Self::free) or
    /// [`tx_burst`](Self::tx_burst).
    pub alloc: unsafe extern "C" fn(*mut QueueHandle, *mut Frame, count: u32) -> u32,
    /// Sends up to `count` frames and returns their number. The caller still owns the others.
    pub tx_burst: unsafe extern "C" fn(*mut QueueHandle, *mut Frame, count: u32) -> u32,
    /// Returns frames to their mempool.
    pub free: unsafe extern "C" fn(*mut QueueHandle, *mut Frame, count: u32),
}

const _: () = assert!(size_of::<Frame>() == 24 && size_of::<Table>() == 8 + 11 * 8);
