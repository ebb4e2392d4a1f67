//! Reads the header of a safetensors file: its length (8 bytes, little-endian), then a JSON object with the
//! type, shape and byte range of each tensor. Source: the README of huggingface/safetensors.

use std::collections::BTreeMap;
use std::io::Read;

use serde::Deserialize;
use serde::de::IgnoredAny;
use velo_simd::ValueWidth;

use super::layout::{Layout, Numbers, Tensor};

/// The limit of the reference implementation.
const MAX_HEADER_BYTES: u64 = 100_000_000;
const LENGTH_BYTES: u64 = 8;

#[derive(Deserialize)]
#[serde(untagged)]
enum HeaderEntry {
    Tensor { dtype: String, shape: Vec<u64>, data_offsets: [u64; 2] },
    Metadata(IgnoredAny),
}

pub(super) fn tensors(reader: &mut impl Read, file_bytes: u64) -> Option<Vec<Tensor>> {
    let mut start = [0; LENGTH_BYTES as usize + 1];
    reader.read_exact(&mut start).ok()?;
    let [length @ .., first_byte] = start;
    let header_bytes = u64::from_le_bytes(length);
    if first_byte != b'{' || !(1..=MAX_HEADER_BYTES.min(file_bytes)).contains(&header_bytes) {
        return None;
    }
    let mut header = vec![first_byte; header_bytes as usize];
    reader.read_exact(&mut header[1..]).ok()?;
    let mut tensors = Vec::new();
    for (name, entry) in serde_json::from_slice::<BTreeMap<String, HeaderEntry>>(&header).ok()? {
        let HeaderEntry::Tensor { dtype, shape, data_offsets: [start, end] } = entry else { continue };
        let layout = Layout { dtype, shape, size_bytes: end.checked_sub(start)? };
        let offset_bytes = start.checked_add(LENGTH_BYTES + header_bytes)?;
        tensors.push(Tensor { name, numbers: numbers(&layout), layout, offset_bytes });
    }
    Some(tensors)
}

/// Derives the width from the shape, which also works for unknown types. A 64-bit number counts as two.
fn numbers(layout: &Layout) -> Numbers {
    let count = layout.shape.iter().copied().fold(1, u64::saturating_mul);
    match (layout.dtype.as_str(), layout.size_bytes.checked_div(count)) {
        ("BF16", _) => Numbers::Bf16,
        ("F32", _) => Numbers::F32,
        (_, Some(2)) => Numbers::Other(ValueWidth::Two),
        (_, Some(4 | 8)) => Numbers::Other(ValueWidth::Four),
        _ => Numbers::Other(ValueWidth::One),
    }
}
