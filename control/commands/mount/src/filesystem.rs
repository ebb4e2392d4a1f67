//! The FUSE operations. Metadata comes from the [`Listing`], and data from [`Reads`] or by passthrough.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fuser::{
    AccessFlags, BackingId, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation,
    INodeNo, InitFlags, IoctlFlags, KernelConfig, LockOwner, Notifier, OpenFlags, ReplyAttr, ReplyData,
    ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLseek, ReplyOpen,
    ReplyStatfs, ReplyStatx, ReplyXattr, Request, StatxMask, Whence,
};
use parking_lot::Mutex;
use velo_object::PIECE_BYTES;

use crate::drop_behind::DropBehind;
use crate::handover::KernelInit;
use crate::listing::{Attributes, Child, Content, Kind, Listing};
use crate::open_files::{Backing, OpenFiles, SharedOpenTable};
use crate::reads::Reads;

/// Lifetime of the kernel's cached entries and attributes. A mounted tree never changes.
const CACHE_TTL: Duration = Duration::from_hours(365 * 24);
/// Limit on the kernel's read-ahead requests. It is high so that reads of missing content do not block
/// others.
const MAX_BACKGROUND: u16 = 512;
const BLOCK_BYTES: u64 = 4096;
/// Bytes dropped from the page cache per call. Smaller files stay cached.
const INVALIDATE_BYTES: u64 = 16 << 20;

/// A mounted tree.
pub(crate) struct TreeFilesystem {
    listing: Arc<Listing>,
    reads: Reads,
    owner: (u32, u32),
    /// Timestamp of entries for which the tree stores none.
    default_time: SystemTime,
    passthrough: Arc<Passthrough>,
    /// Whether `FUSE_NO_OPENDIR_SUPPORT` was negotiated.
    no_opendir: bool,
    kernel: Arc<OnceLock<KernelInit>>,
}

/// State of FUSE passthrough, with which the kernel reads stored files without calling this process.
pub(crate) struct Passthrough {
    /// Maximum file system stacking depth. 0 disables passthrough.
    depth: u32,
    enabled: AtomicBool,
    opens: Mutex<OpenFiles<BackingFile>>,
    open_table: SharedOpenTable,
    /// Inherited backing ids that are no longer in use. They are closed during the next open, because `fuser`
    /// needs a `ReplyOpen` for that.
    unused_backing_ids: Mutex<Vec<u32>>,
    /// Set once the session has started.
    notifier: Arc<OnceLock<Notifier>>,
    drop_behind: Arc<DropBehind>,
}

/// A stored file that is registered with the kernel for passthrough.
struct BackingFile {
    id: BackingId,
    raw_id: u32,
    /// The file and its modification time at registration. Unknown for an inherited backing id.
    registered: Option<(Arc<File>, SystemTime)>,
}

impl BackingFile {
    /// Whether the file was modified since its registration and is not `verified`, the file that velod now
    /// provides.
    fn is_stale(&self, verified: Option<&File>) -> bool {
        let Some((file, mtime)) = &self.registered else { return false };
        let Ok(now) = file.metadata() else { return true };
        let verified = verified.and_then(|file| file.metadata().ok());
        now.modified().ok() != Some(*mtime)
            && verified.is_none_or(|verified| (verified.dev(), verified.ino()) != (now.dev(), now.ino()))
    }
}

impl TreeFilesystem {
    /// Creates the file system. All files belong to `owner` (user id and group id).
    pub(crate) fn new(
        listing: Arc<Listing>,
        reads: Reads,
        owner: (u32, u32),
        default_time: SystemTime,
        passthrough: Passthrough,
    ) -> Self {
        let passthrough = Arc::new(passthrough);
        let kernel = Arc::default();
        Self { listing, reads, owner, default_time, passthrough, no_opendir: false, kernel }
    }

    /// Returns the cell that receives the kernel's `FUSE_INIT` parameters.
    pub(crate) fn kernel(&self) -> Arc<OnceLock<KernelInit>> {
        Arc::clone(&self.kernel)
    }

    /// Returns the cell in which the caller must store the session's notifier.
    pub(crate) fn notifier(&self) -> Arc<OnceLock<Notifier>> {
        Arc::clone(&self.passthrough.notifier)
    }

