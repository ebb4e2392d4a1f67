//! Presents the flat file table of a tree as directories and inodes.
//!
//! Inode numbers follow from the table: [`ROOT`], then the entries in order, then the implicit directories
//! (those without an entry). The descendants of a directory are contiguous in the table, so a directory is
//! represented by an index range and the length of its path. Lookups are binary searches in the table.

use std::collections::HashSet;
use velo_object::{
    BlobId, Entry, EntryKind, PACKED_FILE_BYTES, PackBuilder, PackLocation, PackStep, Readers, SizedBlob,
    Tree, TreeBuilder, TreeError, path_order,
};

/// Inode number of the root directory.
pub const ROOT: u64 = 1;

/// The root directory or a non-empty directory.
#[derive(Debug, Clone, Copy)]
struct Directory {
    /// `first..end` is the index range of all descendants.
    first: u32,
    end: u32,
    /// Length of the path, which is a prefix of the first descendant's path.
    path_bytes: u32,
    parent: u32,
    /// Number of direct subdirectories.
    subdirectories: u32,
    /// The widest read permission of any descendant.
    readers: Readers,
}

/// File type of an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A directory.
    Directory,
    /// A regular file.
    File,
    /// A symbolic link.
    Symlink,
}

/// Attributes of an inode, as reported by `stat`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attributes {
    /// Inode number.
    pub inode: u64,
    /// File type.
    pub kind: Kind,
    /// Permission bits.
    pub mode: u32,
    /// Bytes of the content.
    pub size_bytes: u64,
    /// Modification time since the Unix epoch, or 0 if the tree stores none.
    pub mtime_ns: u64,
    /// Hard link count.
    pub links: u32,
}

/// An entry of a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Child<'a> {
    /// File name.
    pub name: &'a [u8],
    /// Inode number.
    pub inode: u64,
    /// File type.
    pub kind: Kind,
    /// Offset at which [`Listing::children`] continues after this entry.
    pub next: u64,
}

/// Storage location of a file's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    /// A separate blob.
    Standalone(SizedBlob),
    /// A range of a pack.
    Packed {
        /// The pack.
        pack: SizedBlob,
        /// Offset within the pack.
        offset_bytes: u64,
        /// Id and size of the file's content.
        content: SizedBlob,
    },
}

/// The file system view of a tree.
#[derive(Debug)]
pub struct Listing {
    tree: Tree<Vec<u8>>,
    /// Sorted by first descendant, then by depth.
    directories: Vec<Directory>,
    /// Pack and offset of each entry.
    pack_locations: Vec<Option<PackLocation>>,
    packs: Vec<SizedBlob>,
    umask: u32,
    /// Whether the group gets the read and execute permissions of the owner.
    pub(crate) is_group_readable: bool,
}

impl Listing {
    /// Creates the listing of a tree. As in `velo get`, `umask` limits all permissions and `readers` those of
    /// the root directory.
    pub fn new(tree: Tree<Vec<u8>>, umask: u32, readers: Readers) -> Self {
        let mut directories = directories(&tree);
        directories[0].readers = directories[0].readers.min(readers);
        let pack_locations = tree.pack_locations();
        let packs = tree.packs().collect();
        Self { tree, directories, pack_locations, packs, umask, is_group_readable: false }
    }

    /// Creates a directory with a single file, which is read from its own blob even if it is small.
    ///
    /// # Errors
    /// Fails if `name` is not a valid file name.
    pub fn of_file(name: &[u8], content: SizedBlob, umask: u32, readers: Readers) -> Result<Self, TreeError> {
        Self::of_files(vec![(name.to_vec(), content)], umask, readers)
    }

