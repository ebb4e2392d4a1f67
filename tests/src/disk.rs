//! File systems that a test mounts, fills and freezes. They need root.

use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::fs::{FallocateFlags, fallocate, major, minor, statvfs, syncfs};

/// The file that takes the free space of a full disk.
const BALLAST: &str = "ballast";

/// Runs a program to its end.
///
/// # Errors
/// With its standard error, if it fails.
pub fn run(command: &mut Command) -> io::Result<()> {
    let output = command.stdin(Stdio::null()).output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

/// A mounted file system. It is unmounted when the value is dropped or the test is killed.
pub struct Disk {
    dir: PathBuf,
    /// A shell that thaws and unmounts the file system when its standard input closes.
    cleaner: Child,
}

impl Disk {
    /// Mounts a new ext4 of this size at `dir`. Its image is a sparse file beside `dir`.
    ///
    /// # Errors
    /// Without root, loop devices or `mkfs.ext4`.
    pub fn ext4(dir: &Path, bytes: u64) -> io::Result<Self> {
        let image = dir.with_extension("ext4");
        fs::create_dir_all(dir)?;
        File::create(&image)?.set_len(bytes)?;
        // No blocks are reserved for root, so a full disk is full for the nodes too.
        run(Command::new("mkfs.ext4").args(["-q", "-m", "0", "-b", "4096"]).arg(&image))?;
        run(Command::new("mount").args(["-o", "loop,noatime"]).arg(&image).arg(dir))?;
        Self::mounted_at(dir)
    }

    /// Takes over a file system that the caller has mounted at `dir`.
    ///
    /// # Errors
    /// Without `sh`.
    pub fn mounted_at(dir: &Path) -> io::Result<Self> {
        let script = r#"read -r _; mountpoint -q "$0" && fsfreeze --unfreeze "$0"; umount --lazy "$0""#;
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).arg(dir).process_group(0);
        let cleaner = shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        Ok(Self { dir: dir.to_owned(), cleaner })
    }

    /// The mount point.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The allocated bytes, including those of deleted files that are still open.
    pub fn used_bytes(&self) -> u64 {
        self.flush();
        let status = statvfs(&self.dir).expect("the file system is mounted");
        (status.f_blocks - status.f_bfree) * status.f_frsize
    }

    /// The allocated inodes, including those of deleted files that are still open.
    pub fn used_inodes(&self) -> u64 {
        let status = statvfs(&self.dir).expect("the file system is mounted");
        status.f_files - status.f_ffree
    }

    fn flush(&self) {
        syncfs(File::open(&self.dir).expect("the mount point opens")).expect("the file system is flushed");
    }

    /// Allocates all free space.
    pub fn fill(&self) {
        let ballast = File::create(self.dir.join(BALLAST)).expect("a new file");
        let mut end = 0;
        // ext4 releases the blocks of deleted files at the next commit of its journal.
        self.flush();
        for step in [16 << 20, 256 << 10, 4 << 10] {
            while fallocate(&ballast, FallocateFlags::empty(), end, step).is_ok() {
                end += step;
            }
        }
    }

    /// Makes an ext4 refuse new blocks, even after files were deleted. A user finds it so after root has filled it.
    ///
    /// # Errors
    /// If sysfs is read-only.
    pub fn withhold_all_blocks(&self) -> io::Result<()> {
        self.flush();
        let number = rustix::fs::stat(&self.dir)?.st_dev;
        let device = fs::read_link(format!("/sys/dev/block/{}:{}", major(number), minor(number)))?;
        let settings = Path::new("/sys/fs/ext4").join(device.file_name().unwrap_or_default());
        fs::write(settings.join("reserved_clusters"), statvfs(&self.dir)?.f_blocks.to_string())
    }

    /// Releases the space that [`fill`](Self::fill) allocated.
    pub fn release_space(&self) {
        fs::remove_file(self.dir.join(BALLAST)).expect("the disk was filled");
        self.flush();
    }

    /// Blocks all writes, or lets them continue.
    pub fn freeze(&self, frozen: bool) {
        let option = if frozen { "--freeze" } else { "--unfreeze" };
        run(Command::new("fsfreeze").arg(option).arg(&self.dir)).expect("fsfreeze works");
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // `wait` closes the standard input first.
        let _ = self.cleaner.wait();
    }
}
