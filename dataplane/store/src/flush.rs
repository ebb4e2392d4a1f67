//! Flushes files and directories so that they survive a power loss.
//!
//! Linux reports a lost write only once. The pages then count as clean, so a second flush succeeds although
//! the disk does not have them. Data whose flush failed is therefore discarded ([`StoreError::LostWrite`])
//! and never flushed again.

use std::collections::HashSet;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;

use crate::StoreError;
use crate::error::At as _;

/// Minimum number of files for which one `syncfs` is faster than flushing each file.
pub(crate) const SYNCFS_THRESHOLD: usize = 64;
/// The first Linux whose `syncfs` reports lost writes. On overlayfs it never does.
const MIN_KERNEL_FOR_SYNCFS_ERRORS: (u32, u32) = (5, 8);
const OVERLAYFS: i64 = 0x794c_7630;

/// The file system of a volume.
#[derive(Debug)]
pub(crate) struct Disk {
    /// Opened before the store writes anything: a descriptor reports only errors that occur after it was
    /// opened.
    root: File,
    writeback_failed: AtomicBool,
    /// Device and inode of hard-linked files whose flush failed. The store unlinks its hard link, but the
    /// file still exists, and a second flush would falsely succeed.
    failed_links: Mutex<HashSet<(u64, u64)>>,
}

impl Disk {
    pub fn open(root: &Path) -> Result<Self, StoreError> {
        let root = File::open(root).at(root)?;
        Ok(Self { root, writeback_failed: AtomicBool::new(false), failed_links: Mutex::default() })
    }

    /// Flushes the whole file system. An error may concern any file, including those of other programs.
    pub fn flush(&self) -> io::Result<()> {
        let result = rustix::io::retry_on_intr(|| rustix::fs::syncfs(&self.root));
        if result.is_err() {
            self.writeback_failed.store(true, Relaxed);
        }
        Ok(result?)
    }

    /// Whether [`Self::flush`] reports lost writes.
    pub fn reports_errors(&self) -> bool {
        syncfs_reports_errors(&self.root)
    }

    /// Whether a flush of the whole file system has ever failed.
    pub fn has_writeback_error(&self) -> bool {
        self.writeback_failed.load(Relaxed)
    }

    /// Flushes a file by path. The file may have a hard link outside the store.
    pub fn flush_link(&self, path: &Path) -> Result<(), StoreError> {
        let file = File::open(path).at(path)?;
        // Read the inode first, so that a failed flush can always be recorded.
        let metadata = file.metadata().at(path)?;
        let flushed = file.sync_all();
        flushed
            .inspect_err(|_| _ = self.failed_links.lock().insert((metadata.dev(), metadata.ino())))
            .map_err(lost_write(path))
    }

    /// Whether a flush of this linked file has failed.
    pub fn has_failed_link(&self, metadata: &Metadata) -> bool {
        self.failed_links.lock().contains(&(metadata.dev(), metadata.ino()))
    }
}

/// Whether `syncfs` reports lost writes on the file system of `path`. If not, the store flushes each file
/// separately. Returns true if `path` cannot be opened.
pub fn reports_lost_writes(path: &Path) -> bool {
    File::open(path).map_or(true, |file| syncfs_reports_errors(&file))
}

/// Whether `syncfs` reports lost writes of this file's file system.
pub(crate) fn syncfs_reports_errors(file: &File) -> bool {
    let overlay = rustix::fs::fstatfs(file).map_or(true, |system| system.f_type == OVERLAYFS);
    !overlay && kernel_reports_syncfs_errors(&rustix::system::uname().release().to_string_lossy())
}

fn kernel_reports_syncfs_errors(release: &str) -> bool {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map_while(|number| number.parse().ok());
    numbers
        .next()
        .zip(numbers.next())
        .is_some_and(|version: (u32, u32)| version >= MIN_KERNEL_FOR_SYNCFS_ERRORS)
}

