//! AF_XDP: frames move directly between the queues of a network device and this process. The kernel keeps the
//! interface and all other traffic.
//!
//! An XDP program selects UDP for one address and port. The kernel removes the program when the process ends,
//! also after `kill -9`.
//!
//! One worker serves all queues of an interface. Receive-side scaling picks the queue, so with one worker per
//! queue, a frame could reach a worker that does not own its path.

mod bpf;
mod interface;
mod program;
mod queue;
mod ring;
mod socket;
mod support;
#[cfg(test)]
mod tests;
mod umem;

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::epoll;

pub use self::support::{XdpSupport, predict_support};

use self::bpf::{Link, Program, SocketMap};
use self::interface::Interface;
use self::program::Instruction;
use self::queue::{Queue, QueueSize};
use self::umem::{CHUNK_BYTES, HEADROOM_BYTES};
use super::PortCounters;
use super::ether::netlink::Netlink;
use super::ether::{FrameCaps, FramePort, Mac, RxFrame, TxFrame};
use crate::packet::limits;

const ETHERNET_BYTES: usize = 14;
/// Maximum size of a single-buffer frame: a page minus the headroom and the kernel's metadata.
const SINGLE_BUFFER_MAX_BYTES: usize = 3520;
/// Maximum size of a multi-buffer frame: 16 chunks. The kernel allows 17, and an IP packet needs no more.
const FRAME_MAX_BYTES: usize = 16 * CHUNK_BYTES;
/// Minimum receive chunks of a queue.
const RECEIVE_CHUNKS_MIN: u32 = 64;
/// Time to wait for the program and sockets of a killed process, which the kernel releases asynchronously.
const BUSY_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

const _: () = assert!(SINGLE_BUFFER_MAX_BYTES <= CHUNK_BYTES - HEADROOM_BYTES);

/// Options of an [`Xdp`] port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct XdpOptions {
    /// The interface's name.
    pub interface: String,
    /// The local address and UDP port. The address must belong to the interface.
    pub local: SocketAddr,
    /// The VLAN id. Tag stripping must be off (`ethtool -K … rxvlan off`).
    pub vlan: Option<u16>,
    /// Receive chunks of 4 KiB for each queue: a power of two from 64 to 65536. Reduced if all queues
    /// together would exceed [`XDP_RECEIVE_BYTES`](limits::XDP_RECEIVE_BYTES).
    pub receive_chunks: u32,
    /// Maximum outgoing frames in flight: a power of two from 64 to 65536.
    pub send_frames: u32,
}

impl XdpOptions {
    /// Returns the default options, with memory for a few thousand frames.
    pub fn new(interface: impl Into<String>, local: SocketAddr) -> Self {
        Self { interface: interface.into(), local, vlan: None, receive_chunks: 2048, send_frames: 512 }
    }
}

/// The operating mode of an [`Xdp`] port, for the status page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct XdpMode {
    /// Whether the program runs in generic instead of native mode.
    pub generic: bool,
    /// Whether the device accesses the UMEM directly.
    pub zero_copy: bool,
    /// Whether frames are longer than one page.
    pub multi_buffer: bool,
    /// Whether the UMEM uses huge pages.
    pub huge_pages: bool,
    /// Number of receive queues.
    pub queues: u32,
    /// The maximum frame size, if the kernel limits it to less than the MTU allows.
    pub frame_limit_bytes: Option<usize>,
}

impl fmt::Display for XdpMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mode = if self.generic { "generic" } else { "native" };
        let copies = if self.zero_copy { "zero-copy" } else { "copying" };
        let pages = if self.huge_pages { "huge pages" } else { "ordinary pages" };
        write!(f, "{mode}, {copies}, {pages}, queues: {}", self.queues)?;
        match self.frame_limit_bytes {
            Some(bytes) => write!(f, ", frames of at most {bytes} bytes: longer ones need Linux 6.6"),
            None => Ok(()),
        }
    }
}

