//! One location of a blob outside the store: a file of another owner, known by its path and its [`Stamp`].
//!
//! Its record, version 1, little-endian:
//!
//! | bytes | content |
//! |---|---|
//! | 0..4 | `VRF1` |
//! | 4..8 | length of the path |
//! | 8..16 | inode |
//! | 16..24 | size |
//! | 24..40 | time of the last modification: seconds, nanoseconds |
//! | 40..56 | time of the last change, likewise |
//! | 56..88 | zeros where the file was flushed; else the BLAKE3 hash of the kernel's boot id |
//! | 88.. | the path, and the BLAKE3 hash of all before |

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::{Access, AtFlags, CWD, Mode, OFlags, accessat};
use velo_files::stamp::Stamp;
use velo_object::BlobId;

use crate::StoreError;
use crate::dir::boot_hash;
use crate::error::At as _;

const MAGIC: [u8; 4] = *b"VRF1";
const HEADER_BYTES: usize = 88;
const HASH_BYTES: usize = 32;

/// A blob in a file outside the store.
#[derive(Debug)]
pub(crate) struct Reference {
    pub id: BlobId,
    pub stamp: Stamp,
    pub file: ReferencedFile,
    /// Locked while the file is hashed again.
    pub checking: Mutex<()>,
    probe_history: Mutex<ProbeHistory>,
}

/// The results of earlier probes and checks.
#[derive(Debug, Default)]
struct ProbeHistory {
    unavailable_since: Option<Instant>,
    is_absent: bool,
    next_check: Option<Instant>,
    /// Stamp of a replacement file at the same path that was found to have different content.
    rejected: Option<Stamp>,
}

#[derive(Debug)]
pub(crate) enum ReferencedFile {
    Path(PathBuf),
    /// A received file that its owner has not registered yet.
    Held {
        file: Arc<File>,
        outboard: Option<Arc<[u8]>>,
    },
}

/// The result of comparing a file with its stamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    Same,
    /// Only its change time differs, as after `chmod` or `ln`. It must be hashed.
    Touched,
    /// It has the same size, but was written or replaced. It must be hashed.
    Suspect,
    /// It has other content.
    Changed,
    /// It is missing or unreadable, or another file has its path. It may return.
    Absent,
}

impl State {
    /// Whether the file may be read. This includes a touched file, because every reader verifies the bytes.
    pub fn is_usable(self) -> bool {
        matches!(self, Self::Same | Self::Touched)
    }
}

/// Opens a file for reading if its inode, size and modification time match the stamp. They are checked
/// through `O_PATH` first, because opening a device may have side effects.
pub(crate) fn open_if_unchanged(path: &Path, stamp: &Stamp) -> std::io::Result<Option<File>> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let path_fd = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    if !Stamp::of(&path_fd.metadata()?).has_content_of(stamp) {
        return Ok(None);
    }
    File::open(format!("/proc/self/fd/{}", path_fd.as_raw_fd())).map(Some)
}

impl Reference {
    /// A file at a path that this process can open.
    pub fn at_path(id: BlobId, stamp: Stamp, path: PathBuf) -> Self {
        Self::new(id, stamp, ReferencedFile::Path(path))
    }

    pub fn new(id: BlobId, stamp: Stamp, file: ReferencedFile) -> Self {
        Self { id, stamp, file, checking: Mutex::default(), probe_history: Mutex::default() }
    }

    /// Whether the file was usable at its last probe.
    pub fn is_available(&self) -> bool {
        self.probe_history.lock().unavailable_since.is_none()
    }

    pub fn is_absent(&self) -> bool {
        self.probe_history.lock().is_absent
    }

    /// Records whether the file is absent. Returns whether it has disappeared since the last probe.
    pub fn set_absent(&self, is_absent: bool) -> bool {
        !std::mem::replace(&mut self.probe_history.lock().is_absent, is_absent) && is_absent
    }

