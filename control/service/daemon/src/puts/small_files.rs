//! Builds the packs of an uploaded tree from small files that the caller has uploaded or may read.
//!
//! The caller's own packs would not do: a reader takes a small file from any local copy with its id, so a table could
//! name a file that its packs lack.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use axum::body::Bytes;
use futures_util::future::join_all;
use velo_core::transfers::tree::PackWriter;
use velo_core::velod::Velod;
use velo_http_server::content::Content;
use velo_http_server::{ApiError, Caller, ContentReader};
use velo_object::{BlobId, Entry, Lookup, ObjectId, ObjectKind, SizedBlob};
use velo_peers::access::Right;
use velo_runtime::task::joined;

use super::incoming;
use crate::entitlements::Entitlements;

/// The number of files that are read at once.
const CONCURRENT_READS: usize = 32;

/// The container of a small file.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Container {
    /// A pack that the caller has uploaded.
    Upload(Arc<PathBuf>),
    /// A pack of a tree, or a blob that is the file itself.
    Stored(ObjectId, SizedBlob),
}

/// The locations of a tree's small files.
#[derive(Default)]
pub(super) struct SmallFiles {
    /// The container of each file, and the offset in it.
    locations: HashMap<BlobId, (Container, u64)>,
    uploaded_packs: Arc<HashSet<PathBuf>>,
    is_searched: bool,
}

impl SmallFiles {
    /// Returns the files without a location.
    pub(super) fn lacking<'a>(&'a self, table: &'a Lookup) -> impl Iterator<Item = BlobId> + 'a {
        let entries = table.tree().packed().map(|packed| packed.entry).filter(|entry| entry.size_bytes > 0);
        entries.map(|entry| entry.blob).filter(|blob| !self.locations.contains_key(blob))
    }

    /// Adds the files of the packs that have arrived in a folder.
    pub(super) async fn add_uploaded(&mut self, dir: PathBuf) {
        let known = Arc::clone(&self.uploaded_packs);
        let read = move || incoming::read_packs(&dir, |path| known.contains(path));
        for (path, entries) in joined(velo_runtime::spawn_blocking(read)).await {
            Arc::make_mut(&mut self.uploaded_packs).insert(path.clone());
            let container = Container::Upload(Arc::new(path));
            self.locations.extend(
                entries.iter().map(|entry| (entry.blob, (container.clone(), entry.offset_bytes.into()))),
            );
        }
    }

    /// Adds the files that are in the caller's names. Only the first call searches.
    pub(super) async fn add_readable(
        &mut self,
        entitlements: &Entitlements,
        content: &ContentReader,
        caller: &Caller,
        table: &Lookup,
    ) {
        if std::mem::replace(&mut self.is_searched, true) {
            return;
        }
        let found = entitlements.find_files(caller, Right::Read, self.lacking(table).collect()).await;
        for version in found.values().copied().collect::<HashSet<ObjectId>>() {
            if version.kind == ObjectKind::Blob {
                let itself = SizedBlob { blob: version.blob, size_bytes: 0 };
                self.locations.insert(version.blob, (Container::Stored(version, itself), 0));
            } else if let Ok(source) = content.load_table(version).await {
                let packs = Vec::from_iter(source.tree().packs());
                let files =
                    source.tree().packed().filter(|packed| found.get(&packed.entry.blob) == Some(&version));
                self.locations.extend(files.map(|packed| {
                    (packed.entry.blob, (Container::Stored(version, packs[packed.pack]), packed.offset_bytes))
                }));
            }
        }
    }

    /// Reads and verifies a file.
    async fn read(&self, content: &ContentReader, entry: Entry<'_>) -> Option<Bytes> {
        let bytes = match self.locations.get(&entry.blob).cloned() {
            None => Bytes::new(),
            Some((Container::Upload(path), offset)) => {
                let mut bytes = vec![0; entry.size_bytes as usize];
                let read = move || File::open(&*path)?.read_exact_at(&mut bytes, offset).map(|()| bytes);
                joined(velo_runtime::spawn_blocking(read)).await.ok()?.into()
            }
            Some((Container::Stored(version, _), _)) if version.kind == ObjectKind::Blob => {
                let opened = content.open(version, Some(entry.size_bytes)).await.ok()?;
                let chunks = velo_http_server::content::chunks(opened, 0..entry.size_bytes, None);
                axum::body::to_bytes(axum::body::Body::from_stream(chunks), usize::MAX).await.ok()?
            }
            Some((Container::Stored(tree, pack), offset)) => {
                match content.read_packed(tree, pack, offset, entry).await.ok()? {
                    Content::Packed(_, bytes) => bytes,
                    Content::Stored(_) => return None,
                }
            }
        };
        Some(bytes).filter(|bytes| BlobId::of(bytes) == entry.blob)
    }

    /// Stores the packs of a tree. If a file cannot be read, this ends early, and its container's files lack again.
    pub(super) async fn build_packs(
        &mut self,
        velod: &Velod,
        content: &ContentReader,
        table: &Lookup,
    ) -> Result<(), ApiError> {
        let mismatch = || ApiError::invalid("the table of the tree does not match its files");
        let entries = Vec::from_iter(table.tree().packed().map(|packed| packed.entry));
        let mut writer = PackWriter::new(velod);
        for batch in entries.chunks(CONCURRENT_READS) {
            let reads = Vec::from_iter(batch.iter().map(|entry| self.read(content, *entry)));
            for (entry, bytes) in batch.iter().zip(join_all(reads).await) {
                let Some(bytes) = bytes else {
                    let lost = self.locations.get(&entry.blob).filter(|_| entry.size_bytes > 0);
                    let (lost, _) = lost.cloned().ok_or_else(mismatch)?;
                    self.locations.retain(|_, (container, _)| match (&*container, &lost) {
                        (Container::Stored(version, _), Container::Stored(other, _)) => version != other,
                        _ => *container != lost,
                    });
                    if let Container::Upload(path) = lost {
                        Arc::make_mut(&mut self.uploaded_packs).remove(&*path);
                    }
                    return Ok(());
                };
                writer.add(entry.blob, &bytes).await?;
            }
        }
        if writer.finish().await?.into_iter().eq(table.tree().packs()) { Ok(()) } else { Err(mismatch()) }
    }
}
