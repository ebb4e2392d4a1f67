//! The chaining values of the pieces that this node has read from upstream. They let a draft resume.
//!
//! The file `drafts/<key>` has 32 bytes for each piece, at the piece's index. Zeros mean no value. The file is never
//! flushed: after a reboot each piece is hashed again, and a wrong value then matches nothing.
//!
//! A full disk loses values, but does not fail the draft, whose sink may be on another disk.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, ErrorKind, Read as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use velo_object::{BlobId, ChainingValue};

use crate::StoreError;
use crate::dir::remove_file;
use crate::error::At as _;

const NO_VALUE: ChainingValue = [0; 32];

/// The open file of one draft.
#[derive(Debug)]
pub(super) struct ValuesFile {
    file: File,
    path: PathBuf,
}

impl ValuesFile {
    /// Returns `None` if the disk is full.
    pub fn open(folder: &Path, key: &BlobId) -> Result<Option<Self>, StoreError> {
        let path = folder.join(key.to_hex());
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(0o600);
        match fs::create_dir_all(folder).and_then(|()| options.open(&path)) {
            Err(error) if is_full(&error) => Ok(None),
            opened => Ok(Some(Self { file: opened.at(&path)?, path })),
        }
    }

    /// Returns the values of the first `count` pieces. An unreadable rest counts as absent.
    pub fn read(&self, count: u64) -> BTreeMap<u64, ChainingValue> {
        let mut reader = BufReader::new(&self.file);
        let next = |index| {
            let mut value = NO_VALUE;
            reader.read_exact(&mut value).ok().map(|()| (index, value))
        };
        (0..count).map_while(next).filter(|(_, value)| *value != NO_VALUE).collect()
    }

    /// Sets or clears a value.
    pub fn set(&self, index: u64, value: Option<ChainingValue>) -> Result<(), StoreError> {
        match self.file.write_all_at(&value.unwrap_or(NO_VALUE), index * NO_VALUE.len() as u64) {
            Err(error) if value.is_some() && is_full(&error) => Ok(()),
            written => written.at(&self.path),
        }
    }

    pub fn remove(&self) -> Result<(), StoreError> {
        remove_file(&self.path)
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Deletes the files that were not written for `max_age`. Those that stay are tried again next time.
pub(super) fn remove_old(folder: &Path, max_age: Duration) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let age = entry.metadata().and_then(|metadata| metadata.modified()).map(|time| time.elapsed());
        if matches!(age, Ok(Ok(age)) if age > max_age) {
            let _ = fs::remove_file(entry.path());
        }
    }
}
