//! An AF_XDP socket: its rings, and its binding to one queue of an interface.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::sockopt::{
    set_socket_send_buffer_size_force, set_xdp_rx_ring_size, set_xdp_tx_ring_size,
    set_xdp_umem_completion_ring_size, set_xdp_umem_fill_ring_size, xdp_mmap_offsets, xdp_options,
    xdp_statistics,
};
use rustix::net::xdp::{
    SocketAddrXdp, SocketAddrXdpFlags, XDP_PGOFF_RX_RING, XDP_PGOFF_TX_RING, XDP_UMEM_PGOFF_COMPLETION_RING,
    XDP_UMEM_PGOFF_FILL_RING, XdpOptionsFlags,
};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};

use super::ring::{ConsumerRing, Descriptor, ProducerRing};

/// In copy mode, frames in flight count against the send buffer, whose default holds only three of the
/// largest frames.
const SEND_BUFFER_BYTES: usize = 16 << 20;

/// The four rings of a socket.
pub(super) struct Rings {
    pub(super) fill: ProducerRing<u64>,
    pub(super) completion: ConsumerRing<u64>,
    pub(super) receive: ConsumerRing<Descriptor>,
    pub(super) send: ProducerRing<Descriptor>,
}

pub(super) struct Socket(OwnedFd);

impl Socket {
    pub(super) fn new() -> io::Result<Self> {
        let socket =
            rustix::net::socket_with(AddressFamily::XDP, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
        // This needs CAP_NET_ADMIN. Without it, large frames are only slower.
        let _ = set_socket_send_buffer_size_force(&socket, SEND_BUFFER_BYTES);
        Ok(Self(socket))
    }

    /// Creates the rings. Both sizes must be powers of two, and the UMEM must be registered.
    ///
    /// The kernel publishes received frames before it advances the consumer index of the fill ring
    /// (`xsk_flush`). The fill ring has twice the size, so that a chunk that is recycled in between still
    /// fits.
    pub(super) fn create_rings(&self, receive: u32, send: u32) -> io::Result<Rings> {
        set_xdp_umem_fill_ring_size(&self.0, 2 * receive)?;
        set_xdp_umem_completion_ring_size(&self.0, send)?;
        set_xdp_rx_ring_size(&self.0, receive)?;
        set_xdp_tx_ring_size(&self.0, send)?;
        let offsets = xdp_mmap_offsets(&self.0)?;
        let socket = self.0.as_fd();
        Ok(Rings {
            fill: ProducerRing::map(socket, XDP_UMEM_PGOFF_FILL_RING, &offsets.fr, 2 * receive)?,
            completion: ConsumerRing::map(socket, XDP_UMEM_PGOFF_COMPLETION_RING, &offsets.cr, send)?,
            receive: ConsumerRing::map(socket, XDP_PGOFF_RX_RING, &offsets.rx, receive)?,
            send: ProducerRing::map(socket, XDP_PGOFF_TX_RING, &offsets.tx, send)?,
        })
    }

    /// Binds the socket to a queue, in zero-copy mode if the driver supports it. With a program in generic mode, some
    /// drivers grant zero-copy and then refuse to send.
    pub(super) fn bind(
        &self,
        interface: u32,
        queue: u32,
        multi_buffer: bool,
        generic: bool,
    ) -> io::Result<()> {
        let mut flags = SocketAddrXdpFlags::XDP_USE_NEED_WAKEUP;
        if multi_buffer {
            flags |= SocketAddrXdpFlags::XDP_USE_SG;
        }
        let bind =
            |copy_mode| rustix::net::bind(&self.0, &SocketAddrXdp::new(flags | copy_mode, interface, queue));
        if generic {
            return Ok(bind(SocketAddrXdpFlags::XDP_COPY)?);
        }
        match bind(SocketAddrXdpFlags::XDP_ZEROCOPY) {
            Ok(()) => Ok(()),
            Err(error @ (Errno::BUSY | Errno::NODEV | Errno::NETDOWN | Errno::PERM)) => Err(error.into()),
            Err(_) => Ok(bind(SocketAddrXdpFlags::XDP_COPY)?),
        }
    }

    pub(super) fn is_zero_copy(&self) -> io::Result<bool> {
        Ok(xdp_options(&self.0)?.contains(XdpOptionsFlags::XDP_OPTIONS_ZEROCOPY))
    }

    /// Returns the number of frames that the kernel dropped for lack of buffers.
    pub(super) fn dropped(&self) -> u64 {
        xdp_statistics(&self.0).map_or(0, |statistics| {
            statistics.rx_dropped
                + statistics.rx_ring_full.unwrap_or(0)
                + statistics.rx_fill_ring_empty_descs.unwrap_or(0)
        })
    }

    /// Makes the kernel process the fill ring.
    pub(super) fn wake_receiver(&self) -> io::Result<()> {
        let received = rustix::net::recv(&self.0, &mut [0u8; 0][..], RecvFlags::DONTWAIT).map(|_| ());
        ignore_transient(or_poll(received, || {
            let now = Timespec { tv_sec: 0, tv_nsec: 0 };
            poll(&mut [PollFd::new(&self.0, PollFlags::IN)], Some(&now)).map(|_| ())
        }))
    }

    /// Makes the kernel process the send ring, or a part of it.
    pub(super) fn wake_sender(&self) -> io::Result<()> {
        ignore_transient(rustix::net::send(&self.0, &[], SendFlags::DONTWAIT).map(|_| ()))
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Falls back to poll(2) to wake the driver, because AF_XDP has no recv(2) before Linux 5.11.
fn or_poll(
    received: rustix::io::Result<()>,
    poll: impl FnOnce() -> rustix::io::Result<()>,
) -> rustix::io::Result<()> {
    if received == Err(Errno::OPNOTSUPP) { poll() } else { received }
}

/// Ignores transient errors, such as partial progress or a link that is down. The ring is processed later.
fn ignore_transient(result: rustix::io::Result<()>) -> io::Result<()> {
    match result {
        Ok(()) | Err(Errno::AGAIN | Errno::BUSY | Errno::NOBUFS | Errno::NETDOWN | Errno::INTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn falls_back_to_poll_if_recv_is_unsupported() {
        let polled = |received| {
            let mut polled = false;
            let result = ignore_transient(or_poll(received, || {
                polled = true;
                Ok(())
            }));
            assert!(result.is_ok());
            polled
        };
        // The error of `sock_no_recvmsg`, which these sockets used before Linux 5.11.
        assert!(polled(Err(Errno::OPNOTSUPP)));
        assert!(!polled(Ok(())) && !polled(Err(Errno::AGAIN)));
        assert!(ignore_transient(or_poll(Err(Errno::BADF), || Ok(()))).is_err());
    }
}
