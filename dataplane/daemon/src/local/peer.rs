//! Authorises clients of the local socket: velod's own user, root, and members of the socket's group.

use std::os::unix::net::UnixStream;

use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use rustix::process::geteuid;

/// The largest `/proc/PID/status` that is read.
const MAX_STATUS_BYTES: usize = 64 << 10;

/// The client's credentials, from `SO_PEERCRED`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Credentials {
    /// 0 for a process in another PID namespace.
    pub(super) pid: i32,
    pub(super) uid: u32,
}

/// Authorises a client. `group` owns the socket.
pub(super) fn authorize(stream: &UnixStream, group: u32) -> Result<Credentials, String> {
    let peer = getsockopt(stream, PeerCredentials).map_err(|error| format!("no credentials: {error}"))?;
    let (pid, uid, gid) = (peer.pid(), peer.uid(), peer.gid());
    let load_groups = || supplementary_groups(pid);
    if is_allowed(uid, gid, load_groups, geteuid().as_raw(), group) {
        Ok(Credentials { pid, uid })
    } else {
        Err(format!("process {pid} of user {uid} runs neither as velod's user nor in group {group}"))
    }
}

fn is_allowed(
    uid: u32,
    gid: u32,
    load_groups: impl FnOnce() -> Vec<u32>,
    daemon_uid: u32,
    group: u32,
) -> bool {
    uid == 0 || uid == daemon_uid || gid == group || load_groups().contains(&group)
}

/// Reads the supplementary groups from /proc, because `SO_PEERCRED` has only the primary one. This repeats
/// the kernel's check of the socket's mode.
fn supplementary_groups(pid: i32) -> Vec<u32> {
    let text = std::fs::read(format!("/proc/{pid}/status")).unwrap_or_default();
    parse_groups(&text[..text.len().min(MAX_STATUS_BYTES)])
}

fn parse_groups(status: &[u8]) -> Vec<u32> {
    String::from_utf8_lossy(status)
        .lines()
        .find_map(|line| line.strip_prefix("Groups:"))
        .map(|groups| groups.split_whitespace().filter_map(|group| group.parse().ok()).collect())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_only_daemon_user_root_and_group_members() {
        let no_groups = Vec::new;
        assert!(is_allowed(0, 0, no_groups, 1000, 50), "root");
        assert!(is_allowed(1000, 1000, no_groups, 1000, 50), "velod's user");
        assert!(is_allowed(1001, 50, no_groups, 1000, 50), "primary group");
        assert!(is_allowed(1001, 1001, || vec![7, 50], 1000, 50), "supplementary group");
        assert!(!is_allowed(1001, 1001, || vec![7, 51], 1000, 50), "unrelated user");
        assert!(!is_allowed(1001, 0, no_groups, 1000, 50), "root's group is not root");
    }

    #[test]
    fn groups_are_read_from_proc() {
        assert_eq!(parse_groups(b"Name:\tx\nGroups:\t4 24 1000 \nNgid:\t0\n"), [4, 24, 1000]);
        assert!(parse_groups(b"Name:\tx\n").is_empty());
        let (stream, _peer) = UnixStream::pair().expect("a pair");
        assert_eq!(
            authorize(&stream, u32::MAX).expect("this process is authorised").pid,
            std::process::id() as i32
        );
    }
}
