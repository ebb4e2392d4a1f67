//! Reads the header of a safetensors file: its length (8 bytes, little-endian), then a JSON object with the
//! type, shape and byte range of each tensor. Source: the README of huggingface/safetensors.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::Deserialize;
use serde::de::IgnoredAny;
use velo_object::SizedBlob;
use velo_simd::ValueWidth;

use crate::{FileError, Version};

/// The limit of the reference implementation.
const MAX_HEADER_BYTES: u64 = 100_000_000;
const LENGTH_BYTES: u64 = 8;

/// The tensors of a safetensors file.
#[derive(Debug)]
pub struct TensorFile {
    pub(super) blob: SizedBlob,
    /// The offset at which the header ends.
    pub(super) data_start: u64,
    /// Non-empty, disjoint, and sorted by offset.
    pub(super) tensors: Vec<Tensor>,
}

#[derive(Debug)]
pub(super) struct Tensor {
    pub name: String,
    pub layout: Layout,
    pub offset_bytes: u64,
}

/// The properties that two versions of a tensor share.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Layout {
    dtype: String,
    shape: Vec<u64>,
    pub size_bytes: u64,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum HeaderEntry {
    Tensor { dtype: String, shape: Vec<u64>, data_offsets: [u64; 2] },
    Metadata(IgnoredAny),
}

impl Tensor {
    pub fn range(&self) -> Range<u64> {
        self.offset_bytes..self.offset_bytes + self.layout.size_bytes
    }

    /// Derives the width from the shape, which also works for unknown types. A 64-bit number counts as two.
    pub fn width(&self) -> ValueWidth {
        let count = self.layout.shape.iter().copied().fold(1, u64::saturating_mul);
        match self.layout.size_bytes.checked_div(count) {
            Some(2) => ValueWidth::Two,
            Some(4 | 8) => ValueWidth::Four,
            _ => ValueWidth::One,
        }
    }
}

impl TensorFile {
    /// Reads the header. Returns `None` if the content is not a valid safetensors file with data.
    ///
    /// # Errors
    /// [`FileError::Read`].
    pub fn read(content: &Version) -> Result<Option<Self>, FileError> {
        let (blob, mut start) = (content.sized_blob(), [0; LENGTH_BYTES as usize + 1]);
        content.read_at(0, &mut start)?;
        let [length @ .., first_byte] = start;
        let header_bytes = u64::from_le_bytes(length);
        if first_byte != b'{' || header_bytes > MAX_HEADER_BYTES.min(blob.size_bytes) {
            return Ok(None);
        }
        let mut header = vec![0; header_bytes as usize];
        content.read_at(LENGTH_BYTES, &mut header)?;
        Ok(Self::parse(blob, &header))
    }

    fn parse(blob: SizedBlob, header: &[u8]) -> Option<Self> {
        let data_start = LENGTH_BYTES + header.len() as u64;
        let data_bytes = blob.size_bytes.checked_sub(data_start)?;
        let mut tensors = Vec::new();
        for (name, entry) in serde_json::from_slice::<BTreeMap<String, HeaderEntry>>(header).ok()? {
            let HeaderEntry::Tensor { dtype, shape, data_offsets: [start, end] } = entry else { continue };
            let size_bytes = end.checked_sub(start).filter(|_| end <= data_bytes)?;
            if size_bytes > 0 {
                let layout = Layout { dtype, shape, size_bytes };
                tensors.push(Tensor { name, layout, offset_bytes: data_start + start });
            }
        }
        tensors.sort_by_key(|tensor| tensor.offset_bytes);
        let is_disjoint = tensors.windows(2).all(|pair| pair[0].range().end <= pair[1].offset_bytes);
        (is_disjoint && !tensors.is_empty()).then_some(Self { blob, data_start, tensors })
    }

    /// Estimates the size of the file after compression without a base. A useful delta is smaller.
    pub fn compressed_bytes(&self) -> u64 {
        // Only the exponents of trained weights compress. They are the largest share of a bf16 number.
        let saved_bytes = |Tensor { layout, .. }: &Tensor| match layout.dtype.as_str() {
            "BF16" => layout.size_bytes / 3,
            "F32" => layout.size_bytes / 6,
            _ => layout.size_bytes / 8,
        };
        self.blob.size_bytes - self.tensors.iter().map(saved_bytes).sum::<u64>()
    }
}
