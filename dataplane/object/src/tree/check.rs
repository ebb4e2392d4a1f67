//! Validates a table, which is the only way to construct a [`Tree`]. Each check relies on the earlier ones.

use super::path::{check_path, is_under, path_order, path_text};
use super::{
    ENTRY_BYTES, EntryKind, HEADER_BYTES, MAGIC, MAX_ENTRIES, MAX_LINK_BYTES, MAX_NAMES_BYTES, PACK_BYTES,
    RESTRICTED, Tree, TreeError, VERSION, field, header, u16_at, u32_at, u64_at,
};
use crate::outboard::MAX_BLOB_BYTES;
use crate::pack::{Layout, PACKED_FILE_BYTES};

pub(super) fn parse(bytes: &[u8]) -> Result<Tree<&[u8]>, TreeError> {
    let mut tree = parse_header(bytes)?;
    check_offsets(&tree)?;
    check_order(&tree)?;
    let mut sum: Option<u64> = Some(0);
    for index in 0..tree.entries {
        check_record(&tree, index)?;
        sum = sum.and_then(|sum| sum.checked_add(tree.entry(index).size_bytes));
    }
    if sum != Some(tree.total_bytes) {
        return Err(TreeError::Total { stated: tree.total_bytes });
    }
    tree.firsts = mark_first_occurrences(&tree)?;
    check_packs(&tree)?;
    Ok(tree)
}

/// Checks the header and the total length.
fn parse_header(bytes: &[u8]) -> Result<Tree<&[u8]>, TreeError> {
    if bytes.len() < HEADER_BYTES || bytes[..3] != MAGIC {
        return Err(TreeError::Magic);
    }
    if bytes[3] != VERSION {
        return Err(TreeError::Version(bytes[3]));
    }
    check_zero(bytes, header::ZERO.start, header::ZERO.end)?;
    let entries = u64::from(u32_at(bytes, header::ENTRIES));
    let packs = u64::from(u32_at(bytes, header::PACKS));
    let names = u64::from(u32_at(bytes, header::NAMES));
    if entries > MAX_ENTRIES {
        return Err(TreeError::TooManyEntries(entries));
    }
    if names > MAX_NAMES_BYTES {
        return Err(TreeError::TooManyNames(names));
    }
    let offsets_at = HEADER_BYTES as u64 + ENTRY_BYTES as u64 * entries;
    let names_at = offsets_at + 4 * (entries + 1);
    let names_end = names_at + names;
    let packs_at = names_end.next_multiple_of(8);
    let expected = packs_at + PACK_BYTES as u64 * packs;
    let found = bytes.len() as u64;
    if found != expected {
        return Err(TreeError::Length { expected, found });
    }
    check_zero(bytes, names_end as usize, packs_at as usize)?;
    let total_bytes = u64_at(bytes, header::TOTAL);
    Ok(Tree {
        bytes,
        entries: entries as usize,
        packs: packs as usize,
        offsets_at: offsets_at as usize,
        names_at: names_at as usize,
        packs_at: packs_at as usize,
        total_bytes,
        firsts: Vec::new(),
    })
}

fn check_zero(bytes: &[u8], start: usize, end: usize) -> Result<(), TreeError> {
    match bytes[start..end].iter().position(|&byte| byte != 0) {
        Some(at) => Err(TreeError::Padding((start + at) as u64)),
        None => Ok(()),
    }
}

/// After this, [`Tree::path`] cannot fail.
fn check_offsets(tree: &Tree<&[u8]>) -> Result<(), TreeError> {
    let bytes = tree.as_bytes();
    let names = u32_at(bytes, header::NAMES);
    let mut last = 0;
    for (index, offset) in bytes[tree.offsets_at..tree.names_at].as_chunks::<4>().0.iter().enumerate() {
        let offset = u32_at(offset, 0..4);
        let is_valid = match index {
            0 => offset == 0,
            _ => offset >= last && offset <= names,
        };
        if !is_valid || (index == tree.entries && offset != names) {
            return Err(TreeError::NameOffset(index));
        }
        last = offset;
    }
    Ok(())
}

/// Checks that paths are valid and ascending, and that none is below another.
fn check_order(tree: &Tree<&[u8]>) -> Result<(), TreeError> {
    let mut before: Option<&[u8]> = None;
    for index in 0..tree.entries {
        let path = tree.path(index);
        check_path(path).map_err(|reason| TreeError::path(path, reason))?;
        if let Some(before) = before {
            check_follows(before, path)?;
        }
        before = Some(path);
    }
    Ok(())
}

