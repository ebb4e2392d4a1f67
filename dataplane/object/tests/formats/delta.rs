//! Tests of deltas: round trips, derived ids and corrupt input.

use proptest::prelude::*;
use velo_object::{
    BlobId, Compression, Delta, DeltaBuilder, DeltaError, Outboard, OutboardBuilder, PIECE_BYTES,
    PieceEncoder, Pieces, SizedBlob, chaining_value,
};

use crate::sample;

const PIECE: usize = PIECE_BYTES as usize;

fn outboard(content: &[u8]) -> Option<Outboard> {
    (content.len() > PIECE).then(|| sample::outboard(content))
}

/// Piece `index` of `content`, filled up with zeros.
fn piece(content: &[u8], index: u64, len: usize) -> Vec<u8> {
    let start = content.len().min(index as usize * PIECE);
    let mut piece = content[start..content.len().min(start + len)].to_vec();
    piece.resize(len, 0);
    piece
}

/// Returns the encoded delta, and the target id derived from the base's outboard.
pub fn encode(base: &[u8], new: &[u8], page_bytes: u32, compression: Compression) -> (Vec<u8>, BlobId) {
    let pieces = Pieces::new(new.len() as u64);
    let own = Delta::first_required_piece(base.len() as u64, new.len() as u64);
    let mut outboard = match outboard(base) {
        Some(base) => OutboardBuilder::based_on(&base, new.len() as u64),
        None => OutboardBuilder::new(new.len() as u64),
    };
    let mut encoder = PieceEncoder::new(page_bytes, compression);
    let mut builder = DeltaBuilder::default();
    let mut bytes = vec![];
    let mut only = BlobId::of(base);
    let unit = page_bytes.min(PIECE as u32) as usize;
    let find_in_base =
        |page: &[u8]| base.chunks_exact(unit).position(|existing| existing == page).map(|at| at as u64);
    for index in 0..pieces.count() {
        let content = piece(new, index, pieces.len(index) as usize);
        encoder.add_part(0, &piece(base, index, content.len()), &content, find_in_base);
        let mut body = Vec::new();
        if encoder.finish(&mut body) == 0 {
            if index < own {
                continue;
            }
            PieceEncoder::write_empty_body(&mut body);
        }
        let value = if pieces.count() == 1 {
            only = BlobId::of(&content);
            *only.as_bytes()
        } else {
            chaining_value(index, &content)
        };
        if pieces.count() > 1 {
            outboard.set(index, value);
        }
        builder.push(index, body.len(), value);
        bytes.extend_from_slice(&body);
    }
    let id = if pieces.count() == 1 { only } else { outboard.finish().id() };
    let target = SizedBlob { blob: id, size_bytes: new.len() as u64 };
    bytes.extend(builder.finish(sample::name(base), target, page_bytes).1);
    (bytes, id)
}

/// Applies a delta in parts of `part_bytes`.
fn decode(base: &[u8], bytes: &[u8], part_bytes: usize) -> Result<Vec<u8>, DeltaError> {
    let delta = Delta::parse(bytes, bytes.len() as u64)?;
    delta.outboard(outboard(base).as_ref())?;
    let pieces = Pieces::new(delta.target().size_bytes);
    let mut made = Vec::new();
    for index in 0..pieces.count() {
        let mut content = piece(base, index, pieces.len(index) as usize);
        if let Some(changed) = delta.find(index) {
            let body = &bytes[changed.body().start as usize..changed.body().end as usize];
            let body = delta.open(changed, body)?;
            for (at, part) in content.chunks_mut(part_bytes).enumerate() {
                part.fill(0x5a); // the previous content must not matter
                body.apply(at * part_bytes, part, |_, from, to| -> Result<(), DeltaError> {
                    let existing = base.get(from as usize..).unwrap_or_default();
                    let len = existing.len().min(to.len());
                    to[..len].copy_from_slice(&existing[..len]);
                    to[len..].fill(0);
                    Ok(())
                })?;
            }
        }
        made.extend(content);
    }
    Ok(made)
}

