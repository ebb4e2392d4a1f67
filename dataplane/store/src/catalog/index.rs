//! The index of complete blobs and packs. It is rebuilt from the files after an unclean shutdown.
//!
//! Keys are 32-byte ids, and numbers are little-endian.
//!
//! | database | value |
//! |---|---|
//! | `files` | a [`FileRecord`] (25 bytes); the first byte has the kind in bit 0 and the volume above it |
//! | `packed` | a [`PackLocation`] (40 bytes) for each pack that stores the blob itself |
//! | `thin` | the ids of the bases of a thin pack |
//! | `verified` | the [`Stamp`] of the file when it was verified (six 8-byte numbers) |
//!
//! Releases up to 0.14.0 ignore `verified`. An entry that they leave behind matches no file.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;
use std::path::Path;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;

use heed::types::Bytes;
use heed::{CommitOrAbort, Database, DatabaseFlags, RoTxn, RwTxn};
use velo_files::stamp::Stamp;
use velo_object::pack::{Extent, Extents};
use velo_object::{BlobId, PackEntry};

use crate::StoreError;
use crate::catalog::dependencies::Dependencies;
use crate::dir::FileKind;
use crate::lmdb::{Env, Environment, Flush};

/// Maximum size of the index. This reserves address space, not memory.
const MAP_BYTES: usize = 16 << 30;
/// Minimum number of changed entries that triggers freeing LMDB's page copies (up to one per entry).
const RELEASE_MEMORY_THRESHOLD: usize = 1024;

/// Maximum number of locations of one blob that [`Index::copies`] considers.
const MAX_COPIES: usize = 16;

type Table = Database<'static, Bytes, Bytes>;

/// A complete blob or pack in a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileRecord {
    pub kind: FileKind,
    /// The volume number.
    pub volume: u8,
    pub size_bytes: u64,
    /// Allocated disk space.
    pub stored_bytes: u64,
    /// Last use, on the LRU clock.
    pub last_used: u64,
}

impl FileRecord {
    fn encode(&self) -> [u8; 25] {
        let mut bytes = [0; 25];
        bytes[0] = u8::from(self.kind == FileKind::Pack) | self.volume << 1;
        bytes[1..9].copy_from_slice(&self.size_bytes.to_le_bytes());
        bytes[9..17].copy_from_slice(&self.stored_bytes.to_le_bytes());
        bytes[17..25].copy_from_slice(&self.last_used.to_le_bytes());
        bytes
    }

    fn is_pack(bytes: &[u8]) -> bool {
        bytes.first().is_some_and(|first| first & 1 == 1)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; 25] = bytes.try_into().ok()?;
        let number = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"));
        let kind = if Self::is_pack(bytes) { FileKind::Pack } else { FileKind::Loose };
        Some(Self {
            kind,
            volume: bytes[0] >> 1,
            size_bytes: number(1),
            stored_bytes: number(9),
            last_used: number(17),
        })
    }
}

/// The location of a small blob in a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PackLocation {
    pub pack: BlobId,
    pub offset_bytes: u32,
    pub len: u32,
}

impl PackLocation {
    fn encode(&self) -> [u8; 40] {
        let mut bytes = [0; 40];
        bytes[..32].copy_from_slice(self.pack.as_bytes());
        bytes[32..36].copy_from_slice(&self.offset_bytes.to_le_bytes());
        bytes[36..].copy_from_slice(&self.len.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; 40] = bytes.try_into().ok()?;
        Some(Self {
            pack: BlobId::from_bytes(bytes[..32].try_into().expect("32 bytes")),
            offset_bytes: u32::from_le_bytes(bytes[32..36].try_into().expect("4 bytes")),
            len: u32::from_le_bytes(bytes[36..].try_into().expect("4 bytes")),
        })
    }
}

/// A complete file and, for a pack, its entries.
#[derive(Debug, Clone)]
pub(crate) struct IndexEntry {
    pub id: BlobId,
    pub record: FileRecord,
    pub contents: Vec<PackEntry>,
}

#[derive(Debug)]
struct Tables {
    files: Table,
    packed: Table,
    verified: Table,
    thin: Table,
}

#[derive(Debug)]
pub(crate) struct Index {
    environment: Environment<Tables>,
    /// The number of packs. Writers update it after their commits, in any order, so it can be negative briefly.
    packs: AtomicI64,
}

