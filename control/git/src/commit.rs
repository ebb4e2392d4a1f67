//! Lists and reads the files of a commit.

use std::collections::HashSet;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, Write};
use std::process::{Child, ChildStdin, ChildStdout, Stdio};

use velo_object::EntryKind;

use crate::error::io_error;
use crate::git::Input;
use crate::lfs::{MAX_POINTER_BYTES, parse_pointer};
use crate::{Git, GitError, LfsPointer, LfsStore, Oid};

/// An entry of a commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommitFile {
    /// Its path from the root.
    pub path: Vec<u8>,
    /// Its kind. A submodule is an empty directory.
    pub kind: EntryKind,
    /// Its Git object.
    pub oid: Oid,
    /// The LFS file that replaces it in a working tree.
    pub lfs: Option<LfsPointer>,
}

impl CommitFile {
    /// Parses `MODE TYPE OID<tab>PATH`.
    fn parse(line: &[u8]) -> Option<Self> {
        let mut halves = line.splitn(2, |byte| *byte == b'\t');
        let mut fields = std::str::from_utf8(halves.next()?).ok()?.split(' ');
        let kind = match fields.next()? {
            "100755" => EntryKind::Executable,
            "120000" => EntryKind::Symlink,
            "160000" => EntryKind::Directory,
            _ => EntryKind::File,
        };
        Some(Self { kind, oid: fields.nth(1)?.parse().ok()?, path: halves.next()?.to_vec(), lfs: None })
    }
}

/// Reads blobs through one `git cat-file` process.
#[derive(Debug)]
pub struct BlobReader {
    child: Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
}

impl BlobReader {
    /// Starts the process.
    ///
    /// # Errors
    /// The I/O error of the start.
    pub fn new(git: &Git) -> io::Result<Self> {
        let mut command = git.command(&["cat-file", "--batch"]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let stdin = child.stdin.take().expect("a pipe");
        let stdout = child.stdout.take().expect("a pipe");
        Ok(Self { child, stdin, stdout: BufReader::with_capacity(64 << 10, stdout) })
    }

    /// Returns a blob of at most `max_bytes`. A larger one is written to `overflow` instead.
    ///
    /// # Errors
    /// An I/O error, also if the object is missing or damaged.
    pub fn read(
        &mut self,
        oid: Oid,
        max_bytes: u64,
        overflow: &mut impl Write,
    ) -> io::Result<Option<Vec<u8>>> {
        self.stdin.write_all(format!("{oid}\n").as_bytes())?;
        let mut header = String::new();
        let mut content = Vec::new();
        self.stdout.read_line(&mut header)?;
        let size_bytes =
            header.trim_end().split_once(" blob ").and_then(|(_, size)| size.parse::<u64>().ok());
        let size_bytes =
            size_bytes.ok_or_else(|| io::Error::other(format!("the blob {oid} is missing or damaged")))?;
        let mut blob = (&mut self.stdout).take(size_bytes);
        if size_bytes <= max_bytes {
            blob.read_to_end(&mut content)?;
        } else {
            io::copy(&mut blob, overflow)?;
        }
        // The final newline proves that the content was complete.
        self.stdout.read_exact(&mut [0])?;
        Ok((size_bytes <= max_bytes).then_some(content))
    }
}

impl Drop for BlobReader {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// The files of one commit.
#[derive(Debug)]
pub struct CommitFiles<'a> {
    git: &'a Git,
    /// The id of the commit.
    pub commit: Oid,
}

impl<'a> CommitFiles<'a> {
    /// Resolves a branch, tag or commit id. Returns `None` if there is no such commit.
    pub fn resolve(git: &'a Git, revision: &str) -> Option<Self> {
        let revision =
            Some(format!("{revision}^{{commit}}")).filter(|revision| !revision.starts_with('-'))?;
        let commit = git.run_line(&["rev-parse", "--verify", "--quiet", &revision]).ok()?.parse().ok()?;
        Some(Self { git, commit })
    }

    /// Lists the selected files, and parses their LFS pointers.
    ///
    /// # Errors
    /// [`GitError`].
    pub fn list(&self, select: impl Fn(&CommitFile) -> bool) -> Result<Vec<CommitFile>, GitError> {
        let output = self.git.run(&["ls-tree", "-r", "-z", &self.commit.to_string()], Input::Nothing)?;
        let lines = output.split(|byte| *byte == 0).filter(|line| !line.is_empty());
        let files: Option<Vec<CommitFile>> = lines.map(CommitFile::parse).collect();
        let mut files = files.ok_or_else(|| self.git.unusable("`git ls-tree` printed an invalid entry"))?;
        let is_attributes = |file: &&CommitFile| file.path.ends_with(b".gitattributes");
        let attributes: String =
            files.iter().filter(is_attributes).map(|file| format!("{}\n", file.oid)).collect();
        files.retain(select);
        if !attributes.is_empty() {
            let attributes = self.git.run(&["cat-file", "--batch"], Input::Bytes(attributes.as_bytes()))?;
            if String::from_utf8_lossy(&attributes).contains("filter=lfs") {
                self.read_pointers(&mut files).map_err(io_error(self.git.dir()))?;
            }
        }
        Ok(files)
    }

    /// A file that only looks like a pointer stays as it is, so the attribute `filter` decides.
    fn read_pointers(&self, files: &mut [CommitFile]) -> io::Result<()> {
        let scratch = tempfile::tempdir()?;
        let mut paths = tempfile::tempfile()?;
        paths.write_all(
            &files.iter().flat_map(|file| file.path.iter().copied().chain([0])).collect::<Vec<u8>>(),
        )?;
        paths.rewind()?;
        let run = |arguments: &[&str], input: Stdio| {
            let output = self
                .git
                .command(arguments)
                .env("GIT_INDEX_FILE", scratch.path().join("index"))
                .stdin(input)
                .output()?;
            match output.status.success() {
                true => Ok(output.stdout),
                false => Err(io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned())),
            }
        };
        run(&["read-tree", &self.commit.to_string()], Stdio::null())?;
        let output = run(&["check-attr", "--cached", "--stdin", "-z", "filter"], paths.into())?;
        let fields: Vec<&[u8]> = output.split(|byte| *byte == 0).collect();
        let tracked: HashSet<&[u8]> =
            fields.as_chunks::<3>().0.iter().filter(|row| row[2] == b"lfs").map(|row| row[0]).collect();
        let mut reader = BlobReader::new(self.git)?;
        for file in files {
            if matches!(file.kind, EntryKind::File | EntryKind::Executable)
                && tracked.contains(&file.path[..])
            {
                let content = reader.read(file.oid, MAX_POINTER_BYTES as u64, &mut io::sink())?;
                file.lfs = content.as_deref().and_then(parse_pointer);
            }
        }
        Ok(())
    }

    /// Returns the LFS files that the default branch needs and the repository lacks.
    ///
    /// # Errors
    /// [`GitError`].
    pub fn missing_lfs_files(git: &'a Git) -> Result<Vec<LfsPointer>, GitError> {
        let Some(head) = Self::resolve(git, "HEAD") else { return Ok(Vec::new()) };
        let pointers = head.list(|_| true)?.into_iter().filter_map(|file| file.lfs);
        Ok(pointers.filter(|pointer| !LfsStore::new(git).path(pointer.oid).exists()).collect())
    }
}