/// Ways in which a page changes.
#[derive(Debug, Clone, Copy)]
enum Change {
    Bytes(u8),
    Noise,
    Text,
    Zeros,
    From(u16),
}

fn changes() -> impl Strategy<Value = Vec<(u16, Change)>> {
    let change = prop_oneof![
        (1..64u8).prop_map(Change::Bytes),
        Just(Change::Noise),
        Just(Change::Text),
        Just(Change::Zeros),
        any::<u16>().prop_map(Change::From),
    ];
    prop::collection::vec((any::<u16>(), change), 0..12)
}

/// An image, and the same with some pages of 512 bytes changed, and another length.
fn pair(len: usize, new_len: usize, changes: &[(u16, Change)]) -> (Vec<u8>, Vec<u8>) {
    let mut base = sample::noise(b"image", len);
    base.chunks_mut(40_000).step_by(3).for_each(|part| part.fill(0));
    let mut new = base.clone();
    new.resize(new_len, 0);
    let pages = new.len() / 512;
    for (number, (page, change)) in changes.iter().enumerate().filter(|_| pages > 0) {
        let at = usize::from(*page) % pages * 512;
        let other = |from: u16| usize::from(from) % (base.len() / 512).max(1) * 512;
        match change {
            Change::Bytes(count) => new[at..at + usize::from(*count)].iter_mut().for_each(|b| *b = !*b),
            Change::Noise => new[at..at + 512].copy_from_slice(&sample::noise(&[number as u8], 512)),
            Change::Text => new[at..at + 512].copy_from_slice(&b"all work and no play ".repeat(25)[..512]),
            Change::Zeros => new[at..at + 512].fill(0),
            Change::From(from) if other(*from) + 512 <= base.len() => {
                new[at..at + 512].copy_from_slice(&base[other(*from)..][..512]);
            }
            Change::From(_) => {}
        }
    }
    (base, new)
}

/// 10,000 with VELO_FULL=1.
fn cases() -> u32 {
    if std::env::var_os("VELO_FULL").is_some() { 10_000 } else { 100 }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: cases(), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_delta_round_trips_and_derives_the_plain_hash(
        len in prop_oneof![0..5000usize, PIECE - 3..PIECE + 3, 0..3 * PIECE],
        grows in prop_oneof![3 => Just(0i64), 1 => -(PIECE as i64)..2 * PIECE as i64],
        changes in changes(),
        page_log2 in 9..=21u32,
        compression in prop_oneof![Just(Compression::Lz4), Just(Compression::Zstd)],
        part in prop_oneof![Just(PIECE), Just(100_000)],
    ) {
        let new_len = (len as i64 + grows).max(0) as usize;
        let (base, new) = pair(len, new_len, &changes);
        let (bytes, id) = encode(&base, &new, 1 << page_log2, compression);
        prop_assert_eq!(id, BlobId::of(&new));
        let made = decode(&base, &bytes, part).expect("a valid delta");
        prop_assert!(made == new, "it makes something else");
    }

    #[test]
    fn a_corrupt_delta_fails_decoding_or_verification(
        at in any::<prop::sample::Index>(),
        bit in 0..8u8,
        compression in prop_oneof![Just(Compression::Lz4), Just(Compression::Zstd)],
    ) {
        let (base, new) = pair(2 * PIECE, 2 * PIECE + 700, &[(3, Change::Bytes(9)), (9, Change::From(4)), (900, Change::Text)]);
        let (mut bytes, id) = encode(&base, &new, 512, compression);
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;
        if let Ok(made) = decode(&base, &bytes, PIECE) {
            // An accepted corruption must be harmless or fail verification.
            let found = Delta::parse(&bytes, bytes.len() as u64).expect("it was parsed").target();
            prop_assert!(made == new || BlobId::of(&made) != id || found.blob != id);
        }
    }
}

