//! The disk space of unfinished uploads. They are files on the store's disks, so that the store can link them.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use parking_lot::Mutex;
use velo_core::Core;
use velo_core::retention::disk_bytes;
use velo_core::room::Room;
use velo_core::velod::{Velod, store_available_bytes};
use velo_peers::access::Right;
use velo_runtime::boxed;

use crate::caller::Caller;
use crate::error::ApiError;
use crate::fair::Pool;

/// The time for which the state of the store is not queried again.
const SPACE_TTL: Duration = Duration::from_secs(1);
/// Teams cannot fill this part of the store, up to this size, because reads pass through it.
const READ_RESERVE_DIVISOR: u64 = 16;
const MAX_READ_RESERVE_BYTES: u64 = 256 << 20;

/// Converts the failure to write an upload.
pub fn write_error(error: io::Error) -> ApiError {
    let message = format!("cannot store an upload on the node: {error}");
    match error.kind() {
        io::ErrorKind::StorageFull => ApiError::new(StatusCode::INSUFFICIENT_STORAGE, "full", message),
        _ => ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "io", message),
    }
}

#[derive(Clone, Copy)]
struct Space {
    queried_at: Instant,
    available_bytes: u64,
    read_reserve_bytes: u64,
}

/// The unfinished uploads of all ports.
pub struct Incoming {
    dirs: Vec<PathBuf>,
    /// The directory in the data directory. It is also used if this process can write to no other.
    default_dir: PathBuf,
    node_name: String,
    velod: Velod,
    room: Room,
    reservations: Arc<Pool>,
    space: Mutex<Option<Space>>,
    unnamed: Mutex<Vec<Weak<File>>>,
}

/// Creates a directory if its disk is mounted, and returns the free bytes.
fn prepare(dir: &Path) -> Option<u64> {
    let _ = DirBuilder::new().mode(0o700).create(dir);
    rustix::fs::access(dir, rustix::fs::Access::WRITE_OK).ok()?;
    rustix::fs::statvfs(dir).ok().map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}

impl Incoming {
    /// Uses these directories, which are created on demand.
    pub fn new(core: &Core, dirs: Vec<PathBuf>) -> Arc<Self> {
        Arc::new(Self {
            dirs,
            default_dir: core.cluster.paths.incoming_dir(),
            node_name: core.cluster.profile.name.clone(),
            velod: core.velod.clone(),
            room: core.room.clone(),
            reservations: Arc::default(),
            space: Mutex::default(),
            unnamed: Mutex::default(),
        })
    }

    fn all_dirs(&self) -> impl Iterator<Item = &PathBuf> {
        self.dirs.iter().filter(|dir| **dir != self.default_dir).chain([&self.default_dir])
    }

    fn emptiest_dir(&self) -> &Path {
        let usable = self.dirs.iter().filter_map(|dir| Some((prepare(dir)?, dir))).max();
        usable.map_or_else(
            || {
                prepare(&self.default_dir);
                &self.default_dir
            },
            |(_, dir)| dir,
        )
    }

    /// Returns the paths at which an upload that can be resumed exists.
    pub fn find(&self, name: &str) -> Vec<PathBuf> {
        self.all_dirs().map(|dir| dir.join(name)).filter(|path| path.exists()).collect()
    }

    /// Returns the path of such an upload, or that for a new one.
    pub fn path(&self, name: &str) -> PathBuf {
        self.find(name).pop().unwrap_or_else(|| self.emptiest_dir().join(name))
    }

    /// Creates an unnamed file, which disappears when it is closed.
    pub fn file(&self) -> Result<Arc<File>, ApiError> {
        let file = Arc::new(tempfile::tempfile_in(self.emptiest_dir()).map_err(write_error)?);
        let mut unnamed = self.unnamed.lock();
        unnamed.retain(|file| file.strong_count() > 0);
        unnamed.push(Arc::downgrade(&file));
        Ok(file)
    }

    async fn query_space(&self) -> Result<Space, ApiError> {
        let status = self.velod.status().await?;
        let available_bytes = store_available_bytes(&status);
        let total_bytes = available_bytes.saturating_add(status.gauge("store_pinned_bytes"));
        let read_reserve_bytes = MAX_READ_RESERVE_BYTES.min(total_bytes / READ_RESERVE_DIVISOR);
        Ok(*self.space.lock().insert(Space {
            queried_at: Instant::now(),
            available_bytes,
            read_reserve_bytes,
        }))
    }

    /// Fails if content of this size cannot fit the store, whatever is evicted. Returns the bytes that would fit.
    #[boxed]
    pub async fn check(&self, caller: &Caller, size_bytes: u64) -> Result<u64, ApiError> {
        // Near the limit, the last few writes matter.
        let is_ample = |space: &Space| space.available_bytes / 4 > size_bytes.max(MAX_READ_RESERVE_BYTES);
        let known =
            self.space.lock().filter(|space| space.queried_at.elapsed() < SPACE_TTL && is_ample(space));
        let mut space = match known {
            Some(space) => space,
            None => self.query_space().await?,
        };
        let reserve_bytes = if caller.may_all(Right::Administer) { 0 } else { space.read_reserve_bytes };
        let needed_bytes = size_bytes.saturating_add(reserve_bytes);
        if size_bytes > 0 && needed_bytes > space.available_bytes / 2 {
            space.available_bytes = self.room.make(needed_bytes).await?;
        }
        let available_bytes = space.available_bytes.saturating_sub(reserve_bytes);
        if size_bytes > available_bytes {
            let reason = format!(
                "the node {} has room for {:.1} MB, and the put needs {:.1} MB: use another node, or ask its operator to free space",
                self.node_name,
                available_bytes as f64 / 1e6,
                size_bytes as f64 / 1e6
            );
            return Err(ApiError::new(StatusCode::INSUFFICIENT_STORAGE, "full", reason));
        }
        Ok(available_bytes)
    }

    /// Like [`Self::check`], and reserves the bytes for the caller's body. It must fit beside `earlier_bytes` of the upload.
    #[boxed]
    pub async fn reserve(
        &self,
        caller: &Caller,
        earlier_bytes: u64,
        body_bytes: u64,
    ) -> Result<(), ApiError> {
        let available_bytes = self.check(caller, earlier_bytes.saturating_add(body_bytes)).await?;
        caller.reserve_space(&self.reservations, body_bytes, available_bytes).await
    }

    fn named(&self) -> impl Iterator<Item = PathBuf> {
        self.all_dirs()
            .flat_map(|dir| dir.read_dir().into_iter().flatten().flatten())
            .map(|entry| entry.path())
    }

    /// Returns the disk space of all uploads. It blocks.
    pub fn bytes(&self) -> u64 {
        let unnamed = Vec::from_iter(self.unnamed.lock().iter().filter_map(Weak::upgrade));
        let blocks: u64 = unnamed.iter().filter_map(|file| Some(file.metadata().ok()?.blocks())).sum();
        blocks * 512 + disk_bytes(self.named().collect())
    }

    /// Deletes the named uploads that nobody has continued for this time, and returns their size. It blocks.
    pub fn remove_idle(&self, time: Duration) -> u64 {
        let age = |path: &Path| path.metadata().ok()?.modified().ok()?.elapsed().ok();
        let remove = |path: PathBuf| {
            let bytes = disk_bytes(vec![path.clone()]);
            std::fs::remove_file(&path).or_else(|_| std::fs::remove_dir_all(&path)).map_or(0, |()| bytes)
        };
        self.named().filter(|path| age(path) > Some(time)).map(remove).sum()
    }
}
