//! Tests of version 2 of the delta format: round trips, sizes, damaged input and the golden file.

use std::convert::Infallible;
use std::path::Path;

use proptest::prelude::*;
use velo_object::{ArrayPair, BlobId, Delta, DeltaBuilder, DeltaError, SegmentEncoder, SizedBlob};
use velo_simd::ValueWidth;

use crate::sample::noise;

const WIDTHS: [ValueWidth; 3] = [ValueWidth::One, ValueWidth::Two, ValueWidth::Four];

/// A target of one piece, with one base for each array.
#[derive(Default)]
struct Example {
    bases: Vec<Vec<u8>>,
    pairs: Vec<ArrayPair>,
    target: Vec<u8>,
}

impl Example {
    /// Appends three new bytes, and an array in which `step` was added to every `stride`-th value.
    fn with_array(mut self, width: ValueWidth, len: usize, stride: usize, step: u32) -> Self {
        let base = noise(&step.to_le_bytes(), 5 + len);
        self.target.extend(b"new");
        let start = self.target.len();
        self.target.extend(&base[5..]);
        for value in self.target[start..].chunks_exact_mut(width.bytes()).step_by(stride) {
            let old = value.iter().rev().fold(0, |number, byte| number << 8 | u32::from(*byte));
            value.copy_from_slice(&old.wrapping_add(step).to_le_bytes()[..width.bytes()]);
        }
        let target = start as u64..(start + len) as u64;
        self.pairs.push(ArrayPair { target, base: self.bases.len(), base_offset_bytes: 5, width });
        self.bases.push(base);
        self
    }

    fn read(&self, base: usize, offset: u64, to: &mut [u8]) -> Result<(), Infallible> {
        to.copy_from_slice(&self.bases[base][offset as usize..][..to.len()]);
        Ok(())
    }

    fn encode(&self) -> Vec<u8> {
        let sized =
            |content: &Vec<u8>| SizedBlob { blob: BlobId::of(content), size_bytes: content.len() as u64 };
        let Ok(body) = SegmentEncoder::default()
            .encode(0, &self.target, &self.pairs, |base, at, to| self.read(base, at, to));
        let mut builder = DeltaBuilder::default();
        let target = sized(&self.target);
        builder.push(0, body.len(), *target.blob.as_bytes());
        [body, builder.finish_segments(self.bases.iter().map(sized).collect(), target).1].concat()
    }

    fn apply(&self, bytes: &[u8], part_bytes: usize) -> Result<Vec<u8>, DeltaError> {
        let delta = Delta::parse(bytes, bytes.len() as u64)?;
        let piece = &delta.changed()[0];
        let body = delta.open(piece, &bytes[..piece.body().end as usize])?;
        let mut result = vec![0; self.target.len()];
        for (index, part) in result.chunks_mut(part_bytes).enumerate() {
            let Ok(()) = body.apply(index * part_bytes, part, |base, at, to| self.read(base, at, to));
        }
        Ok(result)
    }
}

/// Has sparse, dense and unchanged arrays, and all widths.
fn mixed() -> Example {
    Example::default()
        .with_array(ValueWidth::Two, 4000, 37, 1)
        .with_array(ValueWidth::Four, 400, 1, 0x8123_0000)
        .with_array(ValueWidth::One, 300, 2, 0xf7)
        .with_array(ValueWidth::Two, 101, 1, 0)
}

proptest! {
    #[test]
    fn any_arrays_round_trip_in_any_parts(
        arrays in prop::collection::vec(
            (0..3usize, 0..9000usize, prop_oneof![1..5usize, 1..3000usize], any::<i32>(), 0..32, 0..32),
            1..4,
        ),
        part_bytes in 1..20_000usize,
    ) {
        let mut example = Example::default();
        for (width, len, stride, step, down, up) in arrays {
            example = example.with_array(WIDTHS[width], len, stride, (step >> down << up) as u32);
        }
        prop_assert!(example.apply(&example.encode(), part_bytes).as_ref() == Ok(&example.target));
    }
}

#[test]
fn unchanged_low_bits_take_no_space() {
    let size = |step| Example::default().with_array(ValueWidth::Four, 400_000, 1, step).encode().len();
    assert!(size(3 << 16) < 20_000 && size(3 << 16 | 1) > 200_000);
}

#[test]
fn a_damaged_delta_causes_no_panic_and_no_read_beyond_a_base() {
    let example = mixed();
    let mut refused = 0;
    let bytes = example.encode();
    for position in 0..bytes.len() {
        assert!(example.apply(&bytes[..position], 999).is_err());
        for mask in [1, 2, 4, 8, 16, 32, 64, 128, 255] {
            let mut damaged = bytes.clone();
            damaged[position] ^= mask;
            refused += usize::from(example.apply(&damaged, 999).is_err());
        }
    }
    assert!(refused > bytes.len());
}

/// Only decoding is fixed, because the bytes of a frame depend on the version of zstd.
#[test]
fn golden_delta_of_version_2() {
    let example = mixed();
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/delta.v2");
    if std::env::var_os("VELO_GOLDEN").is_some_and(|mode| mode == "write") && !path.exists() {
        std::fs::write(&path, example.encode()).expect("the folder can be written");
    }
    let golden = std::fs::read(path).expect("the golden file");
    assert!(example.apply(&golden, usize::MAX).as_ref() == Ok(&example.target));
    let delta = Delta::parse(&golden, golden.len() as u64).expect("golden");
    assert!(delta.bases().iter().map(|base| base.blob).eq(example.bases.iter().map(|base| BlobId::of(base))));
}
