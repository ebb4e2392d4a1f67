//! One file for each published volume, so that it keeps its version across crashes and reboots.
//!
//! **Invariant:** the id is on the disk before kubelet learns of the mount. So a record that is torn or has no
//! id belongs to a volume that no pod has read.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use velo_csi::Volume;

/// The prefix of the version of a lazy volume whose URL is only listed.
pub const LISTING: &str = "listing:";

/// The state of a volume.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Record {
    target: PathBuf,
    /// Hash of the attribute `content`, which can be a URL with a secret.
    content: String,
    group: Option<u32>,
    /// The id of the content, or [`LISTING`] and the key of its files.
    pub id: Option<String>,
    /// The name of the file, if a resource is a single one.
    #[serde(default)]
    pub file_name: Option<String>,
}

impl Record {
    /// Creates the record of a volume that has no version yet.
    pub fn new(volume: &Volume) -> Self {
        Self {
            target: volume.target.clone(),
            content: hash(volume.content.as_bytes()),
            group: volume.group,
            ..Self::default()
        }
    }

    /// Returns whether this is the record of `volume`.
    pub fn describes(&self, volume: &Volume) -> bool {
        self.content == hash(volume.content.as_bytes()) && self.group == volume.group
    }
}

fn hash(bytes: &[u8]) -> String {
    blake3::hash(bytes).to_string()
}

/// The directory of records.
#[derive(Debug, Clone)]
pub struct Records(PathBuf);

impl Records {
    /// Opens the directory of records.
    pub fn open(dir: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(&dir)?;
        Ok(Self(dir))
    }

    fn path(&self, target: &Path) -> PathBuf {
        self.0.join(hash(target.as_os_str().as_encoded_bytes()))
    }

    /// Returns the record for a mount point.
    pub fn read(&self, target: &Path) -> io::Result<Option<Record>> {
        read(&self.path(target))
    }

    /// Locks the record of a target, and creates it if necessary. Returns `None` if it is locked already.
    pub fn lock(&self, target: &Path) -> io::Result<Option<LockedRecord>> {
        let file = File::options().write(true).create(true).truncate(false).open(self.path(target))?;
        File::open(&self.0)?.sync_all()?;
        match file.try_lock() {
            Ok(()) => Ok(Some(LockedRecord(file))),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Removes the record for a mount point.
    pub fn remove(&self, target: &Path) -> io::Result<()> {
        match fs::remove_file(self.path(target)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Removes the records of pods that were deleted without the driver. Returns the number of the others.
    pub fn prune(&self) -> io::Result<usize> {
        let mut remaining = 0;
        for entry in fs::read_dir(&self.0)? {
            let Some(record) = read(&entry?.path())? else { continue };
            // Kubelet can remove the directory of a volume after a failed mount, although its pod stays.
            let is_pod = |dir: &&Path| dir.parent().is_some_and(|parent| parent.ends_with("pods"));
            let pod = record.target.ancestors().filter(is_pod).last();
            match pod.or(record.target.parent()) {
                Some(dir) if dir.try_exists()? => remaining += 1,
                _ => self.remove(&record.target)?,
            }
        }
        Ok(remaining)
    }
}

fn read(path: &Path) -> io::Result<Option<Record>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        bytes => Ok(Some(serde_json::from_slice(&bytes?).unwrap_or_default())),
    }
}

/// The exclusive right to mount a volume.
pub struct LockedRecord(File);

impl LockedRecord {
    /// Returns a descriptor with which the mount process keeps the lock if the driver is killed.
    pub fn share(&self) -> io::Result<File> {
        self.0.try_clone()
    }

    /// Stores a record.
    pub fn write(&self, record: &Record) -> io::Result<()> {
        self.0.set_len(0)?;
        self.0.write_all_at(&serde_json::to_vec(record)?, 0)?;
        self.0.sync_all()
    }
}

impl Drop for LockedRecord {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}
