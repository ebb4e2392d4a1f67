//! A file server with a rate and a delay. Each client is a FUSE mount of its folder, with its own caches.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{DirEntryExt as _, FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant, UNIX_EPOCH};

use fuser::{
    BackgroundSession, Errno, FileAttr, FileHandle, FileType, Filesystem, Generation, INodeNo, LockOwner,
    OpenFlags, ReplyAttr, ReplyData, ReplyDirectory, ReplyEntry, Request,
};
use parking_lot::Mutex;

use crate::{Node, text};

/// The time for which a client trusts attributes and names, as with NFS.
const CACHE_TIME: Duration = Duration::from_secs(60);

/// The server of a folder.
pub struct FileServer {
    folder: PathBuf,
    bytes_per_s: f64,
    delay: Duration,
    busy_until: Mutex<Instant>,
    /// The bytes of files that all clients have read.
    pub sent_bytes: AtomicU64,
}

/// The faults of one client's connection.
pub struct Faults {
    /// The bytes that it has read.
    pub read_bytes: AtomicU64,
    /// No request is answered while `read_bytes` is at least this.
    pub stuck_from: AtomicU64,
    /// The number of further reads that fail.
    pub failing_reads: AtomicU64,
}

/// A client. It is unmounted when it is dropped.
pub struct Mount {
    /// The mount point.
    pub path: PathBuf,
    /// Its faults.
    pub faults: Arc<Faults>,
    _session: BackgroundSession,
}

impl Drop for Mount {
    fn drop(&mut self) {
        self.faults.stuck_from.store(u64::MAX, SeqCst);
    }
}

/// Returns whether this process can mount clients, and give each node its own view.
pub fn is_available() -> bool {
    rustix::process::geteuid().is_root() && File::open("/dev/fuse").is_ok()
}

/// Makes a node see the directory `source` at `target`, as another host would. Call it before the node starts.
pub fn show_at(node: &mut Node, source: &Path, target: &Path) {
    let script = r#"mount --bind "$1" "$2" && shift 2 && exec "$@""#;
    node.wrapped(&[
        "unshare",
        "--mount",
        "--propagation",
        "slave",
        "sh",
        "-c",
        script,
        "sh",
        text(source),
        text(target),
    ]);
}

impl FileServer {
    /// Serves a folder. All clients share the rate, and each read also waits for the delay.
    pub fn new(folder: &Path, bytes_per_s: f64, delay: Duration) -> Arc<Self> {
        let busy_until = Instant::now().into();
        Arc::new(Self { folder: folder.to_owned(), bytes_per_s, delay, busy_until, sent_bytes: 0.into() })
    }

    /// Mounts a new client.
    pub fn mount(self: &Arc<Self>, path: &Path) -> io::Result<Mount> {
        fs::create_dir_all(path)?;
        let faults =
            Arc::new(Faults { read_bytes: 0.into(), stuck_from: u64::MAX.into(), failing_reads: 0.into() });
        let paths = HashMap::from([(INodeNo::ROOT, self.folder.clone())]).into();
        let client = Client { server: Arc::clone(self), faults: Arc::clone(&faults), paths };
        Ok(Mount {
            path: path.to_owned(),
            faults,
            _session: fuser::spawn_mount(client, path, &fuser::Config::default())?,
        })
    }

    /// Counts a read, and returns the time at which it ends.
    fn schedule(&self, bytes: usize) -> Instant {
        self.sent_bytes.fetch_add(bytes as u64, SeqCst);
        let mut busy_until = self.busy_until.lock();
        *busy_until =
            Instant::now().max(*busy_until) + Duration::from_secs_f64(bytes as f64 / self.bytes_per_s);
        *busy_until + self.delay
    }
}

struct Client {
    server: Arc<FileServer>,
    faults: Arc<Faults>,
    paths: Mutex<HashMap<INodeNo, PathBuf>>,
}

impl Client {
    /// Waits while the connection is stuck, and returns the path on the server.
    fn path(&self, inode: INodeNo) -> PathBuf {
        while self.faults.read_bytes.load(SeqCst) >= self.faults.stuck_from.load(SeqCst) {
            std::thread::sleep(Duration::from_millis(10));
        }
        self.paths.lock()[&inode].clone()
    }

    fn read_range(&self, inode: INodeNo, offset: u64, size: u32) -> io::Result<Vec<u8>> {
        let file = File::open(self.path(inode))?;
        if self.faults.failing_reads.try_update(SeqCst, SeqCst, |count| count.checked_sub(1)).is_ok() {
            return Err(rustix::io::Errno::IO.into());
        }
        let mut bytes = vec![0; size as usize];
        let count = file.read_at(&mut bytes, offset)?;
        bytes.truncate(count);
        self.faults.read_bytes.fetch_add(count as u64, SeqCst);
        Ok(bytes)
    }
}

fn kind(file_type: fs::FileType) -> FileType {
    FileType::from_std(file_type).unwrap_or(FileType::RegularFile)
}

fn attributes(ino: INodeNo, metadata: &Metadata) -> FileAttr {
    let time =
        |seconds: i64, nanoseconds: i64| UNIX_EPOCH + Duration::new(seconds as u64, nanoseconds as u32);
    FileAttr {
        ino,
        size: metadata.len(),
        blocks: metadata.blocks(),
        atime: UNIX_EPOCH,
        mtime: time(metadata.mtime(), metadata.mtime_nsec()),
        ctime: time(metadata.ctime(), metadata.ctime_nsec()),
        crtime: UNIX_EPOCH,
        kind: kind(metadata.file_type()),
        perm: (metadata.mode() & 0o777) as u16,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        flags: 0,
        blksize: 1 << 20,
    }
}

impl Filesystem for Client {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let path = self.path(parent).join(name);
        match fs::symlink_metadata(&path) {
            Ok(metadata) => {
                self.paths.lock().insert(INodeNo(metadata.ino()), path);
                reply.entry(&CACHE_TIME, &attributes(INodeNo(metadata.ino()), &metadata), Generation(0));
            }
            Err(error) => reply.error(error.into()),
        }
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match fs::symlink_metadata(self.path(inode)) {
            Ok(metadata) => reply.attr(&CACHE_TIME, &attributes(inode, &metadata)),
            Err(error) => reply.error(error.into()),
        }
    }

    fn read(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.read_range(inode, offset, size) {
            Ok(bytes) => {
                let ends_at = self.server.schedule(bytes.len());
                std::thread::spawn(move || {
                    std::thread::sleep(ends_at.saturating_duration_since(Instant::now()));
                    reply.data(&bytes);
                });
            }
            Err(error) => reply.error(error.into()),
        }
    }

    fn readdir(&self, _: &Request, inode: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let Ok(entries) = fs::read_dir(self.path(inode)) else { return reply.error(Errno::ENOENT) };
        for (next, entry) in (1..).zip(entries.flatten()).skip(offset as usize) {
            let kind = entry.file_type().map_or(FileType::RegularFile, kind);
            if reply.add(INodeNo(entry.ino()), next, kind, entry.file_name()) {
                break;
            }
        }
        reply.ok();
    }
}