/// An error of [`Xdp::open`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum XdpError {
    /// The interface does not exist or cannot be queried.
    #[error("network interface `{interface}`: {error}")]
    Interface {
        /// The interface name.
        interface: String,
        /// The OS error.
        error: io::Error,
    },
    /// The interface has no MAC address.
    #[error("network interface `{interface}` is not an Ethernet interface: use the fabric `udp` on it")]
    NotEthernet {
        /// The interface name.
        interface: String,
    },
    /// The interface is down.
    #[error("network interface `{interface}` is down: `ip link set {interface} up`")]
    Down {
        /// The interface name.
        interface: String,
    },
    /// A size is out of range or not a power of two.
    #[error("{receive_chunks} chunks and {send_frames} frames: both must be powers of two from 64 to 65536")]
    Size {
        /// Chunks to receive into.
        receive_chunks: u32,
        /// Frames to send from.
        send_frames: u32,
    },
    /// The process lacks a capability.
    #[error(
        "{call} is not permitted: AF_XDP needs CAP_NET_RAW, CAP_NET_ADMIN and CAP_BPF (CAP_SYS_ADMIN before Linux 5.8); \
         give them to velod, or run it as root"
    )]
    Privilege {
        /// The operation that failed.
        call: &'static str,
    },
    /// The limit for locked memory is too low.
    #[error(
        "{bytes} bytes cannot be pinned: raise `ulimit -l` (LimitMEMLOCK= in systemd), or give CAP_IPC_LOCK"
    )]
    LockedMemory {
        /// The required size.
        bytes: usize,
    },
    /// The UMEM cannot be allocated.
    #[error("no memory for frames ({bytes} bytes): {error}")]
    Memory {
        /// The required size.
        bytes: usize,
        /// The OS error.
        error: io::Error,
    },
    /// Another XDP program is attached.
    #[error(
        "network interface `{interface}` already has an XDP program ({program}): only one is allowed; stop the process that attached it, or run `ip link set {interface} xdp off`"
    )]
    Occupied {
        /// The interface name.
        interface: String,
        /// The program's name and id, if known.
        program: String,
    },
    /// Another socket is bound to the queue.
    #[error(
        "queue {queue} of network interface `{interface}` already has an AF_XDP socket: stop the process that uses it"
    )]
    QueueInUse {
        /// The interface name.
        interface: String,
        /// The queue.
        queue: u32,
    },
    /// The kernel lacks a feature.
    #[error("this kernel refuses {call}: {error}; AF_XDP needs Linux 5.9 with CONFIG_XDP_SOCKETS")]
    Unsupported {
        /// The operation that failed.
        call: &'static str,
        /// The OS error.
        error: io::Error,
    },
}

impl XdpError {
    fn from_call(call: &'static str, error: io::Error) -> Self {
        match error.raw_os_error() {
            Some(libc::EPERM | libc::EACCES) => Self::Privilege { call },
            _ => Self::Unsupported { call, error },
        }
    }
}

/// A frame port that receives from all queues of an interface.
pub struct Xdp {
    // Drop order: detach the program before the sockets close.
    _link: Link,
    _map: SocketMap,
    queues: Vec<Queue>,
    /// An epoll set of all sockets.
    epoll: OwnedFd,
    caps: FrameCaps,
    mode: XdpMode,
    /// The queue at which the next burst starts.
    next_queue: usize,
    tx_full: bool,
}

impl Xdp {
    /// Starts receiving the traffic for [`XdpOptions::local`]. Retries for two seconds if the resources of a
    /// killed process are still in use.
    ///
    /// # Errors
    /// [`XdpError`].
    pub fn open(options: &XdpOptions) -> Result<Self, XdpError> {
        let XdpOptions { receive_chunks, send_frames, .. } = *options;
        let name = || options.interface.clone();
        let sizes = 64..=65_536;
        if ![receive_chunks, send_frames].iter().all(|size| size.is_power_of_two() && sizes.contains(size)) {
            return Err(XdpError::Size { receive_chunks, send_frames });
        }
        let interface = Interface::find(&options.interface)
            .map_err(|error| XdpError::Interface { interface: name(), error })?;
        let mac = interface.mac.ok_or_else(|| XdpError::NotEthernet { interface: name() })?;
        if !interface.is_up {
            return Err(XdpError::Down { interface: name() });
        }
        let frame_max_bytes = (interface.mtu + ETHERNET_BYTES).min(FRAME_MAX_BYTES);
        if frame_max_bytes > SINGLE_BUFFER_MAX_BYTES {
            match Self::open_with_frame_size(options, &interface, mac, frame_max_bytes) {
                // Multi-buffer frames need Linux 6.6 for sockets, and 5.18 for programs.
                Err(XdpError::Unsupported { .. }) => {}
                opened => return opened,
            }
        }
        Self::open_with_frame_size(options, &interface, mac, frame_max_bytes.min(SINGLE_BUFFER_MAX_BYTES))
    }

