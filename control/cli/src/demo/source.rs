//! The directory that the demo copies: the user's, the Rust toolchain's libraries, or generated files.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context;
use velo_context::interrupt::Interrupt;
use velo_context::output::Output;
use velo_order::Order as _;

const MAX_TOOLCHAIN_BYTES: u64 = 2_000_000_000;
/// Sizes of the generated large files.
const LARGE_FILE_SIZES: [u64; 4] = [1 << 20, (1 << 20) + 1, 48 << 20, 200 << 20];
/// Number of generated small files.
const SMALL_FILES: u64 = 2000;

/// The directory to copy.
#[derive(Debug)]
pub struct Source {
    pub path: PathBuf,
    pub description: String,
}

/// Total size of a directory.
#[derive(Debug, Clone, Copy, Default)]
pub struct Size {
    /// Regular files.
    pub files: u64,
    /// Their bytes.
    pub bytes: u64,
}

impl Source {
    /// Selects the given directory or the toolchain's libraries, or else generates files in `scratch`.
    pub fn choose(
        user_path: Option<&Path>,
        scratch: &Path,
        output: &Output,
        interrupt: &Interrupt,
    ) -> anyhow::Result<Self> {
        if let Some(path) = user_path {
            let path = path.canonicalize().with_context(|| format!("--path {}", path.display()))?;
            return Ok(Self { description: path.display().to_string(), path });
        }
        if let Some(path) = toolchain_lib_dir() {
            let size = measure(&path)?;
            if size.bytes <= MAX_TOOLCHAIN_BYTES {
                return Ok(Self { description: path.display().to_string(), path });
            }
            let part = scratch.join("source");
            output.note(format!("{} is larger than 2 GB: its first 2 GB are moved", path.display()));
            copy_part(&path, &part, &mut { MAX_TOOLCHAIN_BYTES }, interrupt)?;
            return Ok(Self { description: format!("2 GB of {}", path.display()), path: part });
        }
        let generated = scratch.join("source");
        generate(&generated, interrupt).context("cannot create the sample directory")?;
        Ok(Self { description: "generated sample files".into(), path: generated })
    }
}

/// `lib/rustlib` of the installed toolchain.
fn toolchain_lib_dir() -> Option<PathBuf> {
    let output = Command::new("rustc").args(["--print", "sysroot"]).stderr(Stdio::null()).output().ok()?;
    let sysroot = PathBuf::from(String::from_utf8(output.stdout).ok()?.trim());
    let path = sysroot.join("lib/rustlib");
    (output.status.success() && path.is_dir()).then_some(path)
}

/// Counts the regular files below `path`.
pub fn measure(path: &Path) -> anyhow::Result<Size> {
    let mut size = Size::default();
    if path.is_file() {
        return Ok(Size { files: 1, bytes: path.metadata()?.len() });
    }
    let mut pending_dirs = vec![path.to_owned()];
    while let Some(dir) = pending_dirs.pop() {
        for entry in std::fs::read_dir(&dir).with_context(|| dir.display().to_string())? {
            let entry = entry?;
            let metadata = entry.metadata()?; // Does not follow links.
            if metadata.is_dir() {
                pending_dirs.push(entry.path());
            } else if metadata.is_file() {
                size.files += 1;
                size.bytes += metadata.len();
            }
        }
    }
    Ok(size)
}

/// Copies files in name order, as hard links if possible, within the budget `remaining_bytes`.
fn copy_part(from: &Path, to: &Path, remaining_bytes: &mut u64, interrupt: &Interrupt) -> anyhow::Result<()> {
    std::fs::create_dir_all(to)?;
    let mut entries: Vec<_> = std::fs::read_dir(from)?.collect::<Result<_, _>>()?;
    entries.order_by_key(std::fs::DirEntry::file_name);
    for entry in entries {
        interrupt.check()?;
        let metadata = entry.metadata()?;
        let target = to.join(entry.file_name());
        if metadata.is_dir() {
            copy_part(&entry.path(), &target, remaining_bytes, interrupt)?;
        } else if metadata.is_symlink() {
            symlink(std::fs::read_link(entry.path())?, target)?;
        } else if metadata.is_file() && metadata.len() <= *remaining_bytes {
            *remaining_bytes -= metadata.len();
            if std::fs::hard_link(entry.path(), &target).is_err() {
                std::fs::copy(entry.path(), target)?;
            }
        }
    }
    Ok(())
}

/// Makes a directory with large and small files, an executable, a link and an empty directory.
fn generate(path: &Path, interrupt: &Interrupt) -> anyhow::Result<()> {
    std::fs::create_dir_all(path.join("empty"))?;
    for (index, bytes) in LARGE_FILE_SIZES.iter().enumerate() {
        interrupt.check()?;
        write_random_file(&path.join(format!("large-{index}")), *bytes, index as u64)?;
    }
    for index in 0..SMALL_FILES {
        let dir = path.join(format!("small/{:02}", index % 40));
        std::fs::create_dir_all(&dir)?;
        write_random_file(&dir.join(format!("file-{index}")), index * 17 % 65_536, 1000 + index)?;
    }
    std::fs::write(path.join("run.sh"), "#!/bin/sh\necho velo\n")?;
    std::fs::set_permissions(path.join("run.sh"), std::fs::Permissions::from_mode(0o755))?;
    symlink("large-0", path.join("link"))?;
    Ok(())
}

/// Writes `bytes` bytes that do not compress, from a seed.
fn write_random_file(path: &Path, bytes: u64, seed: u64) -> std::io::Result<()> {
    let mut stream = blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof();
    let mut file = BufWriter::new(File::create(path)?);
    let mut buffer = vec![0; 1 << 16];
    let mut remaining_bytes = bytes;
    while remaining_bytes > 0 {
        let count = remaining_bytes.min(buffer.len() as u64) as usize;
        stream.fill(&mut buffer[..count]);
        file.write_all(&buffer[..count])?;
        remaining_bytes -= count as u64;
    }
    file.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_copy_respects_byte_limit() {
        let dir = tempfile::tempdir().unwrap();
        for (name, bytes) in [("a", 600), ("b", 500), ("c", 400)] {
            write_random_file(&dir.path().join(name), bytes, bytes).unwrap();
        }
        let part = tempfile::tempdir().unwrap();
        copy_part(dir.path(), part.path(), &mut 1000, &Interrupt::never()).unwrap();
        let size = measure(part.path()).unwrap();
        assert_eq!((size.files, size.bytes), (2, 1000));
        assert!(!part.path().join("b").exists());
    }
}
