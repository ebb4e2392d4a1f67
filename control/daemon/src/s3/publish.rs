//! Publishes uploads under names of the cluster: `NAME:TAG/PATH` as a file in a tree, `NAME:TAG` as a single
//! blob.
//!
//! Each upload creates a new version of its name before the response is sent. Concurrent uploads to one name
//! share a version.

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use velo_object::{
    BlobId, Entry, EntryKind, Lookup, ObjectId, ObjectKind, PACKED_FILE_BYTES, Readers, SizedBlob, Tree,
    path_order,
};
use velo_proto::refs::{Change, RefError, RefName, is_internal};

use super::error::{Code, S3Error};
use super::node::S3Node;
use crate::endpoint::ApiError;
use crate::endpoint::content::as_blob;
use crate::imports::{TreeWriteError, TreeWriter};
use crate::names::ChangeError;
use crate::transfers::origin::read;

/// Maximum number of retries after a concurrent update of the name.
const MAX_RETRIES: usize = 8;
/// Number of packed files that are read in one batch: at most 32 MiB.
const READ_BATCH_FILES: usize = 256;

/// The destination of an upload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct UploadTarget {
    name: RefName,
    /// The path in the tree, or `None` for a single blob.
    path: Option<String>,
}

/// An uploaded file that is waiting to be added to a tree.
struct PendingFile {
    path: String,
    content: SizedBlob,
    done: oneshot::Sender<Result<(), S3Error>>,
}

/// The uploads to one name.
#[derive(Default)]
struct NameState {
    update_lock: tokio::sync::Mutex<()>,
    pending: Mutex<Vec<PendingFile>>,
    /// The version that this node has pinned because it was uploaded.
    pinned: Mutex<Option<ObjectId>>,
}

/// The state of each name that has received an upload since the daemon started.
#[derive(Default)]
pub(super) struct Publisher(Mutex<HashMap<RefName, Arc<NameState>>>);

impl UploadTarget {
    /// Parses a key of the bucket `velo`. The name ends with its tag.
    pub(super) fn parse(key: &str) -> Result<Self, S3Error> {
        let invalid = |reason: String| S3Error::new(Code::InvalidArgument, reason);
        let tag = key.find(':').ok_or_else(|| {
            invalid(format!(
                "`{key}` has no tag: upload to NAME:TAG/PATH, such as models/llama-3:v2/config.json"
            ))
        })?;
        let end = key[tag..].find('/').map_or(key.len(), |slash| tag + slash);
        let name: RefName =
            key[..end].parse().map_err(|error: velo_proto::refs::NameError| invalid(error.to_string()))?;
        if is_internal(name.as_str()) {
            return Err(S3Error::new(Code::AccessDenied, format!("`{name}` is reserved for Velo")));
        }
        let path = key.get(end + 1..).map(str::to_owned);
        if let Some(path) = &path {
            velo_object::tree::check_path(path.as_bytes())
                .map_err(|reason| invalid(format!("`{path}` is not a valid file name: {reason}")))?;
        }
        Ok(Self { name, path })
    }
}

fn into_s3_error(error: impl Into<ApiError>) -> S3Error {
    error.into().into()
}

impl Publisher {
    /// Publishes a stored blob at the target.
    pub(super) async fn put(
        &self,
        node: &Arc<dyn S3Node>,
        target: UploadTarget,
        content: SizedBlob,
    ) -> Result<(), S3Error> {
        let UploadTarget { name, path } = target;
        let state = Arc::clone(self.0.lock().entry(name.clone()).or_default());
        let Some(path) = path else {
            let _guard = state.update_lock.lock().await;
            return publish(node, &state, &name, as_blob(content.blob), None).await.map_err(into_s3_error);
        };
        let (done, receiver) = oneshot::channel();
        state.pending.lock().push(PendingFile { path, content, done });
        let node = node.clone();
        // The batch may include other clients' files, so it continues if this client disconnects.
        tokio::spawn(async move {
            let _guard = state.update_lock.lock().await;
            let batch = std::mem::take(&mut *state.pending.lock());
            if batch.is_empty() {
                return;
            }
            let batch_result = commit(&node, &state, &name, &batch).await;
            for file in batch {
                // Retry each file alone, so that one invalid path does not fail the others.
                let result = match &batch_result {
                    Err(_) => commit(&node, &state, &name, std::slice::from_ref(&file)).await,
                    Ok(()) => Ok(()),
                };
                let _ = file.done.send(result);
            }
        });
        receiver.await.map_err(|error| S3Error::new(Code::InternalError, error))?
    }
}

