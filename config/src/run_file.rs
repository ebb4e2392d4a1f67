//! The small files that a daemon writes at each start: its ready file and the API's token.
//!
//! A node must start on a full disk, so that its content can be removed. Deleting a file does not help a service
//! if root has used the file system's reserved blocks. So a file that is withdrawn keeps its block under another
//! name, and is overwritten if no new file can be created.

use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

fn spare_of(path: &Path) -> PathBuf {
    path.with_extension("spare")
}

/// Replaces a file. Readers never see a part of it. It is not flushed, because it is void after a reboot.
///
/// # Errors
/// The I/O error of creating the file.
pub fn write(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let write_through = |temporary: &Path, is_new: bool| {
        let mut file = OpenOptions::new().write(true).create_new(is_new).mode(mode).open(temporary)?;
        // The mode above is masked by the umask.
        file.set_permissions(Permissions::from_mode(mode))?;
        file.write_all(bytes)?;
        file.set_len(bytes.len() as u64)?;
        fs::rename(temporary, path)
    };
    let temporary = path.with_extension("new");
    let _ = fs::remove_file(&temporary);
    write_through(&temporary, true).or_else(|error| {
        let _ = fs::remove_file(&temporary);
        if !matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) {
            return Err(error);
        }
        withdraw(path).and_then(|()| write_through(&spare_of(path), false)).map_err(|_| error)
    })
}

/// Takes a file away from its readers.
///
/// # Errors
/// The file exists, and can be neither renamed nor deleted.
pub fn withdraw(path: &Path) -> io::Result<()> {
    match fs::rename(path, spare_of(path)).or_else(|_| fs::remove_file(path)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
