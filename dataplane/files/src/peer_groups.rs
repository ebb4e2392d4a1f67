//! The process and the supplementary groups of the peer of a Unix socket.

use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;

/// Linux's `NGROUPS_MAX`.
const MAX_GROUPS: usize = 65_536;

/// Returns the groups that the peer had when it connected. This also works across PID namespaces.
///
/// # Errors
/// Fails before Linux 4.13.
pub fn peer_groups(stream: &UnixStream) -> io::Result<Vec<u32>> {
    let mut groups = vec![0u32; MAX_GROUPS];
    let mut bytes = size_of_val(groups.as_slice()) as libc::socklen_t;
    let socket = stream.as_raw_fd();
    let buffer = groups.as_mut_ptr().cast();
    // SAFETY: the kernel writes at most `bytes` bytes, which is the size of `groups`.
    if unsafe { libc::getsockopt(socket, libc::SOL_SOCKET, libc::SO_PEERGROUPS, buffer, &raw mut bytes) } != 0
    {
        return Err(io::Error::last_os_error());
    }
    groups.truncate(bytes as usize / size_of::<u32>());
    Ok(groups)
}

/// Returns the process at the other end of a Unix socket, unless it is outside this namespace of processes.
pub fn peer_process(socket: &impl std::os::fd::AsRawFd) -> Option<u32> {
    let mut peer = libc::ucred { pid: 0, uid: 0, gid: 0 };
    let mut len = size_of_val(&peer) as libc::socklen_t;
    // SAFETY: the kernel writes at most `len` bytes to `peer`.
    unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            (&raw mut peer).cast(),
            &raw mut len,
        )
    };
    u32::try_from(peer.pid).ok().filter(|pid| *pid > 0)
}