/// Pins `id` and points the name to it. Unpins the version of the previous upload.
async fn publish(
    node: &Arc<dyn S3Node>,
    state: &NameState,
    name: &RefName,
    id: ObjectId,
    expect: Option<u64>,
) -> Result<(), ChangeError> {
    let is_pinned = node.velod().pins().await?.contains(&id);
    node.velod().pin(id, true).await?;
    let changed = node.update_name(Change { name: name.clone(), id: Some(id), expect }).await;
    let unneeded = match &changed {
        Ok(_) => {
            let mut pinned = state.pinned.lock();
            // Never take over a pin that was set by other means.
            let new_pin = if is_pinned && *pinned != Some(id) { None } else { Some(id) };
            std::mem::replace(&mut *pinned, new_pin).filter(|old| *old != id)
        }
        Err(_) => Some(id).filter(|_| !is_pinned),
    };
    if let Some(old) = unneeded {
        node.velod().pin(old, false).await?;
    }
    changed
}

/// Publishes the next version of a tree, with these files added.
async fn commit(
    node: &Arc<dyn S3Node>,
    state: &NameState,
    name: &RefName,
    batch: &[PendingFile],
) -> Result<(), S3Error> {
    let mut retries_left = MAX_RETRIES;
    loop {
        let current = node
            .names()
            .live(name)
            .and_then(|entry| Some((entry.current.id()?, entry.current.value().version)));
        let (previous_id, version) = current.unzip();
        let tree = match previous_id {
            Some(id) if id.kind == ObjectKind::Tree => Some(node.content().load_table(id).await?),
            Some(_) => {
                let reason =
                    format!("`{name}` refers to a single file: upload to another tag, or to `{name}` itself");
                return Err(S3Error::new(Code::InvalidRequest, reason));
            }
            None => None,
        };
        let id = merge(node, tree.as_deref().map(Lookup::tree), batch).await?;
        match publish(node, state, name, id, Some(version.unwrap_or(0))).await {
            Err(ChangeError::Ref(RefError::Conflict { .. })) if retries_left > 0 => retries_left -= 1,
            result => return result.map_err(into_s3_error),
        }
    }
}

/// The location of a small file.
enum SmallFileSource {
    /// In a pack of the previous version, at this offset.
    Packed(Arc<File>, u64),
    /// In the store.
    Stored,
}

