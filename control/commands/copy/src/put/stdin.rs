//! Stores standard input as a blob, for `velo.publish`. velod reads a pipe directly, and hard-links a
//! read-only file on its own file system, so the bytes are written only once.

use std::os::fd::AsFd as _;

use anyhow::bail;
use rustix::fs::FileType;
use velo_socket::{Client, Request, Response};

use super::{Summary, commit_blob, single_result};

/// Stores and pins exactly `size_bytes`. Any other length is an error, so a producer that dies stores nothing.
pub fn put_stdin(velod: &mut Client, size_bytes: u64) -> anyhow::Result<Summary> {
    let stdin = std::io::stdin();
    let is_file = FileType::from_raw_mode(rustix::fs::fstat(&stdin)?.st_mode) == FileType::RegularFile;
    let request = if is_file { Request::Adopt { size_bytes } } else { Request::IngestSized { size_bytes } };
    let put = velod.put_begin()?;
    let ingested = match velod.call(&request, &[stdin.as_fd()])?.0 {
        Response::Ingested(ingested) => single_result(ingested)?,
        other => bail!("unexpected response from velod: {other:?}"),
    };
    let id = commit_blob(velod, put, ingested)?;
    Ok(Summary { files: 1, bytes: size_bytes, ..Summary::of(id) })
}