/// Children directly follow their parent, so comparing neighbours is enough.
fn check_follows(before: &[u8], path: &[u8]) -> Result<(), TreeError> {
    match path_order(before, path) {
        std::cmp::Ordering::Equal => Err(TreeError::Duplicate(path_text(path))),
        std::cmp::Ordering::Greater => {
            Err(TreeError::Order { path: path_text(path), before: path_text(before) })
        }
        std::cmp::Ordering::Less if is_under(path, before) => {
            Err(TreeError::Parent { path: path_text(path), parent: path_text(before) })
        }
        std::cmp::Ordering::Less => Ok(()),
    }
}

fn check_record(tree: &Tree<&[u8]>, index: usize) -> Result<(), TreeError> {
    let record = tree.record(index);
    let path = || path_text(tree.path(index));
    let mode = u32_at(record, field::MODE);
    let flags = u16_at(record, field::FLAGS);
    let entry = tree.entry(index);
    if flags & !RESTRICTED > EntryKind::Directory.flags() || flags != entry.flags() {
        return Err(TreeError::Flags { path: path(), flags });
    }
    if mode != entry.mode() {
        return Err(TreeError::Mode { path: path(), mode });
    }
    if record[field::PAD] != [0; 2] {
        return Err(TreeError::EntryPadding(path()));
    }
    let size_bytes = entry.size_bytes;
    match entry.kind {
        EntryKind::File | EntryKind::Executable if size_bytes > MAX_BLOB_BYTES => {
            Err(TreeError::Size { path: path(), size_bytes })
        }
        EntryKind::Symlink if size_bytes == 0 || size_bytes > MAX_LINK_BYTES => {
            Err(TreeError::LinkTarget { path: path(), size_bytes })
        }
        EntryKind::Directory if size_bytes != 0 || record[field::HASH] != [0; 32] => {
            Err(TreeError::DirectoryContent(path()))
        }
        _ => Ok(()),
    }
}

/// Marks the first entry of each blob. Sorts instead of using a hash table, because the sender chooses the
/// ids.
fn mark_first_occurrences(tree: &Tree<&[u8]>) -> Result<Vec<u64>, TreeError> {
    let hash = |index: u32| &tree.record(index as usize)[field::HASH];
    let mut order: Vec<(u64, u32)> = (0..tree.entries as u32)
        .filter(|&index| tree.entry(index as usize).has_content())
        .map(|index| (u64_at(hash(index), 0..8), index))
        .collect();
    order.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| hash(a.1).cmp(hash(b.1))).then(a.1.cmp(&b.1)));
    let mut firsts = vec![0; tree.entries.div_ceil(64)];
    for duplicates in order.chunk_by(|a, b| a.0 == b.0 && hash(a.1) == hash(b.1)) {
        let first = duplicates[0].1 as usize;
        firsts[first / 64] |= 1 << (first % 64);
        // Read entries only for duplicates, because each access in hash order is a cache miss.
        for &(_, index) in &duplicates[1..] {
            let entry = tree.entry(index as usize);
            let size_bytes = tree.entry(first).size_bytes;
            if entry.size_bytes != size_bytes {
                let blob = entry.blob;
                let size_bytes = entry.size_bytes;
                return Err(TreeError::SizeConflict { path: path_text(entry.path), blob, size_bytes });
            }
        }
    }
    Ok(firsts)
}

/// Checks the number and sizes of the packs against the entries.
fn check_packs(tree: &Tree<&[u8]>) -> Result<(), TreeError> {
    let mut layout = Layout::default();
    for entry in tree.first_occurrences().filter(|entry| entry.size_bytes <= PACKED_FILE_BYTES) {
        layout.append(&entry.blob, entry.size_bytes);
    }
    let expected = layout.finish();
    if expected.len() != tree.packs {
        return Err(TreeError::PackCount { expected: expected.len() as u64, found: tree.packs as u64 });
    }
    for (index, (pack, &expected)) in tree.packs().zip(&expected).enumerate() {
        if pack.size_bytes != expected {
            return Err(TreeError::PackSize { index, expected, found: pack.size_bytes });
        }
    }
    let mut ids: Vec<_> = tree.packs().map(|pack| pack.blob).collect();
    ids.sort_unstable();
    match ids.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(TreeError::PackTwice(pair[0])),
        None => Ok(()),
    }
}