    /// Opens the port for frames of at most `frame_max_bytes`.
    fn open_with_frame_size(
        options: &XdpOptions,
        interface: &Interface,
        mac: Mac,
        frame_max_bytes: usize,
    ) -> Result<Self, XdpError> {
        let XdpOptions { local, vlan, receive_chunks, send_frames, .. } = *options;
        let multi_buffer = frame_max_bytes > SINGLE_BUFFER_MAX_BYTES;
        let count = interface.queues.min(limits::MAX_XDP_QUEUES);
        let receive_chunks = receive_chunks.min(chunks_per_queue(count));
        // Only the first queue sends.
        let size = |queue| {
            let send_frames = if queue == 0 { send_frames } else { 1 };
            QueueSize { receive_chunks, send_frames, frame_max_bytes, multi_buffer }
        };

        let mut queues = (0..count).map(|queue| Queue::new(size(queue))).collect::<Result<Vec<_>, _>>()?;
        let map =
            SocketMap::new(count).map_err(|error| XdpError::from_call("setting up the socket map", error))?;
        let verdict = program::Verdict::ToSocket { map: map.descriptor() };
        let instructions = program::steering_program(local, vlan, verdict);
        let is_frame_limited = !multi_buffer && interface.mtu + ETHERNET_BYTES > frame_max_bytes;
        let native_link = if is_frame_limited { attach_multi_buffer(&instructions, interface) } else { None };
        let (link, generic) = match native_link {
            Some(link) => (link, false),
            None => {
                let program = Program::load(&instructions, multi_buffer)
                    .map_err(|error| XdpError::from_call("loading an XDP program", error))?;
                attach(&program, options, interface)?
            }
        };
        for (i, queue) in queues.iter_mut().enumerate() {
            bind(queue, options, interface, i as u32, multi_buffer, generic)?;
        }
        let epoll_fd = epoll::create(epoll::CreateFlags::CLOEXEC)
            .and_then(|epoll_fd| {
                for queue in &queues {
                    epoll::add(&epoll_fd, queue, epoll::EventData::new_u64(0), epoll::EventFlags::IN)?;
                }
                Ok(epoll_fd)
            })
            .map_err(|error| XdpError::from_call("waiting on sockets", error.into()))?;
        for (i, queue) in queues.iter().enumerate() {
            map.set(i as u32, queue.as_fd())
                .map_err(|error| XdpError::from_call("setting up the socket map", error))?;
        }
        let zero_copy = queues.iter().all(|queue| queue.socket().is_zero_copy().unwrap_or(false));
        let mode = XdpMode {
            generic,
            zero_copy,
            multi_buffer,
            huge_pages: queues.iter().all(Queue::is_huge),
            queues: count,
            frame_limit_bytes: is_frame_limited.then_some(frame_max_bytes),
        };
        let caps = FrameCaps {
            mac,
            frame_max_bytes,
            lossless: false,
            line_rate_bytes_per_s: interface.rate_bytes_per_s,
            wakes: true,
            checksums: false,
            interface: Some(interface.index),
        };
        Ok(Self {
            _link: link,
            _map: map,
            queues,
            epoll: epoll_fd,
            caps,
            mode,
            next_queue: 0,
            tx_full: false,
        })
    }

    /// Returns the addresses of an interface that peers can send to, IPv4 first.
    ///
    /// # Errors
    /// [`XdpError::Interface`].
    pub fn addresses(interface: &str) -> Result<Vec<IpAddr>, XdpError> {
        let query = || {
            let mut netlink = Netlink::open()?;
            let index = netlink.link(interface)?.index;
            netlink.addresses(index)
        };
        query().map_err(|error| XdpError::Interface { interface: interface.to_owned(), error })
    }

    /// Returns the operating mode.
    pub fn mode(&self) -> XdpMode {
        self.mode
    }
}

