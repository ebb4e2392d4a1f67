//! Where the contents of a tree are read from: its packs, its blobs, or files that velod received straight into.

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use anyhow::{Context, bail};
use velo_object::{BlobId, Entry, ObjectId, ObjectKind, Tree};
use velo_socket::{Client, ClientError, ErrorCode};

use super::fetch::fetch;
use super::place::Content;
use crate::exit::Failure;
use crate::job::Limits;
use crate::node::Node;
use crate::output::Output;
use crate::progress::Progress;

/// The largest table that is read into memory.
const TABLE_BYTES: u64 = 4 << 30;

/// How often a blob is brought again that keeps going.
const ATTEMPTS: usize = 5;

/// Opens a blob if it is complete in the store.
pub fn find(velod: &mut Client, blob: BlobId) -> anyhow::Result<Option<Content>> {
    match velod.open(blob, false) {
        Ok((file, offset_bytes, size_bytes, true)) => {
            Ok(Some(Content { file: Arc::new(File::from(file)), offset_bytes, size_bytes }))
        }
        Ok(_) => Ok(None),
        Err(ClientError::Velod(error)) if error.code == ErrorCode::NotFound => Ok(None),
        Err(error) => Err(anyhow::Error::new(error).context(format!("cannot open {blob} in the store"))),
    }
}

/// Opens a blob that is complete in the store.
pub fn open(velod: &mut Client, blob: BlobId) -> anyhow::Result<Content> {
    find(velod, blob)?.ok_or_else(|| Failure::not_found(format!("{blob} is not complete in the store")))
}

/// Reads and checks the table of a tree that is in the store.
pub fn table(velod: &mut Client, id: ObjectId) -> anyhow::Result<Tree<Vec<u8>>> {
    read_table(&open(velod, id.blob)?, id)
}

fn read_table(content: &Content, id: ObjectId) -> anyhow::Result<Tree<Vec<u8>>> {
    if content.size_bytes > TABLE_BYTES {
        bail!("the table of {id} has {} bytes, which is more than any tree has", content.size_bytes);
    }
    let mut bytes = vec![0; content.size_bytes as usize];
    content.file.read_exact_at(&mut bytes, content.offset_bytes)?;
    if BlobId::of(&bytes) != id.blob {
        return Err(Failure::integrity(format!("the stored table of {id} is damaged: run `velo verify`")));
    }
    Tree::parse(bytes).with_context(|| format!("{id} cannot be used"))
}

/// What was brought into the store to be written from there. It is cache: a `velo get --no-keep` that ends meanwhile gives up what both of
/// them needed, and so does the store when it needs room. Then it is brought again.
#[derive(Debug)]
pub struct Brought<'a> {
    node: &'a Node,
    limits: Limits<'a>,
    /// What was brought again.
    again: Vec<BlobId>,
}

impl<'a> Brought<'a> {
    /// To this node.
    pub fn to(node: &'a Node, limits: Limits<'a>) -> Self {
        Self { node, limits, again: Vec::new() }
    }

    /// Opens a blob, and brings it again if it has gone.
    pub fn open(&mut self, velod: &mut Client, blob: BlobId) -> anyhow::Result<Content> {
        for _ in 0..ATTEMPTS {
            if let Some(content) = find(velod, blob)? {
                return Ok(content);
            }
            // The user sees how the whole goes on, not this part.
            let mut unseen = Progress::begin(&Output { quiet: true, ..self.node.output }, "getting", 0);
            let what = ObjectId { kind: ObjectKind::Blob, blob };
            fetch(self.node, &[what], false, self.limits, &mut unseen)?;
            self.again.push(blob);
        }
        find(velod, blob)?.ok_or_else(|| {
            Failure::not_found(format!(
                "{blob} is not complete in the store: if files of the store were lost, run `velo verify` and repeat the command"
            ))
        })
    }

    /// Reads and checks the table of a tree.
    pub fn table(&mut self, velod: &mut Client, id: ObjectId) -> anyhow::Result<Tree<Vec<u8>>> {
        read_table(&self.open(velod, id.blob)?, id)
    }

    /// What was brought again.
    pub fn again(self) -> Vec<BlobId> {
        self.again
    }
}

/// The contents of one tree.
#[derive(Debug)]
pub struct Contents<'a, 'b> {
    velod: &'a mut Client,
    brought: &'a mut Brought<'b>,
    packs: Vec<(BlobId, Option<Content>)>,
    /// Where each small content lies: which pack, and where in it.
    small: HashMap<BlobId, (usize, u64)>,
    /// Files that velod received into.
    received: HashMap<BlobId, Content>,
}

impl<'a, 'b> Contents<'a, 'b> {
    /// Of this tree, whose packs are in the store; nothing is opened yet.
    pub fn of(
        velod: &'a mut Client,
        brought: &'a mut Brought<'b>,
        tree: &Tree<Vec<u8>>,
        received: HashMap<BlobId, Content>,
    ) -> Self {
        let small = tree.packed().map(|p| (p.entry.blob, (p.pack, p.offset_bytes))).collect();
        Self { velod, brought, packs: tree.packs().map(|pack| (pack.blob, None)).collect(), small, received }
    }

    /// The content of an entry that is no directory.
    pub fn find(&mut self, entry: &Entry<'_>) -> anyhow::Result<Content> {
        let content = match self.small.get(&entry.blob) {
            Some(&(pack, at_bytes)) => {
                let pack = self.pack(pack)?;
                let end = at_bytes.checked_add(entry.size_bytes);
                if end.is_none_or(|end| end > pack.size_bytes) {
                    return Err(Failure::integrity(format!(
                        "{} lies beyond the end of its pack",
                        entry.blob
                    )));
                }
                let offset_bytes = pack.offset_bytes + at_bytes;
                Content { file: Arc::clone(&pack.file), offset_bytes, size_bytes: entry.size_bytes }
            }
            None => match self.received.get(&entry.blob) {
                Some(content) => content.clone(),
                None => self.brought.open(self.velod, entry.blob)?,
            },
        };
        if content.size_bytes != entry.size_bytes {
            let (blob, is, says) = (entry.blob, content.size_bytes, entry.size_bytes);
            return Err(Failure::integrity(format!("{blob} has {is} bytes where the tree says {says}")));
        }
        Ok(content)
    }

    fn pack(&mut self, index: usize) -> anyhow::Result<&Content> {
        let Some((blob, pack)) = self.packs.get_mut(index) else {
            bail!("the tree has no pack {index}");
        };
        match pack {
            Some(content) => Ok(content),
            none => Ok(none.insert(self.brought.open(self.velod, *blob)?)),
        }
    }
}
