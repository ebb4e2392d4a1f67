//! Authorises clients of the local socket: velod's own user, root, and members of the socket's group.

use std::os::unix::net::UnixStream;

use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use rustix::process::geteuid;

/// The client's credentials, from `SO_PEERCRED`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Credentials {
    /// 0 for a process in another PID namespace.
    pub(super) pid: i32,
    pub(super) uid: u32,
}

impl Credentials {
    /// Whether the client could write the store's files anyway.
    pub(super) fn owns_the_store(self) -> bool {
        self.uid == 0 || self.uid == geteuid().as_raw()
    }
}

/// Authorises a client. `group` owns the socket.
pub(super) fn authorize(stream: &UnixStream, group: u32) -> Result<Credentials, String> {
    let peer = getsockopt(stream, PeerCredentials).map_err(|error| format!("no credentials: {error}"))?;
    let pid = peer.pid();
    let uid = peer.uid();
    let gid = peer.gid();
    let load_groups = || velo_files::peer_groups(stream).unwrap_or_default();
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
    fn credentials_come_from_the_socket() {
        let (stream, _peer) = UnixStream::pair().expect("a pair");
        assert_eq!(
            authorize(&stream, u32::MAX).expect("this process is authorised").pid,
            std::process::id() as i32
        );
    }
}
