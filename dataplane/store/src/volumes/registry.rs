//! Persistent records about volumes: their owner, their mount point, and whether they have failed.
//!
//! Each volume except the home volume has a file `owner` with two lines: the store id and the volume id. The
//! metadata database has three tables:
//!
//! | table | key | value |
//! |---|---|---|
//! | `store.id` | `id` | the id of the store |
//! | `store.disks` | the hash of a volume's path | the id of the volume, a line feed, and the path of its mount point |
//! | `store.failed` | the id of a volume that failed and was not hashed since | empty |

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use velo_files::stamp::is_on_tmpfs;
use velo_object::BlobId;

use crate::dir::{LastRun, boot_id};
use crate::error::At as _;
use crate::flush::flush_dir;
use crate::metadata::MetadataDb;
use crate::volumes::volume::{MEMORY, Volume};
use crate::{Durability, MemoryOptions, StoreError};

const ID: &str = "store.id";
const DISKS: &str = "store.disks";
const FAILED: &str = "store.failed";
const OWNER: &str = "owner";

/// Returns a globally unique token.
pub(crate) fn token() -> String {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let unique = format!("{} {} {}", boot_id(), std::process::id(), now.as_nanos());
    BlobId::of(unique.as_bytes()).to_hex()[..32].to_owned()
}

/// Whether this store has ever had more than its home volume.
pub(crate) fn has_had_extra_volumes(metadata_db: &MetadataDb) -> Result<bool, StoreError> {
    Ok(!metadata_db.scan(DISKS, None, 1)?.is_empty())
}

/// Records whether a volume has failed since its files were last hashed.
pub(crate) fn record_failure(
    metadata_db: &MetadataDb,
    volume: &Volume,
    failed: bool,
) -> Result<(), StoreError> {
    if volume.id.is_empty() {
        return Ok(());
    }
    metadata_db.put_if(FAILED, volume.id.as_bytes(), failed.then_some(&[]), None)
}

/// Opens a volume other than the home volume. The parent directory is not created: if it is missing, the disk
/// probably is too.
pub(crate) fn open_extra_volume(
    metadata_db: &MetadataDb,
    number: u8,
    root: &Path,
    durability: Durability,
) -> Result<(Volume, LastRun), StoreError> {
    let mount_point = mount_point(root.parent().unwrap_or(root))?;
    let store = store_id(metadata_db)?;
    let existed = root.try_exists().at(root)?;
    let id = match read_owner(root)? {
        Some((owner, _)) if owner != store => return Err(StoreError::ForeignDisk(root.join(OWNER))),
        owner_ids => owner_ids.map(|(_, id)| id),
    };
    let key = BlobId::of(root.as_os_str().as_bytes());
    let old_record = metadata_db.get(DISKS, key.as_bytes())?.unwrap_or_default();
    let mut fields = old_record.splitn(2, |byte| *byte == b'\n');
    if let Some((recorded_id, recorded_mount)) = fields.next().zip(fields.next()) {
        let recorded_mount = Path::new(OsStr::from_bytes(recorded_mount));
        let is_below = recorded_mount != mount_point && recorded_mount.starts_with(&mount_point);
        // The operator may have moved the volume here, or have made an empty directory for it.
        let is_intended = id.as_ref().map_or(existed, |id| id.as_bytes() == recorded_id);
        if is_below && !is_intended {
            return Err(StoreError::NotMounted {
                mount_point: recorded_mount.to_owned(),
                dir: root.to_owned(),
            });
        }
    }
    let (mut volume, mut last_run) = Volume::open(number, root, durability)?;
    volume.id = id.clone().unwrap_or_else(token);
    if id.is_none() {
        if existed {
            // Mark the volume as failed, so that its existing files are hashed even if this start is
            // interrupted.
            record_failure(metadata_db, &volume, true)?;
        }
        write_owner(root, &store, &volume.id)?;
    }
    let new_record = [volume.id.as_bytes(), b"\n", mount_point.as_os_str().as_bytes()].concat();
    if new_record != old_record {
        metadata_db.put_if(DISKS, key.as_bytes(), Some(&new_record), None)?;
    }
    last_run.suspect |= metadata_db.get(FAILED, volume.id.as_bytes())?.is_some();
    Ok((volume, last_run))
}

/// Opens the memory volume, or only deletes an earlier one if the tier is off. The files of another store at the same
/// path are deleted too.
pub(crate) fn open_memory_volume(
    metadata_db: &MetadataDb,
    options: &MemoryOptions,
) -> Result<Option<Volume>, StoreError> {
    let root = &options.dir;
    let is_on = options.capacity_bytes > 0;
    let refuse = |path: &Path, reason: &str| Err(std::io::Error::other(reason)).at(path);
    if is_on {
        let parent = root.parent().unwrap_or(root);
        if !is_on_tmpfs(File::open(parent).at(parent)?) {
            return refuse(parent, "this is no tmpfs: set `store.memory_dir` to a directory on one");
        }
        fs::DirBuilder::new().recursive(true).mode(0o700).create(root).at(root)?;
    }
    // Every user can create directories in /dev/shm.
    let is_own =
        |metadata: fs::Metadata| metadata.is_dir() && metadata.uid() == rustix::process::geteuid().as_raw();
    if !fs::symlink_metadata(root).is_ok_and(is_own) {
        return if is_on { refuse(root, "this belongs to another user: delete it") } else { Ok(None) };
    }
    let open = || Volume::open(MEMORY, root, Durability::Fsync).map(|(volume, _)| volume);
    let mut volume = open()?;
    let store = store_id(metadata_db)?;
    if !is_on {
        return fs::remove_dir_all(root).at(root).map(|()| None);
    }
    if read_owner(root)?.is_none_or(|(owner, _)| owner != store) {
        // The directory itself stays, so that no other user can take its name.
        for entry in fs::read_dir(root).at(root)? {
            let path = entry.at(root)?.path();
            if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) }.at(&path)?;
        }
        volume = open()?;
        write_owner(root, &store, &token())?;
    }
    Ok(Some(volume))
}

fn store_id(metadata_db: &MetadataDb) -> Result<String, StoreError> {
    if let Some(id) = metadata_db.get(ID, b"id")? {
        return Ok(String::from_utf8_lossy(&id).into_owned());
    }
    let id = token();
    metadata_db.put_if(ID, b"id", Some(id.as_bytes()), None)?;
    Ok(id)
}

/// Returns the store id and the volume id, or `None` if the file is missing or damaged.
fn read_owner(root: &Path) -> Result<Option<(String, String)>, StoreError> {
    let path = root.join(OWNER);
    let text = match fs::read_to_string(&path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData) => {
            return Ok(None);
        }
        text => text.at(&path)?,
    };
    let mut ids = text.lines().filter(|line| line.len() == 32).map(str::to_owned);
    Ok(ids.next().zip(ids.next()))
}

fn write_owner(root: &Path, store: &str, volume: &str) -> Result<(), StoreError> {
    let path = root.join(OWNER);
    let mut file = File::create(&path).at(&path)?;
    file.write_all(format!("{store}\n{volume}\n").as_bytes()).and_then(|()| file.sync_all()).at(&path)?;
    flush_dir(root)
}

/// The directory at which the file system of `path` is mounted.
fn mount_point(path: &Path) -> Result<PathBuf, StoreError> {
    let path = fs::canonicalize(path).at(path)?;
    let device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev()).ok();
    let same_device = path.ancestors().take_while(|ancestor| device(ancestor) == device(&path));
    Ok(same_device.last().unwrap_or(&path).to_owned())
}
