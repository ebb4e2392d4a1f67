//! Tests of the footer and the extents of thin packs.

use proptest::prelude::*;
use velo_object::BlobId;
use velo_object::pack::{Extent, Extents, ThinFooter};

const SIZE_BYTES: u64 = 300;

fn id(byte: u8) -> BlobId {
    BlobId::from_bytes([byte; 32])
}

fn extents() -> impl Strategy<Value = Vec<Extent>> {
    prop::collection::vec((0..3u32, 1..8u32, 1..3u8, 0..2u32), 1..20).prop_map(|steps| {
        let mut end = 0;
        let extent = |(gap, len, base, shift): (u32, u32, u8, u32)| {
            end += gap + len;
            Extent { offset_bytes: end - len, len, base: id(base), base_offset_bytes: end - len + shift }
        };
        steps.into_iter().map(extent).collect()
    })
}

#[test]
fn a_footer_has_the_bytes_of_version_1() {
    let extent = Extent { offset_bytes: 1, len: 258, base: id(7), base_offset_bytes: 3 };
    let footer = ThinFooter { extents: [extent].into_iter().collect(), index_hash: id(8) };
    let body = [&[1, 0, 0, 0, 2, 1, 0, 0, 3, 0, 0, 0][..], &[7; 32], &[8; 32]].concat();
    let checksum = BlobId::of(&[&[9; 32][..], &[44, 1, 0, 0, 0, 0, 0, 0], &body].concat());
    assert_eq!(
        footer.encode(&id(9), SIZE_BYTES),
        [&body[..], checksum.as_bytes(), b"VTP1\x01\0\0\0"].concat()
    );
    for (pack, size_bytes) in [(id(9), 258), (id(7), SIZE_BYTES), (id(9), 1 << 30)] {
        assert_eq!(ThinFooter::parse(&pack, size_bytes, &footer.encode(&pack, size_bytes)), None);
    }
}

proptest! {
    #[test]
    fn only_an_unchanged_footer_parses(extents in extents(), at in any::<prop::sample::Index>(), mask in 1..=255u8) {
        let footer = ThinFooter { extents: extents.into_iter().collect(), index_hash: id(8) };
        let mut bytes = footer.encode(&id(9), SIZE_BYTES);
        prop_assert_eq!(ThinFooter::parse(&id(9), SIZE_BYTES, &bytes), Some(footer));
        prop_assert_eq!(ThinFooter::parse(&id(10), SIZE_BYTES, &bytes), None);
        let at = at.index(bytes.len());
        prop_assert_eq!(ThinFooter::parse(&id(9), SIZE_BYTES, &bytes[at + 1..]), None);
        bytes[at] ^= mask;
        prop_assert_eq!(ThinFooter::parse(&id(9), SIZE_BYTES, &bytes), None);
    }

    #[test]
    fn runs_locate_each_byte(extents in extents(), start in 0..100u64, len in 0..100u64) {
        let expected = (start..start + len).map(|at| {
            let extent = extents.iter().find(|extent| extent.range().contains(&at))?;
            Some((extent.base, u64::from(extent.base_offset_bytes) + at - extent.range().start))
        });
        let merged: Extents = extents.iter().copied().collect();
        let located = merged.runs(start..start + len).flat_map(|run| {
            (0..run.range.end - run.range.start).map(move |at| run.base.map(|(base, offset)| (base, offset + at)))
        });
        prop_assert!(located.eq(expected));
    }
}
