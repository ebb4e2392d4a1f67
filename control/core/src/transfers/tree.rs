//! Builds trees for imports and uploads. The same files give the same tree on every node.

use velo_object::{
    BlobId, Entry, EntryKind, ObjectId, ObjectKind, PackBuilder, PackStep, SizedBlob, TreeBuilder, TreeError,
};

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

/// Builds a tree entry by entry, and stores its packs and table unpinned.
pub struct TreeWriter<'a> {
    velod: &'a Velod,
    builder: TreeBuilder,
    packs: PackBuilder,
    open_pack: Vec<u8>,
    closed_packs: Vec<Vec<u8>>,
    stored_packs: Vec<SizedBlob>,
}

impl<'a> TreeWriter<'a> {
    /// Starts an empty tree.
    pub fn new(velod: &'a Velod) -> Self {
        let (builder, packs) = (TreeBuilder::new(), PackBuilder::new());
        Self {
            velod,
            builder,
            packs,
            open_pack: Vec::new(),
            closed_packs: Vec::new(),
            stored_packs: Vec::new(),
        }
    }

    /// Adds the next entry in tree order. `packed_content` is its content if it belongs in a pack.
    pub async fn add(&mut self, entry: &Entry<'_>, packed_content: &[u8]) -> Result<(), TreeWriteError> {
        if entry.kind == EntryKind::Directory {
            self.builder.directory(entry.path, entry.mtime_ns)?;
        } else {
            let content = SizedBlob { blob: entry.blob, size_bytes: entry.size_bytes };
            self.builder.content(entry.path, entry.kind, content, entry.mtime_ns)?;
        }
        self.builder.readable_by(entry.readers);
        if entry.is_packed() {
            let (open, closed) = (&mut self.open_pack, &mut self.closed_packs);
            self.packs
                .push(entry.blob, packed_content, |step| pack_step(open, closed, step))
                .unwrap_or_default();
            self.store_packs().await?;
        }
        Ok(())
    }

    async fn store_packs(&mut self) -> Result<(), VelodError> {
        for pack in self.closed_packs.drain(..) {
            let pack = store(self.velod, pack).await?;
            self.velod.index_pack(pack.blob).await?;
            self.stored_packs.push(pack);
        }
        Ok(())
    }

    /// Stores the last pack and the table, and returns the tree's id.
    pub async fn finish(mut self) -> Result<ObjectId, TreeWriteError> {
        let (open, closed) = (&mut self.open_pack, &mut self.closed_packs);
        std::mem::take(&mut self.packs).finish(|step| pack_step(open, closed, step)).unwrap_or_default();
        self.store_packs().await?;
        let tree = self.builder.finish(&self.stored_packs)?;
        let blob = store(self.velod, tree.into_bytes()).await?.blob;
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
