//! The file system of an image as a table in memory, to which layers are applied.
//!
//! No path of a layer reaches the host's file system. Symbolic links are resolved within the table, as after
//! `chroot`, so the parents of every entry are directories.
//!
//! Source: "Image Layer Filesystem Changeset" of the OCI Image Format Specification.

use std::collections::BTreeMap;
use std::ops::Range;

use velo_object::tree::{MAX_LINK_BYTES, check_path};
use velo_object::{Readers, SizedBlob, path_order};

/// Maximum number of links in one path, as in Linux.
const MAX_LINKS: usize = 40;
/// Memory for the entries of all layers: about four million.
const MAX_TABLE_BYTES: usize = 1 << 30;
/// Estimated memory of an entry, besides its path.
const ENTRY_BYTES: usize = 160;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Kind {
    Directory,
    /// A regular file, with its offset in the spool unless it is in the store.
    File(SizedBlob, Option<u64>),
    Symlink(Vec<u8>),
    /// A device or a pipe, which trees cannot hold.
    Special,
}

#[derive(Debug, Clone)]
pub(super) struct Inode {
    pub(super) kind: Kind,
    pub(super) mode: u32,
    /// The last layer that wrote this entry or one below it.
    layer: usize,
}

#[derive(Debug, Default)]
pub(super) struct FileSystem {
    entries: BTreeMap<Vec<u8>, Inode>,
    layer: usize,
    table_bytes: usize,
}

fn join(directory: &[u8], name: &[u8]) -> Vec<u8> {
    if directory.is_empty() { name.to_vec() } else { [directory, b"/", name].concat() }
}

fn components(path: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b"."))
}

fn ancestors(path: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    (0..path.len()).filter(|end| path[*end] == b'/').map(|end| &path[..end])
}

/// Returns the range of the paths below a directory.
fn descendants(directory: &[u8]) -> Range<Vec<u8>> {
    // No name has 256 bytes, and `0` follows `/`.
    let end = if directory.is_empty() { vec![u8::MAX; 256] } else { [directory, b"0"].concat() };
    join(directory, b"")..end
}

impl FileSystem {
    pub(super) fn start_layer(&mut self) {
        self.layer += 1;
    }

