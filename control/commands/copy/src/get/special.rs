//! Destinations other than regular files: symbolic links are followed, and devices and pipes receive a
//! stream.

use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Seek as _, SeekFrom, Write as _};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use rustix::fs::OFlags;
use rustix::io::Errno;
use velo_context::exit::Failure;
use velo_context::interrupt::Interrupt;
use velo_context::output;
use velo_object::Pieces;

/// Interval between attempts to open a pipe without a reader.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Whether DEST means standard output.
pub fn is_stdout(dest: &Path) -> bool {
    dest.as_os_str() == "-"
}

/// Whether DEST is standard output, or exists and is neither a file nor a directory.
pub fn is_special(dest: &Path) -> bool {
    is_stdout(dest) || dest.metadata().is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir())
}

/// Resolves a link to a file. A dangling link is returned unchanged, and will be replaced.
pub fn resolve_link(dest: &Path) -> PathBuf {
    let is_link = dest.symlink_metadata().is_ok_and(|metadata| metadata.is_symlink());
    if is_link && dest.is_file() { dest.canonicalize().ok() } else { None }.unwrap_or_else(|| dest.to_owned())
}

/// Writes a content into a device or a pipe. `read` fills a buffer with the piece of an index.
pub fn write_into(
    dest: &Path,
    size_bytes: u64,
    interrupt: &Interrupt,
    mut read: impl FnMut(u64, &mut [u8]) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let context = || format!("cannot write to {}", dest.display());
    let mut to = open(dest, interrupt).with_context(context)?;
    let is_disk = !is_stdout(dest) && to.metadata().with_context(context)?.file_type().is_block_device();
    if is_disk {
        super::image_lock::deny_qemu(&to, dest)?;
        let capacity = to.seek(SeekFrom::End(0)).with_context(context)?;
        to.rewind().with_context(context)?;
        if capacity < size_bytes {
            let size = output::bytes(size_bytes);
            let capacity = output::bytes(capacity);
            return Err(Failure::usage(format!(
                "{} has {capacity}, and the content has {size}",
                dest.display()
            )));
        }
    }
    let pieces = Pieces::new(size_bytes);
    let mut buffer = Vec::new();
    for index in 0..pieces.count() {
        buffer.resize(pieces.len(index) as usize, 0);
        read(index, &mut buffer)?;
        write_all(&mut to, &buffer, interrupt).with_context(context)?;
    }
    if is_disk { to.sync_all().with_context(context) } else { Ok(()) }
}

/// Opens the destination. For a pipe, waits for a reader.
fn open(dest: &Path, interrupt: &Interrupt) -> anyhow::Result<File> {
    if is_stdout(dest) {
        return Ok(std::io::stdout().as_fd().try_clone_to_owned()?.into());
    }
    let flags = (OFlags::NONBLOCK | OFlags::NOCTTY).bits() as i32;
    loop {
        match OpenOptions::new().write(true).custom_flags(flags).open(dest) {
            Err(error) if error.raw_os_error() == Some(Errno::NXIO.raw_os_error()) => {
                interrupt.check()?;
                std::thread::sleep(RETRY_INTERVAL);
            }
            opened => {
                let file = opened?;
                let current_flags = rustix::fs::fcntl_getfl(file.as_fd())?;
                rustix::fs::fcntl_setfl(file.as_fd(), current_flags - OFlags::NONBLOCK)?;
                return Ok(file);
            }
        }
    }
}

fn write_all(to: &mut File, mut bytes: &[u8], interrupt: &Interrupt) -> anyhow::Result<()> {
    while !bytes.is_empty() {
        interrupt.check()?;
        match to.write(bytes) {
            Ok(0) => return Err(std::io::Error::from(ErrorKind::WriteZero).into()),
            Ok(written) => bytes = &bytes[written..],
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn writes_into_a_fifo_without_replacing_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let pipe = dir.path().join("pipe");
        rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, 0o600.into()).expect("a pipe");
        let bytes: Vec<u8> = (0..3_000_000_u32).map(|n| (n % 251) as u8).collect();
        let reader = std::thread::spawn({
            let pipe = pipe.clone();
            move || {
                let mut read = Vec::new();
                File::open(pipe).and_then(|mut pipe| pipe.read_to_end(&mut read)).expect("readable");
                read
            }
        });
        let read = |index: u64, piece: &mut [u8]| Ok((&bytes[(index << 20) as usize..]).read_exact(piece)?);
        write_into(&pipe, bytes.len() as u64, &Interrupt::never(), read).expect("written");
        assert!(reader.join().expect("no panic") == bytes);
        assert!(is_special(&pipe) && !is_special(dir.path()) && !is_special(&dir.path().join("none")));
    }

    #[test]
    fn resolves_symlinks_unless_dangling() {
        let dir = tempfile::tempdir().expect("a directory");
        let at = |name: &str| dir.path().canonicalize().expect("path exists").join(name);
        std::fs::write(at("file"), b"x").expect("write succeeds");
        symlink("file", at("link")).expect("a link");
        symlink("nothing", at("dangling")).expect("a link");
        assert_eq!(resolve_link(&at("link")), at("file"));
        for name in ["file", "dangling", "new"] {
            assert_eq!(resolve_link(&at(name)), at(name));
        }
    }
}
