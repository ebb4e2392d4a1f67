//! Reads the header of a GGUF file of version 2 or 3, little-endian. Source: docs/gguf.md of ggml-org/ggml.
//!
//! The header has the numbers of tensors and of keys, the keys with their typed values, and then the name, shape, type
//! and offset of each tensor. A tensor ends where the next one starts, so new types of quantisation need no table.

use std::io::{self, Read, Take};

use velo_simd::ValueWidth;

use super::layout::{Layout, Numbers, Tensor};

/// Far more than the largest vocabularies need.
const MAX_HEADER_BYTES: u64 = 256 << 20;
const MAX_NAME_BYTES: u64 = 65_535;
const MAX_DIMENSIONS: u32 = 8;
const MAX_TENSORS: u64 = 1 << 20;
/// Maximum depth of arrays in arrays.
const MAX_DEPTH: u32 = 8;
const DEFAULT_ALIGNMENT: u64 = 32;

const UINT32: u32 = 4;
const STRING: u32 = 8;
const ARRAY: u32 = 9;

pub(super) fn tensors(reader: &mut impl Read, file_bytes: u64) -> Option<Vec<Tensor>> {
    let mut header = Header(reader.take(MAX_HEADER_BYTES));
    let _magic = header.u32()?;
    let version = header.u32()?;
    let tensor_count = header.u64()?;
    let key_count = header.u64()?;
    if !(2..=3).contains(&version) || tensor_count > MAX_TENSORS {
        return None;
    }
    let mut alignment = DEFAULT_ALIGNMENT;
    for _ in 0..key_count {
        match (header.name()?.as_str(), header.u32()?) {
            ("general.alignment", UINT32) => alignment = header.u32()?.into(),
            (_, kind) => header.skip_values(kind, 1, 0)?,
        }
    }
    let mut tensors: Vec<Tensor> = (0..tensor_count).map(|_| header.tensor()).collect::<Option<_>>()?;
    let data_start = (MAX_HEADER_BYTES - header.0.limit()).checked_next_multiple_of(alignment)?;
    tensors.sort_by_key(|tensor| tensor.offset_bytes);
    let mut end = file_bytes;
    for tensor in tensors.iter_mut().rev() {
        tensor.offset_bytes = tensor.offset_bytes.checked_add(data_start)?;
        tensor.layout.size_bytes = end.checked_sub(tensor.offset_bytes)?;
        end = tensor.offset_bytes;
    }
    Some(tensors)
}

struct Header<R>(Take<R>);

impl<R: Read> Header<R> {
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let mut bytes = [0; N];
        self.0.read_exact(&mut bytes).ok().map(|()| bytes)
    }

    fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn name(&mut self) -> Option<String> {
        let mut bytes = vec![0; self.u64().filter(|len| *len <= MAX_NAME_BYTES)? as usize];
        self.0.read_exact(&mut bytes).ok()?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }

    fn skip(&mut self, bytes: u64) -> Option<()> {
        (io::copy(&mut self.0.by_ref().take(bytes), &mut io::sink()).ok()? == bytes).then_some(())
    }

    fn skip_values(&mut self, kind: u32, count: u64, depth: u32) -> Option<()> {
        let value_bytes: u64 = match kind {
            0 | 1 | 7 => 1,
            2 | 3 => 2,
            4..=6 => 4,
            10..=12 => 8,
            STRING => return (0..count).try_for_each(|_| self.u64().and_then(|len| self.skip(len))),
            ARRAY if depth < MAX_DEPTH => {
                return (0..count).try_for_each(|_| {
                    let kind = self.u32()?;
                    let count = self.u64()?;
                    self.skip_values(kind, count, depth + 1)
                });
            }
            _ => return None,
        };
        self.skip(value_bytes.checked_mul(count)?)
    }

    /// Reads a tensor without its size, and with its offset in the data.
    fn tensor(&mut self) -> Option<Tensor> {
        let name = self.name()?;
        let dimensions = self.u32().filter(|count| *count <= MAX_DIMENSIONS)?;
        let shape = (0..dimensions).map(|_| self.u64()).collect::<Option<_>>()?;
        let (dtype, numbers) = match self.u32()? {
            0 => ("F32".to_owned(), Numbers::F32),
            1 => ("F16".to_owned(), Numbers::Other(ValueWidth::Two)),
            30 => ("BF16".to_owned(), Numbers::Bf16),
            other => (other.to_string(), Numbers::Other(ValueWidth::One)),
        };
        Some(Tensor {
            name,
            layout: Layout { dtype, shape, size_bytes: 0 },
            offset_bytes: self.u64()?,
            numbers,
        })
    }
}
