//! [`Files`]: the operations of FUSE, answered from the listing and by [`Reads`].

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fuser::{
    AccessFlags, BackingId, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation,
    INodeNo, InitFlags, IoctlFlags, KernelConfig, LockOwner, Notifier, OpenFlags, ReplyAttr, ReplyData,
    ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLseek, ReplyOpen,
    ReplyStatfs, ReplyStatx, ReplyXattr, Request, StatxMask,
};
use velo_object::PIECE_BYTES;

use crate::legacy::Kernel;
use crate::listing::{Attributes, Child, Content, Kind, Listing};
use crate::modes::{Backing, Kept, Opens};
use crate::reads::{Reads, lock};

/// Nothing changes while it is mounted.
const FOREVER: Duration = Duration::from_secs(365 * 24 * 3600);
/// Reads that the kernel sends ahead of readers. Those of missing content must not keep the others back.
const BACKGROUND: u16 = 512;
const BLOCK: u64 = 4096;
/// So much of a file is dropped from the kernel's cache at once. Smaller files stay there.
const DROPPED_BYTES: u64 = 16 << 20;

/// A mounted tree.
pub(crate) struct Files {
    listing: Arc<Listing>,
    reads: Reads,
    owner: (u32, u32),
    /// The time of what the tree has no time for.
    default_time: SystemTime,
    through: Arc<Through>,
    /// Whether the kernel was told that directories need not be opened.
    no_opendir: bool,
    /// How the kernel has introduced itself.
    kernel: Arc<OnceLock<Kernel>>,
}

/// Reads that go to stored files, past this process.
pub(crate) struct Through {
    /// How many file systems may lie on top of each other; 0: they do not.
    depth: u32,
    works: AtomicBool,
    opens: Mutex<Opens<Stored>>,
    kept: Kept,
    /// Stored files of an earlier process that nobody reads any more. They go back with the next open, because the library needs one for that.
    unused: Mutex<Vec<u32>>,
    /// Speaks to the kernel once the session has begun.
    notifier: Arc<OnceLock<Notifier>>,
}

/// A stored file that the kernel reads from.
struct Stored {
    id: BackingId,
    number: u32,
}

impl Files {
    /// Of a listing, whose files belong to `owner` (user and group).
    pub(crate) fn new(
        listing: Arc<Listing>,
        reads: Reads,
        owner: (u32, u32),
        default_time: SystemTime,
        through: Through,
    ) -> Self {
        let (through, kernel) = (Arc::new(through), Arc::default());
        Self { listing, reads, owner, default_time, through, no_opendir: false, kernel }
    }

    /// How the kernel introduces itself when the session begins.
    pub(crate) fn kernel(&self) -> Arc<OnceLock<Kernel>> {
        Arc::clone(&self.kernel)
    }

    /// Takes the notifier of the session.
    pub(crate) fn notifier(&self) -> Arc<OnceLock<Notifier>> {
        Arc::clone(&self.through.notifier)
    }

    /// A file that was read through this process is closed. If it is complete, later readers use the stored file, and its content need not be in
    /// memory twice.
    fn drop_second_copy(&self, inode: u64) {
        let Some(Content::Own(named)) = self.listing.content(inode) else { return };
        if named.size_bytes < DROPPED_BYTES || !self.through.works.load(Ordering::Relaxed) {
            return;
        }
        let through = Arc::clone(&self.through);
        let looked = move |blob: &Arc<crate::blobs::Blob>| {
            if blob.is_complete() {
                // Without a thread the kernel drops the copy when it needs the memory.
                let thread = std::thread::Builder::new().name("velo-mount-drop".to_owned());
                let _ = thread.spawn(move || through.drop_cached(inode, named.size_bytes));
            }
        };
        self.reads.look(named, Box::new(looked));
    }

