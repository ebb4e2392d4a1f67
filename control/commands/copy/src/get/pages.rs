//! Makes the pages of a destination in memory count against this command's memory limit, and not against the node's.

use std::fs::File;

use velo_files::stamp::is_on_tmpfs;
use velo_socket::Client;

use super::threads;

/// Allocates the pages of a file on tmpfs before velod fills them. The kernel charges them to the first process that
/// touches them, and cannot evict them, so a model would get a node with a memory limit killed.
pub(super) fn charge_to_caller(velod: &Client, file: &File, size_bytes: u64) {
    let is_new = || file.metadata().is_ok_and(|metadata| metadata.len() == 0);
    // A larger file is either sparse, or fails when it is written.
    let fits =
        || rustix::fs::fstatvfs(file).is_ok_and(|volume| size_bytes <= volume.f_bavail * volume.f_frsize);
    if size_bytes > 0 && is_on_tmpfs(file) && is_new() && !shares_cgroup(velod) && fits() {
        // The transfer reports a lack of space.
        let _ = velo_files::tmpfs::allocate_pages(file, size_bytes, threads());
    }
}

/// False also if velod is in another namespace of processes, where its process id means nothing.
fn shares_cgroup(velod: &Client) -> bool {
    let peer = velod.shutdown_handle().ok().and_then(|socket| velo_files::peer_process(&socket));
    let cgroup = |process: u32| std::fs::read(format!("/proc/{process}/cgroup")).ok();
    peer.and_then(cgroup).is_some_and(|theirs| Some(theirs) == cgroup(std::process::id()))
}
