//! Predicts the AF_XDP support of an interface from its properties and the kernel version, without opening a
//! port.

use super::interface::Interface;
use super::queue::pinned_bytes;
use super::{
    ETHERNET_BYTES, FRAME_MAX_BYTES, SINGLE_BUFFER_MAX_BYTES, XdpError, XdpOptions, chunks_per_queue,
};
use crate::packet::limits;

/// The first Linux version with BPF links for XDP.
const MIN_LINUX_VERSION: (u32, u32) = (5, 9);
/// The first Linux version with multi-buffer AF_XDP sockets.
const MULTI_BUFFER_LINUX_VERSION: (u32, u32) = (6, 6);

/// The predicted AF_XDP support of an interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct XdpSupport {
    /// The kernel's release.
    pub release: String,
    /// Whether the kernel is too old.
    pub kernel_too_old: bool,
    /// The maximum frame size, if the kernel limits it to less than the MTU allows.
    pub frame_limit_bytes: Option<usize>,
    /// Whether the interface receives through members, like a bond. The kernel then copies each frame.
    pub is_aggregate: bool,
    /// Number of receive queues.
    pub queues: u32,
    /// The pinned memory of all queues.
    pub pinned_bytes: u64,
}

/// Predicts the AF_XDP support of the interface called `name`.
///
/// # Errors
/// [`XdpError::Interface`].
pub fn predict_support(name: &str) -> Result<XdpSupport, XdpError> {
    let interface =
        Interface::find(name).map_err(|error| XdpError::Interface { interface: name.to_owned(), error })?;
    Ok(predict(&rustix::system::uname().release().to_string_lossy(), &interface))
}

fn predict(release: &str, interface: &Interface) -> XdpSupport {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map_while(|number| number.parse().ok());
    let version: (u32, u32) = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    let frame = interface.mtu + ETHERNET_BYTES;
    let is_frame_limited = frame > SINGLE_BUFFER_MAX_BYTES && version < MULTI_BUFFER_LINUX_VERSION;
    let queues = interface.queues.min(limits::MAX_XDP_QUEUES);
    let XdpOptions { receive_chunks, send_frames, .. } = XdpOptions::new("", ([0, 0, 0, 0], 0).into());
    let frame_max_bytes = if is_frame_limited { SINGLE_BUFFER_MAX_BYTES } else { frame.min(FRAME_MAX_BYTES) };
    XdpSupport {
        release: release.to_owned(),
        kernel_too_old: version < MIN_LINUX_VERSION,
        frame_limit_bytes: is_frame_limited.then_some(SINGLE_BUFFER_MAX_BYTES),
        is_aggregate: interface.is_aggregate,
        queues,
        pinned_bytes: pinned_bytes(
            queues,
            receive_chunks.min(chunks_per_queue(queues)),
            send_frames,
            frame_max_bytes,
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interface(mtu: usize, queues: u32, is_aggregate: bool) -> Interface {
        let mac = None;
        let program = None;
        let rate_bytes_per_s = None;
        Interface { index: 1, mac, mtu, is_up: true, program, queues, rate_bytes_per_s, is_aggregate }
    }

    #[test]
    fn old_kernels_limit_the_frame_size() {
        let shortened = |release, mtu| predict(release, &interface(mtu, 1, false)).frame_limit_bytes;
        assert_eq!(shortened("6.1.0-28-amd64", 9_000), Some(3_520));
        assert_eq!(shortened("6.1.0-28-amd64", 1_500), None);
        assert_eq!(shortened("6.6.1", 9_000), None);
        assert_eq!(shortened("6.12.0", 9_000), None);
        assert!(predict("5.4.0", &interface(1_500, 1, false)).kernel_too_old);
        assert!(!predict("5.10.0", &interface(1_500, 1, false)).kernel_too_old);
    }

    #[test]
    fn the_memory_of_many_queues_is_bounded() {
        let pinned = |queues| predict("6.12.0", &interface(1_500, queues, true)).pinned_bytes >> 20;
        assert_eq!((pinned(1), pinned(32), pinned(128), pinned(300)), (10, 258, 258, 258));
    }
}
