//! Splits an installation of npm into one directory for each package.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::Result;

/// Returns the sorted entries of a directory.
fn entries(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut paths = dir.read_dir()?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

/// Returns the entries of a package, without the packages that are nested in it.
fn own_entries(package: &Path) -> Result<Vec<PathBuf>> {
    Ok(entries(package)?.into_iter().filter(|path| !path.ends_with("node_modules")).collect())
}

/// Hashes the paths, modes and contents of a package.
pub fn fingerprint(package: &Path) -> Result<blake3::Hash> {
    let mut hasher = blake3::Hasher::new();
    let mut queue = own_entries(package)?;
    while let Some(path) = queue.pop() {
        let metadata = path.symlink_metadata()?;
        hasher.update(
            format!("{path:?} {} {:?}\n", metadata.permissions().mode(), path.read_link().ok()).as_bytes(),
        );
        if metadata.is_dir() {
            queue.extend(entries(&path)?);
        } else if metadata.is_file() {
            hasher.update_reader(File::open(path)?)?;
        }
    }
    Ok(hasher.finalize())
}

/// Moves a package's own files into the new directory `dest`.
pub fn move_package(package: &Path, dest: &Path) -> Result<()> {
    fs::create_dir(dest)?;
    for path in own_entries(package)? {
        fs::rename(&path, dest.join(path.strip_prefix(package)?))?;
    }
    // The directory stays if it has nested packages.
    let _ = fs::remove_dir(package);
    Ok(())
}

/// Removes the effect of the builder's umask, which would change the ids of trees.
pub fn normalise_modes(path: &Path) -> Result<()> {
    let metadata = path.symlink_metadata()?;
    let mode = metadata.permissions().mode() & 0o7777;
    let normal = if mode & 0o100 == 0 { 0o644 } else { 0o755 };
    if !metadata.is_symlink() && mode != normal {
        fs::set_permissions(path, Permissions::from_mode(normal))?;
    }
    if metadata.is_dir() {
        entries(path)?.iter().try_for_each(|path| normalise_modes(path))?;
    }
    Ok(())
}
