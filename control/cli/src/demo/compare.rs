//! Compares a directory with its source: names, file types, execute permissions, link targets and content.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::Context;
use velo_context::interrupt::Interrupt;

const MAX_DIFFERENCES: usize = 20;

/// Result of a comparison.
#[derive(Debug, Default)]
pub struct Comparison {
    /// Regular files compared.
    pub files: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Number of entries that differ.
    pub mismatches: u64,
    /// Descriptions of the first differences.
    pub differences: Vec<String>,
}

impl Comparison {
    fn record_difference(&mut self, path: &Path, difference: &str) {
        self.mismatches += 1;
        if self.differences.len() < MAX_DIFFERENCES {
            self.differences.push(format!("{}: {difference}", path.display()));
        }
    }
}

/// Compares `copy` with `source`.
pub fn compare(source: &Path, copy: &Path, interrupt: &Interrupt) -> anyhow::Result<Comparison> {
    let mut comparison = Comparison::default();
    compare_entry(source, copy, &mut comparison, interrupt)?;
    Ok(comparison)
}

fn compare_entry(
    source: &Path,
    copy: &Path,
    comparison: &mut Comparison,
    interrupt: &Interrupt,
) -> anyhow::Result<()> {
    interrupt.check()?;
    let source_metadata = std::fs::symlink_metadata(source).with_context(|| source.display().to_string())?;
    let Ok(copy_metadata) = std::fs::symlink_metadata(copy) else {
        comparison.record_difference(copy, "it is missing");
        return Ok(());
    };
    if source_metadata.file_type() != copy_metadata.file_type() {
        comparison.record_difference(copy, "the file type differs");
    } else if source_metadata.is_dir() {
        let left = entry_names(source)?;
        let right = entry_names(copy)?;
        for name in right.keys().filter(|name| !left.contains_key(*name)) {
            comparison.record_difference(&copy.join(name), "the source does not have it");
        }
        for name in left.keys() {
            compare_entry(&source.join(name), &copy.join(name), comparison, interrupt)?;
        }
    } else if source_metadata.is_symlink() {
        if std::fs::read_link(source)? != std::fs::read_link(copy)? {
            comparison.record_difference(copy, "the link points elsewhere");
        }
    } else if source_metadata.is_file() {
        comparison.files += 1;
        comparison.bytes += source_metadata.len();
        if is_executable(&source_metadata) != is_executable(&copy_metadata) {
            comparison.record_difference(copy, "the execute permission differs");
        } else if source_metadata.len() != copy_metadata.len() || !contents_equal(source, copy)? {
            comparison.record_difference(copy, "its bytes differ");
        }
    }
    Ok(())
}

fn entry_names(dir: &Path) -> anyhow::Result<BTreeMap<OsString, ()>> {
    let entries = std::fs::read_dir(dir).with_context(|| dir.display().to_string())?;
    entries.map(|entry| Ok((entry?.file_name(), ()))).collect()
}

fn is_executable(metadata: &Metadata) -> bool {
    metadata.permissions().mode() & 0o100 != 0
}

fn contents_equal(left: &Path, right: &Path) -> std::io::Result<bool> {
    let mut left = File::open(left)?;
    let mut right = File::open(right)?;
    let mut a = vec![0; 1 << 20];
    let mut b = vec![0; 1 << 20];
    loop {
        let read = left.read(&mut a)?;
        if read == 0 {
            return Ok(right.read(&mut b)? == 0);
        }
        if right.read_exact(&mut b[..read]).is_err() || a[..read] != b[..read] {
            return Ok(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_difference_is_found() {
        let left = tempfile::tempdir().unwrap();
        let right = tempfile::tempdir().unwrap();
        for dir in [left.path(), right.path()] {
            std::fs::create_dir(dir.join("d")).unwrap();
            std::fs::write(dir.join("d/same"), b"same").unwrap();
            std::fs::write(dir.join("bytes"), b"one").unwrap();
            std::fs::write(dir.join("mode"), b"m").unwrap();
            std::os::unix::fs::symlink("x", dir.join("kind")).unwrap();
            std::os::unix::fs::symlink("x", dir.join("link")).unwrap();
        }
        let compared = compare(left.path(), right.path(), &Interrupt::never()).unwrap();
        assert_eq!((compared.mismatches, compared.files, compared.bytes), (0, 3, 8));

        let at = |name: &str| right.path().join(name);
        std::fs::write(at("bytes"), b"two").unwrap();
        std::fs::set_permissions(at("mode"), std::fs::Permissions::from_mode(0o755)).unwrap();
        std::fs::remove_file(at("kind")).unwrap();
        std::fs::write(at("kind"), b"x").unwrap();
        std::fs::remove_file(at("link")).unwrap();
        std::os::unix::fs::symlink("y", at("link")).unwrap();
        std::fs::remove_file(at("d/same")).unwrap();
        std::fs::write(at("more"), b"").unwrap();
        let compared = compare(left.path(), right.path(), &Interrupt::never()).unwrap();
        assert_eq!(compared.mismatches, 6, "{:?}", compared.differences);
    }
}