/// Builds a copy of `tree` in which these files are added or replaced.
async fn merge(
    node: &Arc<dyn S3Node>,
    tree: Option<&Tree<Vec<u8>>>,
    batch: &[PendingFile],
) -> Result<ObjectId, S3Error> {
    let velod = node.velod();
    let mut added: HashMap<&[u8], SizedBlob> = HashMap::new();
    added.extend(batch.iter().map(|file| (file.path.as_bytes(), file.content)));
    let mut small_files: HashMap<BlobId, SmallFileSource> =
        added.values().map(|content| (content.blob, SmallFileSource::Stored)).collect();
    if let Some(tree) = tree {
        let mut packs = Vec::new();
        for pack in tree.packs() {
            let opened = node.content().open(as_blob(pack.blob), Some(pack.size_bytes)).await?;
            opened.wait_for_range(0..opened.size).await.map_err(into_s3_error)?;
            packs.push(opened.position());
        }
        for packed in tree.packed() {
            if let Some((file, offset)) = packs.get(packed.pack) {
                small_files.insert(
                    packed.entry.blob,
                    SmallFileSource::Packed(Arc::clone(file), offset + packed.offset_bytes),
                );
            }
        }
    }
    let unchanged = tree.into_iter().flat_map(Tree::iter).filter(|entry| !added.contains_key(entry.path));
    let mut entries: Vec<Entry<'_>> = unchanged.collect();
    entries.extend(added.iter().map(|(path, content)| Entry {
        path,
        kind: EntryKind::File,
        blob: content.blob,
        size_bytes: content.size_bytes,
        mtime_ns: 0,
        readers: Readers::Everybody,
    }));
    entries.sort_by(|a, b| path_order(a.path, b.path));
    let mut writer = TreeWriter::new(velod);
    let to_s3_error = |error| match error {
        TreeWriteError::Tree(error) => S3Error::new(Code::InvalidArgument, error),
        TreeWriteError::Velod(error) => into_s3_error(error),
    };
    for entries in entries.chunks(READ_BATCH_FILES) {
        let contents = read_packed_contents(velod, entries, &small_files).await?;
        for (entry, content) in entries.iter().zip(&contents) {
            writer.add(entry, content).await.map_err(to_s3_error)?;
        }
    }
    writer.finish().await.map_err(to_s3_error)
}

/// Reads the content of each entry that belongs in a pack. Other entries get an empty vector.
async fn read_packed_contents(
    velod: &crate::velod::Velod,
    entries: &[Entry<'_>],
    small_files: &HashMap<BlobId, SmallFileSource>,
) -> Result<Vec<Vec<u8>>, S3Error> {
    let (mut contents, mut packed) = (vec![Vec::new(); entries.len()], Vec::new());
    for (index, entry) in entries.iter().enumerate().filter(|(_, entry)| entry.is_packed()) {
        match small_files.get(&entry.blob) {
            Some(SmallFileSource::Packed(file, offset)) => {
                packed.push((index, Arc::clone(file), *offset, entry.size_bytes))
            }
            _ => contents[index] = read(velod, entry.blob, PACKED_FILE_BYTES).await.map_err(into_s3_error)?,
        }
    }
    let read = tokio::task::spawn_blocking(move || {
        let read = packed.into_iter().map(|(index, file, offset, size)| {
            let mut content = vec![0; usize::try_from(size).unwrap_or(0)];
            file.read_exact_at(&mut content, offset).map(|()| (index, content))
        });
        read.collect::<std::io::Result<Vec<_>>>()
    });
    let read = read.await.map_err(std::io::Error::other).and_then(|read| read);
    for (index, content) in read.map_err(|error| S3Error::new(Code::InternalError, error))? {
        // The pack may be damaged on the disk.
        if BlobId::of(&content) != entries[index].blob {
            return Err(S3Error::new(
                Code::InternalError,
                "a pack of the previous version is damaged: run `velo verify`",
            ));
        }
        contents[index] = content;
    }
    Ok(contents)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_keys_into_name_and_path_after_the_tag() {
        let target =
            |key: &str| UploadTarget::parse(key).map(|target| (target.name.to_string(), target.path));
        let expected = |name: &str, path: Option<&str>| Ok((name.to_owned(), path.map(str::to_owned)));
        assert_eq!(target("models/a:1/sub dir/x:y"), expected("models/a:1", Some("sub dir/x:y")));
        assert_eq!(target("a:1"), expected("a:1", None));
        for invalid in ["a/b", "a:1/", "a:1/../x", "a:1//x", "a b:1/x", ":1/x", "a/x:"] {
            assert_eq!(target(invalid).map_err(|error| error.code), Err(Code::InvalidArgument), "{invalid}");
        }
        for internal in ["repositories/a:1/x", "deltas/a:1"] {
            assert_eq!(target(internal).map_err(|error| error.code), Err(Code::AccessDenied), "{internal}");
        }
    }
}
