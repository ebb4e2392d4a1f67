//! Simulates bit rot in the store of a running node.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::PathBuf;

use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
use velo_object::BlobId;

use crate::{Node, wait_until};

/// Returns the path of a loose blob in the node's data directory.
pub fn stored_file(node: &Node, blob: BlobId) -> PathBuf {
    let hex = blob.to_hex();
    node.dir.join("data/store/blobs").join(&hex[..2]).join(&hex)
}

/// Changes a byte of a loose blob so that the node still considers the file verified, and serves it to peers.
///
/// A write to a mapped page changes no timestamp if the page is dirty already. So this dirties the page, lets
/// the node verify the file, and then changes the byte. It repeats that if a writeback came in between.
#[allow(unsafe_code)]
pub fn damage_silently(node: &Node, blob: BlobId, offset: u64) {
    let path = stored_file(node, blob);
    fs::set_permissions(&path, Permissions::from_mode(0o644)).expect("the stored file");
    let file = File::options().read(true).write(true).open(path).expect("the stored file");
    let ctime =
        || file.metadata().map(|metadata| (metadata.ctime(), metadata.ctime_nsec())).expect("metadata");
    let mut original = [0];
    file.read_exact_at(&mut original, offset).expect("the offset is inside the file");
    let len = offset as usize + 1;
    let protection = ProtFlags::READ | ProtFlags::WRITE;
    // SAFETY: the kernel chooses an unused address.
    let start =
        unsafe { mmap(std::ptr::null_mut(), len, protection, MapFlags::SHARED, &file, 0) }.expect("mapped");
    // SAFETY: the byte is inside the mapping and the file, and no reference to it exists.
    let write = |byte: u8| unsafe { start.cast::<u8>().add(len - 1).write_volatile(byte) };
    wait_until("the damage leaves the timestamps unchanged", || {
        write(original[0]);
        let verified = ctime();
        node.socket().open(blob, false).expect("the file is intact");
        write(!original[0]);
        ctime() == verified
    });
    // SAFETY: the mapping is not used again.
    unsafe { munmap(start, len) }.expect("unmapped");
}
