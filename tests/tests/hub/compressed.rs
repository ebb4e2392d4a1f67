//! A folder in which zeros take no space. The client writes out the holes of a sparse file.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A compressed btrfs file system in a sparse file. It is unmounted on drop.
pub struct Compressed {
    pub path: PathBuf,
}

impl Compressed {
    /// Creates and mounts the file system. Returns `None` without root or btrfs-progs.
    pub fn new(scratch: &Path, bytes: u64) -> Option<Self> {
        let image = scratch.join("compressed.img");
        let path = scratch.join("compressed");
        std::fs::File::create(&image).and_then(|file| file.set_len(bytes)).expect("a sparse file");
        std::fs::create_dir(&path).expect("a new folder");
        let succeeds = |command: &mut Command| {
            let run = command.stdout(Stdio::null()).stderr(Stdio::null()).status();
            run.is_ok_and(|status| status.success())
        };
        let options = "loop,noatime,compress-force=zstd:1";
        let made = succeeds(Command::new("mkfs.btrfs").arg("--quiet").arg(&image))
            && succeeds(Command::new("mount").args(["-o", options]).args([&image, &path]));
        made.then_some(Self { path })
    }
}

impl Drop for Compressed {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.path).status();
    }
}
