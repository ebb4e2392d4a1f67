//! The recording disk: a FUSE file system with one file. A loop device over that file passes each flush on as
//! `fsync`.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    BackgroundSession, Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, Generation,
    INodeNo, LockOwner, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry, ReplyWrite, Request,
    WriteFlags,
};
use parking_lot::Mutex;

use super::image::{DISK_BYTES, Image};
use super::record::{Write, append_flush, append_write};

/// The name of the file.
pub const FILE: &str = "disk";
const INODE: INodeNo = INodeNo(2);
const VALID: Duration = Duration::from_hours(1);

struct Recorder(Mutex<(Image, File)>);

/// Serves the disk in `dir` and writes its record to the file `record`, until the result is dropped.
pub fn serve(dir: &Path, record: &Path) -> io::Result<BackgroundSession> {
    let recorder = Recorder(Mutex::new((Image::default(), File::create_new(record)?)));
    fuser::spawn_mount(recorder, dir, &fuser::Config::default())
}

fn attributes(ino: INodeNo) -> FileAttr {
    let (kind, size) =
        if ino == INODE { (FileType::RegularFile, DISK_BYTES) } else { (FileType::Directory, 0) };
    FileAttr {
        ino,
        size: size as u64,
        blocks: size as u64 / 512,
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind,
        perm: 0o700,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        flags: 0,
        blksize: 4096,
    }
}

impl Recorder {
    fn record_write(&self, offset_bytes: u64, bytes: &[u8]) -> Result<(), Errno> {
        if offset_bytes.saturating_add(bytes.len() as u64) > DISK_BYTES as u64 {
            return Err(Errno::ENOSPC);
        }
        let (image, record) = &mut *self.0.lock();
        image.apply(&[Write { offset_bytes: offset_bytes as usize, bytes }]);
        append_write(record, offset_bytes, bytes).map_err(|_| Errno::EIO)
    }
}

/// Each request is in the record before its reply is sent.
impl Filesystem for Recorder {
    fn lookup(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        if name == FILE {
            reply.entry(&VALID, &attributes(INODE), Generation(0));
        } else {
            reply.error(Errno::ENOENT);
        }
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&VALID, &attributes(ino));
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let start = (offset as usize).min(DISK_BYTES);
        reply.data(&self.0.lock().0.bytes()[start..(start + size as usize).min(DISK_BYTES)]);
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.record_write(offset, data) {
            Ok(()) => reply.written(data.len() as u32),
            Err(error) => reply.error(error),
        }
    }

    /// A loop device asks for zeros in this way.
    fn fallocate(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        len: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let zeroes =
            mode.intersects(FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_ZERO_RANGE);
        match if zeroes { self.record_write(offset, &vec![0; len as usize]) } else { Ok(()) } {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(error),
        }
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        match append_flush(&mut self.0.lock().1) {
            Ok(()) => reply.ok(),
            Err(_) => reply.error(Errno::EIO),
        }
    }
}
