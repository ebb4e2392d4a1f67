//! Locates objects through Git's multi-pack-index, which maps each packed object to a pack and an offset. Git
//! maintains it when packs are removed. A separate index would have to track every `git gc` of the
//! repository's owner.
//!
//! The format is specified in gitformat-pack(5), "multi-pack-index (MIDX) files".

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use crate::error::io_error;
use crate::git::Input;
use crate::{Git, GitError, ObjectFormat, Oid};

const INDEX_PATH: &str = "objects/pack/multi-pack-index";
/// The repository setting that enables the index.
const SETTING: &str = "velo.index";
/// Limits for reading a possibly damaged index.
const MAX_CHUNKS: usize = 64;
const MAX_NAMES_BYTES: u64 = 64 << 20;

/// The location of an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ObjectLocation {
    /// In a pack.
    Packed {
        /// File name of the pack.
        pack: String,
        /// Offset of the object in the pack.
        offset_bytes: u64,
    },
    /// In a loose object file.
    Loose(PathBuf),
}

/// An open multi-pack-index.
#[derive(Debug)]
struct PackIndex {
    file: File,
    format: ObjectFormat,
    packs: Vec<String>,
    /// File offsets of the chunks: fanout table, object ids, offsets, and 64-bit offsets.
    fanout: u64,
    ids: u64,
    offsets: u64,
    large_offsets: Option<u64>,
}

fn damaged(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

impl PackIndex {
    fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let mut header = [0; 12];
        file.read_exact_at(&mut header, 0)?;
        let format = match (&header[..4], header[5]) {
            (b"MIDX", 1) => ObjectFormat::Sha1,
            (b"MIDX", 2) => ObjectFormat::Sha256,
            _ => return Err(damaged("unsupported multi-pack-index format")),
        };
        let chunks = usize::from(header[6]);
        if chunks > MAX_CHUNKS || header[7] != 0 {
            return Err(damaged("too many chunks, or unsupported base files"));
        }
        let mut table = vec![0; (chunks + 1) * 12];
        file.read_exact_at(&mut table, 12)?;
        let entries: Vec<([u8; 4], u64)> = table
            .as_chunks::<12>()
            .0
            .iter()
            .map(|entry| {
                let (id, position) = entry.split_at(4);
                (id.try_into().expect("4 bytes"), u64::from_be_bytes(position.try_into().expect("8 bytes")))
            })
            .collect();
        let find = |id: &[u8; 4]| entries.iter().position(|(chunk_id, _)| chunk_id == id);
        let position = |id| {
            find(id).map(|position| entries[position].1).ok_or_else(|| damaged("missing required chunk"))
        };
        let names = find(b"PNAM").ok_or_else(|| damaged("missing pack name chunk"))?;
        let length = entries[names + 1].1.saturating_sub(entries[names].1);
        if length > MAX_NAMES_BYTES {
            return Err(damaged("pack name chunk is too long"));
        }
        let mut text = vec![0; usize::try_from(length).expect("at most MAX_NAMES_BYTES")];
        file.read_exact_at(&mut text, entries[names].1)?;
        let packs = text.split(|byte| *byte == 0).filter(|name| !name.is_empty());
        let packs = packs.map(|name| String::from_utf8_lossy(name).replace(".idx", ".pack")).collect();
        Ok(Self {
            packs,
            format,
            fanout: position(b"OIDF")?,
            ids: position(b"OIDL")?,
            offsets: position(b"OOFF")?,
            large_offsets: position(b"LOFF").ok(),
            file,
        })
    }

    fn read_u32(&self, position: u64) -> io::Result<u32> {
        let mut bytes = [0; 4];
        self.file.read_exact_at(&mut bytes, position).map(|()| u32::from_be_bytes(bytes))
    }

    /// Returns the number of objects.
    fn count(&self) -> io::Result<u64> {
        self.read_u32(self.fanout + 255 * 4).map(u64::from)
    }

    fn find(&self, oid: &Oid) -> io::Result<Option<ObjectLocation>> {
        if oid.format() != self.format {
            return Ok(None);
        }
        let wanted = oid.as_bytes();
        let first = u64::from(wanted[0]);
        let mut low = if first == 0 { 0 } else { self.read_u32(self.fanout + (first - 1) * 4)? };
        let mut high = self.read_u32(self.fanout + first * 4)?;
        let mut id = vec![0; wanted.len()];
        while low < high {
            let middle = low + (high - low) / 2;
            self.file.read_exact_at(&mut id, self.ids + u64::from(middle) * wanted.len() as u64)?;
            match id.as_slice().cmp(wanted) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Greater => high = middle,
                std::cmp::Ordering::Equal => return self.location(middle).map(Some),
            }
        }
        Ok(None)
    }

    fn location(&self, position: u32) -> io::Result<ObjectLocation> {
        const LARGE_OFFSET: u32 = 1 << 31;
        let entry = self.offsets + u64::from(position) * 8;
        let pack = self.read_u32(entry)?;
        let offset = self.read_u32(entry + 4)?;
        let offset_bytes = match self.large_offsets {
            Some(large_offsets_start) if offset & LARGE_OFFSET != 0 => {
                let mut bytes = [0; 8];
                self.file
                    .read_exact_at(&mut bytes, large_offsets_start + u64::from(offset & !LARGE_OFFSET) * 8)?;
                u64::from_be_bytes(bytes)
            }
            _ => offset.into(),
        };
        let pack = self.packs.get(pack as usize).ok_or_else(|| damaged("invalid pack number"))?;
        Ok(ObjectLocation::Packed { pack: pack.clone(), offset_bytes })
    }
}