    /// Like [`Self::of_file`], for several paths.
    pub(crate) fn of_files(
        mut files: Vec<(Vec<u8>, SizedBlob)>,
        umask: u32,
        readers: Readers,
    ) -> Result<Self, TreeError> {
        files.sort_by(|(a, _), (b, _)| path_order(a, b));
        // A valid tree stores small files in packs, so add placeholder packs and remove them afterwards.
        let mut packs = Vec::new();
        let mut pack_bytes = 0;
        let mut count = |step: PackStep<'_>| -> Result<(), TreeError> {
            match step {
                PackStep::Append(bytes) => pack_bytes += bytes.len() as u64,
                PackStep::Close(_) => {
                    let blob = BlobId::of(&packs.len().to_le_bytes());
                    packs.push(SizedBlob { blob, size_bytes: std::mem::take(&mut pack_bytes) });
                }
            }
            Ok(())
        };
        let mut tree = TreeBuilder::new();
        let mut builder = PackBuilder::new();
        let zeros = vec![0; PACKED_FILE_BYTES as usize];
        for (path, content) in files {
            tree.content(&path, EntryKind::File, content, 0)?;
            tree.readable_by(readers);
            if content.size_bytes <= PACKED_FILE_BYTES {
                builder.push(content.blob, &zeros[..content.size_bytes as usize], &mut count)?;
            }
        }
        builder.finish(&mut count)?;
        let tree = tree.finish(&packs)?;
        let mut listing = Self::new(tree, umask, Readers::Everybody);
        listing.packs.clear();
        listing.pack_locations.fill(None);
        Ok(listing)
    }

    /// Returns the total size of all files.
    pub fn total_bytes(&self) -> u64 {
        self.tree.total_bytes()
    }

    /// Returns the number of inodes.
    pub fn len(&self) -> u64 {
        (self.tree.len() + self.directories.len()) as u64
    }

    /// Always false, because the root directory exists.
    pub fn is_empty(&self) -> bool {
        false
    }

    /// Returns all blobs and packs that the tree refers to.
    pub fn referenced_blobs(&self) -> impl Iterator<Item = SizedBlob> + '_ {
        self.packs.iter().copied().chain(self.tree.blobs())
    }

    /// Returns the packs, except those that are also the content of a file.
    pub(crate) fn pack_ids(&self) -> HashSet<BlobId> {
        let mut packs: HashSet<BlobId> = self.packs.iter().map(|pack| pack.blob).collect();
        self.tree.blobs().for_each(|file| _ = packs.remove(&file.blob));
        packs
    }

    /// Returns each distinct packed file with its pack and its offset there.
    pub(crate) fn packed(&self) -> impl Iterator<Item = (SizedBlob, SizedBlob, u64)> + '_ {
        self.tree.packed().filter_map(|packed| {
            let file = SizedBlob { blob: packed.entry.blob, size_bytes: packed.entry.size_bytes };
            Some((file, *self.packs.get(packed.pack)?, packed.offset_bytes))
        })
    }

    /// Returns the path of an inode relative to the root.
    pub fn path(&self, inode: u64) -> &[u8] {
        match self.inode_index(inode) {
            Some(InodeIndex::Entry(index)) => self.tree.entry(index).path,
            Some(InodeIndex::Directory(at)) => self.directory_path(at),
            None => b"",
        }
    }

    /// Returns the attributes of an inode.
    pub fn attributes(&self, inode: u64) -> Option<Attributes> {
        let (kind, mode, size_bytes, mtime_ns, links) = match self.inode_index(inode)? {
            InodeIndex::Directory(at) => {
                let Directory { readers, subdirectories: folders, .. } = self.directories[at];
                (Kind::Directory, 0o777 & readers.mask(), 0, 0, folders + 2)
            }
            InodeIndex::Entry(index) => {
                let entry = self.tree.entry(index);
                let kind = kind(&entry);
                let (mode, links) = match kind {
                    Kind::Directory => (0o777 & entry.readers.mask(), 2),
                    Kind::File | Kind::Symlink => (entry.mode(), 1),
                };
                (kind, mode, entry.size_bytes, entry.mtime_ns, links)
            }
        };
        let mode = if kind == Kind::Symlink { mode } else { mode & !self.umask };
        let mode = if self.is_group_readable { mode | ((mode & 0o500) >> 3) } else { mode };
        Some(Attributes { inode, kind, mode, size_bytes, mtime_ns, links })
    }

    /// The inode of a name in a directory.
    pub fn lookup(&self, parent: u64, name: &[u8]) -> Option<u64> {
        let Some(InodeIndex::Directory(at)) = self.inode_index(parent) else { return None };
        let mut path = self.directory_path(at).to_vec();
        if !path.is_empty() {
            path.push(b'/');
        }
        path.extend_from_slice(name);
        let under = self.tree.under(&path);
        // An entry sorts directly before the range that its descendants would occupy.
        let before = under.start.checked_sub(1).filter(|index| self.tree.entry(*index).path == path);
        match before {
            Some(index) => Some(self.entry_inode(index)),
            None if under.is_empty() || name.is_empty() => None,
            None => self.directory_at(under.start, path.len()).map(|at| self.directory_inode(at)),
        }
    }

    /// Returns the parent of an inode. The root is its own parent.
    pub fn parent(&self, inode: u64) -> u64 {
        match self.inode_index(inode) {
            Some(InodeIndex::Directory(at)) => self.directory_inode(self.directories[at].parent as usize),
            Some(InodeIndex::Entry(index)) => {
                let path = self.tree.entry(index).path;
                let end = path.iter().rposition(|byte| *byte == b'/').unwrap_or(0);
                let first = self.tree.under(&path[..end]).start;
                self.directory_at(first, end).map_or(ROOT, |at| self.directory_inode(at))
            }
            None => ROOT,
        }
    }

    /// Lists a directory from offset `from`, which is 0 or a [`Child::next`].
    pub fn children(&self, inode: u64, from: u64) -> impl Iterator<Item = Child<'_>> + '_ {
        let directory = match self.inode_index(inode) {
            Some(InodeIndex::Directory(at)) => Some(self.directories[at]),
            _ => None,
        };
        let mut index = directory.map_or(0, |directory| u64::from(directory.first).max(from) as usize);
        std::iter::from_fn(move || {
            let directory = directory.filter(|directory| index < directory.end as usize)?;
            let skipped = directory.path_bytes as usize + usize::from(directory.path_bytes > 0);
            let entry = self.tree.entry(index);
            let rest = &entry.path[skipped..];
            let (name, inode, kind, next) = match rest.iter().position(|byte| *byte == b'/') {
                Some(end) => {
                    let at = self.directory_at(index, skipped + end)?;
                    let next = self.directories[at].end as usize;
                    (&rest[..end], self.directory_inode(at), Kind::Directory, next)
                }
                None => (rest, self.entry_inode(index), kind(&entry), index + 1),
            };
            index = next;
            Some(Child { name, inode, kind, next: next as u64 })
        })
    }

    /// Returns the storage location of a file or link.
    pub fn content(&self, inode: u64) -> Option<Content> {
        let Some(InodeIndex::Entry(index)) = self.inode_index(inode) else { return None };
        let entry = self.tree.entry(index);
        if !entry.has_content() {
            return None;
        }
        let content = SizedBlob { blob: entry.blob, size_bytes: entry.size_bytes };
        match self.pack_locations[index] {
            None => Some(Content::Standalone(content)),
            Some(PackLocation { pack, offset_bytes }) => {
                let pack = *self.packs.get(pack as usize)?;
                Some(Content::Packed { pack, offset_bytes: offset_bytes.into(), content })
            }
        }
    }

    fn inode_index(&self, inode: u64) -> Option<InodeIndex> {
        if inode == ROOT {
            return Some(InodeIndex::Directory(0));
        }
        let index = usize::try_from(inode.checked_sub(ROOT + 1)?).ok()?;
        match index.checked_sub(self.tree.len()) {
            None => Some(InodeIndex::Entry(index)),
            Some(at) => (at + 1 < self.directories.len()).then_some(InodeIndex::Directory(at + 1)),
        }
    }

    fn entry_inode(&self, index: usize) -> u64 {
        ROOT + 1 + index as u64
    }

    fn directory_inode(&self, at: usize) -> u64 {
        if at == 0 { ROOT } else { ROOT + (self.tree.len() + at) as u64 }
    }

    fn directory_path(&self, at: usize) -> &[u8] {
        let Directory { first, path_bytes, .. } = self.directories[at];
        if path_bytes == 0 { b"" } else { &self.tree.entry(first as usize).path[..path_bytes as usize] }
    }

    /// The directory that begins with this entry and has a path of this length.
    fn directory_at(&self, first: usize, path_bytes: usize) -> Option<usize> {
        let wanted = (first as u32, path_bytes as u32);
        let at = self.directories.partition_point(|d| (d.first, d.path_bytes) < wanted);
        let found = self.directories.get(at)?;
        ((found.first, found.path_bytes) == wanted).then_some(at)
    }
}