    fn attributes(&self, inode: u64) -> Option<FileAttr> {
        let Attributes { kind, mode, size_bytes, mtime_ns, links, .. } = self.listing.attributes(inode)?;
        let time =
            if mtime_ns == 0 { self.default_time } else { UNIX_EPOCH + Duration::from_nanos(mtime_ns) };
        // As on a disk, where a link needs no block and a directory has one.
        let (size, blocks) = match kind {
            Kind::Directory => (BLOCK, 1),
            Kind::File => (size_bytes, size_bytes.div_ceil(BLOCK)),
            Kind::Symlink => (size_bytes, 0),
        };
        Some(FileAttr {
            ino: INodeNo(inode),
            size,
            blocks: blocks * (BLOCK / 512),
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

    /// Calls `add` for the entries of a directory from a place on, with the place after each, until it says that there is no more room.
    fn list(&self, inode: u64, offset: u64, mut add: impl FnMut(u64, u64, Kind, &OsStr) -> bool) {
        for (place, name, inode) in [(1, ".", inode), (2, "..", self.listing.parent(inode))] {
            if offset < place && add(inode, place, Kind::Directory, OsStr::new(name)) {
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

impl Through {
    /// `depth`: how many file systems may lie on top of each other; 0: all reads come to this process. `opens` is what an earlier process has left.
    pub(crate) fn new(depth: u32, opens: Option<std::fs::File>) -> std::io::Result<Self> {
        let (kept, opens) = match opens {
            Some(left) => Kept::take(left)?,
            None => (Kept::new()?, Opens::default()),
        };
        let opens = Mutex::new(opens);
        Ok(Self {
            depth,
            works: AtomicBool::new(false),
            opens,
            kept,
            unused: Mutex::default(),
            notifier: Arc::default(),
        })
    }

    /// What a later process needs to know of open files.
    pub(crate) fn kept(&self) -> std::io::Result<std::fs::File> {
        self.kept.file()
    }

    /// Drops a file from the kernel's cache, until somebody opens it.
    fn drop_cached(&self, inode: u64, size_bytes: u64) {
        let Some(notifier) = self.notifier.get() else { return };
        for at in (0..size_bytes).step_by(DROPPED_BYTES as usize) {
            // Nobody can open it meanwhile. The kernel would wait for pages that are being read, and this thread could not be killed then.
            let opens = lock(&self.opens);
            if opens.is_open(inode)
                || notifier.inval_inode(INodeNo(inode), at as i64, DROPPED_BYTES as i64).is_err()
            {
                return;
            }
            drop(opens);
            // Opens of other files get the lock.
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Answers the open of a file: with the stored one, if there is one and the kernel takes it.
    fn answer(&self, inode: u64, stored: Option<Arc<std::fs::File>>, reply: ReplyOpen) {
        // SAFETY: the number is that of a stored file which the kernel has for this mount, and nobody else closes it.
        #[allow(unsafe_code)]
        let take = |number| Stored { id: unsafe { reply.wrap_backing(number) }, number };
        let register = || {
            let stored = stored.filter(|_| self.works.load(Ordering::Relaxed))?;
            match reply.open_backing(&*stored) {
                Ok(backing) => Some(take(backing.into_raw())),
                Err(error) => {
                    if self.works.swap(false, Ordering::Relaxed) {
                        tracing::info!(%error, "files are read through this process: the kernel does not take stored files");
                    }
                    None
                }
            }
        };
        // Until the answer is out, no other open of the file may be answered otherwise.
        let mut opens = lock(&self.opens);
        lock(&self.unused).drain(..).map(take).for_each(drop);
        let (count, backing) = opens.open(inode, register, take);
        if let Err(error) = self.kept.open(inode, count, backing.as_ref().map(|backing| backing.number)) {
            tracing::warn!(%error, "a process that takes over would not know of an open file");
        }
        match backing {
            Some(backing) => reply.opened_passthrough(FileHandle(0), FopenFlags::empty(), &backing.id),
            None => reply.opened(FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE),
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

impl Filesystem for Files {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        let wanted = [
            InitFlags::FUSE_DO_READDIRPLUS,
            InitFlags::FUSE_READDIRPLUS_AUTO,
            InitFlags::FUSE_PARALLEL_DIROPS,
            InitFlags::FUSE_CACHE_SYMLINKS,
        ];
        // What an older kernel lacks only costs time.
        wanted.into_iter().for_each(|flag| _ = config.add_capabilities(flag));
        self.no_opendir = config.add_capabilities(InitFlags::FUSE_NO_OPENDIR_SUPPORT).is_ok();
        let _ = config.set_max_background(BACKGROUND);
        let works = self.through.depth > 0
            && config.add_capabilities(InitFlags::FUSE_PASSTHROUGH).is_ok()
            && config.set_max_stack_depth(self.through.depth).is_ok();
        self.through.works.store(works, Ordering::Relaxed);
        let kernel = Kernel { minor: config.kernel_abi().1, capabilities: config.capabilities().bits() };
        let _ = self.kernel.set(kernel);
        Ok(())
    }

    fn destroy(&mut self) {
        self.reads.stop();
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let found = self.listing.lookup(parent.0, name.as_bytes());
        match found.and_then(|inode| self.attributes(inode)) {
            Some(attributes) => reply.entry(&FOREVER, &attributes, Generation(0)),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn forget(&self, _: &Request, _: INodeNo, _: u64) {}

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.attributes(inode.0) {
            Some(attributes) => reply.attr(&FOREVER, &attributes),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn statx(&self, _: &Request, _: INodeNo, _: Option<FileHandle>, _: u32, _: StatxMask, reply: ReplyStatx) {
        reply.error(Errno::ENOSYS);
    }

    fn readlink(&self, _: &Request, inode: INodeNo, reply: ReplyData) {
        self.reads.read(inode.0, 0..u64::MAX, Box::new(|target| answer(target, reply)));
    }

    fn open(&self, _: &Request, inode: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        let through = Arc::clone(&self.through);
        match self.listing.content(inode.0) {
            // Only whole files can be read past this process.
            Some(Content::Own(named)) if through.works.load(Ordering::Relaxed) => {
                let reads = self.reads.clone();
                let looked = move |blob: &Arc<crate::blobs::Blob>| {
                    let stored = blob.whole_file();
                    if stored.is_some() {
                        reads.note_open(blob);
                    }
                    through.answer(inode.0, stored, reply);
                };
                self.reads.look(named, Box::new(looked));
            }
            Some(_) => through.answer(inode.0, None, reply),
            None => reply.error(Errno::EISDIR),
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
        let range = offset..offset.saturating_add(size.into());
        self.reads.read(inode.0, range, Box::new(|bytes| answer(bytes, reply)));
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        // Then the kernel asks no more.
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
        // In this order: if this process is killed in between, the kernel repeats what was not answered. One open too many does no harm.
        let mut opens = lock(&self.through.opens);
        reply.ok();
        let (left, backing) = opens.close(inode.0);
        // Memory that was written once can be written again.
        let _ = self.through.kept.close(inode.0, left);
        match backing {
            Some(Backing::Left(number)) => lock(&self.through.unused).push(number),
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
        self.list(inode.0, offset, |inode, place, kind, name| {
            reply.add(INodeNo(inode), place, file_type(kind), name)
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
        self.list(inode.0, offset, |inode, place, _, name| {
            let Some(attributes) = self.attributes(inode) else { return false };
            reply.add(INodeNo(inode), place, name, &FOREVER, &attributes, Generation(0))
        });
        reply.ok();
    }

    fn releasedir(&self, _: &Request, _: INodeNo, _: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let blocks = self.listing.total_bytes().div_ceil(BLOCK);
        reply.statfs(blocks, 0, 0, self.listing.len(), 0, BLOCK as u32, 255, BLOCK as u32);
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

    fn lseek(&self, _: &Request, _: INodeNo, _: FileHandle, _: i64, _: i32, reply: ReplyLseek) {
        reply.error(Errno::ENOSYS);
    }
}

fn answer(bytes: Option<&[u8]>, reply: ReplyData) {
    match bytes {
        Some(bytes) => reply.data(bytes),
        None => reply.error(Errno::EIO),
    }
}
