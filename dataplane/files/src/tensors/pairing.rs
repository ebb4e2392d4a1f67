//! Pairs the tensors of a file with those of an earlier version, by name, type and shape.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use velo_object::{ArrayPair, BlobId, Delta};
use velo_simd::ValueWidth;

use super::file::TensorFile;
use super::layout::{Layout, Tensor};

/// A further base must cover this fraction of the file, because receivers cannot use the delta without it.
const MIN_BASE_SHARE: u64 = 2048;

/// The tensors of several files. If they repeat a tensor, the first file counts.
#[derive(Debug, Default)]
pub struct TensorIndex {
    files: Vec<Arc<TensorFile>>,
    /// The indexes of the file and of the tensor in it.
    locations: HashMap<(String, Layout), (usize, usize)>,
}

impl TensorIndex {
    /// Indexes the files.
    pub fn new(files: Vec<Arc<TensorFile>>) -> Self {
        let mut locations = HashMap::new();
        for (file_index, file) in files.iter().enumerate() {
            for (index, tensor) in
                file.tensors.iter().enumerate().filter(|(_, tensor)| !tensor.name.is_empty())
            {
                locations.entry((tensor.name.clone(), tensor.layout.clone())).or_insert((file_index, index));
            }
        }
        Self { files, locations }
    }

    /// Returns whether it has no file.
    pub fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Returns whether it has a version of each tensor of `file`.
    pub fn covers(&self, file: &TensorFile) -> bool {
        file.tensors
            .iter()
            .all(|tensor| self.find(tensor).is_some() || tensor.name.is_empty() && !self.is_empty())
    }

    fn find(&self, tensor: &Tensor) -> Option<(&TensorFile, usize)> {
        let (file, index) = self.locations.get(&(tensor.name.clone(), tensor.layout.clone()))?;
        Some((&self.files[*file], *index))
    }
}

/// The bases of a file, and the location of its tensors in them.
#[derive(Debug)]
pub struct Pairing {
    /// The files that have earlier versions of the tensors, largest share first.
    pub bases: Vec<BlobId>,
    pub(super) pairs: Vec<ArrayPair>,
}

impl Pairing {
    /// Searches the indexes in order for each tensor of `new`. Returns `None` if no tensor is found.
    pub fn new(new: &TensorFile, indexes: &[&TensorIndex]) -> Option<Self> {
        let mut matches: Vec<(&Tensor, &TensorFile, u64)> = Vec::new();
        let mut successor = indexes.iter().find_map(|index| index.files.first()).map(|file| (&**file, 0));
        for tensor in &new.tensors {
            // A renamed tensor usually keeps its position among its neighbours.
            let renamed = successor.filter(|(file, index): &(&TensorFile, usize)| {
                file.tensors.get(*index).is_some_and(|old| old.layout == tensor.layout)
            });
            if let Some((file, index)) = indexes.iter().find_map(|index| index.find(tensor)).or(renamed) {
                matches.push((tensor, file, file.tensors[index].offset_bytes));
                successor = Some((file, index + 1));
            }
        }

        let mut shares: BTreeMap<BlobId, (u64, &TensorFile)> = BTreeMap::new();
        for (tensor, file, _) in &matches {
            shares.entry(file.blob.blob).or_insert((0, file)).0 += tensor.layout.size_bytes;
        }
        let mut shares: Vec<_> = shares.into_values().collect();
        shares.sort_by_key(|(bytes, _)| Reverse(*bytes));
        let useful = shares.partition_point(|(bytes, _)| *bytes >= new.blob.size_bytes / MIN_BASE_SHARE);
        shares.truncate(useful.clamp(1, Delta::MAX_BASES));

        let bases = shares.iter().map(|(_, file)| file.blob.blob).collect();
        let mut pairing = Self { bases, pairs: Vec::new() };
        if shares.first()?.1.data_start == new.data_start {
            let target = 0..new.data_start;
            pairing.push(ArrayPair { target, base: 0, base_offset_bytes: 0, width: ValueWidth::One });
        }
        for (tensor, file, base_offset_bytes) in matches {
            if let Some(base) = pairing.bases.iter().position(|base| *base == file.blob.blob) {
                pairing.push(ArrayPair {
                    target: tensor.range(),
                    base,
                    base_offset_bytes,
                    width: tensor.width(),
                });
            }
        }
        Some(pairing)
    }

    /// Appends a pair. Tensors that are neighbours in both files become one array, and share its overhead.
    fn push(&mut self, pair: ArrayPair) {
        if let Some(last) = self.pairs.last_mut()
            && (last.base, last.width, last.target.end) == (pair.base, pair.width, pair.target.start)
            && last.base_offset_bytes + (last.target.end - last.target.start) == pair.base_offset_bytes
        {
            last.target.end = pair.target.end;
        } else {
            self.pairs.push(pair);
        }
    }
}
