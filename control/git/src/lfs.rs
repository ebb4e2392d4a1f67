//! Reads and writes Git LFS files. Pointers in Git objects refer to them by SHA-256. They are stored where
//! `git lfs` expects them in a local remote.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{Context, SHA256};

use crate::error::io_error;
use crate::git::{Input, copy_range};
use crate::pack::revision_input;
use crate::{Git, GitError, LfsOid, LfsPointer, ObjectStore, Oid};

/// The LFS directory, relative to the repository.
const DIR: &str = "lfs/objects";
/// Maximum size of a pointer according to the LFS specification.
pub(crate) const MAX_POINTER_BYTES: usize = 1024;
/// Number of objects for each `git cat-file` call.
const BATCH_SIZE: usize = 10_000;

/// An open Git LFS file of a repository.
#[derive(Debug)]
pub struct StoredFile {
    /// The LFS id.
    pub oid: LfsOid,
    /// Its content.
    pub file: File,
    /// Its size.
    pub size_bytes: u64,
}

/// Parses an LFS pointer.
pub(crate) fn parse_pointer(text: &[u8]) -> Option<LfsPointer> {
    let text = std::str::from_utf8(text).ok()?;
    let mut lines = text.lines();
    let version = lines.next()?.strip_prefix("version ")?;
    if !version.contains("git-lfs") && !version.contains("hawser") {
        return None;
    }
    let oid = LfsOid::parse(lines.find_map(|line| line.strip_prefix("oid sha256:"))?)?;
    Some(LfsPointer { oid, size_bytes: lines.find_map(|line| line.strip_prefix("size "))?.parse().ok()? })
}

/// Splits the output of `git cat-file --batch` into object contents.
fn split_batch_output(mut output: &[u8]) -> Vec<&[u8]> {
    let mut objects = Vec::new();
    while let Some(end) = output.iter().position(|byte| *byte == b'\n') {
        let header = String::from_utf8_lossy(&output[..end]);
        let rest = &output[end + 1..];
        let size = header.rsplit(' ').next().and_then(|size| size.parse::<usize>().ok());
        // A missing object has no content.
        let Some(size) = size.filter(|size| *size < rest.len()) else {
            output = rest;
            continue;
        };
        objects.push(&rest[..size]);
        output = &rest[size + 1..];
    }
    objects
}

/// The Git LFS files of a repository.
#[derive(Debug)]
pub struct LfsStore<'a> {
    git: &'a Git,
    dir: PathBuf,
}

impl<'a> LfsStore<'a> {
    /// Creates a handle without accessing the repository.
    pub fn new(git: &'a Git) -> Self {
        Self { git, dir: git.dir().join(DIR) }
    }

    /// Returns the path of a file, whether it exists or not.
    pub fn path(&self, oid: LfsOid) -> PathBuf {
        let name = oid.to_string();
        self.dir.join(&name[..2]).join(&name[2..4]).join(name)
    }

    /// Opens a file if it exists.
    ///
    /// # Errors
    /// [`GitError::Io`].
    pub fn open(&self, oid: LfsOid) -> Result<Option<StoredFile>, GitError> {
        let path = self.path(oid);
        match File::open(&path).and_then(|file| Ok((file.metadata()?.len(), file))) {
            Ok((size_bytes, file)) => Ok(Some(StoredFile { oid, file, size_bytes })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io_error(&path)(error)),
        }
    }

    /// Opens the local files that are reachable from `wanted` but not from `excluded`.
    ///
    /// # Errors
    /// [`GitError`].
    pub fn open_between(&self, wanted: &[Oid], excluded: &[Oid]) -> Result<Vec<StoredFile>, GitError> {
        self.needed_between(wanted, excluded)?
            .into_iter()
            .filter_map(|oid| self.open(oid).transpose())
            .collect()
    }

    /// Like [`Self::open_between`], but returns the sorted ids, also of missing files.
    ///
    /// # Errors
    /// [`GitError`].
    pub fn needed_between(&self, wanted: &[Oid], excluded: &[Oid]) -> Result<Vec<LfsOid>, GitError> {
        if wanted.is_empty() || !self.dir.is_dir() {
            return Ok(Vec::new());
        }
        let excluded = ObjectStore::new(self.git).filter_existing(excluded)?;
        let filter = format!("--filter=combine:object:type=blob+blob:limit={}", MAX_POINTER_BYTES + 1);
        let command =
            ["rev-list", "--objects", "--no-object-names", "--stdin", &filter, "--filter-provided-objects"];
        let listed = self.git.run(&command, Input::Bytes(&revision_input(wanted, &excluded)))?;
        let listed = String::from_utf8_lossy(&listed).into_owned();
        let mut oids = Vec::new();
        let small_blobs = listed.lines().collect::<Vec<_>>();
        for batch in small_blobs.chunks(BATCH_SIZE) {
            let input = batch.join("\n") + "\n";
            let output = self.git.run(&["cat-file", "--batch"], Input::Bytes(input.as_bytes()))?;
            oids.extend(
                split_batch_output(&output).into_iter().filter_map(parse_pointer).map(|pointer| pointer.oid),
            );
        }
        oids.sort();
        oids.dedup();
        Ok(oids)
    }