    pub fn unavailable_for(&self) -> Duration {
        self.probe_history.lock().unavailable_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Records the result of a probe, and returns whether it differs from the last one.
    pub fn set_available(&self, available: bool) -> bool {
        let mut observed = self.probe_history.lock();
        let differs = observed.unavailable_since.is_none() != available;
        if differs {
            observed.unavailable_since = (!available).then(Instant::now);
        }
        differs
    }

    pub fn is_check_due(&self) -> bool {
        self.probe_history.lock().next_check.is_none_or(|at| Instant::now() >= at)
    }

    pub fn delay_check(&self, delay: Duration) {
        self.probe_history.lock().next_check = Some(Instant::now() + delay);
    }

    /// Records that the file with this stamp does not hold the blob.
    pub fn reject(&self, stamp: Stamp) {
        self.probe_history.lock().rejected = Some(stamp);
    }

    pub fn size_bytes(&self) -> u64 {
        self.stamp.size_bytes
    }

    /// Returns the path, or a description for messages if there is none.
    pub fn path(&self) -> &Path {
        match &self.file {
            ReferencedFile::Path(path) => path,
            ReferencedFile::Held { .. } => Path::new("a newly received file"),
        }
    }

    pub fn state(&self) -> State {
        let path = match &self.file {
            ReferencedFile::Path(path) => path,
            // Compare only the size: the owner may still chmod, touch or rename the file. Readers verify the
            // data.
            ReferencedFile::Held { file, .. } => {
                let has_size = file.metadata().is_ok_and(|current| current.len() == self.size_bytes());
                return if has_size { State::Same } else { State::Changed };
            }
        };
        let Some(current) = fs::symlink_metadata(path).ok().filter(fs::Metadata::is_file) else {
            return State::Absent;
        };
        let current = Stamp::of(&current);
        let rejected = self.probe_history.lock().rejected;
        if current == self.stamp {
            State::Same
        } else if current.size_bytes != self.size_bytes() {
            if current.inode == self.stamp.inode { State::Changed } else { State::Absent }
        } else if rejected == Some(current) || accessat(CWD, path, Access::READ_OK, AtFlags::EACCESS).is_err()
        {
            State::Absent
        } else if current.has_content_of(&self.stamp) {
            State::Touched
        } else {
            State::Suspect
        }
    }

    /// Opens the file for reading if it matches its stamp. The caller must verify the bytes, or check
    /// [`Reference::state`] after reading.
    pub fn open(&self) -> Result<Arc<File>, StoreError> {
        let opened = match &self.file {
            ReferencedFile::Path(path) => open_if_unchanged(path, &self.stamp).map(|file| file.map(Arc::new)),
            ReferencedFile::Held { file, .. } => Ok((self.state() == State::Same).then(|| file.clone())),
        };
        match opened {
            Ok(Some(file)) => Ok(file),
            Ok(None) => Err(StoreError::NotFound(self.id)),
            Err(error) if error.kind() == ErrorKind::NotFound => Err(StoreError::NotFound(self.id)),
            Err(error) => Err(error).at(self.path()),
        }
    }

    /// Opens a separate descriptor for finding holes. Returns `None` unless the file is sparse.
    pub fn open_sparse(&self) -> Option<File> {
        let ReferencedFile::Path(path) = &self.file else { return None };
        let sparse = fs::symlink_metadata(path).ok()?.blocks() * 512 < self.size_bytes();
        if sparse { open_if_unchanged(path, &self.stamp).ok()? } else { None }
    }

    pub fn encode(&self, path: &Path, flushed: bool) -> Vec<u8> {
        let path = path.as_os_str().as_bytes();
        let Stamp { inode, size_bytes, modified, changed } = self.stamp;
        let mut bytes = Vec::with_capacity(HEADER_BYTES + path.len() + HASH_BYTES);
        bytes.extend(MAGIC);
        bytes.extend((path.len() as u32).to_le_bytes());
        bytes.extend(inode.to_le_bytes());
        bytes.extend(size_bytes.to_le_bytes());
        for time in [modified.0, modified.1, changed.0, changed.1] {
            bytes.extend(time.to_le_bytes());
        }
        bytes.extend(if flushed { [0; 32] } else { boot_hash() });
        bytes.extend(path);
        let hash = blake3::hash(&bytes);
        bytes.extend(hash.as_bytes());
        bytes
    }

    /// Returns `None` if the record is invalid, or if the file was not flushed and the machine has rebooted.
    pub fn decode(id: BlobId, bytes: &[u8]) -> Option<Self> {
        let (content, hash) = bytes.split_at_checked(bytes.len().checked_sub(HASH_BYTES)?)?;
        let (header, path) = content.split_at_checked(HEADER_BYTES)?;
        let len = u32::from_le_bytes(header[4..8].try_into().ok()?);
        if header[..4] != MAGIC || path.len() != len as usize || blake3::hash(content).as_bytes() != hash {
            return None;
        }
        let number = |at: usize| header[at..at + 8].try_into().map(u64::from_le_bytes).ok();
        let time = |at: usize| Some((number(at)?.cast_signed(), number(at + 8)?.cast_signed()));
        let stamp =
            Stamp { inode: number(8)?, size_bytes: number(16)?, modified: time(24)?, changed: time(40)? };
        let is_durable = header[56..] == [0; 32] || header[56..] == boot_hash();
        is_durable.then(|| Self::at_path(id, stamp, PathBuf::from(OsStr::from_bytes(path))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_round_trips_and_garbage_is_rejected() {
        let id = BlobId::of(b"content");
        let stamp = Stamp { inode: 7, size_bytes: 1 << 40, modified: (-3, 999), changed: (1 << 33, 0) };
        let path = Path::new(OsStr::from_bytes(b"/data/\xff model"));
        let reference = Reference::at_path(id, stamp, path.to_owned());
        for flushed in [true, false] {
            let bytes = reference.encode(path, flushed);
            let decoded = Reference::decode(id, &bytes).expect("record decodes");
            assert_eq!((decoded.stamp, decoded.path()), (stamp, path));
            for at in 0..bytes.len() {
                let mut changed = bytes.clone();
                changed[at] ^= 1;
                assert!(Reference::decode(id, &changed).is_none(), "byte {at}");
                assert!(Reference::decode(id, &bytes[..at]).is_none(), "cut at {at}");
            }
        }
    }

    #[test]
    fn an_unflushed_file_is_distrusted_after_a_reboot() {
        let id = BlobId::of(b"content");
        let stamp = Stamp { inode: 7, size_bytes: 1, modified: (0, 0), changed: (0, 0) };
        let path = Path::new("/file");
        let mut bytes = Reference::at_path(id, stamp, path.to_owned()).encode(path, false);
        let end = bytes.len() - HASH_BYTES;
        bytes[56] ^= 1;
        let hash = *blake3::hash(&bytes[..end]).as_bytes();
        bytes[end..].copy_from_slice(&hash);
        assert!(Reference::decode(id, &bytes).is_none(), "boot id differs");
    }
}
