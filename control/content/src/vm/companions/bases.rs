//! The files of the version that `velo put --base` names. They are fetched and indexed on first use.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::rc::Rc;
use std::sync::Arc;

use velo_client::exit;
use velo_client::job::Limits;
use velo_client::node::Node;
use velo_client::progress::Progress;
use velo_files::Version;
use velo_files::tensors::{TensorFile, TensorIndex};
use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_socket::Client;

use crate::beneath::split;
use crate::get::{fetch, missing_blobs, table};
use crate::vm::{blob, chain};

/// Maximum number of blobs in one request to the fetch service.
const MAX_ROOTS: usize = 1024;

/// Files by their paths. A single file has the empty path.
pub(super) type Files = BTreeMap<Vec<u8>, BlobId>;

/// Lists the files of stored content that are not in packs.
pub(super) fn large_files(velod: &mut Client, id: ObjectId) -> anyhow::Result<Files> {
    if id.kind == ObjectKind::Blob {
        return Ok([(Vec::new(), id.blob)].into());
    }
    let tree = table(velod, id)?;
    let large = tree.iter().filter(|entry| entry.has_content() && !entry.is_packed());
    Ok(large.map(|entry| (entry.path.to_vec(), entry.blob)).collect())
}

/// Turns an error about missing or damaged content into a warning.
pub(super) fn warn_if_unavailable<T>(node: &Node, result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if exit::status(&error) == exit::UNREACHABLE || chain::is_bad_data(&error) => {
            node.output
                .warn(format!("continuing without deltas for files whose base is unavailable: {error:#}"));
            Ok(None)
        }
        result => result.map(Some),
    }
}

pub(super) struct Bases<'a> {
    node: &'a Node,
    velod: Client,
    limits: Limits<'a>,
    pub(super) files: Files,
    /// The safetensors files of each directory.
    shards: BTreeMap<Vec<u8>, Vec<BlobId>>,
    unavailable: HashSet<BlobId>,
    /// The index of each directory, and under `None` that of all directories.
    indexes: HashMap<Option<Vec<u8>>, Rc<TensorIndex>>,
}

impl<'a> Bases<'a> {
    /// Returns `None` after a warning if the list of files is unavailable.
    pub(super) fn list(
        node: &'a Node,
        id: ObjectId,
        limits: Limits<'a>,
        progress: &mut Progress,
    ) -> anyhow::Result<Option<Self>> {
        let mut velod = node.velod()?;
        if id.kind == ObjectKind::Tree && !missing_blobs(&mut velod, [id.blob])?.is_empty() {
            progress.phase("finding");
            if warn_if_unavailable(node, fetch(node, &[id], true, limits, progress))?.is_none() {
                return Ok(None);
            }
        }
        let Some(files) = warn_if_unavailable(node, large_files(&mut velod, id))? else { return Ok(None) };
        let mut shards: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (path, blob) in files.iter().filter(|(path, _)| path.ends_with(b".safetensors")) {
            shards.entry(split(path).0.to_vec()).or_default().push(*blob);
        }
        let (unavailable, indexes) = Default::default();
        Ok(Some(Self { node, velod, limits, files, shards, unavailable, indexes }))
    }

    /// Fetches the missing ones among these files. Each is requested only once.
    pub(super) fn fetch(&mut self, blobs: &[BlobId], progress: &mut Progress) -> anyhow::Result<()> {
        let untried = blobs.iter().copied().filter(|blob| !self.unavailable.contains(blob));
        let missing = missing_blobs(&mut self.velod, untried)?;
        for batch in missing.chunks(MAX_ROOTS) {
            progress.phase("getting");
            let roots: Vec<ObjectId> = batch.iter().copied().map(blob).collect();
            warn_if_unavailable(self.node, fetch(self.node, &roots, false, self.limits, progress))?;
        }
        self.unavailable.extend(missing_blobs(&mut self.velod, missing)?);
        Ok(())
    }

    /// Opens a fetched file. Returns `None` if it is unavailable.
    pub(super) fn open(&mut self, blob: BlobId) -> anyhow::Result<Option<Version>> {
        if self.unavailable.contains(&blob) {
            return Ok(None);
        }
        let version = warn_if_unavailable(self.node, chain::open_stored(&mut self.velod, blob))?;
        self.unavailable.extend(version.is_none().then_some(blob));
        Ok(version)
    }

    /// Indexes the available safetensors files among `blobs`.
    pub(super) fn index(&mut self, blobs: &[BlobId], progress: &mut Progress) -> anyhow::Result<TensorIndex> {
        self.fetch(blobs, progress)?;
        let mut files = Vec::new();
        for blob in blobs {
            let Some(version) = self.open(*blob)? else { continue };
            let file = warn_if_unavailable(self.node, TensorFile::read(&version).map_err(Into::into))?;
            files.extend(file.flatten().map(Arc::new));
        }
        Ok(TensorIndex::new(files))
    }

    /// Indexes the shards in the directory of `path`, because other directories may hold other models with
    /// equal tensor names. If that directory has none, it was probably renamed, and all shards count.
    pub(super) fn shards_near(
        &mut self,
        path: &[u8],
        progress: &mut Progress,
    ) -> anyhow::Result<Rc<TensorIndex>> {
        let directory = Some(split(path).0.to_vec()).filter(|directory| self.shards.contains_key(directory));
        if let Some(index) = self.indexes.get(&directory) {
            return Ok(Rc::clone(index));
        }
        let blobs = match &directory {
            Some(directory) => self.shards[directory].clone(),
            None => self.shards.values().flatten().copied().collect(),
        };
        let index = Rc::new(self.index(&blobs, progress)?);
        self.indexes.insert(directory, Rc::clone(&index));
        Ok(index)
    }
}
