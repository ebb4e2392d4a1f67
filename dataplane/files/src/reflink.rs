//! Finds the extents that two reflinked files share. Those are equal and need not be read.
//!
//! FIEMAP reports physical extents, but ignores dirty pages that will replace them. A file with dirty pages
//! (cachestat, Linux 6.5) is therefore not trusted. Only XFS is supported. It updates the extents before it
//! ends the writeback of a page, unlike btrfs, and its physical addresses refer to a single device.

use std::fs::File;
use std::ops::Range;
use std::os::fd::AsRawFd;

use crate::extents::complement;

/// Number of extents per FIEMAP call.
const EXTENTS_PER_CALL: usize = 2048;
/// Maximum number of extents per file, which take 56 MiB.
const MAX_EXTENTS: usize = 1 << 20;
const FIEMAP: libc::Ioctl = 0xC020_660B_u32 as libc::Ioctl;
const GET_XATTR: libc::Ioctl = 0x801C_581F_u32 as libc::Ioctl;
const CACHESTAT: libc::c_long = 451;
/// Flag in `struct fsxattr`: the file is on XFS's realtime device, which has its own addresses.
const REALTIME: u32 = 1;

const LAST: u32 = 1;
const SHARED: u32 = 0x2000;
const MERGED: u32 = 0x1000;

/// `struct fiemap_extent`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Extent {
    logical: u64,
    physical: u64,
    len: u64,
    reserved: [u64; 2],
    flags: u32,
    reserved2: [u32; 3],
}

/// `struct fiemap`, followed by its extent array.
#[repr(C)]
struct Fiemap {
    start: u64,
    len: u64,
    flags: u32,
    mapped: u32,
    count: u32,
    reserved: u32,
    extents: [Extent; EXTENTS_PER_CALL],
}

/// `struct cachestat`.
#[repr(C)]
#[derive(Default)]
struct CacheStat {
    pages: u64,
    dirty: u64,
    writeback: u64,
    evicted: u64,
    recently_evicted: u64,
}

/// Returns the sorted ranges below `size_bytes` in which the files may differ. Returns `None` for an
/// unsupported file system or kernel, if a file has dirty pages, or if nothing is shared.
pub(crate) fn unshared(a: &File, b: &File, size_bytes: u64) -> Option<Vec<Range<u64>>> {
    if !has_comparable_extents(a)?
        || !has_comparable_extents(b)?
        || rustix::fs::fstat(a).ok()?.st_dev != rustix::fs::fstat(b).ok()?.st_dev
    {
        return None;
    }
    let first = extents(a)?;
    let second = extents(b)?;
    // A concurrent write is detected here, or by the file's timestamps.
    (is_clean(a)? && is_clean(b)?).then_some(())?;
    let shared = common(&first, &second);
    (!shared.is_empty()).then(|| complement(&shared, size_bytes))
}

/// Returns the ranges that both files map to the same physical blocks.
fn common(a: &[Extent], b: &[Extent]) -> Vec<Range<u64>> {
    let mut a = a.iter().peekable();
    let mut b = b.iter().peekable();
    let mut common: Vec<Range<u64>> = Vec::new();
    while let (Some(extent_a), Some(extent_b)) = (a.peek(), b.peek()) {
        let start = extent_a.logical.max(extent_b.logical);
        let end = (extent_a.logical + extent_a.len).min(extent_b.logical + extent_b.len);
        // Compressed, encrypted, unwritten and unaligned extents have additional flags.
        let plain = |extent: &Extent| extent.flags & !(LAST | MERGED) == SHARED;
        if start < end
            && plain(extent_a)
            && plain(extent_b)
            && extent_a.physical.wrapping_sub(extent_a.logical)
                == extent_b.physical.wrapping_sub(extent_b.logical)
        {
            match common.last_mut().filter(|last| last.end == start) {
                Some(last) => last.end = end,
                None => common.push(start..end),
            }
        }
        if extent_a.logical + extent_a.len <= extent_b.logical + extent_b.len {
            a.next()
        } else {
            b.next()
        };
    }
    common
}

/// Whether the physical addresses of this file can be compared with those of another.
fn has_comparable_extents(file: &File) -> Option<bool> {
    const XFS: u64 = 0x5846_5342;
    if rustix::fs::fstatfs(file).ok()?.f_type as u64 != XFS {
        return None;
    }
    let mut attributes = [0u32; 7];
    // SAFETY: the kernel writes a `struct fsxattr`, which has 28 bytes, and keeps no pointer.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), GET_XATTR, attributes.as_mut_ptr()) };
    Some(result == 0 && attributes[0] & REALTIME == 0 && is_clean(file)?)
}

/// Whether the file has no dirty pages and none under writeback.
fn is_clean(file: &File) -> Option<bool> {
    let range = [0u64; 2];
    let mut cached = CacheStat::default();
    // SAFETY: the kernel reads a `struct cachestat_range` (two zeros mean the entire file), writes a
    // `struct cachestat`, and keeps neither pointer. Older kernels return ENOSYS.
    let result = unsafe { libc::syscall(CACHESTAT, file.as_raw_fd(), range.as_ptr(), &raw mut cached, 0u32) };
    (result == 0).then_some(cached.dirty == 0 && cached.writeback == 0)
}

