//! Builds the tree of a journal. Equal journals give the same tree on every node.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use futures_util::future::try_join_all;
use velo_api::PathFilter;
use velo_core::transfers::tree::{TreeWriteError, TreeWriter};
use velo_core::velod::Hold;
use velo_http_server::content::as_blob;
use velo_object::tree::{is_under, path_text};
use velo_object::{BlobId, Entry, EntryKind, NodeId, ObjectId, Readers, SizedBlob, path_order};
use velo_peers::refs::RefName;
use velo_peers::uploads::{Body, Hashed, key_path};

use super::content::ObjectReader;
use super::error::UploadError;
use super::view::{Root, Source, content_of, key_of};

/// Small files that are read concurrently.
const CONCURRENT_READS: usize = 16;
/// Small files that one job fetches.
const FETCH_BATCH_FILES: usize = 1024;

impl From<TreeWriteError> for UploadError {
    fn from(error: TreeWriteError) -> Self {
        match error {
            TreeWriteError::Tree(error) => Self::Invalid(error.to_string()),
            TreeWriteError::Velod(error) => error.into(),
        }
    }
}

/// Applies `changes` to `base`, and stores the table and packs unpinned. Returns `None` if no object is left.
/// The tree lacks the small files that `filter` does not select.
pub(super) async fn build(
    reader: &ObjectReader,
    name: &RefName,
    base: &Root,
    changes: &[Arc<Hashed>],
    filter: &PathFilter,
) -> Result<Option<ObjectId>, UploadError> {
    let mut entries = entries(base, changes);
    let record = |key: &str| changes.iter().find(|record| changed_key(record) == Some(key));
    if entries.is_empty() && record("/").and_then(|marker| marker.object()).is_none() {
        let single =
            record("").map_or(base.file(""), |record| record.object().map(|(_, content, _)| content));
        return Ok(single.map(|content| as_blob(content.blob)));
    }
    entries.retain(|(entry, _)| !entry.is_packed() || filter.is_empty() || filter.selects(entry.path, false));
    let _working_set = Hold::working_set(&reader.bases.velod).await;
    let root = velo_core::velod::TemporaryRoot::begin(&reader.bases.velod).await?;
    let fetched = prefetch(reader, &entries).await?;
    let mut writer = TreeWriter::new(&reader.bases.velod);
    for batch in entries.chunks(CONCURRENT_READS) {
        let reads: Vec<_> = batch.iter().map(|(entry, source)| read(reader, name, entry, *source)).collect();
        let contents = try_join_all(reads).await?;
        for ((entry, _), content) in batch.iter().zip(contents) {
            writer.add(entry, &content).await?;
        }
    }
    let id = writer.finish().await?;
    root.release(&fetched).await?;
    Ok(Some(id))
}

fn changed_key(record: &Hashed) -> Option<&str> {
    if let Body::Key(key, _) = &record.body { Some(key) } else { None }
}

/// Returns the entries in tree order.
fn entries<'a>(base: &'a Root, changes: &'a [Arc<Hashed>]) -> Vec<(Entry<'a>, Source)> {
    let mut entries = Vec::new();
    if let Root::Tree(id, table) = base {
        let changed: HashSet<&str> = changes.iter().filter_map(|record| changed_key(record)).collect();
        let is_unchanged =
            |entry: &Entry<'_>| key_of(entry).is_none_or(|key| !changed.contains(key.as_str()));
        entries.extend(table.tree().iter().filter(is_unchanged).map(|entry| (entry, Source::Base(*id))));
    }
    entries.extend(changes.iter().filter_map(|record| {
        let (key, SizedBlob { blob, size_bytes }, _) = record.object().filter(|(key, ..)| key.len() > 1)?;
        let kind = if key.ends_with('/') { EntryKind::Directory } else { EntryKind::File };
        let path = key_path(key).as_bytes();
        let readers = Readers::Everybody;
        Some((
            Entry { path, kind, blob, size_bytes, mtime_ns: 0, readers },
            Source::Writer(record.timestamp.node),
        ))
    }));
    entries.sort_by(|(a, _), (b, _)| path_order(a.path, b.path).then(a.has_content().cmp(&b.has_content())));
    // Concurrent writers can make a path both a file and a directory. The directory wins unless it is empty.
    entries.reverse();
    entries.dedup_by(|(entry, _), (next, _)| entry.path == next.path || is_under(next.path, entry.path));
    entries.reverse();
    entries
}

/// Fetches the missing small uploads in batches. Returns their ids.
async fn prefetch(
    reader: &ObjectReader,
    entries: &[(Entry<'_>, Source)],
) -> Result<Vec<BlobId>, UploadError> {
    let mut by_writer = BTreeMap::<NodeId, Vec<SizedBlob>>::new();
    let mut seen = HashSet::new();
    for (entry, source) in entries {
        if let Source::Writer(node) = source
            && entry.is_packed()
            && entry.size_bytes > 0
            && seen.insert(entry.blob)
        {
            by_writer.entry(*node).or_default().push(content_of(entry));
        }
    }
    let mut fetched = Vec::new();
    for (node, contents) in by_writer {
        for batch in contents.chunks(FETCH_BATCH_FILES) {
            let mut stats = reader
                .bases
                .velod
                .stat(batch.iter().map(|content| content.blob).collect())
                .await?
                .into_iter();
            let mut missing = batch.to_vec();
            missing.retain(|_| !stats.next().flatten().is_some_and(|stat| stat.complete));
            fetched.extend(missing.iter().map(|content| content.blob));
            // After a failure, each read tries the other sources.
            if !missing.is_empty() && reader.fetch_from(node, &missing).await.is_err() {
                break;
            }
        }
    }
    Ok(fetched)
}

/// Returns the content of an entry if it belongs in a pack.
async fn read(
    reader: &ObjectReader,
    name: &RefName,
    entry: &Entry<'_>,
    source: Source,
) -> Result<bytes::Bytes, UploadError> {
    if !entry.is_packed() {
        return Ok(bytes::Bytes::new());
    }
    reader.read_small(Some(name), entry.path, content_of(entry), source).await.map_err(|error| {
        let holder = match source {
            Source::Writer(node) => format!("node {}", reader.bases.replica.cluster.describe(&node)),
            Source::Base(id) => format!("a node that has {id}"),
        };
        let path = path_text(entry.path);
        UploadError::Unavailable(format!(
            "cannot read `{path}` ({error}): start {holder}, or replace or delete that object"
        ))
    })
}