impl FramePort for Xdp {
    fn name(&self) -> &'static str {
        "xdp"
    }

    fn caps(&self) -> FrameCaps {
        self.caps
    }

    fn rx_burst(&mut self, callback: &mut dyn FnMut(RxFrame<'_>)) -> io::Result<usize> {
        let mut frames = 0;
        let count = self.queues.len();
        for i in 0..count {
            frames += self.queues[(self.next_queue + i) % count].receive(callback)?;
        }
        self.next_queue = (self.next_queue + 1) % count;
        Ok(frames)
    }

    fn tx_burst(&mut self, fill: &mut dyn FnMut(&mut [u8]) -> Option<TxFrame>) -> io::Result<usize> {
        // Sending through one queue keeps the frames in order.
        let queue = &mut self.queues[0];
        let before = queue.counters.tx_full;
        let frames = queue.send(fill)?;
        self.tx_full = queue.counters.tx_full != before;
        Ok(frames)
    }

    fn arm(&mut self) -> io::Result<bool> {
        self.queues[0].flush()?;
        if self.tx_full {
            // Transmit completions cause no wake-up, so keep polling.
            self.tx_full = !self.queues[0].has_space();
            return Ok(false);
        }
        Ok(!self.queues.iter_mut().any(Queue::has_rx_pending))
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.epoll.as_fd())
    }

    fn counters(&self) -> PortCounters {
        let mut total = PortCounters::default();
        for queue in &self.queues {
            let queue_counters = queue.counters;
            total.rx_datagrams += queue_counters.rx_datagrams;
            total.rx_bytes += queue_counters.rx_bytes;
            total.rx_dropped += queue_counters.rx_dropped + queue.socket().dropped();
            total.tx_datagrams += queue_counters.tx_datagrams;
            total.tx_bytes += queue_counters.tx_bytes;
            total.tx_dropped += queue_counters.tx_dropped;
            total.tx_full += queue_counters.tx_full;
            total.calls += queue_counters.calls;
        }
        total
    }
}

/// Returns the maximum number of receive chunks for each of `queues`.
fn chunks_per_queue(queues: u32) -> u32 {
    let chunks = (limits::XDP_RECEIVE_BYTES / CHUNK_BYTES) as u32 / queues;
    // The next lower power of two.
    (1 << chunks.max(1).ilog2()).max(RECEIVE_CHUNKS_MIN)
}

/// Attaches the program in native mode when the MTU exceeds the socket's frame size. Drivers then require a
/// multi-buffer program. Single-buffer frames still reach the socket, and the kernel's traffic is unaffected.
fn attach_multi_buffer(instructions: &[Instruction], interface: &Interface) -> Option<Link> {
    if interface.is_aggregate {
        return None;
    }
    Link::attach(&Program::load(instructions, true).ok()?, interface.index, false).ok()
}

/// Attaches the program in native mode, or else in generic mode. The flag is true for generic mode.
fn attach(program: &Program, options: &XdpOptions, interface: &Interface) -> Result<(Link, bool), XdpError> {
    let started = Instant::now();
    loop {
        let native = if interface.is_aggregate {
            Err(io::ErrorKind::Unsupported.into())
        } else {
            Link::attach(program, interface.index, false)
        };
        let busy = |error: &io::Error| matches!(error.raw_os_error(), Some(libc::EBUSY | libc::EEXIST));
        let error = match native {
            Ok(link) => return Ok((link, false)),
            Err(error) if busy(&error) => error,
            Err(_) => match Link::attach(program, interface.index, true) {
                Ok(link) => return Ok((link, true)),
                Err(error) => error,
            },
        };
        if !busy(&error) {
            return Err(XdpError::from_call("attaching an XDP program", error));
        }
        if started.elapsed() > BUSY_TIMEOUT {
            let id = Interface::find(&options.interface).ok().and_then(|interface| interface.program);
            let program = match id.map(|id| (id, Program::name_of(id))) {
                Some((id, Some(name))) => format!("`{name}`, id {id}"),
                Some((id, None)) => format!("id {id}"),
                None => "unknown id".into(),
            };
            return Err(XdpError::Occupied { interface: options.interface.clone(), program });
        }
        thread::sleep(RETRY_INTERVAL);
    }
}

fn bind(
    queue: &mut Queue,
    options: &XdpOptions,
    interface: &Interface,
    number: u32,
    multi_buffer: bool,
    generic: bool,
) -> Result<(), XdpError> {
    let started = Instant::now();
    loop {
        let Err(error) = queue.socket().bind(interface.index, number, multi_buffer, generic) else {
            return Ok(());
        };
        match error.raw_os_error() {
            Some(libc::EBUSY) if started.elapsed() > BUSY_TIMEOUT => {
                return Err(XdpError::QueueInUse { interface: options.interface.clone(), queue: number });
            }
            Some(libc::EBUSY) => thread::sleep(RETRY_INTERVAL),
            Some(libc::ENETDOWN) => return Err(XdpError::Down { interface: options.interface.clone() }),
            _ => return Err(XdpError::from_call("binding an AF_XDP socket", error)),
        }
    }
}