fn database_error(error: heed::Error) -> StoreError {
    StoreError::Database { name: "index", error }
}

fn encode_stamp(Stamp { inode, size_bytes, modified, changed }: Stamp) -> Vec<u8> {
    [inode.cast_signed(), size_bytes.cast_signed(), modified.0, modified.1, changed.0, changed.1]
        .map(i64::to_le_bytes)
        .concat()
}

fn decode_stamp(bytes: &[u8]) -> Option<Stamp> {
    let numbers = <[[u8; 8]; 6]>::try_from(bytes.as_chunks::<8>().0).ok()?.map(i64::from_le_bytes);
    let inode = numbers[0].cast_unsigned();
    let size_bytes = numbers[1].cast_unsigned();
    Some(Stamp { inode, size_bytes, modified: (numbers[2], numbers[3]), changed: (numbers[4], numbers[5]) })
}

fn decode_ids(bytes: &[u8]) -> Vec<BlobId> {
    bytes.as_chunks::<32>().0.iter().copied().map(BlobId::from_bytes).collect()
}

fn id_of(key: &[u8]) -> Option<BlobId> {
    Some(BlobId::from_bytes(key.try_into().ok()?))
}

/// Visits the entries of packs sorted by id, so that LMDB accesses its pages sequentially. In pack order,
/// page lookups take most of the time for a million entries.
fn for_each_sorted(
    packs: &[IndexEntry],
    mut visit: impl FnMut(&[u8], &[u8]) -> heed::Result<()>,
) -> heed::Result<()> {
    let sort_key = |id: &BlobId| u64::from_be_bytes(*id.as_bytes().first_chunk().expect("32 bytes"));
    let entries = packs.iter().enumerate().flat_map(|(pack, indexed)| {
        indexed
            .contents
            .iter()
            .enumerate()
            .map(move |(at, entry)| (sort_key(&entry.blob), pack as u32, at as u32))
    });
    let mut order: Vec<(u64, u32, u32)> = entries.collect();
    order.sort_unstable();
    order.into_iter().try_for_each(|(_, pack, at)| {
        let IndexEntry { id, contents, .. } = &packs[pack as usize];
        let entry = &contents[at as usize];
        let location = PackLocation { pack: *id, offset_bytes: entry.offset_bytes, len: entry.len };
        visit(entry.blob.as_bytes(), &location.encode())
    })
}

impl Tables {
    fn create(env: &Env) -> heed::Result<Self> {
        let created = env.create_databases_and_commit(env.write_txn()?, |opener, txn| {
            let files = opener.create_database(txn, Some("files"))?;
            let packed = opener
                .database_options()
                .types::<Bytes, Bytes>()
                .flags(DatabaseFlags::DUP_SORT | DatabaseFlags::DUP_FIXED)
                .name("packed")
                .create(txn)?;
            let verified = opener.create_database(txn, Some("verified"))?;
            let thin = opener.create_database(txn, Some("thin"))?;
            heed::Result::Ok(CommitOrAbort::<_, ()>::Commit((files, packed, verified, thin)))
        })?;
        let (files, packed, verified, thin) = created.unwrap_commit();
        Ok(Self { files, packed, verified, thin })
    }

    fn set_bases(&self, txn: &mut RwTxn<'_>, pack: &BlobId, bases: &[BlobId]) -> heed::Result<()> {
        if bases.is_empty() {
            return self.thin.delete(txn, pack.as_bytes()).map(drop);
        }
        let value: Vec<u8> = bases.iter().flat_map(|base| *base.as_bytes()).collect();
        self.thin.put(txn, pack.as_bytes(), &value)
    }

    fn packs_among(&self, txn: &RwTxn<'_>, ids: &BTreeSet<&BlobId>) -> heed::Result<i64> {
        let records = ids.iter().map(|id| self.files.get(txn, id.as_bytes()));
        records.map(|record| Ok(i64::from(record?.is_some_and(FileRecord::is_pack)))).sum()
    }

    fn put(&self, txn: &mut RwTxn<'_>, added: &[IndexEntry]) -> heed::Result<()> {
        for IndexEntry { id, record, .. } in added {
            self.files.put(txn, id.as_bytes(), &record.encode())?;
        }
        for_each_sorted(added, |key, location| self.packed.put(txn, key, location))
    }
}

