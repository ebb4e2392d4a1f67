//! [`BlobReader`]: reads a blob through velod's descriptor, and waits for pieces that are still missing.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::Duration;

use velo_object::{BlobId, PieceSet, Pieces};

use crate::{Client, ClientError, Error, ErrorCode};

/// Default timeout of a read.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Checks that `file` is still velod's file for a partial blob. Call it after each [`Client::wait`].
///
/// `reopened` is the result of opening the blob again. The check compares device and inode numbers, because
/// an abandoned file on a failed disk cannot be deleted and so still looks valid.
///
/// # Errors
/// [`ErrorCode::Conflict`] if the blob must be opened again, or [`ErrorCode::Io`].
pub fn check_current(file: &File, reopened: Option<OwnedFd>, blob: &BlobId) -> Result<(), Error> {
    let identity = |file: &File| file.metadata().map(|metadata| (metadata.dev(), metadata.ino()));
    match reopened
        .map_or(Ok(false), |reopened| Ok::<_, io::Error>(identity(file)? == identity(&reopened.into())?))
    {
        Ok(true) => Ok(()),
        Ok(false) => Err(Error {
            code: ErrorCode::Conflict,
            message: format!("the received part of {blob} was replaced by another transfer: open it again"),
        }),
        Err(error) => {
            Err(Error { code: ErrorCode::Io, message: format!("cannot stat the file of {blob}: {error}") })
        }
    }
}

/// Implements `Read` and `Seek` for a blob. It reads the file directly, without a copy through velod.
#[derive(Debug)]
pub struct BlobReader {
    client: Client,
    blob: BlobId,
    file: File,
    offset_bytes: u64,
    size_bytes: u64,
    /// The pieces known to be readable. `None` if the blob is complete.
    ready: Option<PieceSet>,
    position_bytes: u64,
    timeout: Duration,
}

impl BlobReader {
    /// Opens a blob. `partial` accepts an incomplete one.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn open(mut client: Client, blob: BlobId, partial: bool) -> Result<Self, ClientError> {
        let (file, offset_bytes, size_bytes, complete) = client.open(blob, partial)?;
        let ready = (!complete).then(|| PieceSet::new(Pieces::new(size_bytes).count()));
        let file = File::from(file);
        Ok(Self {
            client,
            blob,
            file,
            offset_bytes,
            size_bytes,
            ready,
            position_bytes: 0,
            timeout: WAIT_TIMEOUT,
        })
    }

    /// Sets how long a read waits for its range.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// The blob's size.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Returns the offset of the blob in the file.
    pub fn offset_bytes(&self) -> u64 {
        self.offset_bytes
    }

    /// Returns the file, for copies in the kernel. Only ranges confirmed by [`BlobReader::ready`] are valid.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Consumes the reader and returns its client.
    pub fn into_client(self) -> Client {
        self.client
    }

    /// Waits until all pieces of a range are readable.
    ///
    /// # Errors
    /// [`ClientError`], with the code `TimedOut` if a piece does not arrive in time.
    pub fn ready(&mut self, range: std::ops::Range<u64>) -> Result<(), ClientError> {
        let end = range.end.min(self.size_bytes);
        let Some(ready) = &mut self.ready else { return Ok(()) };
        if range.start >= end {
            return Ok(());
        }
        let pieces = Pieces::new(self.size_bytes);
        let first = range.start / velo_object::PIECE_BYTES;
        let last = (end - 1) / velo_object::PIECE_BYTES;
        for index in first..=last {
            if !ready.contains(index) {
                self.client.wait(self.blob, pieces.range(index), self.timeout)?;
                let reopened = match self.client.open(self.blob, true) {
                    Err(error) if error.code() == Some(ErrorCode::NotFound) => None,
                    opened => Some(opened?.0),
                };
                check_current(&self.file, reopened, &self.blob)?;
                ready.insert(index);
            }
        }
        Ok(())
    }

    /// Reads at an offset. Returns 0 at the end of the blob.
    ///
    /// # Errors
    /// Those of the wait and of the read.
    pub fn read_at(&mut self, buffer: &mut [u8], at_bytes: u64) -> io::Result<usize> {
        let remaining = self.size_bytes.saturating_sub(at_bytes);
        let len = (buffer.len() as u64).min(remaining);
        if len == 0 {
            return Ok(0);
        }
        // Stop at the end of the piece, so that available data is returned without further waiting.
        let len = if self.ready.is_some() {
            len.min(velo_object::PIECE_BYTES - at_bytes % velo_object::PIECE_BYTES)
        } else {
            len
        };
        self.ready(at_bytes..at_bytes + len)?;
        let read = self.file.read_at(&mut buffer[..len as usize], self.offset_bytes + at_bytes)?;
        if read == 0 {
            let reason = format!("{} is truncated: run `velo verify`", self.blob);
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, reason));
        }
        Ok(read)
    }
}

impl Read for BlobReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.read_at(buffer, self.position_bytes)?;
        self.position_bytes += read as u64;
        Ok(read)
    }
}

impl Seek for BlobReader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(at) => Some(at),
            SeekFrom::End(delta) => self.size_bytes.checked_add_signed(delta),
            SeekFrom::Current(delta) => self.position_bytes.checked_add_signed(delta),
        };
        self.position_bytes = position.ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidInput, "the position is before the start of the blob")
        })?;
        Ok(self.position_bytes)
    }
}
