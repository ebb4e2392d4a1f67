//! Errors of mounts.

use std::io;
use std::path::PathBuf;

/// An error while mounting, serving or unmounting.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MountError {
    /// The system has no FUSE device.
    #[error(
        "this system has no /dev/fuse: load the kernel module with `modprobe fuse`, or give the container the device"
    )]
    NoFuse,
    /// `fusermount3`, which unprivileged users need, is not installed.
    #[error(
        "only root can mount without `fusermount3`: install it (Debian package fuse3), or use `sudo velo mount`"
    )]
    NoHelper,
    /// The kernel or `fusermount3` denied the mount.
    #[error("cannot mount at {}: {reason}; in a container this needs the capability CAP_SYS_ADMIN", path.display())]
    Refused {
        /// Mount point.
        path: PathBuf,
        /// The system's error message.
        reason: String,
    },
    /// The mount point cannot be used for another reason.
    #[error("cannot mount at {}: {reason}", path.display())]
    MountPoint {
        /// Mount point.
        path: PathBuf,
        /// The system's error message.
        reason: String,
    },
    /// A stale mount occupies the mount point and cannot be removed.
    #[error("the process that served the mount at {path} has ended, and the mount cannot be removed: {reason}; run `umount -l {path}` as root", path = path.display())]
    Stale {
        /// Mount point.
        path: PathBuf,
        /// The system's error message.
        reason: String,
    },
    /// A mount cannot be removed.
    #[error("{} cannot be unmounted: {reason}", path.display())]
    Unmount {
        /// Mount point.
        path: PathBuf,
        /// The system's error message.
        reason: String,
    },
    /// Velo already serves a mount at the path.
    #[error("Velo serves a mount at {path} already: run `umount {path}` first", path = path.display())]
    Mounted {
        /// Mount point.
        path: PathBuf,
    },
    /// The writable layer cannot be set up.
    #[error("changes cannot be kept in {}: {reason}", path.display())]
    Changes {
        /// Directory of the writable layer.
        path: PathBuf,
        /// Description of the error.
        reason: String,
    },
    /// A system resource, such as a thread or memory, is unavailable.
    #[error("cannot serve the mount: {0}")]
    Serve(io::Error),
}
