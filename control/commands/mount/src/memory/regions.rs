//! Maps guest memory addresses to offsets in the snapshot, and tracks which pages are filled.

use std::ops::Range;

use serde::Deserialize;
use velo_object::PieceSet;

const MAX_REGIONS: usize = 1024;
/// Valid page sizes, including huge pages.
const PAGE_SIZES: Range<u64> = 4096..(1 << 30) + 1;
/// Bytes filled per fault, unless a page is larger. Neighbouring pages are often touched next.
const FAULT_AROUND_BYTES: u64 = 64 << 10;

/// A region as Firecracker describes it. Releases before 1.8 use `page_size_kib`, which is in bytes despite
/// its name.
#[derive(Debug, Deserialize)]
struct RegionSpec {
    base_host_virt_addr: u64,
    size: u64,
    offset: u64,
    page_size: Option<u64>,
    page_size_kib: Option<u64>,
}

/// Memory that is contiguous both in Firecracker's address space and in the snapshot.
#[derive(Debug, Clone)]
struct Region {
    address: u64,
    size: u64,
    /// Offset in the snapshot.
    offset: u64,
    page_bytes: u64,
    /// Pages that are filled or were released by the guest.
    done: PieceSet,
    /// Released pages, which must read as zeros.
    removed: PieceSet,
}

/// All memory of a guest.
#[derive(Debug, Clone)]
pub(crate) struct Regions(Vec<Region>);

/// A page-aligned part of a region.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Window {
    region: usize,
    /// Index of the first page within the region.
    first: u64,
    pages: u64,
    /// Address in Firecracker's address space.
    pub(crate) address: u64,
    /// Offset in the snapshot.
    pub(crate) offset: u64,
    pub(crate) size: u64,
}

/// The data that resolves a page fault.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FaultResolution {
    /// Snapshot content for the surrounding window.
    Content(Window),
    /// Zeros, for this page.
    Zeros(Range<u64>),
    /// Nothing: it has been filled meanwhile.
    Nothing(Range<u64>),
}

/// An invalid description of guest memory.
#[derive(Debug, thiserror::Error)]
#[error("the description of the guest's memory cannot be used: {0}")]
pub struct RegionsError(String);

impl Regions {
    /// Parses Firecracker's JSON and checks it against the snapshot size `content_bytes`.
    pub(crate) fn parse(json: &[u8], content_bytes: u64) -> Result<Self, RegionsError> {
        let specs: Vec<RegionSpec> =
            serde_json::from_slice(json).map_err(|error| RegionsError(error.to_string()))?;
        if specs.is_empty() || specs.len() > MAX_REGIONS {
            return Err(RegionsError(format!(
                "it has {} regions, but must have 1 to {MAX_REGIONS}",
                specs.len()
            )));
        }
        specs.into_iter().map(|region| region.check(content_bytes)).collect::<Result<_, _>>().map(Self)
    }

    /// Bytes of all regions.
    pub(crate) fn bytes(&self) -> u64 {
        self.0.iter().map(|region| region.size).sum()
    }

    /// Returns the size of all filled or released pages.
    pub(crate) fn done_bytes(&self) -> u64 {
        self.0.iter().map(|region| region.done.count() * region.page_bytes).sum()
    }

    /// Addresses and sizes of the regions.
    pub(crate) fn spans(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        self.0.iter().map(|region| region.address..region.address + region.size)
    }

    /// Returns the data that a fault at `address` needs, or `None` outside all regions.
    pub(crate) fn resolve_fault(&self, address: u64) -> Option<FaultResolution> {
        let (at, region) = self.find(address)?;
        let page = (address - region.address) / region.page_bytes;
        let page_address = region.address + page * region.page_bytes;
        if region.removed.contains(page) {
            return Some(FaultResolution::Zeros(page_address..page_address + region.page_bytes));
        }
        if region.done.contains(page) {
            return Some(FaultResolution::Nothing(page_address..page_address + region.page_bytes));
        }
        let around = (FAULT_AROUND_BYTES / region.page_bytes).max(1);
        let first = page - page % around;
        Some(FaultResolution::Content(self.window(at, first, around)))
    }