impl Index {
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        let environment = Environment::open("index", path, MAP_BYTES, Flush::OnClose, |env, _| {
            Tables::create(env).map_err(database_error)
        })?;
        let index = Self { environment, packs: AtomicI64::new(0) };
        index.recount_packs()?;
        Ok(index)
    }

    fn read<T>(
        &self,
        operation: impl FnOnce(&Tables, &RoTxn<'_, heed::WithoutTls>) -> heed::Result<T>,
    ) -> Result<T, StoreError> {
        self.environment.run(|env, tables| operation(tables, &env.read_txn()?))
    }

    fn write(
        &self,
        operation: impl FnOnce(&Tables, &mut RwTxn<'_>) -> heed::Result<()>,
    ) -> Result<(), StoreError> {
        self.environment.run(|env, tables| {
            self.environment.renew_reserve(env);
            let mut txn = env.write_txn()?;
            operation(tables, &mut txn)?;
            txn.commit()
        })
    }

    /// Runs a write transaction that adds or removes the files in `changed`.
    fn write_entries(
        &self,
        changed: &[IndexEntry],
        operation: impl FnOnce(&Tables, &mut RwTxn<'_>) -> heed::Result<()>,
    ) -> Result<(), StoreError> {
        let ids = changed.iter().map(|entry| &entry.id).collect();
        let mut added_packs = 0;
        let written = self.write(|tables, txn| {
            let before = tables.packs_among(txn, &ids)?;
            operation(tables, txn)?;
            added_packs = tables.packs_among(txn, &ids)? - before;
            Ok(())
        });
        if written.is_ok() {
            self.packs.fetch_add(added_packs, Relaxed);
        }
        if changed.iter().map(|entry| 1 + entry.contents.len()).sum::<usize>() >= RELEASE_MEMORY_THRESHOLD {
            self.environment.release_memory();
        }
        written
    }

    /// Returns the record of a loose blob or pack.
    pub fn file(&self, id: &BlobId) -> Result<Option<FileRecord>, StoreError> {
        self.read(|tables, txn| Ok(tables.files.get(txn, id.as_bytes())?.and_then(FileRecord::decode)))
    }

    /// Finds a stored pack that contains this blob.
    pub fn locate(&self, id: &BlobId) -> Result<Option<(PackLocation, FileRecord)>, StoreError> {
        self.read(|tables, txn| {
            let Some(locations) = tables.packed.get_duplicates(txn, id.as_bytes())? else { return Ok(None) };
            for entry in locations {
                let Some(location) = PackLocation::decode(entry?.1) else { continue };
                if let Some(record) =
                    tables.files.get(txn, location.pack.as_bytes())?.and_then(FileRecord::decode)
                {
                    return Ok(Some((location, record)));
                }
            }
            Ok(None)
        })
    }

    /// Returns the entries of a pack. Scans the entire `packed` database.
    pub fn contents(&self, pack: &BlobId) -> Result<Vec<PackEntry>, StoreError> {
        let mut contents = Vec::new();
        self.each_location(|entry_pack, entry| contents.extend((entry_pack == pack).then_some(entry)))?;
        Ok(contents)
    }

    /// Visits each packed blob with the id of its pack.
    fn each_location(&self, mut visit: impl FnMut(&BlobId, PackEntry)) -> Result<(), StoreError> {
        self.read(|tables, txn| {
            for entry in tables.packed.iter(txn)? {
                let (key, value) = entry?;
                if let Some((blob, PackLocation { pack, offset_bytes, len })) =
                    id_of(key).zip(PackLocation::decode(value))
                {
                    visit(&pack, PackEntry { blob, offset_bytes, len });
                }
            }
            Ok(())
        })
    }

    /// All files with ids after `after`, at most `limit`.
    pub fn files(
        &self,
        after: Option<&BlobId>,
        limit: usize,
    ) -> Result<Vec<(BlobId, FileRecord)>, StoreError> {
        self.read(|tables, txn| {
            let lower: Bound<&[u8]> =
                after.map_or(Bound::Unbounded, |id| Bound::Excluded(id.as_bytes().as_slice()));
            let mut results = Vec::new();
            for entry in tables.files.range(txn, &(lower, Bound::Unbounded))?.take(limit) {
                let (key, value) = entry?;
                results.extend(id_of(key).zip(FileRecord::decode(value)));
            }
            Ok(results)
        })
    }

    /// Returns the number of files, and the number of packs among them. Every status request calls this, so it
    /// must not scan.
    pub fn count(&self) -> Result<(u64, u64), StoreError> {
        let files = self.read(|tables, txn| tables.files.len(txn))?;
        Ok((files, u64::try_from(self.packs.load(Relaxed)).unwrap_or(0).min(files)))
    }

    /// Counts the packs with a scan. No other thread may write meanwhile.
    fn recount_packs(&self) -> Result<(), StoreError> {
        let packs = self.read(|tables, txn| {
            tables.files.iter(txn)?.map(|entry| Ok(i64::from(FileRecord::is_pack(entry?.1)))).sum()
        })?;
        self.packs.store(packs, Relaxed);
        Ok(())
    }

    /// Returns up to `limit` ids of files and packed blobs, from `first` on while `matches` holds.
    pub fn resolve(
        &self,
        first: &BlobId,
        limit: usize,
        matches: impl Fn(&BlobId) -> bool,
    ) -> Result<Vec<BlobId>, StoreError> {
        self.read(|tables, txn| {
            let range = (Bound::Included(first.as_bytes().as_slice()), Bound::<&[u8]>::Unbounded);
            let mut results = Vec::new();
            for table in [&tables.files, &tables.packed] {
                let mut from_table = 0;
                for entry in table.range(txn, &range)? {
                    let Some(id) = id_of(entry?.0).filter(&matches) else { break };
                    if results.last() != Some(&id) {
                        results.push(id);
                        from_table += 1;
                    }
                    if from_table == limit {
                        break;
                    }
                }
            }
            results.sort_unstable();
            results.dedup();
            results.truncate(limit);
            Ok(results)
        })
    }

    /// Returns the number of packed blobs. A blob in two packs counts twice.
    pub fn packed_len(&self) -> Result<u64, StoreError> {
        self.read(|tables, txn| tables.packed.len(txn))
    }

    /// Adds files, and the stamps of verified files, in one transaction.
    pub fn add(&self, added: &[IndexEntry], stamps: &[(BlobId, Stamp)]) -> Result<(), StoreError> {
        self.write_entries(added, |tables, txn| {
            for (id, stamp) in stamps {
                tables.verified.put(txn, id.as_bytes(), &encode_stamp(*stamp))?;
            }
            tables.put(txn, added)
        })
    }

    /// The stamp that a file had when it was verified.
    pub fn verified_stamp(&self, id: &BlobId) -> Result<Option<Stamp>, StoreError> {
        self.read(|tables, txn| Ok(tables.verified.get(txn, id.as_bytes())?.and_then(decode_stamp)))
    }

    /// Records the stamp of a verified file, unless the file was removed.
    pub fn set_verified(&self, id: &BlobId, stamp: Stamp) -> Result<(), StoreError> {
        self.file(id)?.map_or(Ok(()), |_| self.add(&[], &[(*id, stamp)]))
    }

    /// Marks a file as unverified.
    pub fn clear_verified(&self, id: &BlobId) -> Result<(), StoreError> {
        self.write_entries(&[], |tables, txn| tables.verified.delete(txn, id.as_bytes()).map(drop))
    }

    /// Removes files and their pack entries in one transaction.
    pub fn remove(&self, removed: &[IndexEntry]) -> Result<(), StoreError> {
        self.write_entries(removed, |tables, txn| {
            for IndexEntry { id, .. } in removed {
                tables.files.delete(txn, id.as_bytes())?;
                tables.verified.delete(txn, id.as_bytes())?;
                tables.thin.delete(txn, id.as_bytes())?;
            }
            for_each_sorted(removed, |key, location| {
                tables.packed.delete_one_duplicate(txn, key, location).map(drop)
            })
        })
    }

    /// Removes all files of a failed volume and returns their ids. Its packs cannot be read, so this scans
    /// the `packed` database once.
    pub fn remove_volume(&self, volume: u8) -> Result<Vec<BlobId>, StoreError> {
        let mut removed_files = self.files(None, usize::MAX)?;
        removed_files.retain(|(_, record)| record.volume == volume);
        let mut contents: HashMap<BlobId, Vec<PackEntry>> =
            removed_files.iter().map(|(id, _)| (*id, Vec::new())).collect();
        self.each_location(|pack, entry| contents.get_mut(pack).into_iter().for_each(|all| all.push(entry)))?;
        let indexed =
            |(id, record)| IndexEntry { id, record, contents: contents.remove(&id).unwrap_or_default() };
        let removed_files: Vec<IndexEntry> = removed_files.into_iter().map(indexed).collect();
        self.remove(&removed_files)?;
        Ok(removed_files.iter().map(|indexed| indexed.id).collect())
    }

    /// Records the last use of files.
    pub fn touch(&self, last_used: &[(BlobId, u64)]) -> Result<(), StoreError> {
        self.write(|tables, txn| {
            for (id, last_used) in last_used {
                if let Some(record) = tables.files.get(txn, id.as_bytes())?.and_then(FileRecord::decode) {
                    tables.files.put(
                        txn,
                        id.as_bytes(),
                        &FileRecord { last_used: *last_used, ..record }.encode(),
                    )?;
                }
            }
            Ok(())
        })
    }

    /// Replaces the entire index in one transaction.
    pub fn replace(&self, all: &[IndexEntry], thin: &[(BlobId, Vec<BlobId>)]) -> Result<(), StoreError> {
        self.write_entries(all, |tables, txn| {
            tables.files.clear(txn)?;
            tables.packed.clear(txn)?;
            tables.verified.clear(txn)?;
            tables.thin.clear(txn)?;
            thin.iter().try_for_each(|(pack, bases)| tables.set_bases(txn, pack, bases))?;
            tables.put(txn, all)
        })?;
        self.recount_packs()
    }

    /// Finds entries of `pack` in other packs. Returns one extent for each, grouped by the other pack.
    pub fn copies(
        &self,
        pack: &BlobId,
        entries: &[PackEntry],
    ) -> Result<BTreeMap<BlobId, Vec<Extent>>, StoreError> {
        self.read(|tables, txn| {
            let mut copies: BTreeMap<BlobId, Vec<Extent>> = BTreeMap::new();
            for &PackEntry { blob, offset_bytes, len } in entries.iter().filter(|entry| entry.len > 0) {
                for found in
                    tables.packed.get_duplicates(txn, blob.as_bytes())?.into_iter().flatten().take(MAX_COPIES)
                {
                    if let Some(at) = PackLocation::decode(found?.1).filter(|at| at.pack != *pack) {
                        let extent =
                            Extent { offset_bytes, len, base: at.pack, base_offset_bytes: at.offset_bytes };
                        copies.entry(at.pack).or_default().push(extent);
                    }
                }
            }
            Ok(copies)
        })
    }

    /// Returns the direct bases of a file. Only a thin pack has any.
    pub fn bases(&self, id: &BlobId) -> Result<Vec<BlobId>, StoreError> {
        self.read(|tables, txn| Ok(decode_ids(tables.thin.get(txn, id.as_bytes())?.unwrap_or_default())))
    }

    pub fn dependencies(&self) -> Result<Dependencies, StoreError> {
        self.read(|tables, txn| {
            let mut graph = Dependencies::default();
            for entry in tables.thin.iter(txn)? {
                let (key, value) = entry?;
                if let Some(pack) = id_of(key) {
                    graph.insert(pack, decode_ids(value));
                }
            }
            Ok(graph)
        })
    }

    pub fn add_bases(&self, pack: &BlobId, bases: &[BlobId]) -> Result<(), StoreError> {
        let all = [self.bases(pack)?.as_slice(), bases].concat();
        self.write(|tables, txn| tables.set_bases(txn, pack, &all))
    }

    /// Records the new form of a pack, which omits `extents`. `pack` lists all its entries.
    pub fn replace_pack(
        &self,
        pack: &IndexEntry,
        record: FileRecord,
        extents: &Extents,
        stamp: Stamp,
    ) -> Result<(), StoreError> {
        let (omitted, stored) =
            pack.contents.iter().partition::<Vec<PackEntry>, _>(|entry| extents.overlaps(entry.range()));
        let [omitted, stored] =
            [omitted, stored].map(|contents| [IndexEntry { id: pack.id, record, contents }]);
        self.write_entries(std::slice::from_ref(pack), |tables, txn| {
            for_each_sorted(&omitted, |key, location| {
                tables.packed.delete_one_duplicate(txn, key, location).map(drop)
            })?;
            tables.set_bases(txn, &pack.id, &extents.bases())?;
            tables.verified.put(txn, pack.id.as_bytes(), &encode_stamp(stamp))?;
            tables.put(txn, &stored)
        })
    }

    pub fn flush(&self) -> Result<(), StoreError> {
        self.environment.run(|env, _| env.force_sync())
    }
}

#[cfg(test)]
mod tests;