/// Finds and reads single objects of a repository.
#[derive(Debug)]
pub struct ObjectIndex<'a> {
    git: &'a Git,
    path: PathBuf,
}

impl<'a> ObjectIndex<'a> {
    /// Creates a handle without accessing the repository.
    pub fn new(git: &'a Git) -> Self {
        Self { git, path: git.dir().join(INDEX_PATH) }
    }

    fn open_pack_index(&self) -> Option<PackIndex> {
        PackIndex::open(&self.path).ok()
    }

    /// Enables the index and builds it. Returns the number of objects.
    ///
    /// # Errors
    /// [`GitError`].
    pub fn enable(&self) -> Result<u64, GitError> {
        self.git.run(&["config", SETTING, "true"], Input::Nothing)?;
        self.refresh()?;
        self.open_pack_index().map_or(Ok(0), |index| index.count().map_err(io_error(&self.path)))
    }

    /// Rebuilds the index if it is enabled, and missing or outdated. Returns whether it did.
    ///
    /// # Errors
    /// [`GitError`].
    pub fn refresh(&self) -> Result<bool, GitError> {
        if self.git.run_line(&["config", "--local", "--get", SETTING]).map_or(true, |set| set != "true") {
            return Ok(false);
        }
        let dir = self.git.dir().join("objects/pack");
        let names = fs::read_dir(&dir).map_err(io_error(&dir))?.flatten();
        let mut packs: Vec<String> = names
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(|name| name.starts_with("pack-") && name.ends_with(".pack"))
            .collect();
        packs.sort();
        if packs.is_empty() || self.open_pack_index().is_some_and(|index| index.packs == packs) {
            return Ok(false);
        }
        self.git.run(&["multi-pack-index", "write", "--no-progress"], Input::Nothing).map(|_| true)
    }

    /// Finds an object in the index, or as a loose file.
    ///
    /// # Errors
    /// [`GitError::Io`] if the index cannot be read.
    pub fn locate(&self, oid: &Oid) -> Result<Option<ObjectLocation>, GitError> {
        let packed = match self.open_pack_index() {
            Some(index) => index.find(oid).map_err(io_error(&self.path))?,
            None => None,
        };
        let name = oid.to_string();
        let loose = Path::new("objects").join(&name[..2]).join(&name[2..]);
        Ok(packed.or_else(|| self.git.dir().join(&loose).is_file().then_some(ObjectLocation::Loose(loose))))
    }

    /// Returns the type and size of an object, if it exists.
    ///
    /// # Errors
    /// [`GitError`].
    pub fn object_info(&self, oid: &Oid) -> Result<Option<(String, u64)>, GitError> {
        let input = format!("{oid}\n");
        let output = self.git.run(
            &["cat-file", "--batch-check=%(objecttype) %(objectsize)"],
            Input::Bytes(input.as_bytes()),
        )?;
        let text = String::from_utf8_lossy(&output);
        let fields = text.trim_end().split_once(' ');
        Ok(fields.and_then(|(kind, size)| Some((kind.to_owned(), size.parse().ok()?))))
    }

    /// Writes the content of an object to a file. Trees are pretty-printed.
    ///
    /// # Errors
    /// [`GitError`].
    pub fn write_object(&self, oid: &Oid, to: &File) -> Result<(), GitError> {
        self.git.run_into(&["cat-file", "-p", &oid.to_string()], Input::Nothing, Some(to)).map(drop)
    }
}
