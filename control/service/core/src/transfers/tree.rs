//! Builds trees for imports and uploads. The same files give the same tree on every node.

use velo_object::{
    BlobId, Entry, EntryKind, ObjectId, ObjectKind, PackBuilder, PackStep, SizedBlob, TreeBuilder, TreeError,
};
use velo_runtime::boxed;

use crate::velod::{Velod, VelodError};

/// An error when building a tree.
#[derive(Debug, thiserror::Error)]
pub enum TreeWriteError {
    /// The entries do not form a valid tree.
    #[error(transparent)]
    Tree(#[from] TreeError),
    /// velod failed.
    #[error(transparent)]
    Velod(#[from] VelodError),
}

/// Stores small files in packs, unpinned. Files in tree order give the packs of their tree.
pub struct PackWriter<'a> {
    velod: &'a Velod,
    builder: PackBuilder,
    open: Vec<u8>,
    closed: Vec<Vec<u8>>,
    stored: Vec<SizedBlob>,
}

impl<'a> PackWriter<'a> {
    /// Starts the first pack.
    pub fn new(velod: &'a Velod) -> Self {
        Self { velod, builder: PackBuilder::new(), open: Vec::new(), closed: Vec::new(), stored: Vec::new() }
    }

    /// Adds the next file.
    #[boxed]
    pub async fn add(&mut self, blob: BlobId, content: &[u8]) -> Result<(), VelodError> {
        let open = &mut self.open;
        let closed = &mut self.closed;
        self.builder.push(blob, content, |step| pack_step(open, closed, step)).unwrap_or_default();
        self.store_closed().await
    }

    async fn store_closed(&mut self) -> Result<(), VelodError> {
        for pack in self.closed.drain(..) {
            let pack = store(self.velod, pack).await?;
            self.velod.index_pack(pack.blob).await?;
            self.stored.push(pack);
        }
        Ok(())
    }

    /// Stores the last pack, and returns all.
    #[boxed]
    pub async fn finish(mut self) -> Result<Vec<SizedBlob>, VelodError> {
        let open = &mut self.open;
        let closed = &mut self.closed;
        std::mem::take(&mut self.builder).finish(|step| pack_step(open, closed, step)).unwrap_or_default();
        self.store_closed().await?;
        Ok(self.stored)
    }
}

/// Builds a tree entry by entry, and stores its packs and table unpinned.
pub struct TreeWriter<'a> {
    builder: TreeBuilder,
    packs: PackWriter<'a>,
}

impl<'a> TreeWriter<'a> {
    /// Starts an empty tree.
    pub fn new(velod: &'a Velod) -> Self {
        Self::with_packs(PackWriter::new(velod))
    }

    /// Starts an empty tree whose first small files are in `packs` already. Their entries need no content.
    pub fn with_packs(packs: PackWriter<'a>) -> Self {
        Self { builder: TreeBuilder::new(), packs }
    }

    /// Adds the next entry in tree order. `packed_content` is its content if it belongs in a pack.
    #[boxed]
    pub async fn add(&mut self, entry: &Entry<'_>, packed_content: &[u8]) -> Result<(), TreeWriteError> {
        if entry.kind == EntryKind::Directory {
            self.builder.directory(entry.path, entry.mtime_ns)?;
        } else {
            let content = SizedBlob { blob: entry.blob, size_bytes: entry.size_bytes };
            self.builder.content(entry.path, entry.kind, content, entry.mtime_ns)?;
        }
        self.builder.readable_by(entry.readers);
        if entry.is_packed() {
            self.packs.add(entry.blob, packed_content).await?;
        }
        Ok(())
    }

    /// Stores the last pack and the table, and returns the tree's id.
    #[boxed]
    pub async fn finish(self) -> Result<ObjectId, TreeWriteError> {
        let velod = self.packs.velod;
        let tree = self.builder.finish(&self.packs.finish().await?)?;
        let blob = store(velod, tree.into_bytes()).await?.blob;
        Ok(ObjectId { kind: ObjectKind::Tree, blob })
    }
}

fn pack_step(
    open: &mut Vec<u8>,
    closed: &mut Vec<Vec<u8>>,
    step: PackStep<'_>,
) -> Result<(), std::convert::Infallible> {
    match step {
        PackStep::Append(bytes) => open.extend_from_slice(bytes),
        PackStep::Close(_) => closed.push(std::mem::take(open)),
    }
    Ok(())
}

async fn store(velod: &Velod, content: Vec<u8>) -> Result<SizedBlob, VelodError> {
    let ingested = velod.ingest_bytes(BlobId::of(&content), content).await?;
    Ok(SizedBlob { blob: ingested.blob, size_bytes: ingested.size_bytes })
}
