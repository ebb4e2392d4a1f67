//! Makes the pages of a destination in memory count against this command's memory limit, and not against the node's.

use std::fs::{File, Metadata};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::fs::MetadataExt as _;

use velo_files::stamp::is_on_tmpfs;
use velo_files::tmpfs::{allocate_pages, has_all_pages, looks_unwritten};
use velo_object::PIECE_BYTES;
use velo_socket::Client;

use super::threads;

/// Allocates the pages of a file on tmpfs before velod fills them. The kernel charges them to the first process that
/// touches them, and cannot evict them, so a model would get a node with a memory limit killed.
pub(super) fn charge_to_caller(velod: &Client, file: &File, size_bytes: u64) {
    let is_new = |metadata: &Metadata| metadata.len() != size_bytes;
    // A larger file is either sparse, or fails when it is written.
    let fits = |metadata: Metadata| {
        free_space(file.as_fd())
            .is_ok_and(|free| size_bytes <= free.bytes.saturating_add(metadata.blocks() * 512))
    };
    if size_bytes > 0
        && is_on_tmpfs(file)
        && file.metadata().ok().filter(is_new).is_some_and(fits)
        && !shares_cgroup(velod)
    {
        // The transfer reports a lack of space.
        let _ = allocate_pages(file, size_bytes, threads());
    }
}

/// The space that this process can fill on a file system.
#[derive(Debug, Clone, Copy)]
pub(super) struct FreeSpace {
    pub(super) bytes: u64,
    /// Whether the memory limit of this process leaves less than the file system. Without swap, it applies to tmpfs.
    pub(super) is_limited_by_memory: bool,
}

pub(super) fn free_space(file: BorrowedFd<'_>) -> rustix::io::Result<FreeSpace> {
    let volume = rustix::fs::fstatvfs(file)?;
    let volume_bytes = volume.f_bavail.saturating_mul(volume.f_frsize);
    let is_in_memory = is_on_tmpfs(file) && rustix::system::sysinfo().totalswap == 0;
    let memory_bytes =
        is_in_memory.then(velo_config::cgroup::free_memory_bytes).flatten().unwrap_or(u64::MAX);
    Ok(FreeSpace { bytes: volume_bytes.min(memory_bytes), is_limited_by_memory: memory_bytes < volume_bytes })
}

/// Whether nothing has arrived in a file since [`charge_to_caller`].
pub(super) fn is_only_allocated(file: BorrowedFd<'_>) -> bool {
    let Ok(file) = file.try_clone_to_owned().map(File::from) else { return false };
    let pieces = file.metadata().map_or(0, |metadata| metadata.len() / PIECE_BYTES);
    pieces > 0 && has_all_pages(&file) && (0..pieces).all(|index| looks_unwritten(&file, index))
}

/// False also if velod is in another namespace of processes, where its process id means nothing.
fn shares_cgroup(velod: &Client) -> bool {
    let peer = velod.shutdown_handle().ok().and_then(|socket| velo_files::peer_process(&socket));
    let cgroup = |process: u32| std::fs::read(format!("/proc/{process}/cgroup")).ok();
    peer.and_then(cgroup).is_some_and(|theirs| Some(theirs) == cgroup(std::process::id()))
}
