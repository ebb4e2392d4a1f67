//! Detects name collisions in case-insensitive directories (vfat, some network shares, ext4 with casefold).

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::os::fd::BorrowedFd;

use anyhow::bail;
use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::Errno;
use velo_object::BlobId;
use velo_object::tree::path_text;

use super::destination::Destination;
use super::selection::Selection;
use super::temporary::{private_name, sweep};
use crate::beneath;

/// Seed for the probe file's name.
const PROBE: &str = "case";

/// Fails where one entry of the tree would replace another one, before anything is written. Returns whether
/// the destination ignores case.
pub fn check(tree: &Selection<'_>, destination: &Destination) -> anyhow::Result<bool> {
    remove_probes(destination.fd());
    if !ignores_case(destination.fd()) {
        return Ok(false);
    }
    if let Some((one, other)) = find_case_collision(tree) {
        let dest = destination.display_path(b"");
        bail!(
            "{dest} ignores case, and `{one}` and `{other}` would be one file there: choose a DEST on another file system"
        );
    }
    Ok(true)
}

/// Returns the case-folded path.
pub fn fold(path: &[u8]) -> String {
    path_text(path).to_lowercase()
}

/// Removes the probe files of killed runs.
fn remove_probes(dir: BorrowedFd<'_>) {
    let _ = sweep(dir, |leftover| {
        leftover.is_for(PROBE.as_bytes()) && leftover.holds(&BlobId::of(PROBE.as_bytes()))
    });
}

fn ignores_case(dir: BorrowedFd<'_>) -> bool {
    (0..5).find_map(|_| probe(dir)).unwrap_or(false)
}

fn probe_name() -> OsString {
    private_name(&BlobId::of(PROBE.as_bytes()), OsStr::new(PROBE))
}

/// Creates a file and looks it up in upper case. Returns `None` if another run removed it meanwhile.
fn probe(dir: BorrowedFd<'_>) -> Option<bool> {
    let name = probe_name();
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    // Writing the first entry will report this error.
    if rustix::fs::openat(dir, &name, flags, Mode::from_raw_mode(0o600)).is_err() {
        return Some(false);
    }
    let uppercase = name.to_ascii_uppercase();
    let uppercase_exists = rustix::fs::statat(dir, &uppercase, AtFlags::SYMLINK_NOFOLLOW).is_ok();
    let was_removed = rustix::fs::unlinkat(dir, &name, AtFlags::empty()) == Err(Errno::NOENT);
    (uppercase_exists || !was_removed).then_some(uppercase_exists)
}

/// Finds two entries whose case-folded paths are equal, or where one is an ancestor of the other.
fn find_case_collision(tree: &Selection<'_>) -> Option<(String, String)> {
    let mut folded: HashMap<String, usize> = HashMap::with_capacity(tree.len());
    for (index, entry) in tree.iter().enumerate() {
        if let Some(other) = folded.insert(fold(entry.path), index) {
            return Some((path_text(tree.entry(other).path), path_text(entry.path)));
        }
    }
    for entry in tree.iter() {
        let mut parent = beneath::split(entry.path).0;
        while !parent.is_empty() {
            // Entries never contain each other, so a match is a collision.
            if let Some(other) = folded.get(&fold(parent)) {
                return Some((path_text(tree.entry(*other).path), path_text(entry.path)));
            }
            parent = beneath::split(parent).0;
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use velo_object::{EntryKind, SizedBlob, TreeBuilder};

    use super::*;

    #[test]
    fn the_test_file_of_a_killed_run_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let other = private_name(&BlobId::of(b"content"), OsStr::new(PROBE));
        let killed = probe_name().to_str().unwrap().replace(".part", "0.part");
        for name in [other.as_os_str(), OsStr::new(&killed)] {
            std::fs::write(dir.path().join(name), b"").unwrap();
        }
        remove_probes(Destination::open(dir.path()).unwrap().fd());
        let remaining: Vec<_> =
            std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(remaining, [other]);
    }

    #[test]
    fn names_that_differ_in_case_alone_are_found() {
        let same = |paths: &[&str]| {
            let mut builder = TreeBuilder::new();
            for path in paths {
                let sized_blob = SizedBlob { blob: BlobId::of(path.as_bytes()), size_bytes: 1 << 20 };
                builder.content(path.as_bytes(), EntryKind::File, sized_blob, 0).expect("a path");
            }
            find_case_collision(&Selection::all(&builder.finish(&[]).expect("a tree")))
                .map(|(one, other)| format!("{one} {other}"))
        };
        assert_eq!(same(&["README", "readme"]).as_deref(), Some("README readme"));
        assert_eq!(same(&["docs/É", "docs/é"]).as_deref(), Some("docs/É docs/é"));
        assert_eq!(same(&["A", "a/b"]).as_deref(), Some("A a/b"));
        assert_eq!(same(&["A/x", "a/y", "b"]), None, "two directories become one, and no file is lost");
    }

    #[test]
    fn detects_a_case_sensitive_directory() {
        let dir = tempfile::tempdir().expect("a directory");
        let destination = Destination::open(dir.path()).expect("a directory");
        assert!(!ignores_case(destination.fd()));
        assert_eq!(std::fs::read_dir(dir.path()).expect("readable").count(), 0);
    }
}