    /// Splits all memory into windows of about `bytes`.
    pub(crate) fn windows(&self, bytes: u64) -> impl Iterator<Item = Window> + '_ {
        self.0.iter().enumerate().flat_map(move |(at, region)| {
            let step = (bytes / region.page_bytes).max(1);
            let firsts = (0..region.size / region.page_bytes).step_by(step as usize);
            firsts.map(move |first| self.window(at, first, step))
        })
    }

    /// Returns the first run of missing pages, as a byte range within the window.
    pub(crate) fn missing(&self, window: &Window) -> Option<Range<u64>> {
        let region = &self.0[window.region];
        let mut pages = window.first..window.first + window.pages;
        let first = pages.find(|page| !region.done.contains(*page))?;
        let end = pages.find(|page| region.done.contains(*page)).unwrap_or(window.first + window.pages);
        Some((first - window.first) * region.page_bytes..(end - window.first) * region.page_bytes)
    }

    /// Marks `bytes` at offset `from` of a window as filled.
    pub(crate) fn mark_filled(&mut self, window: &Window, from: u64, bytes: u64) {
        let region = &mut self.0[window.region];
        let first = window.first + from / region.page_bytes;
        (first..first + bytes.div_ceil(region.page_bytes)).for_each(|page| _ = region.done.insert(page));
    }

    /// The page size of a window.
    pub(crate) fn page_bytes(&self, window: &Window) -> u64 {
        self.0[window.region].page_bytes
    }

    /// Marks memory that the guest has released. It reads as zeros afterwards.
    pub(crate) fn mark_removed(&mut self, range: &Range<u64>) {
        for region in &mut self.0 {
            let start = range.start.max(region.address);
            let end = range.end.min(region.address + region.size);
            if start < end {
                let pages =
                    (start - region.address) / region.page_bytes..(end - region.address) / region.page_bytes;
                pages.for_each(|page| {
                    region.done.insert(page);
                    region.removed.insert(page);
                });
            }
        }
    }

    fn find(&self, address: u64) -> Option<(usize, &Region)> {
        self.0.iter().enumerate().find(|(_, region)| {
            address.checked_sub(region.address).is_some_and(|distance| distance < region.size)
        })
    }

    fn window(&self, at: usize, first: u64, pages: u64) -> Window {
        let region = &self.0[at];
        let pages = pages.min(region.size / region.page_bytes - first);
        let skipped = first * region.page_bytes;
        Window {
            region: at,
            first,
            pages,
            address: region.address + skipped,
            offset: region.offset + skipped,
            size: pages * region.page_bytes,
        }
    }
}

impl RegionSpec {
    fn check(self, content_bytes: u64) -> Result<Region, RegionsError> {
        let Self { base_host_virt_addr: address, size, offset, page_size, page_size_kib } = self;
        let page = page_size.or(page_size_kib).unwrap_or(PAGE_SIZES.start);
        if !PAGE_SIZES.contains(&page) || !page.is_power_of_two() {
            return Err(RegionsError(format!("{page} is not a valid page size")));
        }
        if size == 0 || size % page != 0 || address % page != 0 || address.checked_add(size).is_none() {
            return Err(RegionsError(format!(
                "{size} bytes at {address:#x} are not aligned to pages of {page} bytes"
            )));
        }
        if offset.checked_add(size).is_none_or(|end| end > content_bytes) {
            return Err(RegionsError(format!(
                "it needs {size} bytes from byte {offset} on, and the content has {content_bytes} bytes: this is the memory of another guest"
            )));
        }
        let pages = PieceSet::new(size / page);
        Ok(Region { address, size, offset, page_bytes: page, done: pages.clone(), removed: pages })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: u64 = 1024;
    const BASE: u64 = 0x7f00_0000_0000;

    /// 1 MiB at [`BASE`], and 256 KiB elsewhere that follow in the content.
    fn regions() -> Regions {
        let json = format!(
            r#"[{{"base_host_virt_addr":{BASE},"size":1048576,"offset":0,"page_size":4096,"page_size_kib":4096}},
                {{"base_host_virt_addr":{},"size":262144,"offset":1048576}}]"#,
            BASE * 2
        );
        Regions::parse(json.as_bytes(), 1280 * KIB).expect("regions")
    }