    /// Drops the cached pages of a complete file after its last close. Later readers use passthrough, so the
    /// content would otherwise be in the page cache twice.
    fn drop_second_copy(&self, inode: u64) {
        let Some(Content::Standalone(sized_blob)) = self.listing.content(inode) else { return };
        if sized_blob.size_bytes < INVALIDATE_BYTES || !self.passthrough.enabled.load(Ordering::Relaxed) {
            return;
        }
        let passthrough = Arc::clone(&self.passthrough);
        let on_probed = move |blob: &Arc<crate::blobs::Blob>| {
            if blob.is_complete() {
                // If the thread cannot start, the kernel drops the pages under memory pressure.
                let thread = std::thread::Builder::new().name("velo-mount-drop".to_owned());
                let _ = thread.spawn(move || passthrough.drop_cached(inode, sized_blob.size_bytes));
            }
        };
        self.reads.probe(sized_blob, Box::new(on_probed));
    }

    fn attributes(&self, inode: u64) -> Option<FileAttr> {
        let Attributes { kind, mode, size_bytes, mtime_ns, links, .. } = self.listing.attributes(inode)?;
        let time =
            if mtime_ns == 0 { self.default_time } else { UNIX_EPOCH + Duration::from_nanos(mtime_ns) };
        // Report block counts like a disk file system: none for a symbolic link, one for a directory.
        let (size, blocks) = match kind {
            Kind::Directory => (BLOCK_BYTES, 1),
            Kind::File => (size_bytes, size_bytes.div_ceil(BLOCK_BYTES)),
            Kind::Symlink => (size_bytes, 0),
        };
        Some(FileAttr {
            ino: INodeNo(inode),
            size,
            blocks: blocks * (BLOCK_BYTES / 512),
            atime: time,
            mtime: time,
            ctime: time,
            crtime: time,
            kind: file_type(kind),
            perm: mode as u16,
            nlink: links,
            uid: self.owner.0,
            gid: self.owner.1,
            rdev: 0,
            blksize: PIECE_BYTES as u32,
            flags: 0,
        })
    }

    /// Calls `add(inode, next_offset, kind, name)` for the directory entries from `offset`, until it returns
    /// true for a full buffer.
    fn list(&self, inode: u64, offset: u64, mut add: impl FnMut(u64, u64, Kind, &OsStr) -> bool) {
        for (next_offset, name, inode) in [(1, ".", inode), (2, "..", self.listing.parent(inode))] {
            if offset < next_offset && add(inode, next_offset, Kind::Directory, OsStr::new(name)) {
                return;
            }
        }
        for Child { name, inode, kind, next } in self.listing.children(inode, offset.saturating_sub(2)) {
            if add(inode, next + 2, kind, OsStr::from_bytes(name)) {
                return;
            }
        }
    }
}

impl Passthrough {
    /// Creates the state. A stacking `depth` of 0 disables passthrough. `opens` is a predecessor's table of
    /// open files.
    pub(crate) fn new(depth: u32, opens: Option<File>) -> std::io::Result<Self> {
        let (open_table, opens) = match opens {
            Some(inherited) => SharedOpenTable::load(inherited)?,
            None => (SharedOpenTable::new()?, OpenFiles::default()),
        };
        let opens = Mutex::new(opens);
        let notifier = Arc::default();
        Ok(Self {
            depth,
            enabled: AtomicBool::new(false),
            opens,
            open_table,
            unused_backing_ids: Mutex::default(),
            drop_behind: DropBehind::new(Arc::clone(&notifier)),
            notifier,
        })
    }

    /// Returns the table of open files, for a successor.
    pub(crate) fn open_table(&self) -> std::io::Result<File> {
        self.open_table.file()
    }

