//! Kernel setup of a run: namespaces, mounts and the boot id.
//!
//! All mounts are in private mount namespaces, and each loop device detaches with its mount. So the kernel
//! removes them however a run ends.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};

/// The mount point of a run's private tmpfs. Images contain absolute paths, so it is the same in all runs. It
/// is a folder of its own, so that the mount hides neither the programs nor the repository.
const SCRATCH: &str = "/run/velo-power-loss";
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// A path in the run's private tmpfs.
pub fn scratch(name: &str) -> PathBuf {
    Path::new(SCRATCH).join(name)
}

/// The mount point of the recording disk, and later of each image.
pub fn disk() -> PathBuf {
    scratch("disk")
}

/// A path as an argument.
pub fn text(path: &Path) -> &str {
    path.to_str().expect("a path in UTF-8")
}

/// Runs a program that must succeed.
pub fn execute(program: &str, arguments: &[&str]) -> anyhow::Result<()> {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("{program} does not start"))?;
    let message = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program} {} failed: {}", arguments.join(" "), message.trim());
    Ok(())
}

/// This program in new namespaces, given as options of `unshare`. It is killed when the calling thread ends.
pub fn unshared(namespaces: &[&str]) -> anyhow::Result<Command> {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "unshare"]).args(namespaces).arg(std::env::current_exe()?);
    command.stdin(Stdio::null());
    Ok(command)
}

/// Prepares new mount and network namespaces: the tmpfs, the loopback interface, and a boot id that can be
/// changed.
pub fn prepare() -> anyhow::Result<()> {
    std::fs::create_dir_all(SCRATCH)?;
    execute("mount", &["-t", "tmpfs", "power-loss", SCRATCH])?;
    execute("ip", &["link", "set", "lo", "up"])?;
    std::fs::create_dir(disk())?;
    std::fs::write(scratch("boot-id"), "00000000-0000-4000-8000-000000000001\n")?;
    execute("mount", &["--bind", text(&scratch("boot-id")), BOOT_ID])
}

/// Changes the boot id. The store recognises a crash of the machine by it.
pub fn reboot() -> anyhow::Result<()> {
    Ok(std::fs::write(scratch("boot-id"), "00000000-0000-4000-8000-000000000002\n")?)
}

/// Creates ext4 in a file of zeros.
pub fn format(file: &Path) -> anyhow::Result<()> {
    // The superblock has two sectors. With `metadata_csum`, a torn one needs e2fsck before any mount.
    // The journal is small, so that it wraps and ext4 writes metadata in place.
    let options = "-q -F -b 4096 -N 4096 -J size=4 -O ^metadata_csum,uninit_bg,^resize_inode \
                   -E nodiscard,lazy_itable_init=1,lazy_journal_init=1";
    execute("mkfs.ext4", &options.split(' ').chain([text(file)]).collect::<Vec<_>>())
}

/// Mounts the file system in `file` at [`disk`] while `work` runs. The mount replays the journal.
pub fn mounted<T>(file: &Path, options: &str, work: impl FnOnce() -> T) -> anyhow::Result<T> {
    let options = format!("loop,noinit_itable,noatime,{options}");
    execute("mount", &["-t", "ext4", "-o", &options, text(file), text(&disk())])?;
    let result = work();
    // A killed process can keep files open for a moment.
    execute("umount", &["--lazy", text(&disk())])?;
    Ok(result)
}
