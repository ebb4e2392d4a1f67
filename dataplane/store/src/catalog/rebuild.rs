//! Rebuilds the index from the files after an unclean shutdown.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

use rustix::fs::Advice;
use velo_object::BlobId;
use velo_object::pack::Extents;

use crate::StoreError;
use crate::catalog::Catalog;
use crate::catalog::index::{FileRecord, IndexEntry};
use crate::catalog::thin::find_footer;
use crate::dir::{Dir, FileKind, exists, list_dir, remove_file};
use crate::error::At as _;
use crate::hashing::{ScanControl, is_corruption, read_pack_index};
use crate::volumes::volume::Volume;

/// The bases of each thin pack, by its id and its volume.
type Bases = HashMap<(BlobId, u8), Vec<BlobId>>;

impl Catalog {
    /// Rebuilds the index, and hashes the files of the volumes in `suspect_volumes`. Returns the quarantined ids.
    pub fn rebuild_index(&self, suspect_volumes: &[u8]) -> Result<Vec<BlobId>, StoreError> {
        let mut damaged = Vec::new();
        let mut bases = Bases::new();
        let mut entries = self.shared.volumes.on_each_volume(|volume| {
            if volume.is_memory() {
                return Ok(Vec::new());
            }
            self.scan(volume, suspect_volumes.contains(&volume.number), &mut damaged, &mut bases)
        })?;
        entries.retain(|files| !files.is_empty());
        let entries = self.deduplicate(entries, suspect_volumes, &damaged, &bases);
        let thin =
            entries.iter().filter_map(|file| Some((file.id, bases.remove(&(file.id, file.record.volume))?)));
        self.index.replace(&entries, &thin.collect::<Vec<_>>())?;
        self.index.flush()?;
        Ok(damaged)
    }

    /// Initialises the space accounting and the LRU clock from the index. Returns the number of files.
    pub fn load_usage(&self) -> Result<u64, StoreError> {
        let files = self.index.files(None, usize::MAX)?;
        for volume in self.shared.volumes.all() {
            let on_volume = files.iter().filter(|(_, record)| record.volume == volume.number);
            volume.space.used_bytes.store(on_volume.map(|(_, record)| record.stored_bytes).sum(), Relaxed);
        }
        self.files.advance_clock(files.iter().map(|(_, record)| record.last_used).max().unwrap_or(0));
        Ok(files.len() as u64)
    }

    /// Keeps one intact file per id and deletes the others. Duplicates occur if a disk returns after its
    /// content was fetched again.
    fn deduplicate(
        &self,
        mut volumes: Vec<Vec<IndexEntry>>,
        suspect_volumes: &[u8],
        damaged: &[BlobId],
        bases: &Bases,
    ) -> Vec<IndexEntry> {
        if volumes.len() == 1 {
            return volumes.remove(0);
        }
        let mut usable: HashSet<(BlobId, u8)> =
            volumes.iter().flatten().map(|file| (file.id, file.record.volume)).collect();
        // A thin pack is only as good as the bases on its disk.
        while let Some((thin, _)) = bases.iter().find(|(thin, bases)| {
            usable.contains(*thin)
                && bases.iter().any(|base| damaged.contains(base) || !usable.contains(&(*base, thin.1)))
        }) {
            usable.remove(thin);
        }
        let mut unique: HashMap<BlobId, IndexEntry> = HashMap::new();
        for mut file in volumes.into_iter().flatten() {
            match unique.entry(file.id) {
                Entry::Vacant(vacant) => _ = vacant.insert(file),
                Entry::Occupied(mut first) => {
                    let is_intact = |IndexEntry { id, record, .. }: &IndexEntry| {
                        let is_hashed = suspect_volumes.contains(&record.volume) && !damaged.contains(id);
                        usable.contains(&(*id, record.volume))
                            && (is_hashed
                                || self.validate_file(id, &self.path(id, record), *record, true).is_ok())
                    };
                    // Prefer a pack to a loose blob with the same bytes, and a full pack to a thin one.
                    let rank = |IndexEntry { id, record, .. }: &IndexEntry| {
                        (record.kind == FileKind::Pack, !bases.contains_key(&(*id, record.volume)))
                    };
                    let prefers_second = rank(&file) > rank(first.get());
                    let takes_second =
                        if prefers_second { is_intact(&file) } else { !is_intact(first.get()) };
                    if takes_second {
                        file = first.insert(file);
                    }
                    // If the deletion fails, the next rebuild retries it.
                    let _ = remove_file(&self.path(&file.id, &file.record));
                    let _ = remove_file(&self.outboard_path(&file.id, &file.record));
                }
            }
        }
        let mut unique: Vec<IndexEntry> = unique.into_values().collect();
        unique.sort_unstable_by_key(|indexed| indexed.id);
        unique
    }

