//! Locates the ranges of a disk that change with every write to its file systems: partition tables,
//! superblocks and journals. Two states that agree there are almost certainly equal.
//!
//! Offsets are those of the UEFI specification (GPT), of the kernel's `fs/ext4/ext4.h` and of
//! `fs/xfs/libxfs/xfs_format.h`.

use std::ops::Range;

use velo_order::Order as _;

/// Bytes compared at the start of each partition, which hold superblocks and the headers of LVM and LUKS.
const HEAD_BYTES: u64 = 1 << 20;
/// Maximum bytes compared of a journal.
const MAX_JOURNAL_BYTES: u64 = 128 << 20;
const MAX_PARTITIONS: usize = 128;
const SECTOR_BYTES: u64 = 512;

/// Reads the disk at an offset.
pub type Read<'a> = dyn FnMut(u64, &mut [u8]) -> anyhow::Result<()> + 'a;

/// Returns the ranges in ascending order. They may overlap.
pub fn ranges(size_bytes: u64, read: &mut Read<'_>) -> anyhow::Result<Vec<Range<u64>>> {
    let mut ranges = Vec::new();
    for start in partitions(size_bytes, read)? {
        ranges.push(start..start + HEAD_BYTES);
        let mut head = [0; 4096];
        if start + head.len() as u64 > size_bytes {
            continue;
        }
        read(start, &mut head)?;
        let journal = ext4_journal_range(&head).or_else(|| xfs_log_range(&head));
        ranges.extend(journal.map(|journal| {
            let begin = start.saturating_add(journal.start);
            begin..begin.saturating_add((journal.end - journal.start).min(MAX_JOURNAL_BYTES))
        }));
    }
    ranges.iter_mut().for_each(|range| range.end = range.end.min(size_bytes));
    ranges.retain(|range| range.start < range.end);
    ranges.order_by_key(|range| range.start);
    Ok(ranges)
}

fn le16(bytes: &[u8], at: usize) -> u64 {
    u64::from(u16::from_le_bytes([bytes[at], bytes[at + 1]]))
}

fn le32(bytes: &[u8], at: usize) -> u64 {
    le16(bytes, at) | le16(bytes, at + 2) << 16
}

fn le64(bytes: &[u8], at: usize) -> u64 {
    le32(bytes, at) | le32(bytes, at + 4) << 32
}

fn be32(bytes: &[u8], at: usize) -> u64 {
    le32(bytes, at).swap_bytes() >> 32
}

/// Returns the offsets of all partitions, and 0 for an unpartitioned disk.
fn partitions(size_bytes: u64, read: &mut Read<'_>) -> anyhow::Result<Vec<u64>> {
    let mut starts = vec![0];
    let mut head = vec![0; 64 << 10];
    if size_bytes < head.len() as u64 {
        return Ok(starts);
    }
    read(0, &mut head)?;
    let sectors: Vec<u64> = if &head[512..520] == b"EFI PART" {
        let first = le64(&head, 584);
        let count = le32(&head, 592) as usize;
        let entry = le32(&head, 596) as usize;
        let table = usize::try_from(first.saturating_mul(SECTOR_BYTES)).ok().and_then(|at| head.get(at..));
        let entries = table.unwrap_or_default().chunks_exact(entry.max(128)).take(count.min(MAX_PARTITIONS));
        entries.filter(|entry| entry[..16] != [0; 16]).map(|entry| le64(entry, 32)).collect()
    } else if head[510..512] == [0x55, 0xaa] {
        (0..4).map(|entry| le32(&head, 446 + 16 * entry + 8)).collect()
    } else {
        Vec::new()
    };
    let offsets = sectors.into_iter().filter_map(|sector| sector.checked_mul(SECTOR_BYTES));
    starts.extend(offsets.filter(|start| (1..size_bytes).contains(start)));
    Ok(starts)
}

/// Locates the journal of ext3 or ext4 from the copy of its inode in the superblock.
fn ext4_journal_range(head: &[u8]) -> Option<Range<u64>> {
    let superblock = &head[1024..];
    if le16(superblock, 56) != 0xef53 || superblock[0xfd] != 1 {
        return None;
    }
    let block_bytes = 1024u64.checked_shl(le32(superblock, 24) as u32)?;
    let inode = &superblock[0x10c..];
    let size_bytes = le32(inode, 64);
    let first = match le16(inode, 0) {
        // An extent tree whose first leaf is in the inode.
        0xf30a if le16(inode, 2) > 0 && le16(inode, 6) == 0 => le32(inode, 20) | le16(inode, 18) << 32,
        0xf30a => return None,
        _ => le32(inode, 0),
    };
    let start = first.checked_mul(block_bytes)?;
    (size_bytes > 0).then_some(start..start.checked_add(size_bytes)?)
}