#[test]
fn each_malformation_has_its_own_error() {
    let (base, new) = pair(3 * PIECE, 3 * PIECE, &[(7, Change::Noise), (4000, Change::Bytes(3))]);
    let (valid, _) = encode(&base, &new, 4096, Compression::Lz4);
    let total = valid.len();
    for len in [0, 50, 103, total - 1] {
        assert!(Delta::parse(&valid[total - len..], len as u64).is_err(), "the last {len} bytes");
        assert!(Delta::parse(&valid[..len], len as u64).is_err(), "the first {len} bytes");
    }
    let longer = Delta::parse(&valid, total as u64 + 1);
    assert!(matches!(longer, Err(DeltaError::Length { .. })), "{longer:?}");

    let other = sample::noise(b"another base", 3 * PIECE);
    let wrong = decode(&other, &valid, PIECE).expect_err("a wrong base");
    let needed = BlobId::of(&base);
    let given = BlobId::of(&other);
    assert_eq!(wrong, DeltaError::Base { needed, given });
    assert!(
        wrong.to_string().contains(&needed.to_string()) && wrong.to_string().contains(&given.to_string())
    );

    // Malicious bodies for the first piece.
    let delta = Delta::parse(&valid, total as u64).expect("valid");
    let try_body = |body: &[u8]| delta.open(&delta.changed()[0], body).expect_err("invalid");
    let extent = |first: u32, pages: u32, kind: u32| (first | pages << 12 | kind << 24).to_le_bytes();
    let overlap = [&2u16.to_le_bytes()[..], &extent(1, 3, 0), &extent(3, 1, 0)].concat();
    assert_eq!(try_body(&overlap), DeltaError::Overlap(0));
    for (first, pages) in [(256, 1), (255, 2), (0, 257), (5, 0)] {
        let past = [&1u16.to_le_bytes()[..], &extent(first, pages, 0)].concat();
        assert_eq!(try_body(&past), DeltaError::PastEnd(0), "{pages} pages from {first}");
    }
    for source in [3 * 256, 3 * 256 - 1, u64::MAX] {
        let copy = [&1u16.to_le_bytes()[..], &extent(0, 2, 1), &source.to_le_bytes()].concat();
        assert!(matches!(try_body(&copy), DeltaError::Copy { piece: 0, .. }), "from page {source}");
    }
    let bomb = [&1u16.to_le_bytes()[..], &extent(0, 1, 2), &velo_simd::pack(&vec![0; 1 << 29])].concat();
    assert!(matches!(try_body(&bomb), DeltaError::Packed { piece: 0, .. }), "a bomb");
    let mut packed = Vec::new();
    velo_simd::Packer::new(Compression::Zstd).pack(&vec![7; 1 << 20], &mut packed);
    let bomb = [&1u16.to_le_bytes()[..], &extent(0, 1, 2), &packed].concat();
    assert!(matches!(try_body(&bomb), DeltaError::Packed { piece: 0, .. }), "a bomb of zstd");
    let cut = [&1u16.to_le_bytes()[..], &extent(0, 1, 2)].concat();
    assert!(matches!(try_body(&cut), DeltaError::Format(_)), "no bytes for an extent");
}

#[test]
fn pages_that_moved_are_copied_and_zeros_cost_nothing() {
    let base = sample::noise(b"moves", 4 * PIECE);
    let mut new = base.clone();
    new[..PIECE / 2].copy_from_slice(&base[2 * PIECE..2 * PIECE + PIECE / 2]);
    new[3 * PIECE..].fill(0);
    let (bytes, _) = encode(&base, &new, 4096, Compression::Lz4);
    assert!(bytes.len() < 300, "{} bytes for half a moved piece and one of zeros", bytes.len());
    assert!(decode(&base, &bytes, PIECE).expect("valid") == new);
}
