//! Stores a pipe or standard input as a blob. velod reads a pipe directly, and hard-links a
//! read-only file on its own file system, so the bytes are written only once.

use std::fs::File;
use std::io::{self, IsTerminal as _, Seek as _};
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use anyhow::{Context as _, bail};
use rustix::fs::FileType;
use velo_context::exit::Failure;
use velo_socket::{Client, Request, Response};

use super::{Summary, commit_blob, single_result};

/// Stores and pins exactly `size_bytes`. Any other length is an error, so a producer that dies stores nothing.
pub fn put_input(velod: &mut Client, input: impl AsFd, size_bytes: u64) -> anyhow::Result<Summary> {
    let is_file = FileType::from_raw_mode(rustix::fs::fstat(&input)?.st_mode) == FileType::RegularFile;
    let request = if is_file { Request::Adopt { size_bytes } } else { Request::IngestSized { size_bytes } };
    let put = velod.put_begin()?;
    let ingested = match velod.call(&request, &[input.as_fd()])?.0 {
        Response::Ingested(ingested) => single_result(ingested)?,
        other => bail!("unexpected response from velod: {other:?}"),
    };
    let id = commit_blob(velod, put, ingested)?;
    Ok(Summary { files: 1, bytes: size_bytes, ..Summary::of(id) })
}

/// Opens the pipe that a path stands for: `-`, or one that the shell has made. A named pipe may never get a writer.
pub fn open_pipe(path: &Path) -> anyhow::Result<Option<Box<dyn io::Read>>> {
    if path == Path::new("-") && path.symlink_metadata().is_err() {
        if io::stdin().is_terminal() {
            return Err(Failure::usage(
                "`-` is standard input, which is a terminal: pipe the content into this command",
            ));
        }
        return Ok(Some(Box::new(io::stdin())));
    }
    let is_descriptor =
        ["/dev/stdin", "/dev/fd", "/proc/self/fd"].iter().any(|start| path.starts_with(start));
    if is_descriptor && path.metadata().is_ok_and(|metadata| metadata.file_type().is_fifo()) {
        return Ok(Some(Box::new(File::open(path)?)));
    }
    Ok(None)
}

/// Copies a stream to a temporary file, because a put needs its size or its id first.
pub fn spool(mut input: impl io::Read, expected_bytes: Option<u64>) -> anyhow::Result<File> {
    let context = "cannot copy the input to a temporary file: set TMPDIR to a disk with enough space";
    let mut file = tempfile::tempfile().context(context)?;
    let copied = io::copy(&mut input, &mut file).context(context)?;
    if let Some(size_bytes) = expected_bytes.filter(|bytes| *bytes != copied) {
        bail!("standard input has {copied} bytes instead of {size_bytes}");
    }
    file.rewind()?;
    Ok(file)
}
