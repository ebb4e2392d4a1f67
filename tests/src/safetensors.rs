//! Writes safetensors files with bf16 tensors.

use std::path::Path;

use rand::rngs::SmallRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use serde_json::json;

/// A tensor with one dimension.
#[derive(Debug, Clone)]
pub struct Tensor {
    /// Its name in the file.
    pub name: String,
    /// The values, little-endian.
    pub bytes: Vec<u8>,
}

impl Tensor {
    /// Returns `count` incompressible values.
    pub fn random(name: &str, seed: u64, count: usize) -> Self {
        let mut bytes = vec![0; 2 * count];
        SmallRng::seed_from_u64(seed).fill_bytes(&mut bytes);
        Self { name: name.to_owned(), bytes }
    }

    /// Replaces about one value in `one_in` by a neighbouring number.
    pub fn change(&mut self, seed: u64, one_in: usize) {
        let mut random = SmallRng::seed_from_u64(seed);
        let count = self.bytes.len() / 2;
        (0..count / one_in).for_each(|_| self.bytes[2 * random.random_range(0..count)] ^= 1);
    }
}

/// Writes the tensors in order. `note` goes into the metadata, and so moves all tensors.
pub fn write(path: &Path, note: &str, tensors: &[Tensor]) {
    let mut header = json!({ "__metadata__": { "note": note } });
    let mut data = Vec::new();
    for Tensor { name, bytes } in tensors {
        let offsets = [data.len(), data.len() + bytes.len()];
        header[name] = json!({ "dtype": "BF16", "shape": [bytes.len() / 2], "data_offsets": offsets });
        data.extend_from_slice(bytes);
    }
    let mut header = header.to_string().into_bytes();
    header.resize(header.len().next_multiple_of(8), b' ');
    let length = (header.len() as u64).to_le_bytes();
    std::fs::write(path, [&length[..], &header, &data].concat()).expect("free space");
}
