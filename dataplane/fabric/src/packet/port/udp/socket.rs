//! Creates the socket of a port: options, buffers, and the distribution among sockets that share an address.

#![allow(unsafe_code)]

use std::ffi::c_int;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;

use socket2::{Domain, Protocol, Socket, Type};

use super::{UdpError, UdpOptions};

/// Offset of the path number in a datagram. Its low byte is the worker's index.
pub(super) const PATH_OFFSET: usize = 4;

/// The offloads that are enabled on a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Offload {
    /// Generic segmentation offload.
    pub gso: bool,
    /// Generic receive offload.
    pub gro: bool,
}

/// Creates a bound, nonblocking socket. `shared` sets `SO_REUSEPORT`.
pub(super) fn create_bound(
    address: SocketAddr,
    options: &UdpOptions,
    shared: bool,
) -> Result<(Socket, Offload), UdpError> {
    let failed = |step| move |error| UdpError::Option { address, step, error };
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM.cloexec(), Some(Protocol::UDP))
        .map_err(failed("cannot be created"))?;
    socket.set_nonblocking(true).map_err(failed("cannot be made nonblocking"))?;
    if shared {
        socket.set_reuse_port(true).map_err(failed("cannot share its port"))?;
    }
    disable_fragmentation(&socket, address).map_err(failed("cannot disable fragmentation"))?;
    enable_ecn_reporting(&socket, address).map_err(failed("cannot enable ECN reporting"))?;
    for (option, force_option, size) in [
        (libc::SO_RCVBUF, libc::SO_RCVBUFFORCE, options.receive_buffer_bytes),
        (libc::SO_SNDBUF, libc::SO_SNDBUFFORCE, options.send_buffer_bytes),
    ] {
        let size = c_int::try_from(size).unwrap_or(c_int::MAX);
        // The forced option needs CAP_NET_ADMIN. The normal one is silently capped by a sysctl.
        if set_option(&socket, libc::SOL_SOCKET, force_option, &size).is_err() {
            set_option(&socket, libc::SOL_SOCKET, option, &size)
                .map_err(failed("cannot set its buffer sizes"))?;
        }
    }
    if let Some(us) = options.busy_poll_us {
        let us = c_int::try_from(us).unwrap_or(c_int::MAX);
        set_option(&socket, libc::SOL_SOCKET, libc::SO_BUSY_POLL, &us)
            .map_err(failed("cannot be busy-polled"))?;
    }
    if let Some(rate) = options.pacing_rate_bytes_per_s {
        set_option(&socket, libc::SOL_SOCKET, libc::SO_MAX_PACING_RATE, &rate)
            .map_err(failed("cannot be paced by the kernel"))?;
    }
    // GSO needs Linux 4.18 and GRO 5.0. Without them, each message is one datagram.
    let offload = Offload {
        gso: options.offload && set_option(&socket, libc::SOL_UDP, libc::UDP_SEGMENT, &(0 as c_int)).is_ok(),
        // GRO would merge datagrams for different sockets of a group, because their IP and UDP headers match.
        gro: options.offload
            && !shared
            && set_option(&socket, libc::SOL_UDP, libc::UDP_GRO, &(1 as c_int)).is_ok(),
    };
    socket.bind(&address.into()).map_err(|error| UdpError::Bind { address, error })?;
    Ok((socket, offload))
}

/// Returns the size of the receive buffer, including the kernel's overhead.
pub(super) fn receive_buffer_bytes(socket: &Socket) -> usize {
    socket.recv_buffer_size().unwrap_or(0)
}

/// Lets the kernel pick the `n`-th socket of the group for a datagram whose path number has the low byte `n`.
pub(super) fn attach_steering_filter(socket: &Socket) -> io::Result<()> {
    // For a datagram that is too short, the program returns 0, and the first worker drops it.
    let mut program = [
        libc::sock_filter {
            code: (libc::BPF_LD | libc::BPF_B | libc::BPF_ABS) as u16,
            jt: 0,
            jf: 0,
            k: PATH_OFFSET as u32,
        },
        libc::sock_filter { code: (libc::BPF_RET | libc::BPF_A) as u16, jt: 0, jf: 0, k: 0 },
    ];
    let program = libc::sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };
    set_option(socket, libc::SOL_SOCKET, libc::SO_ATTACH_REUSEPORT_CBPF, &program)
}

/// Disables fragmentation and ignores the kernel's cached path MTU, so that the protocol's probes measure the
/// real one.
fn disable_fragmentation(socket: &Socket, address: SocketAddr) -> io::Result<()> {
    if address.is_ipv6() {
        set_option(socket, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, &libc::IPV6_PMTUDISC_PROBE)?;
        // This applies to IPv4-mapped destinations. It fails on a kernel without IPv4.
        let _ = set_option(socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, &libc::IP_PMTUDISC_PROBE);
        Ok(())
    } else {
        set_option(socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, &libc::IP_PMTUDISC_PROBE)
    }
}

fn enable_ecn_reporting(socket: &Socket, address: SocketAddr) -> io::Result<()> {
    let on: c_int = 1;
    if address.is_ipv6() {
        set_option(socket, libc::IPPROTO_IPV6, libc::IPV6_RECVTCLASS, &on)?;
        let _ = set_option(socket, libc::IPPROTO_IP, libc::IP_RECVTOS, &on);
        Ok(())
    } else {
        set_option(socket, libc::IPPROTO_IP, libc::IP_RECVTOS, &on)
    }
}

/// Sets a socket option. `T` must be the C type that the kernel expects for it.
fn set_option<T>(socket: &Socket, level: c_int, name: c_int, value: &T) -> io::Result<()> {
    // SAFETY: the pointer and the length describe `value`, which the kernel only reads during the call. The
    // caller keeps the instructions of a `sock_fprog` alive.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            name,
            std::ptr::from_ref(value).cast(),
            size_of::<T>() as libc::socklen_t,
        )
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Returns `net.core.rmem_max`, if it is readable.
pub(super) fn receive_buffer_limit() -> Option<usize> {
    std::fs::read_to_string("/proc/sys/net/core/rmem_max").ok()?.trim().parse().ok()
}
