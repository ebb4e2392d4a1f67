//! Reads the mount table and removes stale mounts. A mount whose process has exited stays in the table, but
//! every access to it fails.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use rustix::process::Pid;

use crate::MountError;

/// File system type of Velo's mounts.
const FILESYSTEM_TYPE: &[u8] = b"fuse.velo";
/// Linux's limit on consecutive symbolic links.
const MAX_LINKS: usize = 40;
/// Prefix of an overlay's source name. The id of the serving process follows it.
const OVERLAY_PREFIX: &[u8] = b"velo:";

/// Removes a stale mount at `path`. Fails if Velo still serves a mount there.
///
/// # Errors
/// [`MountError`].
pub fn remove_stale(path: &Path) -> Result<(), MountError> {
    let table = std::fs::read("/proc/self/mountinfo").map_err(MountError::Serve)?;
    // The last component may be the stale mount, so only its parent can be canonicalised.
    let mount_point = resolve_mount_point(path)
        .map_err(|error| MountError::MountPoint { path: path.to_owned(), reason: error.to_string() })?;
    match topmost(&table, &mount_point) {
        Some(entry) if entry.kind == FILESYSTEM_TYPE => {}
        Some(entry) => match entry.serving_process() {
            Some(process) if rustix::process::test_kill_process(process).is_err() => {
                detach(&mount_point)
                    .map_err(|reason| MountError::Stale { path: mount_point.clone(), reason })?;
                // The FUSE mount below the overlay is stale too.
                return remove_stale(path);
            }
            Some(_) => return Err(MountError::Mounted { path: mount_point }),
            None => return Ok(()),
        },
        None => return Ok(()),
    }
    // The kernel caches `stat`, but `statfs` always reaches the serving process.
    match rustix::fs::statfs(&mount_point) {
        // `ECONNABORTED` occurs if the call was waiting for a successor.
        Err(rustix::io::Errno::NOTCONN | rustix::io::Errno::CONNABORTED) => {}
        _ => return Err(MountError::Mounted { path: mount_point }),
    }
    detach(&mount_point).map_err(|reason| MountError::Stale { path: mount_point.clone(), reason })?;
    tracing::info!(path = %mount_point.display(), "removed a stale mount");
    Ok(())
}

/// Returns the source name of Velo's read-only mount at `path`, if any. Removes a stale mount.
///
/// # Errors
/// Fails if the path or the mount table cannot be read, or a stale mount cannot be removed.
pub fn mounted(path: &Path) -> Result<Option<OsString>, MountError> {
    match remove_stale(path) {
        Err(MountError::Mounted { path }) => {
            let table = std::fs::read("/proc/self/mountinfo").map_err(MountError::Serve)?;
            Ok(topmost(&table, &path)
                .filter(|entry| entry.kind == FILESYSTEM_TYPE)
                .map(|entry| unescape(entry.source)))
        }
        done => done.map(|()| None),
    }
}

/// Detaches the mount at `path`. Open files stay usable.
///
/// # Errors
/// [`MountError`].
pub fn unmount(path: &Path) -> Result<(), MountError> {
    detach(path).map_err(|reason| MountError::Unmount { path: path.to_owned(), reason })
}

fn resolve_mount_point(path: &Path) -> io::Result<PathBuf> {
    let mut path = std::path::absolute(path)?;
    // Follow symbolic links in the last component.
    for _ in 0..MAX_LINKS {
        let Ok(target) = std::fs::read_link(&path) else { break };
        path = path.parent().unwrap_or(&path).join(target);
    }
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => Ok(parent.canonicalize()?.join(name)),
        _ => Ok(path),
    }
}

/// An entry of the mount table.
struct MountEntry<'a> {
    /// Device number, as `major:minor`.
    device: &'a [u8],
    kind: &'a [u8],
    source: &'a [u8],
}

impl MountEntry<'_> {
    /// Returns the serving process if this is one of Velo's overlays.
    fn serving_process(&self) -> Option<Pid> {
        let number = self.source.strip_prefix(OVERLAY_PREFIX).filter(|_| self.kind == b"overlay")?;
        Pid::from_raw(str::from_utf8(number).ok()?.parse().ok()?)
    }
}

/// Returns the source name for the overlay of a process.
pub(crate) fn overlay_source(process: u32) -> String {
    format!("{}{process}", str::from_utf8(OVERLAY_PREFIX).unwrap_or_default())
}

/// Whether the topmost mount at `path` is the overlay of `process`.
pub(crate) fn is_overlay_of(table: &[u8], path: &Path, process: u32) -> bool {
    let Ok(path) = resolve_mount_point(path) else { return false };
    let pid = topmost(table, &path).and_then(|entry| entry.serving_process());
    pid.is_some_and(|pid| pid.as_raw_nonzero().get().unsigned_abs() == process)
}