    /// Returns the intact files of a volume. Quarantines the others and adds them to `damaged`. A damaged
    /// base stays, unverified, until its dependents have copied their intact ranges.
    fn scan(
        &self,
        volume: &Volume,
        hash: bool,
        damaged: &mut Vec<BlobId>,
        bases: &mut Bases,
    ) -> Result<Vec<IndexEntry>, StoreError> {
        volume.dir.create_layout()?;
        let last_used = self.files.last_use_times();
        let mut entries = Vec::new();
        let mut rejected = Vec::new();
        for (kind, folder) in folders(&volume.dir) {
            for name in list_dir(&folder)? {
                let path = folder.join(&name);
                if let Some(hex) = name.strip_suffix(".ob") {
                    if !exists(&folder.join(hex))? {
                        remove_file(&path)?;
                    }
                    continue;
                }
                let Ok(id) = BlobId::from_hex(&name) else {
                    tracing::warn!(path = %path.display(), "ignoring a file that does not belong to the store");
                    continue;
                };
                if kind == FileKind::Loose && exists(&volume.dir.file(&id, FileKind::Pack))? {
                    // Its conversion to a pack was interrupted.
                    remove_file(&path)?;
                    remove_file(&volume.dir.outboard(&id, kind))?;
                    continue;
                }
                let metadata = fs::metadata(&path).at(&path)?;
                let size_bytes = metadata.len();
                let record = FileRecord {
                    kind,
                    volume: volume.number,
                    size_bytes,
                    stored_bytes: metadata.blocks() * 512,
                    last_used: last_used.get(&id).copied().unwrap_or(0),
                };
                let examine = || self.validate_file(&id, &path, record, hash);
                // Retry once, so that a transient read error does not quarantine a good file.
                match examine().or_else(|error| if is_corruption(&error) { examine() } else { Err(error) }) {
                    Ok((entry, extents)) => {
                        entries.push(entry);
                        bases.extend(
                            (extents.total_bytes() > 0).then(|| ((id, volume.number), extents.bases())),
                        );
                    }
                    Err(error) if is_corruption(&error) => {
                        tracing::error!(blob = %id, %error, "moved a damaged file to quarantine");
                        rejected.push(IndexEntry { id, record, contents: Vec::new() });
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        for file in rejected {
            let id = file.id;
            if bases.iter().any(|((_, number), bases)| *number == volume.number && bases.contains(&id)) {
                entries.push(file);
            } else if self.quarantine(&id, &file.record)? {
                self.shared.counts.quarantined.fetch_add(1, Relaxed);
            }
            damaged.push(id);
        }
        Ok(entries)
    }

    /// Returns the index entry of a file, and the ranges that it omits if it is a thin pack.
    fn validate_file(
        &self,
        id: &BlobId,
        path: &Path,
        mut record: FileRecord,
        hash: bool,
    ) -> Result<(IndexEntry, Extents), StoreError> {
        let file = File::open(path).at(path)?;
        if hash {
            // After a lost write, the page cache has data that the disk lacks.
            let _ = rustix::fs::fadvise(&file, 0, None, Advice::DontNeed);
        }
        let mut contents = Vec::new();
        let mut extents = Extents::default();
        if record.kind == FileKind::Pack {
            if let Some((size_bytes, footer)) = find_footer(id, &file, file.metadata().at(path)?.len())? {
                (record.size_bytes, extents) = (size_bytes, footer.extents);
            }
            contents = read_pack_index(id, &file, record.size_bytes)?;
            contents.retain(|entry| !extents.overlaps(entry.range()));
        }
        if hash && !self.damaged_pieces(id, &file, record, &ScanControl::default())?.is_empty() {
            return Err(StoreError::Damaged(*id));
        }
        Ok((IndexEntry { id: *id, record, contents }, extents))
    }
}

fn folders(dir: &Dir) -> Vec<(FileKind, std::path::PathBuf)> {
    let blobs = dir.folder("blobs");
    let mut folders: Vec<_> =
        (0..=255u8).map(|first| (FileKind::Loose, blobs.join(format!("{first:02x}")))).collect();
    folders.push((FileKind::Pack, dir.folder("packs")));
    folders
}
