//! Removes the damage that keeps Git from reading or changing the refs of a repository.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use crate::error::io_error;
use crate::{GitError, Oid, hook};

pub(crate) fn has_packed_refs(repository: &Path) -> bool {
    fs::metadata(repository.join("packed-refs")).is_ok_and(|file| file.len() > 0)
}

fn is_oid(text: &[u8]) -> bool {
    std::str::from_utf8(text).is_ok_and(|text| text.trim_end().parse::<Oid>().is_ok())
}

fn is_ref(text: &[u8]) -> bool {
    text.starts_with(b"ref:") || is_oid(text)
}

fn is_packed_line(line: &[u8]) -> bool {
    let first_word = line.split(|byte| *byte == b' ').next().unwrap_or_default();
    let is_entry = is_oid(first_word) && line[first_word.len()..].starts_with(b" refs/");
    line.ends_with(b"\n")
        && !line.contains(&0)
        && (is_entry || line.starts_with(b"# pack-refs") || line.strip_prefix(b"^").is_some_and(is_oid))
}

fn remove_loose(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = entry.path();
        let is_lock = path.extension().is_some_and(|extension| extension == "lock");
        if entry.file_type()?.is_dir() {
            remove_loose(&path)?;
        } else if entry.file_type()?.is_file() && !is_lock && !is_ref(&fs::read(&path)?) {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Removes the loose refs that have no value, and `packed-refs` from its first invalid line. An invalid `HEAD` gets the
/// target `head`.
///
/// # Errors
/// [`GitError::Io`].
pub fn remove_broken_refs(repository: &Path, head: &str) -> Result<(), GitError> {
    let remove = || {
        let write =
            |name: &str, text: &[u8]| hook::write(&repository.join(name), text, 0o644, File::sync_all);
        ["refs", "objects/pack"].iter().try_for_each(|dir| fs::create_dir_all(repository.join(dir)))?;
        if !head.is_empty() && !fs::read(repository.join("HEAD")).is_ok_and(|text| is_ref(&text)) {
            write("HEAD", format!("ref: {head}\n").as_bytes())?;
        }
        let packed = fs::read(repository.join("packed-refs")).unwrap_or_default();
        let lines = packed.split_inclusive(|byte| *byte == b'\n');
        let valid_bytes = lines.take_while(|line| is_packed_line(line)).map(<[u8]>::len).sum();
        if valid_bytes < packed.len() {
            write("packed-refs", &packed[..valid_bytes])?;
        }
        // With that format, `refs` has only a placeholder.
        if repository.join("reftable").exists() { Ok(()) } else { remove_loose(&repository.join("refs")) }
    };
    remove().map_err(io_error(repository))
}