    /// Drops a file from the page cache. Stops early if the file is opened.
    fn drop_cached(&self, inode: u64, size_bytes: u64) {
        let Some(notifier) = self.notifier.get() else { return };
        for at in (0..size_bytes).step_by(INVALIDATE_BYTES as usize) {
            // The lock prevents concurrent opens. Otherwise the kernel could wait uninterruptibly for pages
            // that are being read.
            let opens = self.opens.lock();
            if opens.is_open(inode)
                || notifier.inval_inode(INodeNo(inode), at as i64, INVALIDATE_BYTES as i64).is_err()
            {
                return;
            }
            drop(opens);
            // Let opens of other files take the lock.
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Replies to an open, with passthrough if `stored` is given and the kernel accepts it.
    fn reply_open(
        &self,
        (inode, is_large): (u64, bool),
        stored: Option<Arc<File>>,
        keep_cache: bool,
        reply: ReplyOpen,
    ) {
        #[allow(unsafe_code)]
        let wrap = |number| {
            // SAFETY: `number` is a backing id that is registered for this mount and has no other owner.
            let id = unsafe { reply.wrap_backing(number) };
            BackingFile { id, raw_id: number, registered: None }
        };
        let register = || {
            let stored = stored.clone().filter(|_| self.enabled.load(Ordering::Relaxed))?;
            let mtime = stored.metadata().ok()?.modified().ok()?;
            match reply.open_backing(&*stored) {
                Ok(backing) => {
                    Some(BackingFile { registered: Some((stored, mtime)), ..wrap(backing.into_raw()) })
                }
                Err(error) => {
                    if self.enabled.swap(false, Ordering::Relaxed) {
                        tracing::info!(%error, "files are read through this process: the kernel rejected passthrough");
                    }
                    None
                }
            }
        };
        // Hold the lock until the reply is sent, so that concurrent opens of the file use the same mode.
        let mut opens = self.opens.lock();
        self.unused_backing_ids.lock().drain(..).map(wrap).for_each(drop);
        // The kernel allows no other source for this inode until its last close.
        if opens.backing(inode).is_some_and(|backing| backing.is_stale(stored.as_deref())) {
            tracing::error!(
                inode,
                "cannot open a file whose stored copy was modified: close it in all programs first"
            );
            return reply.error(Errno::EIO);
        }
        let (count, backing) = opens.open(inode, register, wrap);
        if let Err(error) =
            self.open_table.record_open(inode, count, backing.as_ref().map(|backing| backing.raw_id))
        {
            tracing::warn!(%error, "cannot record an open file for the successor process");
        }
        if count == 1 && backing.is_none() && is_large && self.enabled.load(Ordering::Relaxed) {
            self.drop_behind.follow(inode);
        } else {
            self.drop_behind.forget(inode);
        }
        match backing {
            Some(backing) => reply.opened_passthrough(FileHandle(0), FopenFlags::empty(), &backing.id),
            None if keep_cache => reply.opened(FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE),
            None => reply.opened(FileHandle(0), FopenFlags::empty()),
        }
    }
}

fn file_type(kind: Kind) -> FileType {
    match kind {
        Kind::Directory => FileType::Directory,
        Kind::File => FileType::RegularFile,
        Kind::Symlink => FileType::Symlink,
    }
}

impl Filesystem for TreeFilesystem {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        let wanted = [
            InitFlags::FUSE_DO_READDIRPLUS,
            InitFlags::FUSE_READDIRPLUS_AUTO,
            InitFlags::FUSE_PARALLEL_DIROPS,
            InitFlags::FUSE_CACHE_SYMLINKS,
        ];
        // These capabilities only affect speed, so older kernels may lack them.
        wanted.into_iter().for_each(|flag| _ = config.add_capabilities(flag));
        self.no_opendir = config.add_capabilities(InitFlags::FUSE_NO_OPENDIR_SUPPORT).is_ok();
        let _ = config.set_max_background(MAX_BACKGROUND);
        let is_supported = self.passthrough.depth > 0
            && config.add_capabilities(InitFlags::FUSE_PASSTHROUGH).is_ok()
            && config.set_max_stack_depth(self.passthrough.depth).is_ok();
        self.passthrough.enabled.store(is_supported, Ordering::Relaxed);
        let kernel = KernelInit { minor: config.kernel_abi().1, capabilities: config.capabilities().bits() };
        let _ = self.kernel.set(kernel);
        Ok(())
    }

    fn destroy(&self) {
        self.reads.stop();
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let found = self.listing.lookup(parent.0, name.as_bytes());
        match found.and_then(|inode| self.attributes(inode)) {
            Some(attributes) => reply.entry(&CACHE_TTL, &attributes, Generation(0)),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn forget(&self, _: &Request, _: INodeNo, _: u64) {}

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.attributes(inode.0) {
            Some(attributes) => reply.attr(&CACHE_TTL, &attributes),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn statx(&self, _: &Request, _: INodeNo, _: Option<FileHandle>, _: StatxMask, reply: ReplyStatx) {
        reply.error(Errno::ENOSYS);
    }

    fn readlink(&self, _: &Request, inode: INodeNo, reply: ReplyData) {
        self.reads.read(inode.0, 0..u64::MAX, Box::new(|target| reply_data(target, reply)));
    }

    fn open(&self, _: &Request, inode: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        let passthrough = Arc::clone(&self.passthrough);
        let (stored, wants_passthrough) = match self.listing.content(inode.0) {
            Some(Content::Standalone(sized_blob)) => {
                (sized_blob, passthrough.enabled.load(Ordering::Relaxed))
            }
            // Passthrough needs a file of its own.
            Some(Content::Packed { pack, .. }) => (pack, false),
            None => return reply.error(Errno::EISDIR),
        };
        let is_large = wants_passthrough && stored.size_bytes >= INVALIDATE_BYTES;
        self.reads.open(inode.0, stored, wants_passthrough, move |file, keep_cache| {
            passthrough.reply_open((inode.0, is_large), file, keep_cache, reply);
        });
    }

    fn read(
        &self,
        request: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let range = offset..offset.saturating_add(size.into());
        let drop_behind = Arc::clone(&self.passthrough.drop_behind);
        let thread = request.pid();
        let on_read = move |bytes: Option<&[u8]>| {
            reply_data(bytes, reply);
            drop_behind.record_reply(inode.0, offset..offset + bytes.map_or(0, <[u8]>::len) as u64, thread);
        };
        self.reads.read(inode.0, range, Box::new(on_read));
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        // After `ENOSYS` the kernel sends no more flush requests.
        reply.error(Errno::ENOSYS);
    }

    fn release(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        // Reply before decrementing. If this process is killed, the kernel resends unanswered requests, which
        // could count a close twice. A count that is too high is harmless.
        let mut opens = self.passthrough.opens.lock();
        reply.ok();
        let (open_count, backing) = opens.close(inode.0);
        self.passthrough.drop_behind.forget(inode.0);
        // The entry was allocated by the open, so this write needs no new memory.
        let _ = self.passthrough.open_table.record_close(inode.0, open_count);
        match backing {
            Some(Backing::Inherited(number)) => self.passthrough.unused_backing_ids.lock().push(number),
            Some(Backing::None) => {
                drop(opens);
                self.drop_second_copy(inode.0);
            }
            Some(Backing::Stored(_)) | None => {}
        }
    }

    fn opendir(&self, _: &Request, _: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        if self.no_opendir {
            return reply.error(Errno::ENOSYS);
        }
        reply.opened(FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE | FopenFlags::FOPEN_CACHE_DIR);
    }

    fn readdir(&self, _: &Request, inode: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        self.list(inode.0, offset, |inode, next_offset, kind, name| {
            reply.add(INodeNo(inode), next_offset, file_type(kind), name)
        });
        reply.ok();
    }

    fn readdirplus(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        self.list(inode.0, offset, |inode, next_offset, _, name| {
            let Some(attributes) = self.attributes(inode) else { return false };
            reply.add(next_offset, name, &CACHE_TTL, &attributes, Generation(0))
        });
        reply.ok();
    }

    fn releasedir(&self, _: &Request, _: INodeNo, _: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let blocks = self.listing.total_bytes().div_ceil(BLOCK_BYTES);
        reply.statfs(blocks, 0, 0, self.listing.len(), 0, BLOCK_BYTES as u32, 255, BLOCK_BYTES as u32);
    }

    fn getxattr(&self, _: &Request, _: INodeNo, _: &OsStr, _: u32, reply: ReplyXattr) {
        reply.error(Errno::ENOSYS);
    }

    fn listxattr(&self, _: &Request, _: INodeNo, _: u32, reply: ReplyXattr) {
        reply.error(Errno::ENOSYS);
    }

    fn access(&self, _: &Request, _: INodeNo, _: AccessFlags, reply: ReplyEmpty) {
        reply.error(Errno::ENOSYS);
    }

    fn ioctl(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: IoctlFlags,
        _: u32,
        _: &[u8],
        _: u32,
        reply: ReplyIoctl,
    ) {
        reply.error(Errno::ENOTTY);
    }

    fn lseek(&self, _: &Request, _: INodeNo, _: FileHandle, _: u64, _: Whence, reply: ReplyLseek) {
        reply.error(Errno::ENOSYS);
    }
}

fn reply_data(bytes: Option<&[u8]>, reply: ReplyData) {
    match bytes {
        Some(bytes) => reply.data(bytes),
        None => reply.error(Errno::EIO),
    }
}