    /// Deletes a file if it exists.
    ///
    /// # Errors
    /// [`GitError::Io`].
    pub fn remove(&self, oid: LfsOid) -> Result<(), GitError> {
        let path = self.path(oid);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error(&path)(error)),
            _ => Ok(()),
        }
    }

    /// Lists all files.
    ///
    /// # Errors
    /// [`GitError`].
    pub fn list(&self) -> Result<Vec<LfsOid>, GitError> {
        let mut oids = Vec::new();
        let list_dir = |dir: &Path| match fs::read_dir(dir) {
            Ok(entries) => Ok(entries.flatten().map(|entry| entry.path()).collect::<Vec<PathBuf>>()),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                Ok(Vec::new())
            }
            Err(error) => Err(io_error(dir)(error)),
        };
        for outer_dir in list_dir(&self.dir)? {
            for inner_dir in list_dir(&outer_dir)? {
                let names = list_dir(&inner_dir)?
                    .into_iter()
                    .filter_map(|path| path.file_name()?.to_str().map(str::to_owned));
                // Temporary files have other names.
                oids.extend(names.filter_map(|name| LfsOid::parse(&name)));
            }
        }
        oids.sort();
        Ok(oids)
    }

    /// Stores a range of `from` as an LFS file, after verifying its hash. Replaces a damaged copy.
    ///
    /// # Errors
    /// [`GitError::Unusable`] if the hash does not match.
    pub fn insert(
        &self,
        oid: LfsOid,
        from: &File,
        offset_bytes: u64,
        size_bytes: u64,
    ) -> Result<(), GitError> {
        let path = self.path(oid);
        if let Ok(Some(stored)) = self.open(oid)
            && stored.size_bytes == size_bytes
            && stored.is_intact().unwrap_or(false)
        {
            return Ok(());
        }
        let dir = path.parent().unwrap_or(&self.dir);
        let write_verified = || {
            fs::create_dir_all(dir)?;
            let mut temporary = tempfile::Builder::new().prefix("tmp_velo_").tempfile_in(dir)?;
            if copy_hashed(from, offset_bytes, size_bytes, &mut temporary)? != oid {
                return Ok(false);
            }
            temporary.as_file().set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o444))?;
            temporary.as_file().sync_all()?;
            temporary.persist(&path).map_err(|error| error.error)?;
            File::open(dir).and_then(|dir| dir.sync_all()).map(|()| true)
        };
        match write_verified().map_err(io_error(&path))? {
            true => Ok(()),
            false => Err(self
                .git
                .unusable(format!("the content of Git LFS object {oid} does not match its SHA-256"))),
        }
    }
}

impl StoredFile {
    /// Returns whether the content matches its id.
    ///
    /// # Errors
    /// The I/O error of the read.
    pub fn is_intact(&self) -> io::Result<bool> {
        Ok(copy_hashed(&self.file, 0, self.size_bytes, &mut io::sink())? == self.oid)
    }
}

/// A writer that hashes the bytes that pass through it.
struct HashingWriter<'a, W> {
    to: &'a mut W,
    context: Context,
}

impl<W: Write> Write for HashingWriter<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.to.write(bytes)?;
        self.context.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

fn copy_hashed(from: &File, offset_bytes: u64, size_bytes: u64, to: &mut impl Write) -> io::Result<LfsOid> {
    let mut hashing = HashingWriter { to, context: Context::new(&SHA256) };
    copy_range(from, offset_bytes, size_bytes, &mut hashing)?;
    Ok(LfsOid(hashing.context.finish().as_ref().try_into().expect("32 bytes")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_file_of_the_right_size_is_replaced() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut content = tempfile::tempfile().expect("a file");
        content.write_all(b"abc").expect("written");
        let oid = copy_hashed(&content, 0, 3, &mut io::sink()).expect("read");
        let git = Git::new(dir.path());
        let store = LfsStore::new(&git);
        let path = store.path(oid);
        fs::create_dir_all(path.parent().expect("a parent")).expect("created");
        fs::write(&path, "abd").expect("written");
        store.insert(oid, &content, 0, 3).expect("stored");
        assert_eq!(fs::read(&path).expect("exists"), b"abc");
    }

    #[test]
    fn parses_only_valid_pointers() {
        let hash = "4d7a2146".repeat(8);
        let text = format!("version https://git-lfs.github.com/spec/v1\noid sha256:{hash}\nsize 12345\n");
        assert_eq!(parse_pointer(text.as_bytes()).map(|pointer| pointer.oid.to_string()), Some(hash.clone()));
        for other in [
            String::new(),
            "hello\n".to_owned(),
            format!("oid sha256:{hash}\n"),
            text.replace("4d", "../"),
            text.replace("sha256", "md5"),
            text.to_uppercase(),
        ] {
            assert_eq!(parse_pointer(other.as_bytes()), None, "{other}");
        }
        let output = b"aa blob 3\nabc\nbb missing\ncc blob 0\n\n";
        assert_eq!(split_batch_output(output), [b"abc".as_slice(), b""]);
    }
}