/// Returns the device number of the topmost mount at `path`.
pub(crate) fn device_at(path: &Path) -> Option<String> {
    let table = std::fs::read("/proc/self/mountinfo").ok()?;
    topmost(&table, &resolve_mount_point(path).ok()?)
        .map(|entry| String::from_utf8_lossy(entry.device).into_owned())
}

/// The topmost mount at a path.
fn topmost<'a>(table: &'a [u8], path: &Path) -> Option<MountEntry<'a>> {
    table.split(|byte| *byte == b'\n').rev().find_map(|line| {
        let mut fields = line.split(|byte| *byte == b' ');
        let device = fields.nth(2)?;
        let mount_point = fields.nth(1)?;
        // The type and the source come after a field that is a dash.
        let mut trailing_fields = fields.skip_while(|field| *field != b"-").skip(1);
        let entry = MountEntry { device, kind: trailing_fields.next()?, source: trailing_fields.next()? };
        (unescape(mount_point).as_os_str() == path.as_os_str()).then_some(entry)
    })
}

/// Decodes the octal escapes that the mount table uses for whitespace and backslashes.
fn unescape(text: &[u8]) -> OsString {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((&first, after)) = rest.split_first() {
        let digits = after.get(..3).filter(|digits| first == b'\\' && digits.iter().all(u8::is_ascii_digit));
        let code = digits.and_then(|digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok());
        bytes.push(code.unwrap_or(first));
        rest = if code.is_some() { &after[3..] } else { after };
    }
    OsString::from_vec(bytes)
}

/// Unmounts lazily, through `fusermount3` if this process lacks the privilege.
pub(crate) fn detach(path: &Path) -> Result<(), String> {
    match umount2(path, MntFlags::MNT_DETACH) {
        Ok(()) => Ok(()),
        Err(Errno::EPERM) => {
            let mut helper = Command::new("fusermount3");
            helper.args(["-u", "-z", "--"]).arg(path).stdin(Stdio::null());
            let output = helper.output().map_err(|error| format!("fusermount3: {error}"))?;
            let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
            if output.status.success() { Ok(()) } else { Err(stderr) }
        }
        Err(error) => Err(error.desc().to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_topmost_mount_at_a_path_counts() {
        let table = b"\
            22 1 254:0 / / rw,relatime - ext4 /dev/vda rw\n\
            90 22 0:50 / /mnt/with\\040blank ro,nosuid shared:7 - fuse.velo models/a ro,user_id=0\n\
            91 22 0:51 / /mnt/b ro - fuse.velo models/b ro\n\
            92 22 0:52 / /mnt/b rw - tmpfs tmpfs rw\n";
        let kind = |path: &str| topmost(table, Path::new(path)).map(|entry| entry.kind);
        assert_eq!(kind("/mnt/with blank"), Some(FILESYSTEM_TYPE));
        assert_eq!(topmost(table, Path::new("/mnt/b")).map(|entry| entry.device), Some(&b"0:52"[..]));
        assert_eq!(kind("/mnt/b"), Some(&b"tmpfs"[..]), "another mount covers it");
        assert_eq!((kind("/"), kind("/mnt/c")), (Some(&b"ext4"[..]), None));
    }

    #[test]
    fn the_overlay_source_identifies_the_serving_process() {
        let table = format!("93 22 0:53 / /mnt rw - overlay {} rw,lowerdir=/x", overlay_source(7));
        assert!(is_overlay_of(table.as_bytes(), Path::new("/mnt"), 7));
        assert!(!is_overlay_of(table.as_bytes(), Path::new("/mnt"), 8));
        let other = b"93 22 0:53 / /mnt rw - overlay overlay rw,lowerdir=/x";
        assert!(topmost(other, Path::new("/mnt")).is_some_and(|entry| entry.serving_process().is_none()));
    }

    #[test]
    fn symbolic_links_are_resolved() {
        let dir = tempfile::tempdir().expect("a directory");
        let mount_point = dir.path().canonicalize().expect("there").join("place");
        std::fs::create_dir(&mount_point).expect("a directory");
        for (name, target) in [("first", "place"), ("second", "./first"), ("round", "round")] {
            std::os::unix::fs::symlink(target, dir.path().join(name)).expect("a link");
        }
        let found = ["place", "first", "second"].map(|name| resolve_mount_point(&dir.path().join(name)).ok());
        assert_eq!(
            found,
            [Some(&mount_point), Some(&mount_point), Some(&mount_point)]
                .map(|mount_point| mount_point.cloned())
        );
        assert!(resolve_mount_point(&dir.path().join("round")).is_ok(), "a link cycle terminates");
    }

    #[test]
    fn a_plain_directory_is_left_alone() {
        let dir = tempfile::tempdir().expect("a directory");
        assert!(remove_stale(dir.path()).is_ok());
        assert_eq!(unescape(b"a\\134b\\x"), OsString::from_vec(b"a\\b\\x".to_vec()));
    }
}
