//! A fixed-size hash table of the base's pages, for finding pages that have moved.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Maximum number of 8-byte entries. On a collision the later page replaces the earlier one.
const MAX_ENTRIES: u64 = 1 << 21;
/// Bits of an entry that hold the number of the page, which is counted from 1.
const PAGE_BITS: u32 = 38;

/// Maps fingerprints to page numbers, without locks. A match is only a candidate, which the caller must
/// compare.
#[derive(Debug)]
pub(crate) struct PageIndex {
    entries: Vec<AtomicU64>,
}

impl PageIndex {
    pub fn new(pages: u64) -> Self {
        let entries = pages.next_power_of_two().min(MAX_ENTRIES);
        Self { entries: (0..entries).map(|_| AtomicU64::new(0)).collect() }
    }

    /// Records the content of page `number`.
    pub fn insert(&self, number: u64, page: &[u8]) {
        let fingerprint = fingerprint(page);
        if fingerprint != 0 {
            let tag = fingerprint >> PAGE_BITS << PAGE_BITS;
            self.entry(fingerprint).store(tag | (number + 1), Relaxed);
        }
    }

    /// The page of the base that may hold these bytes.
    pub fn find(&self, page: &[u8]) -> Option<u64> {
        let fingerprint = fingerprint(page);
        let entry = self.entry(fingerprint).load(Relaxed);
        let number = entry & ((1 << PAGE_BITS) - 1);
        (fingerprint != 0 && number != 0 && entry >> PAGE_BITS == fingerprint >> PAGE_BITS)
            .then(|| number - 1)
    }

    fn entry(&self, fingerprint: u64) -> &AtomicU64 {
        &self.entries[(fingerprint & (self.entries.len() as u64 - 1)) as usize]
    }
}

/// Hashes eight words spread over the page, which is cheap enough for every page. Returns 0 if all are zero.
fn fingerprint(page: &[u8]) -> u64 {
    let step = page.len() / 8;
    let mut hash = 0u64;
    for part in page.chunks_exact(step.max(8)) {
        let word = u64::from_le_bytes(part[part.len() - 8..].try_into().expect("8 bytes"));
        hash = (hash ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(29);
    }
    hash
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_inserted_pages_except_zero_pages() {
        let page_index = PageIndex::new(1000);
        let page = |n: u64| (0..512u64).flat_map(|i| (i * 7 + n).to_le_bytes()).collect::<Vec<u8>>();
        (0..10).for_each(|n| page_index.insert(n, &page(n)));
        assert_eq!((0..10).filter(|n| page_index.find(&page(*n)) == Some(*n)).count(), 10);
        assert_eq!(page_index.find(&page(11)), None);
        page_index.insert(5, &[0; 4096]);
        assert_eq!(page_index.find(&[0; 4096]), None);
    }
}
