//! Lets commands that fill one destination with the same content take turns. The first does the work, and the others
//! find the files unchanged.
//!
//! A turn is a lock on one byte of each existing directory on the way to the destination, so it creates no file, and
//! ends with its process. A directory takes only shared locks: a command takes its own, and steps back if there is
//! another. The turns only save work. Commands that cannot see each other's locks are correct too.

use std::fs::File;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use velo_context::interrupt::Interrupt;
use velo_context::progress::Progress;

use super::Request;

/// The shortest wait before the next attempt. The process id adds up to as much again.
const RETRY_MS: u32 = 31;

/// The turn of this command. It ends when the value is dropped.
#[derive(Debug)]
pub struct Turn(Vec<(File, libc::off_t)>);

impl Turn {
    /// Waits until no other command gets the same files into `dest`.
    pub fn wait(
        what: &str,
        request: &Request,
        dest: &Path,
        interrupt: &Interrupt,
        progress: &mut Progress,
    ) -> anyhow::Result<Self> {
        let turn = Self::new(&serde_json::to_vec(&(what, &request.filter))?, &std::path::absolute(dest)?);
        if !turn.try_take() {
            progress.phase("waiting for the same command");
            while !turn.try_take() {
                interrupt.sleep(Duration::from_millis((RETRY_MS + std::process::id() % RETRY_MS).into()));
                interrupt.check()?;
            }
            progress.phase("finding");
        }
        Ok(turn)
    }

    fn new(content: &[u8], dest: &Path) -> Self {
        let lock_in = |dir: &Path| {
            let file = File::options().read(true).custom_flags(libc::O_DIRECTORY).open(dir).ok()?;
            let rest = dest.strip_prefix(dir).ok()?.as_os_str().as_bytes();
            let hash = blake3::Hasher::new().update(content).update(rest).finalize();
            Some((file, (u64::from_le_bytes(*hash.as_bytes().first_chunk()?) >> 2) as libc::off_t))
        };
        Self(dest.ancestors().filter_map(lock_in).collect())
    }

    fn try_take(&self) -> bool {
        self.set(libc::F_RDLCK);
        let is_taken = self.0.iter().any(|(dir, byte)| {
            let mut conflict = lock(libc::F_WRLCK, *byte);
            // A lock on a whole directory belongs to another program.
            fcntl(dir, FcntlArg::F_OFD_GETLK(&mut conflict)).is_ok()
                && libc::c_int::from(conflict.l_type) != libc::F_UNLCK
                && conflict.l_start == *byte
        });
        if is_taken {
            self.set(libc::F_UNLCK);
        }
        !is_taken
    }

    fn set(&self, kind: libc::c_int) {
        // Some file systems have no locks.
        self.0.iter().for_each(|(dir, byte)| _ = fcntl(dir, FcntlArg::F_OFD_SETLK(&lock(kind, *byte))));
    }
}

fn lock(kind: libc::c_int, byte: libc::off_t) -> libc::flock {
    let l_whence = libc::SEEK_SET as libc::c_short;
    libc::flock { l_type: kind as libc::c_short, l_whence, l_start: byte, l_len: 1, l_pid: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_content_for_the_same_destination_waits() {
        let dir = tempfile::tempdir().unwrap();
        let dest = dir.path().join("new/model");
        let first = Turn::new(b"a", &dest);
        assert!(first.try_take());
        std::fs::create_dir_all(&dest).unwrap();
        assert!(!Turn::new(b"a", &dest).try_take());
        assert!(Turn::new(b"b", &dest).try_take());
        assert!(Turn::new(b"a", &dir.path().join("new/other")).try_take());
        first.set(libc::F_UNLCK);
        assert!(Turn::new(b"a", &dest).try_take());
    }
}
