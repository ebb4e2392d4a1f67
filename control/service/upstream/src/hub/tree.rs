//! The listing of one commit. It is indexed, because clients request each file separately.

use std::collections::{BTreeMap, HashMap};

use serde_json::{Value, json};

use super::HubFile;

/// The files of a commit, and their folders.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct HubTree {
    /// The files, in the hub's order.
    pub(crate) files: Vec<HubFile>,
    /// The entry of each file, in the same order.
    entries: Vec<Value>,
    /// The entry of each folder, by path.
    folders: BTreeMap<String, Value>,
    /// Indexes into `files`.
    by_path: BTreeMap<String, usize>,
    by_xet_hash: HashMap<String, usize>,
}

impl HubTree {
    /// Reads the entries of a listing.
    pub(super) fn parse(entries: Vec<Value>) -> Result<Self, String> {
        let mut tree = Self::default();
        for entry in entries {
            if entry["type"] == "directory"
                && let Some(path) = entry["path"].as_str()
            {
                tree.folders.insert(path.to_owned(), entry);
                continue;
            }
            if let Some(file) = HubFile::parse(&entry)? {
                tree.files.push(file);
                tree.entries.push(entry);
            }
        }
        for (index, file) in tree.files.iter().enumerate() {
            tree.by_path.entry(file.path.clone()).or_insert(index);
            if let Some(hash) = file.xet_hash() {
                tree.by_xet_hash.entry(hash.to_owned()).or_insert(index);
            }
            // A mirror may list the files alone.
            for (end, _) in file.path.match_indices('/') {
                let path = &file.path[..end];
                if !tree.folders.contains_key(path) {
                    let oid = &blake3::hash(path.as_bytes()).to_hex()[..40];
                    let folder = json!({"type": "directory", "oid": oid, "size": 0, "path": path});
                    tree.folders.insert(path.to_owned(), folder);
                }
            }
        }
        Ok(tree)
    }

    /// The file at a path.
    pub(crate) fn file(&self, path: &str) -> Option<&HubFile> {
        self.by_path.get(path).map(|&index| &self.files[index])
    }

    /// The entry of a file or folder.
    pub(super) fn entry(&self, path: &str) -> Option<&Value> {
        self.by_path.get(path).map(|&index| &self.entries[index]).or_else(|| self.folders.get(path))
    }

    pub(super) fn has_folder(&self, path: &str) -> bool {
        path.is_empty() || self.folders.contains_key(path)
    }

    /// Returns the first file with this Xet hash.
    pub(crate) fn xet_file(&self, hash: &str) -> Option<&HubFile> {
        self.by_xet_hash.get(hash).map(|&index| &self.files[index])
    }

    /// Returns the entries of a folder, subfolders first. The root has the empty path.
    pub(crate) fn entries(&self, folder: &str, recursive: bool) -> Vec<Value> {
        let prefix = if folder.is_empty() { String::new() } else { format!("{folder}/") };
        let mut files: Vec<usize> = values_under(&self.by_path, &prefix, recursive).copied().collect();
        files.sort_unstable();
        let files = files.into_iter().map(|index| &self.entries[index]);
        values_under(&self.folders, &prefix, recursive).chain(files).cloned().collect()
    }
}

fn values_under<'a, T>(
    all: &'a BTreeMap<String, T>,
    prefix: &'a str,
    recursive: bool,
) -> impl Iterator<Item = &'a T> {
    let inside = all
        .range(prefix.to_owned()..)
        .map_while(move |(path, value)| Some((path.strip_prefix(prefix)?, value)));
    inside.filter(move |(rest, _)| recursive || !rest.contains('/')).map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_found_by_path_hash_and_folder() {
        let paths = ["z", "a/y", "a/b/c", "a-b", "a/x", "ab/d"];
        let entry = |(number, path): (usize, &str)| json!({"type": "file", "path": path, "lfs": {"oid": format!("{:064}", number % 4), "size": 1}});
        let tree = HubTree::parse(paths.into_iter().enumerate().map(entry).collect()).expect("a listing");
        for path in paths {
            assert_eq!(tree.file(path).map(|file| file.path.as_str()), Some(path));
        }
        assert_eq!(tree.file("a"), None);
        assert_eq!(tree.xet_file(&format!("{:064}", 1)), tree.file("a/y"));
        assert_eq!(tree.xet_file(&format!("{:064}", 5)), None);
        let listed = |folder, recursive| -> Vec<Value> {
            tree.entries(folder, recursive).iter().map(|item| item["path"].clone()).collect()
        };
        assert_eq!(listed("", false), ["a", "ab", "z", "a-b"]);
        assert_eq!(listed("a", false), ["a/b", "a/y", "a/x"]);
        assert_eq!(listed("a", true), ["a/b", "a/y", "a/b/c", "a/x"]);
        assert_eq!(listed("", true).len(), 9);
    }
}