    #[test]
    fn a_fault_asks_for_the_pages_around_it() {
        let regions = regions();
        let Some(FaultResolution::Content(window)) = regions.resolve_fault(BASE * 2 + 70 * KIB) else {
            panic!("content")
        };
        assert_eq!((window.address, window.offset, window.size), (BASE * 2 + 64 * KIB, 1088 * KIB, 64 * KIB));
        assert_eq!(regions.resolve_fault(BASE + 1024 * KIB), None);
        assert_eq!(regions.resolve_fault(BASE - 1), None);
    }

    #[test]
    fn all_memory_is_filled_once() {
        let mut regions = regions();
        let Some(FaultResolution::Content(touched)) = regions.resolve_fault(BASE + 4 * KIB) else {
            panic!("content")
        };
        assert_eq!(regions.missing(&touched), Some(0..64 * KIB));
        regions.mark_filled(&touched, 4 * KIB, 8 * KIB);
        assert_eq!(regions.missing(&touched), Some(0..4 * KIB));
        regions.mark_filled(&touched, 0, 4 * KIB);
        assert_eq!(regions.missing(&touched), Some(12 * KIB..64 * KIB));
        let page = BASE + 4 * KIB..BASE + 8 * KIB;
        assert_eq!(regions.resolve_fault(BASE + 5 * KIB), Some(FaultResolution::Nothing(page)));
        let all: Vec<Window> = regions.windows(100 * KIB).collect();
        assert_eq!(all.iter().map(|window| window.size).sum::<u64>(), regions.bytes());
        for window in all {
            while let Some(missing) = regions.missing(&window) {
                regions.mark_filled(&window, missing.start, missing.end - missing.start);
            }
        }
        assert_eq!(regions.done_bytes(), 1280 * KIB);
    }

    #[test]
    fn released_memory_reads_as_zeros() {
        let mut regions = regions();
        regions.mark_removed(&(BASE + 1020 * KIB..BASE * 2 + 8 * KIB));
        let zeros = |at: u64| Some(FaultResolution::Zeros(at..at + 4 * KIB));
        assert_eq!(regions.resolve_fault(BASE + 1023 * KIB), zeros(BASE + 1020 * KIB));
        assert_eq!(regions.resolve_fault(BASE * 2 + 5 * KIB), zeros(BASE * 2 + 4 * KIB));
        assert_eq!(regions.done_bytes(), 12 * KIB);
    }

    #[test]
    fn huge_pages_are_filled_one_at_a_time() {
        let json = br#"[{"base_host_virt_addr":4194304,"size":4194304,"offset":0,"page_size_kib":2097152}]"#;
        let regions = Regions::parse(json, 4 << 20).expect("regions");
        let Some(FaultResolution::Content(window)) = regions.resolve_fault((6 << 20) + 5) else {
            panic!("content")
        };
        assert_eq!((window.address, window.size), (6 << 20, 2 << 20));
        assert_eq!(regions.windows(KIB).count(), 2);
    }

    #[test]
    fn invalid_regions_are_rejected_with_a_reason() {
        let region = |address: u64, size: u64, offset: u64, page: u64| {
            format!(
                r#"[{{"base_host_virt_addr":{address},"size":{size},"offset":{offset},"page_size":{page}}}]"#
            )
        };
        for (json, reason) in [
            ("[]".to_owned(), "0 regions"),
            ("{}".to_owned(), "expected a sequence"),
            (region(0, 4096, 0, 1000), "not a valid page size"),
            (region(0, 4097, 0, 4096), "not aligned to pages"),
            (region(5, 4096, 0, 4096), "not aligned to pages"),
            (region(u64::MAX - 4095, 4096, 0, 4096), "not aligned to pages"),
            (region(0, 8192, 4096, 4096), "another guest"),
            (region(0, 4096, u64::MAX, 4096), "another guest"),
        ] {
            let error = Regions::parse(json.as_bytes(), 8192).expect_err(&json).to_string();
            assert!(error.contains(reason), "{json}: {error}");
        }
    }
}