/// Returns how many directories still need their own flush after a successful `syncfs`. One is needed even if
/// `syncfs` reports lost writes: before Linux 5.17 it ignores journal errors, which the flush of any
/// directory reports.
pub(crate) fn remaining_flushes(folders: usize, reports_errors: bool) -> usize {
    if reports_errors { folders.min(1) } else { folders }
}

/// Clones an I/O error, to report it for several blobs.
pub(crate) fn clone_io_error(error: &io::Error) -> io::Error {
    error.raw_os_error().map_or_else(|| error.kind().into(), io::Error::from_raw_os_error)
}

pub(crate) fn lost_write(path: &Path) -> impl FnOnce(io::Error) -> StoreError {
    let path = path.to_owned();
    move |error| StoreError::LostWrite { path, error }
}

/// Flushes the entries of a directory.
pub(crate) fn flush_dir(path: &Path) -> Result<(), StoreError> {
    File::open(path).at(path)?.sync_all().map_err(lost_write(path))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::PathBuf;
    use std::process::Command;

    use super::*;

    #[test]
    fn flushes_all_dirs_if_syncfs_hides_errors() {
        assert_eq!((remaining_flushes(100, true), remaining_flushes(100, false)), (1, 100));
    }

    /// An ext4 file system whose backing image runs out of space. It has no journal, because a failed write of that
    /// makes every later flush fail.
    struct FailingDisk(tempfile::TempDir);

    impl FailingDisk {
        /// None without root, loop devices or mkfs.ext4.
        fn mount() -> Option<Self> {
            let disk = Self(tempfile::tempdir().expect("create temp dir"));
            let small = disk.0.path().join("small");
            let image = disk.0.path().join("small/image");
            let files = disk.files();
            fs::create_dir(&small).and_then(|()| fs::create_dir(&files)).expect("create directories");
            let run = |program: &str, arguments: &[&str], at: &[&Path]| {
                let output = Command::new(program).args(arguments).args(at).output();
                output.is_ok_and(|output| output.status.success())
            };
            let mounted = run("mount", &["-t", "tmpfs", "-o", "size=12m", "tmpfs"], &[&small])
                && File::create(&image).and_then(|file| file.set_len(64 << 20)).is_ok()
                && run(
                    "mkfs.ext4",
                    &["-q", "-O", "^has_journal", "-E", "lazy_itable_init=0,nodiscard"],
                    &[&image],
                )
                && run("mount", &["-o", "loop"], &[&image, &files]);
            mounted.then_some(disk)
        }

        fn files(&self) -> PathBuf {
            self.0.path().join("files")
        }
    }

    impl Drop for FailingDisk {
        fn drop(&mut self) {
            for mounted in [self.files(), self.0.path().join("small")] {
                let _ = Command::new("umount").arg("-q").arg(mounted).status();
            }
        }
    }

    #[test]
    fn syncfs_reports_lost_writes_as_predicted() {
        let Some(disk) = FailingDisk::mount() else {
            velo_skip::skip("lost writes: this needs root, loop devices and mkfs.ext4");
            return;
        };
        let root = File::open(disk.files()).expect("open the mount point");
        fs::write(disk.files().join("data"), vec![7; 24 << 20]).expect("buffered write succeeds");
        let reported = rustix::fs::syncfs(&root).is_err();
        assert_eq!(reported, syncfs_reports_errors(&root), "{:?}", rustix::system::uname().release());
        assert!(rustix::fs::syncfs(&root).is_ok(), "the error is reported only once");
    }

    #[test]
    fn detects_old_kernels_from_release_string() {
        for new in ["5.8.0", "5.10.0-28-amd64", "6.1.0", "10.0", "5.8-rc1"] {
            assert!(kernel_reports_syncfs_errors(new), "{new}");
        }
        for old in ["5.7.19", "4.18.0-553.el8_10.x86_64", "4.4.0", "", "unknown", "5"] {
            assert!(!kernel_reports_syncfs_errors(old), "{old}");
        }
    }
}
