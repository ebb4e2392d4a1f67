//! Where DEST is no plain file: a link leads to the file that is written, and devices and pipes take the content as a stream.

use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Seek as _, SeekFrom, Write as _};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use rustix::fs::OFlags;
use rustix::io::Errno;

use super::place::Content;
use crate::exit::Failure;
use crate::interrupt::Interrupt;
use crate::output;

const BUFFER_BYTES: u64 = 1 << 20;
/// Between two looks at whether somebody reads from a pipe.
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// Whether DEST exists and is neither a file nor a directory.
pub fn is_special(dest: &Path) -> bool {
    dest.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir())
}

/// The file that a link leads to. A link that leads nowhere is itself replaced.
pub fn behind_links(dest: &Path) -> PathBuf {
    let is_link = dest.symlink_metadata().is_ok_and(|found| found.is_symlink());
    if is_link && dest.is_file() { dest.canonicalize().ok() } else { None }.unwrap_or_else(|| dest.to_owned())
}

/// Writes a content into a device or a pipe. `step` sees bytes as they go.
pub fn write_into(
    dest: &Path,
    content: &Content,
    interrupt: &Interrupt,
    mut step: impl FnMut(u64),
) -> anyhow::Result<()> {
    let context = || format!("cannot write to {}", dest.display());
    let mut to = open(dest, interrupt).with_context(context)?;
    let is_disk = to.metadata().with_context(context)?.file_type().is_block_device();
    if is_disk {
        let room = to.seek(SeekFrom::End(0)).with_context(context)?;
        to.rewind().with_context(context)?;
        if room < content.size_bytes {
            let (size, room) = (output::bytes(content.size_bytes), output::bytes(room));
            return Err(Failure::usage(format!("{} has {room}, and the content has {size}", dest.display())));
        }
    }
    let mut buffer = vec![0; BUFFER_BYTES.min(content.size_bytes) as usize];
    let mut at = 0;
    while at < content.size_bytes {
        let some = &mut buffer[..BUFFER_BYTES.min(content.size_bytes - at) as usize];
        content.file.read_exact_at(some, content.offset_bytes + at)?;
        write_all(&mut to, some, interrupt).with_context(context)?;
        at += some.len() as u64;
        step(some.len() as u64);
    }
    if is_disk { to.sync_all().with_context(context) } else { Ok(()) }
}

/// Waits until somebody reads from a pipe.
fn open(dest: &Path, interrupt: &Interrupt) -> anyhow::Result<File> {
    let flags = (OFlags::NONBLOCK | OFlags::NOCTTY).bits() as i32;
    loop {
        match OpenOptions::new().write(true).custom_flags(flags).open(dest) {
            Err(error) if error.raw_os_error() == Some(Errno::NXIO.raw_os_error()) => {
                interrupt.check()?;
                std::thread::sleep(LOOK_AGAIN);
            }
            opened => {
                let file = opened?;
                let now = rustix::fs::fcntl_getfl(file.as_fd())?;
                rustix::fs::fcntl_setfl(file.as_fd(), now - OFlags::NONBLOCK)?;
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
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_pipe_takes_the_content_and_stays_a_pipe() {
        let dir = tempfile::tempdir().expect("a directory");
        let pipe = dir.path().join("pipe");
        rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, 0o600.into()).expect("a pipe");
        let bytes: Vec<u8> = (0..3_000_000_u32).map(|n| (n % 251) as u8).collect();
        let file = tempfile::tempfile().expect("a file");
        file.write_all_at(&bytes, 7).expect("room");
        let content = Content { file: Arc::new(file), offset_bytes: 7, size_bytes: bytes.len() as u64 };
        let reader = std::thread::spawn({
            let pipe = pipe.clone();
            move || {
                let mut read = Vec::new();
                File::open(pipe).and_then(|mut pipe| pipe.read_to_end(&mut read)).expect("readable");
                read
            }
        });
        let mut seen = 0;
        write_into(&pipe, &content, &Interrupt::never(), |bytes| seen += bytes).expect("written");
        assert!(reader.join().expect("no panic") == bytes);
        assert_eq!(seen, bytes.len() as u64);
        assert!(is_special(&pipe) && !is_special(dir.path()) && !is_special(&dir.path().join("none")));
    }

    #[test]
    fn a_link_leads_to_the_file_that_is_written() {
        let dir = tempfile::tempdir().expect("a directory");
        let at = |name: &str| dir.path().canonicalize().expect("there").join(name);
        std::fs::write(at("file"), b"x").expect("room");
        symlink("file", at("link")).expect("a link");
        symlink("nothing", at("dangling")).expect("a link");
        assert_eq!(behind_links(&at("link")), at("file"));
        for name in ["file", "dangling", "new"] {
            assert_eq!(behind_links(&at(name)), at(name));
        }
    }
}