/// Locates an internal XFS log.
fn xfs_log_range(head: &[u8]) -> Option<Range<u64>> {
    if &head[..4] != b"XFSB" {
        return None;
    }
    let block_bytes = be32(head, 4);
    let log_start = be32(head, 48) << 32 | be32(head, 52);
    let group_blocks = be32(head, 84);
    let log_blocks = be32(head, 96);
    let group_bits = u32::from(head[124]);
    if log_start == 0 || group_bits >= 64 {
        return None;
    }
    // The number of the allocation group, and of the block in it.
    let group = log_start >> group_bits;
    let block = log_start & ((1 << group_bits) - 1);
    let start = group.checked_mul(group_blocks)?.checked_add(block)?.checked_mul(block_bytes)?;
    Some(start..start.checked_add(log_blocks * block_bytes)?)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt as _;
    use std::process::Command;

    use super::*;

    /// Creates a disk image with a GPT or MBR, and a real file system at offset 1 MiB. Returns `None` if
    /// `mkfs` is not installed.
    fn disk(mkfs: &[&str], gpt: bool) -> Option<(File, u64)> {
        const START: u64 = 1 << 20;
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("part");
        let size_bytes = 400u64 << 20;
        let part = File::create_new(&path).expect("file is created");
        part.set_len(size_bytes - START).expect("file is resized");
        let output = Command::new(mkfs[0]).args(&mkfs[1..]).arg(&path).output().ok()?;
        assert!(output.status.success(), "{output:?}");
        let disk = File::options().read(true).write(true).create_new(true).open(dir.path().join("disk"));
        let disk = disk.expect("file is created");
        disk.set_len(size_bytes).expect("file is resized");
        let mut buffer = vec![0; 1 << 20];
        for at in (0..size_bytes - START).step_by(buffer.len()) {
            File::open(&path).expect("path exists").read_exact_at(&mut buffer, at).expect("read succeeds");
            disk.write_all_at(&buffer, START + at).expect("write succeeds");
        }
        let sector = START / SECTOR_BYTES;
        disk.write_all_at(&[0x55, 0xaa], 510).expect("write succeeds");
        if gpt {
            disk.write_all_at(b"EFI PART", 512).expect("write succeeds");
            for (at, value) in [(584, 2u64), (592, 128 | 128 << 32), (1024, 7), (1056, sector)] {
                disk.write_all_at(&value.to_le_bytes(), at).expect("write succeeds");
            }
        } else {
            disk.write_all_at(&(sector as u32).to_le_bytes(), 454).expect("write succeeds");
        }
        Some((disk, size_bytes))
    }

    /// Returns whether any range starts with `magic`.
    fn any_range_starts_with(disk: &File, size_bytes: u64, magic: &[u8]) -> bool {
        let mut read = |at: u64, to: &mut [u8]| Ok(disk.read_exact_at(to, at)?);
        let ranges = ranges(size_bytes, &mut read).expect("read succeeds");
        assert!(ranges.iter().all(|range| range.end <= size_bytes));
        ranges.iter().any(|range| {
            let mut existing = vec![0; magic.len()];
            disk.read_exact_at(&mut existing, range.start).expect("read succeeds");
            existing == magic
        })
    }

    #[test]
    fn journals_are_found_in_real_file_systems() {
        // JBD2's magic number, and that of a record of XFS' log.
        let jbd2 = 0xc03b_3998u32.to_be_bytes();
        let record = 0xfeed_babeu32.to_be_bytes();
        for gpt in [false, true] {
            for (mkfs, magic) in [
                (&["mkfs.ext4", "-q", "-F"][..], jbd2),
                (&["mkfs.ext3", "-q", "-F"], jbd2),
                (&["mkfs.xfs", "-q", "-f"], record),
            ] {
                match disk(mkfs, gpt) {
                    Some((disk, size_bytes)) => {
                        assert!(any_range_starts_with(&disk, size_bytes, &magic), "{mkfs:?}, GPT: {gpt}")
                    }
                    None => velo_skip::skip(&format!("{} is missing", mkfs[0])),
                }
            }
        }
    }

    #[test]
    fn ranges_stay_within_a_disk_with_random_content() {
        let mut random = 1u64;
        for round in 0..2000 {
            let mut content = vec![0u8; 70_000];
            content.iter_mut().step_by(1 + round % 7).for_each(|byte| {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                *byte = (random >> 56) as u8;
            });
            match round % 4 {
                0 => content[512..520].copy_from_slice(b"EFI PART"),
                1 => content[..4].copy_from_slice(b"XFSB"),
                2 => (content[1080], content[1081], content[1277]) = (0x53, 0xef, 1),
                _ => (content[510], content[511]) = (0x55, 0xaa),
            }
            let mut read = |at: u64, to: &mut [u8]| {
                to.copy_from_slice(&content[at as usize..][..to.len()]);
                Ok(())
            };
            let ranges = ranges(content.len() as u64, &mut read).expect("nothing is read beyond the end");
            assert!(ranges.iter().all(|range| range.start < range.end && range.end <= 70_000), "{round}");
        }
    }
}
