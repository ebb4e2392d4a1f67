//! Reads the kernel's statistics of a TCP connection.
#![allow(unsafe_code)]

use std::os::fd::{AsFd, AsRawFd};

/// Positions of `tcpi_total_retrans` and `tcpi_data_segs_out` in `struct tcp_info` of `linux/tcp.h`, in words
/// of 32 bits. The structure of glibc ends before the second.
const TOTAL_RETRANS: usize = 25;
const DATA_SEGS_OUT: usize = 39;
/// Minimum number of segments for a meaningful ratio.
const MIN_SEGMENTS: u32 = 500;

/// Returns the retransmissions per million sent data segments, or `None` if too few were sent.
pub fn retransmitted_ppm(socket: impl AsFd) -> Option<u64> {
    let mut info = [0u32; DATA_SEGS_OUT + 1];
    let descriptor = socket.as_fd().as_raw_fd();
    let mut len = size_of_val(&info) as libc::socklen_t;
    // SAFETY: the descriptor is open, the kernel writes at most `len` bytes, and any bytes are valid integers.
    // JUSTIFICATION: rustix has no wrapper for `TCP_INFO`.
    let result = unsafe {
        libc::getsockopt(
            descriptor,
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            info.as_mut_ptr().cast(),
            &raw mut len,
        )
    };
    let retransmitted = info[TOTAL_RETRANS];
    let sent = info[DATA_SEGS_OUT];
    (result == 0 && sent >= MIN_SEGMENTS)
        .then(|| u64::from(retransmitted.min(sent)) * 1_000_000 / u64::from(sent))
}