    /// Splits a path into its resolved directory and its name, which is empty for the root.
    fn resolve<'a>(&self, path: &'a [u8]) -> Result<(Vec<u8>, &'a [u8]), String> {
        let mut names = Vec::new();
        for name in components(path) {
            match name {
                b".." => _ = names.pop().ok_or("the path leads outside the image")?,
                name => names.push(name),
            }
        }
        let last = names.pop().unwrap_or_default();
        let mut pending: Vec<&[u8]> = names.into_iter().rev().collect();
        let mut directory = Vec::new();
        let mut links = 0;
        while let Some(name) = pending.pop() {
            if name == b".." {
                let length = ancestors(&directory).next_back().map_or(0, <[u8]>::len);
                directory.truncate(length);
                continue;
            }
            let next = join(&directory, name);
            check_path(&next).map_err(|error| error.to_string())?;
            match self.entries.get(&next).map(|inode| &inode.kind) {
                Some(Kind::Symlink(_)) if links == MAX_LINKS => {
                    return Err("too many levels of symbolic links".into());
                }
                Some(Kind::Symlink(target)) => {
                    links += 1;
                    if target.starts_with(b"/") {
                        directory.clear();
                    }
                    pending.extend(components(target).rev());
                }
                _ => directory = next,
            }
        }
        Ok((directory, last))
    }

    /// Removes the entries in a range that were last written before `layer`.
    fn remove(&mut self, range: Range<Vec<u8>>, layer: usize) {
        let older = self.entries.range(range).filter(|(_, inode)| inode.layer < layer);
        for path in older.map(|(path, _)| path.clone()).collect::<Vec<_>>() {
            self.entries.remove(&path);
        }
    }

    fn insert(&mut self, path: Vec<u8>, kind: Kind, mode: u32) -> Result<(), String> {
        if let Kind::Symlink(target) = &kind {
            if target.is_empty() || target.len() as u64 > MAX_LINK_BYTES || target.contains(&0) {
                return Err("the target of the link is not valid".to_owned());
            }
            self.table_bytes += target.len();
        }
        self.table_bytes += ENTRY_BYTES + path.len();
        if self.table_bytes > MAX_TABLE_BYTES {
            return Err("the image has too many files".to_owned());
        }
        if kind != Kind::Directory {
            self.remove(descendants(&path), usize::MAX);
        }
        self.entries.insert(path, Inode { kind, mode, layer: self.layer });
        Ok(())
    }

    /// Applies one entry of the current layer, which may be a whiteout.
    pub(super) fn add(&mut self, path: &[u8], kind: Kind, mode: u32) -> Result<(), String> {
        let (directory, name) = self.resolve(path)?;
        let path = join(&directory, name);
        if name.is_empty() && kind == Kind::Directory {
            return Ok(());
        }
        check_path(&path).map_err(|error| error.to_string())?;
        let whiteout = name.strip_prefix(b".wh.");
        for parent in ancestors(&path) {
            match self.entries.get_mut(parent) {
                Some(inode) if inode.kind == Kind::Directory => inode.layer = self.layer,
                // Some builders list the children of a directory that a file has replaced.
                Some(_) if whiteout.is_some() => return Ok(()),
                _ => self.insert(parent.to_vec(), Kind::Directory, 0o755)?,
            }
        }
        match whiteout {
            None => self.insert(path, kind, mode)?,
            Some(b"") => return Err("the whiteout has no name".to_owned()),
            Some(b".wh..opq") => self.remove(descendants(&directory), self.layer),
            Some(hidden) => {
                let hidden = join(&directory, hidden);
                self.remove(descendants(&hidden), self.layer);
                if self.entries.get(&hidden).is_some_and(|inode| inode.layer < self.layer) {
                    self.entries.remove(&hidden);
                }
            }
        }
        Ok(())
    }

    /// Adds a hard link, as a copy of its target.
    pub(super) fn link(&mut self, path: &[u8], target: &[u8]) -> Result<(), String> {
        let (directory, name) = self.resolve(target)?;
        let inode = self.entries.get(&join(&directory, name)).filter(|inode| inode.kind != Kind::Directory);
        let Inode { kind, mode, .. } = inode.ok_or("the hard link has no target in the image")?.clone();
        self.add(path, kind, mode)
    }

    /// Returns all entries in the order of a tree.
    pub(super) fn sorted(&self) -> Vec<(&[u8], &Inode)> {
        let mut entries: Vec<_> = self.entries.iter().map(|(path, inode)| (&path[..], inode)).collect();
        entries.sort_by(|(a, _), (b, _)| path_order(a, b));
        entries
    }

    /// Returns the users who can both reach and read an entry.
    pub(super) fn readers(&self, path: &[u8], inode: &Inode) -> Readers {
        let parents = ancestors(path).filter_map(|parent| self.entries.get(parent));
        let limits = parents.map(|parent| Readers::of(parent.mode, 1)).chain([Readers::of(inode.mode, 4)]);
        limits.min_by_key(|readers| readers.mask()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Applies words: `|` starts a layer, `A>B` is a symbolic link, and `A/` a directory.
    fn apply(words: &str) -> FileSystem {
        let mut files = FileSystem::default();
        for word in words.split(' ') {
            let _ = match word.split_once('>') {
                Some((path, target)) => files.add(path.as_bytes(), Kind::Symlink(target.into()), 0),
                None if word == "|" => {
                    files.start_layer();
                    continue;
                }
                None if word.ends_with('/') => files.add(word.as_bytes(), Kind::Directory, 0),
                None => files.add(word.as_bytes(), Kind::Special, 0),
            };
        }
        files
    }

    #[test]
    fn layers_follow_the_specification() {
        for (layers, expected) in [
            ("a/b a-c a0 | .wh.a", "a-c a0"),
            ("a/b/old | a/b/new a/.wh..wh..opq", "a a/b a/b/new"),
            ("a | b .wh.b .wh..wh..opq", "b"),
            ("a/b | a/", "a a/b"),
            ("a/b | a a/.wh.b", "a"),
            ("lib>usr/lib | lib/x", "lib usr usr/lib usr/lib/x"),
            ("a/up>../../.. a/root>/ | a/up/x a/root/y ../z", "a a/root a/up x y"),
            ("a>b b>a a/x", "a b"),
        ] {
            let files = apply(layers);
            let paths: Vec<_> =
                files.sorted().iter().map(|(path, _)| String::from_utf8_lossy(path)).collect();
            assert_eq!(paths.join(" "), expected, "{layers}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn parents_are_always_directories(words in r"(((a|b|\.\.|)/){0,3}(a|b|\.wh\.a|\.wh\.\.wh\.\.opq|)(>[ab./]{1,4})? (\| )?){1,30}") {
            let files = apply(&words);
            for path in files.entries.keys() {
                prop_assert!(check_path(path).is_ok());
                prop_assert!(ancestors(path).all(|parent| files.entries[parent].kind == Kind::Directory));
            }
        }
    }
}
