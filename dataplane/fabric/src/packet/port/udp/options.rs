//! The options and errors of opening a UDP port.

use std::io;
use std::net::SocketAddr;

/// Options of a [`Udp`](super::Udp) port.
#[derive(Debug, Clone, Copy)]
pub struct UdpOptions {
    /// The requested size of the kernel's receive buffer.
    pub receive_buffer_bytes: usize,
    /// The requested size of the kernel's send buffer.
    pub send_buffer_bytes: usize,
    /// Whether to use GSO and GRO if available.
    pub offload: bool,
    /// The kernel's busy-polling time (`SO_BUSY_POLL`).
    pub busy_poll_us: Option<u32>,
    /// The kernel's pacing rate (`SO_MAX_PACING_RATE`). Needs the `fq` queueing discipline.
    pub pacing_rate_bytes_per_s: Option<u64>,
}

impl Default for UdpOptions {
    fn default() -> Self {
        Self {
            receive_buffer_bytes: 16 << 20,
            send_buffer_bytes: 4 << 20,
            offload: true,
            busy_poll_us: None,
            pacing_rate_bytes_per_s: None,
        }
    }
}

/// An error while opening a UDP port.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UdpError {
    /// The address cannot be bound.
    #[error("cannot bind UDP {address}: {error}; is another process using the port?")]
    Bind {
        /// The local address.
        address: SocketAddr,
        /// The OS error.
        error: io::Error,
    },
    /// The socket cannot be created or configured.
    #[error("the UDP socket for {address} {step}: {error}")]
    Option {
        /// The local address.
        address: SocketAddr,
        /// A description of the step that failed.
        step: &'static str,
        /// The OS error.
        error: io::Error,
    },
    /// The size of a group is out of range.
    #[error("{0} workers cannot share a UDP port: use 1 to 256")]
    Workers(usize),
}
