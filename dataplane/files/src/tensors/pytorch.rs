//! Lists the storages of a file of `torch.save`: a ZIP archive whose members `NAME/data/KEY` are not compressed.
//! Source: "Serialization semantics" in the notes of PyTorch.
//!
//! Names, types and shapes are in a pickle, which is never read. The keys only count the storages. So the type of a
//! storage is guessed, and it is named by the signs of its first values, which training seldom changes. That finds
//! most storages wherever they have moved, and the others follow from their neighbours.

use std::io::{Read, Seek};

use velo_simd::ValueWidth;
use zip::{CompressionMethod, ZipArchive};

use super::layout::{Layout, Numbers, Tensor};

const SAMPLE_BYTES: u64 = 4096;
const NAME_BYTES: usize = 32;
/// A start with fewer different bytes, such as zeros or ones, identifies nothing.
const MIN_DISTINCT_BYTES: usize = 8;
/// The same holds for a start with fewer positive or negative values.
const MIN_SIGNS: u32 = 6;

pub(super) fn tensors(reader: &mut (impl Read + Seek)) -> Option<Vec<Tensor>> {
    let mut archive = ZipArchive::new(reader).ok()?;
    let mut tensors = Vec::new();
    let mut has_pickle = false;
    for index in 0..archive.len() {
        let member = archive.by_index_raw(index).ok()?;
        let path: Vec<&[u8]> = member.name_raw().split(|byte| *byte == b'/').collect();
        has_pickle |= matches!(path[..], [_, b"data.pkl"]);
        if !matches!(path[..], [_, b"data", _]) || member.compression() != CompressionMethod::Stored {
            continue;
        }
        let layout = Layout { dtype: String::new(), shape: Vec::new(), size_bytes: member.compressed_size() };
        let offset_bytes = member.data_start()?;
        let mut sample = Vec::new();
        member.take(SAMPLE_BYTES).read_to_end(&mut sample).ok()?;
        let mut tensor =
            Tensor { name: String::new(), layout, offset_bytes, numbers: guess_numbers(&sample) };
        tensor.name =
            name_by_signs(&sample, tensor.width()).or_else(|| name_by_bytes(&sample)).unwrap_or_default();
        tensors.push(tensor);
    }
    has_pickle.then_some(tensors)
}

fn name_by_signs(sample: &[u8], width: ValueWidth) -> Option<String> {
    let value_bytes = Some(width as usize).filter(|bytes| *bytes > 1)?;
    let values = sample.get(..value_bytes * u32::BITS as usize)?.chunks(value_bytes);
    let signs = values.fold(0, |signs: u32, value| signs << 1 | u32::from(value[value_bytes - 1] >> 7));
    (signs.count_ones().min(signs.count_zeros()) >= MIN_SIGNS).then(|| format!("{signs:x}"))
}

fn name_by_bytes(sample: &[u8]) -> Option<String> {
    let start = &sample[..NAME_BYTES.min(sample.len())];
    (distinct(start.iter()) >= MIN_DISTINCT_BYTES).then(|| start.escape_ascii().to_string())
}

fn distinct<'a>(bytes: impl Iterator<Item = &'a u8>) -> usize {
    let mut is_seen = [false; 256];
    bytes.for_each(|byte| is_seen[usize::from(*byte)] = true);
    is_seen.into_iter().filter(|is_seen| *is_seen).count()
}

/// The byte of a number that has its exponent takes few values: about 15 in bf16, and 60 in f16.
fn guess_numbers(sample: &[u8]) -> Numbers {
    let distinct_at = |position| distinct(sample.iter().skip(position).step_by(4));
    match (distinct_at(1), distinct_at(3)) {
        (..40, ..40) => Numbers::Bf16,
        (..128, ..128) => Numbers::Other(ValueWidth::Two),
        (_, ..40) => Numbers::F32,
        _ => Numbers::Other(ValueWidth::One),
    }
}
