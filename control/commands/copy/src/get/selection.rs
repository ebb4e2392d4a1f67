//! The entries of a tree that a command writes, with their paths in the destination.

use std::collections::HashSet;

use velo_api::{PathFilter, UnmatchedPatterns};
use velo_context::exit::Failure;
use velo_context::output::Output;
use velo_object::{Entry, Tree, path_order};

use super::Request;
use crate::beneath;

/// Warns if a request probably does not select what the user meant.
pub fn warn_of_mistakes(output: &Output, tree: &Tree<Vec<u8>>, request: &Request) {
    let filter = &request.filter;
    // The tree of a URL has no excluded files.
    let exclude = filter.exclude.iter().filter(|_| request.url.is_none());
    let unmatched = UnmatchedPatterns::new(filter.include.iter().chain(exclude));
    if !filter.is_empty() {
        let prefix = if filter.path.is_empty() { String::new() } else { format!("{}/", filter.path) };
        for entry in tree.iter() {
            if let Some(relative) = entry.path.strip_prefix(prefix.as_bytes()) {
                unmatched.observe(relative, !entry.has_content());
            }
        }
    }
    unmatched.warnings().iter().for_each(|warning| output.warn(warning));
    if request.delete && tree.is_empty() {
        output.warn("the content is an empty directory, so --delete applies to all files of the destination");
    }
}

/// Entries of a tree, in the order of the tree.
#[derive(Debug)]
pub struct Selection<'a> {
    pub tree: &'a Tree<Vec<u8>>,
    indexes: Vec<u32>,
    /// Length of the prefix that is stripped from each path.
    prefix_bytes: usize,
    /// The name in the destination, if a single file was requested.
    pub file_name: Option<&'a [u8]>,
}

impl<'a> Selection<'a> {
    /// Applies a filter. `file_name` must be given if its path is that of a file.
    pub fn new(
        tree: &'a Tree<Vec<u8>>,
        filter: &PathFilter,
        file_name: Option<&'a [u8]>,
    ) -> anyhow::Result<Self> {
        let selected =
            tree.iter().zip(0..).filter(|(entry, _)| filter.selects(entry.path, !entry.has_content()));
        let mut indexes: Vec<u32> = selected.map(|(_, index)| index).collect();
        if indexes.is_empty() && !filter.is_empty() {
            return Err(Failure::not_found(
                "no file matches --path, --include and --exclude: `velo ls ID|NAME` lists the files",
            ));
        }
        // The destination itself stands for a requested empty directory.
        if tree.find(filter.path.as_bytes()).is_some_and(|entry| !entry.has_content()) {
            indexes.clear();
        }
        let prefix_bytes = if filter.path.is_empty() { 0 } else { filter.path.len() + 1 };
        Ok(Self { tree, indexes, prefix_bytes, file_name })
    }

    #[cfg(test)]
    pub fn all(tree: &'a Tree<Vec<u8>>) -> Self {
        Self::new(tree, &PathFilter::default(), None).expect("no filter")
    }

    pub fn len(&self) -> usize {
        self.indexes.len()
    }

    pub fn is_whole_tree(&self) -> bool {
        self.len() == self.tree.len()
    }

    /// An entry by its position in the selection.
    pub fn entry(&self, index: usize) -> Entry<'a> {
        self.relocated(self.indexes[index])
    }

    fn relocated(&self, tree_index: u32) -> Entry<'a> {
        let entry = self.tree.entry(tree_index as usize);
        Entry { path: self.file_name.unwrap_or_else(|| &entry.path[self.prefix_bytes..]), ..entry }
    }

    pub fn iter(&self) -> impl Iterator<Item = Entry<'a>> {
        self.indexes.iter().map(|index| self.relocated(*index))
    }

    pub fn contains(&self, path: &[u8]) -> bool {
        self.indexes.binary_search_by(|index| path_order(self.relocated(*index).path, path)).is_ok()
    }

    pub fn total_bytes(&self) -> u64 {
        self.iter().map(|entry| entry.size_bytes).sum()
    }

    pub fn bytes_of(&self, indexes: &[usize]) -> u64 {
        indexes.iter().map(|&index| self.entry(index).size_bytes).sum()
    }

    /// All directories, including the top one, which has the empty path.
    pub fn directories(&self) -> HashSet<&'a [u8]> {
        let mut directories = HashSet::from([b"".as_slice()]);
        for entry in self.iter() {
            let mut path = if entry.has_content() { beneath::split(entry.path).0 } else { entry.path };
            while directories.insert(path) {
                path = beneath::split(path).0;
            }
        }
        directories
    }
}