/// An inode as an index into the tree's entries or into `directories`.
#[derive(Debug, Clone, Copy)]
enum InodeIndex {
    Entry(usize),
    Directory(usize),
}

fn kind(entry: &Entry<'_>) -> Kind {
    match entry.kind {
        EntryKind::File | EntryKind::Executable => Kind::File,
        EntryKind::Symlink => Kind::Symlink,
        EntryKind::Directory => Kind::Directory,
    }
}

/// Finds all implicit directories in one pass.
fn directories(tree: &Tree<Vec<u8>>) -> Vec<Directory> {
    let top = Directory {
        first: 0,
        end: 0,
        path_bytes: 0,
        parent: 0,
        subdirectories: 0,
        readers: Readers::Everybody,
    };
    let mut all = vec![top];
    // Stack of the directories that may contain the current entry, root first.
    let mut open: Vec<usize> = vec![0];
    // The widest read permission so far in each directory on the stack.
    let mut widest: Vec<Readers> = vec![Readers::Owner];
    for (index, entry) in tree.iter().enumerate() {
        while let Some(&at) = open.last().filter(|at| !is_descendant(tree, &all[**at], entry.path)) {
            pop_directory(&mut all, &mut open, &mut widest, index);
            debug_assert_ne!(at, 0, "everything lies in the top directory");
        }
        let mut from = open.last().map_or(0, |at| all[*at].path_bytes as usize);
        from += usize::from(from > 0);
        while let Some(end) = entry.path[from..].iter().position(|byte| *byte == b'/') {
            let parent = open.last().copied().unwrap_or_default();
            all[parent].subdirectories += 1;
            open.push(all.len());
            widest.push(Readers::Owner);
            let path_bytes = (from + end) as u32;
            all.push(Directory { first: index as u32, path_bytes, parent: parent as u32, ..top });
            from += end + 1;
        }
        if let (Some(at), Some(readers)) = (open.last(), widest.last_mut()) {
            all[*at].subdirectories += u32::from(!entry.has_content());
            *readers = entry.readers.max(*readers);
        }
    }
    while !open.is_empty() {
        pop_directory(&mut all, &mut open, &mut widest, tree.len());
    }
    if tree.is_empty() {
        all[0].readers = Readers::Everybody;
    }
    all
}

/// Pops the innermost directory, whose range ends at index `end`.
fn pop_directory(all: &mut [Directory], open: &mut Vec<usize>, widest: &mut Vec<Readers>, end: usize) {
    let (Some(at), Some(readers)) = (open.pop(), widest.pop()) else { return };
    all[at].end = end as u32;
    all[at].readers = readers;
    if let Some(above) = widest.last_mut() {
        *above = readers.max(*above);
    }
}

fn is_descendant(tree: &Tree<Vec<u8>>, directory: &Directory, path: &[u8]) -> bool {
    let bytes = directory.path_bytes as usize;
    bytes == 0
        || (path.get(bytes) == Some(&b'/')
            && path[..bytes] == tree.entry(directory.first as usize).path[..bytes])
}

#[cfg(test)]
mod tests;
