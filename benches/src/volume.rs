//! An empty folder on a file system of a given kind.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};

use crate::tools;

/// A kind of file system.
#[derive(Clone, Copy)]
pub(crate) struct Kind {
    pub(crate) name: &'static str,
    /// Magic number that `statfs` reports.
    magic: u32,
    mkfs: &'static str,
}

pub(crate) const EXT4: Kind = Kind { name: "ext4", magic: 0xEF53, mkfs: "mkfs.ext4" };
/// `mkfs.xfs` enables reflinks by default.
pub(crate) const XFS: Kind = Kind { name: "XFS", magic: 0x5846_5342, mkfs: "mkfs.xfs" };

/// A temporary directory. If its file system is of another kind, a new one is mounted from a loop device.
pub(crate) struct Volume {
    folder: tempfile::TempDir,
    mounted: Option<PathBuf>,
}

impl Volume {
    pub(crate) fn new(kind: Kind, bytes: u64) -> anyhow::Result<Self> {
        let folder = tempfile::Builder::new().prefix("velo-bench-").tempdir()?;
        if rustix::fs::statfs(folder.path())?.f_type as u32 == kind.magic {
            return Ok(Self { folder, mounted: None });
        }
        ensure!(rustix::process::getuid().is_root(), "only root can create a file system; set TMPDIR to one");
        let mkfs = tools::find(kind.mkfs).with_context(|| format!("{} is not installed", kind.mkfs))?;
        let image = folder.path().join("image");
        let mounted = folder.path().join("mounted");
        rustix::fs::fallocate(File::create(&image)?, rustix::fs::FallocateFlags::empty(), 0, bytes)?;
        std::fs::create_dir(&mounted)?;
        tools::run(Command::new(mkfs).arg("-q").arg(&image))?;
        tools::run(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(&mounted))?;
        let volume = Self { folder, mounted: Some(mounted) };
        // Otherwise everything would pass through the page cache twice.
        let direct = r#"losetup --direct-io=on "$(findmnt --noheadings --output SOURCE "$1")""#;
        tools::run(Command::new("sh").args(["-c", direct, "sh"]).arg(volume.path()))?;
        // The kernel keeps the file until the device is released.
        std::fs::remove_file(image)?;
        Ok(volume)
    }

    pub(crate) fn path(&self) -> &Path {
        self.mounted.as_deref().unwrap_or(self.folder.path())
    }

    /// Writes everything to the disk, and returns the bytes that are in use there.
    pub(crate) fn settle(&self) -> anyhow::Result<u64> {
        rustix::fs::syncfs(File::open(self.path())?)?;
        let system = rustix::fs::statvfs(self.path())?;
        Ok((system.f_blocks - system.f_bfree) * system.f_frsize)
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        if let Some(mounted) = &self.mounted {
            let _ = tools::run(Command::new("umount").arg("--lazy").arg(mounted));
        }
    }
}
