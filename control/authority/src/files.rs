//! Reads and replaces the small files of an identity and an authority. Reads are limited in size, and a file
//! is never half-written.

use std::fs;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use super::AuthorityError;

/// The largest file, in bytes.
pub(super) const MAX_BYTES: u64 = 1 << 20;

/// Reads a file of at most `MAX_BYTES`.
pub fn read(path: &Path) -> Result<Vec<u8>, AuthorityError> {
    let error = |source| AuthorityError::Io { path: path.to_owned(), source };
    let bytes = fs::metadata(path).map_err(error)?.len();
    if bytes > MAX_BYTES {
        return Err(AuthorityError::Malformed {
            what: path.display().to_string(),
            reason: format!("the file is too large ({bytes} bytes)"),
        });
    }
    fs::read(path).map_err(error)
}

/// Replaces a file atomically and durably.
pub fn replace(path: &Path, bytes: &[u8], mode: u32) -> Result<(), AuthorityError> {
    let error = |source| AuthorityError::Io { path: path.to_owned(), source };
    let folder = path.parent().unwrap_or(Path::new("."));
    let temporary = path.with_extension(format!("new-{}", std::process::id()));
    let _ = fs::remove_file(&temporary);
    let written = (|| {
        let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
        // The mode above is masked by the umask.
        file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(mode))?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        fs::File::open(folder)?.sync_all()
    })();
    written.map_err(|source| {
        let _ = fs::remove_file(&temporary);
        error(source)
    })
}

/// Creates a directory that only its owner may enter. The parent stays traversable, because the node's socket
/// is below it.
pub(crate) fn create_private_dir(path: &Path) -> Result<(), AuthorityError> {
    use std::os::unix::fs::DirBuilderExt;
    let create = |path: &Path, mode| fs::DirBuilder::new().recursive(true).mode(mode).create(path);
    let parent_created = path.parent().map_or(Ok(()), |parent| create(parent, 0o711));
    let created = parent_created.and_then(|()| create(path, 0o700));
    created.map_err(|source| AuthorityError::Io { path: path.to_owned(), source })
}