/// Returns all extents in order, or `None` on an error or if there are too many.
fn extents(file: &File) -> Option<Vec<Extent>> {
    let mut map = Box::new(Fiemap {
        start: 0,
        len: 0,
        flags: 0,
        mapped: 0,
        count: EXTENTS_PER_CALL as u32,
        reserved: 0,
        extents: [Extent::default(); EXTENTS_PER_CALL],
    });
    let mut all: Vec<Extent> = Vec::new();
    loop {
        (map.len, map.mapped) = (u64::MAX - map.start, 0);
        // SAFETY: the kernel writes at most `count` extents, which fit in `map`, and keeps no pointer.
        if unsafe { libc::ioctl(file.as_raw_fd(), FIEMAP, &raw mut *map) } != 0 {
            return None;
        }
        let batch = &map.extents[..(map.mapped as usize).min(EXTENTS_PER_CALL)];
        all.extend_from_slice(batch);
        match batch.last() {
            Some(_) if all.len() > MAX_EXTENTS => return None,
            Some(last) if last.flags & LAST == 0 => map.start = last.logical + last.len,
            _ => return Some(all),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::fs::FileExt;
    use std::path::Path;
    use std::process::Command;

    use velo_object::{BlobId, Compression};

    use super::*;
    use crate::{Encoding, NewVersion, Version, encode};

    fn run(program: &str, args: &[&OsStr]) -> bool {
        Command::new(program).args(args).output().is_ok_and(|result| result.status.success())
    }

    /// Needs the right to mount an XFS image.
    #[test]
    fn finds_unshared_ranges_of_modified_reflink() {
        let scratch = tempfile::tempdir().expect("a directory");
        let disk = scratch.path().join("disk");
        let mounted = scratch.path().join("mounted");
        std::fs::create_dir(&mounted).expect("new");
        File::create(&disk).and_then(|disk| disk.set_len(400 << 20)).expect("sparse");
        if !run("mkfs.xfs", &["-q".as_ref(), disk.as_ref()])
            || !run("mount", &["-o".as_ref(), "loop".as_ref(), disk.as_ref(), mounted.as_ref()])
        {
            velo_skip::skip("files that share extents: no XFS can be made and mounted here (root, xfsprogs)");
            return;
        }
        let result = std::panic::catch_unwind(|| change_a_clone(&mounted));
        assert!(run("umount", &[mounted.as_ref()]), "umount failed");
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    }

    fn change_a_clone(dir: &Path) {
        const BYTES: u64 = 4 << 20;
        let base = dir.join("base");
        let new = dir.join("new");
        std::fs::write(&base, vec![7; BYTES as usize]).expect("free space");
        let base = File::open(&base).expect("exists");
        base.sync_all().expect("a disk");
        let new = File::options().read(true).write(true).create_new(true).open(&new).expect("new");
        rustix::fs::ioctl_ficlone(&new, &base).expect("XFS shares extents");
        let offsets = [5000, 1 << 20, BYTES - 1];
        for at in offsets {
            new.write_all_at(b"x", at).expect("free space");
        }
        assert_eq!(unshared(&base, &new, BYTES), None, "the file has dirty pages");
        new.sync_all().expect("a disk");
        let Some(ranges) = unshared(&base, &new, BYTES) else {
            // The kernel lacks cachestat.
            return;
        };
        assert!(offsets.iter().all(|at| ranges.iter().any(|range| range.contains(at))), "{ranges:?}");
        assert!(ranges.iter().map(|range| range.end - range.start).sum::<u64>() < BYTES / 4, "{ranges:?}");

        let version = Version::open_and_hash(base, 2, &|_| true).expect("readable");
        let encoding = Encoding {
            base: &version,
            new: NewVersion::File(&new),
            size_bytes: BYTES,
            dirty: None,
            page_bytes: 4096,
            compression: Compression::Lz4,
            threads: 2,
            update: None,
        };
        let result = encode(&encoding, &mut std::io::sink(), &|_| true).expect("encodes");
        let mut content = vec![0; BYTES as usize];
        new.read_exact_at(&mut content, 0).expect("readable");
        assert_eq!(result.delta.target().blob, BlobId::of(&content));
        assert_eq!(result.pages, offsets.len() as u64);
    }

    #[test]
    fn equal_blocks_at_equal_offsets_are_shared() {
        let extent =
            |logical, physical, len, flags| Extent { logical, physical, len, flags, ..Extent::default() };
        let extents_a = [
            extent(0, 1000, 100, SHARED),
            extent(100, 5000, 50, SHARED),
            extent(200, 9000, 100, SHARED | LAST),
        ];
        assert_eq!(common(&extents_a, &extents_a), [0..150, 200..300]);
        // One extent was rewritten, one has moved, and one is not shared.
        let extents_b = [
            extent(0, 1000, 40, SHARED),
            extent(40, 7000, 10, 0),
            extent(50, 1050, 50, SHARED),
            extent(100, 5010, 50, SHARED),
            extent(200, 9000, 100, LAST),
        ];
        assert_eq!(common(&extents_a, &extents_b), [0..40, 50..100]);
        assert_eq!(common(&extents_a, &[]), []);
        // The address of a compressed extent does not identify its bytes.
        assert_eq!(common(&extents_a, &[extent(0, 1000, 100, SHARED | 8)]), []);
    }
}
