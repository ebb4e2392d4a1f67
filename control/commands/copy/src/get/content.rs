//! Locates the contents of a tree: in its packs, in its blobs, or in files that velod has received into.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;

use anyhow::{Context, bail};
use velo_context::exit::{self, Failure};
use velo_context::job::Limits;
use velo_context::node::Node;
use velo_context::output::Output;
use velo_context::progress::Progress;
use velo_object::{BlobId, Entry, ObjectId, ObjectKind, Tree};
use velo_socket::{Client, ClientError, ErrorCode};

use super::copy::read_small;
use super::fetch::{all_local, fetch};
use super::source::Content;
use super::source::{Damaged, MAX_REPAIRS};

/// The largest table that is read into memory.
const MAX_TABLE_BYTES: u64 = 4 << 30;

/// Opens a blob if it is complete in the store.
pub fn find(velod: &mut Client, blob: BlobId) -> anyhow::Result<Option<Content>> {
    complete_content(blob, velod.open(blob, false))
}

fn complete_content(
    blob: BlobId,
    opened: Result<(OwnedFd, u64, u64, bool), ClientError>,
) -> anyhow::Result<Option<Content>> {
    match opened {
        Ok((file, offset_bytes, size_bytes, true)) => {
            Ok(Some(Content::new(Arc::new(File::from(file)), offset_bytes, size_bytes)))
        }
        Ok(_) => Ok(None),
        Err(ClientError::Velod(error)) if error.code == ErrorCode::NotFound => Ok(None),
        Err(error) => Err(anyhow::Error::new(error).context(format!("cannot open {blob} in the store"))),
    }
}

/// Like [`find`], but a blob that velod rejects as damaged counts as absent. With `run_at`, opens only
/// the bytes from that offset on that are contiguous in one file.
fn open_if_usable(velod: &mut Client, blob: BlobId, run_at: Option<u64>) -> anyhow::Result<Option<Content>> {
    let opened = match run_at {
        Some(offset) => velod.open_run(blob, offset, false),
        None => velod.open(blob, false),
    };
    match complete_content(blob, opened) {
        Err(error) if exit::status(&error) == exit::INTEGRITY => Ok(None),
        result => result,
    }
}

/// Opens a blob that is complete in the store.
pub fn open(velod: &mut Client, blob: BlobId) -> anyhow::Result<Content> {
    find(velod, blob)?.ok_or_else(|| incomplete(blob))
}

fn incomplete(blob: BlobId) -> anyhow::Error {
    Failure::not_found(format!("{blob} is not complete in the store"))
}

/// Reads and checks the table of a tree that is in the store.
pub fn table(velod: &mut Client, id: ObjectId) -> anyhow::Result<Tree<Vec<u8>>> {
    read_table(&open(velod, id.blob)?, id)
}

fn read_table(content: &Content, id: ObjectId) -> anyhow::Result<Tree<Vec<u8>>> {
    if content.size_bytes > MAX_TABLE_BYTES {
        bail!("the table of {id} has {} bytes, which exceeds the size limit", content.size_bytes);
    }
    Tree::parse(read_small(content, id.blob)?).with_context(|| format!("{id} cannot be used"))
}

/// Opens fetched blobs, and fetches them again if they are gone. Eviction or a concurrent
/// `velo get --no-keep` can remove them at any time.
#[derive(Debug)]
pub struct BlobOpener<'a> {
    node: &'a Node,
    limits: Limits<'a>,
    /// Blobs that were fetched again.
    refetched: Vec<BlobId>,
    /// The tree whose table was read. With it, velod fetches only the missing files of a pack.
    tree: Option<ObjectId>,
}

impl<'a> BlobOpener<'a> {
    pub fn new(node: &'a Node, limits: Limits<'a>) -> Self {
        Self { node, limits, refetched: Vec::new(), tree: None }
    }

    /// Opens a blob, and fetches it if it is absent. Fails with [`Damaged`] if it is listed but unusable.
    pub fn open(&mut self, velod: &mut Client, blob: BlobId) -> anyhow::Result<Content> {
        self.open_part(velod, blob, None)
    }

    fn open_part(
        &mut self,
        velod: &mut Client,
        blob: BlobId,
        run_at: Option<u64>,
    ) -> anyhow::Result<Content> {
        for _ in 0..MAX_REPAIRS {
            let was_listed = all_local(velod, [blob])?;
            match open_if_usable(velod, blob, run_at)? {
                Some(content) => return Ok(content),
                None if was_listed => return Err(Damaged::error(blob)),
                None => {}
            }
            // This fetch must not disturb the overall progress bar.
            let mut quiet_progress =
                Progress::begin(&Output { quiet: true, ..self.node.output }, "getting", 0);
            let id = ObjectId { kind: ObjectKind::Blob, blob };
            let roots: Vec<_> = [id].into_iter().chain(self.tree.filter(|_| run_at.is_some())).collect();
            fetch(self.node, &roots, roots.len() > 1, self.limits, &mut quiet_progress)?;
            self.refetched.push(blob);
        }
        open_if_usable(velod, blob, run_at)?.ok_or_else(|| incomplete(blob))
    }

    /// Reads and checks the table of a tree.
    pub fn table(&mut self, velod: &mut Client, id: ObjectId) -> anyhow::Result<Tree<Vec<u8>>> {
        self.tree = Some(id);
        read_table(&self.open(velod, id.blob)?, id)
    }

    /// Returns the blobs that were fetched again.
    pub fn refetched(self) -> Vec<BlobId> {
        self.refetched
    }
}

/// The contents of one tree.
#[derive(Debug)]
pub struct Contents<'a, 'b> {
    velod: &'a mut Client,
    opener: &'a mut BlobOpener<'b>,
    /// Each pack, with the runs that were opened by their offset. A full pack is one run.
    packs: Vec<(BlobId, BTreeMap<u64, Content>)>,
    /// The files of the runs by device and inode, so that many runs need few descriptors.
    files: HashMap<(u64, u64), Arc<File>>,
    /// The pack index and offset of each small file.
    packed_locations: HashMap<BlobId, (usize, u64)>,
    /// Files that velod received into.
    received: HashMap<BlobId, Content>,
}

impl<'a, 'b> Contents<'a, 'b> {
    /// Indexes the tree. Packs are opened on first use.
    pub fn of(
        velod: &'a mut Client,
        opener: &'a mut BlobOpener<'b>,
        tree: &Tree<Vec<u8>>,
        received: HashMap<BlobId, Content>,
    ) -> Self {
        let small = tree.packed().map(|p| (p.entry.blob, (p.pack, p.offset_bytes))).collect();
        Self {
            velod,
            opener,
            packs: tree.packs().map(|pack| (pack.blob, BTreeMap::new())).collect(),
            files: HashMap::new(),
            packed_locations: small,
            received,
        }
    }

    /// Opens the content of a file or link, and fetches it if the store lacks it.
    pub fn open_entry(&mut self, entry: &Entry<'_>) -> anyhow::Result<Content> {
        let content = self.locate(entry, true)?;
        // The pack is the unit of repair, and velod may not have indexed its contents.
        if let Some(&(pack, _)) = self.packed_locations.get(&entry.blob)
            && read_small(&content, entry.blob).is_err_and(|error| error.is::<Damaged>())
        {
            return Err(Damaged::error(self.packs[pack].0));
        }
        Ok(content)
    }

    /// Like [`Self::open_entry`], but reports missing content as [`Damaged`], so that the caller can repair many
    /// entries at once.
    pub fn open_local_entry(&mut self, entry: &Entry<'_>) -> anyhow::Result<Content> {
        self.locate(entry, false)
    }

    fn open(&mut self, blob: BlobId, run_at: Option<u64>, may_fetch: bool) -> anyhow::Result<Content> {
        if may_fetch {
            return self.opener.open_part(self.velod, blob, run_at);
        }
        open_if_usable(self.velod, blob, run_at)?.ok_or_else(|| Damaged::error(blob))
    }

    fn locate(&mut self, entry: &Entry<'_>, may_fetch: bool) -> anyhow::Result<Content> {
        let content = match self.packed_locations.get(&entry.blob) {
            Some(&(pack, at_bytes)) => self.open_packed(entry, pack, at_bytes, may_fetch)?,
            None => match self.received.get(&entry.blob) {
                Some(content) => content.clone(),
                None => self.open(entry.blob, None, may_fetch)?,
            },
        };
        if content.size_bytes != entry.size_bytes {
            let blob = entry.blob;
            let actual = content.size_bytes;
            let expected = entry.size_bytes;
            return Err(Failure::integrity(format!(
                "{blob} has {actual} bytes where the tree says {expected}"
            )));
        }
        Ok(content)
    }

    fn open_packed(
        &mut self,
        entry: &Entry<'_>,
        pack: usize,
        at_bytes: u64,
        may_fetch: bool,
    ) -> anyhow::Result<Content> {
        let Some((blob, runs)) = self.packs.get(pack) else { bail!("the tree has no pack {pack}") };
        let slice = |start: u64, run: &Content| {
            let offset_bytes = run.offset_bytes + at_bytes - start;
            (at_bytes + entry.size_bytes <= start + run.size_bytes)
                .then(|| Content::new(Arc::clone(&run.file), offset_bytes, entry.size_bytes))
        };
        if let Some(content) = runs.range(..=at_bytes).next_back().and_then(|(start, run)| slice(*start, run))
        {
            return Ok(content);
        }
        let blob = *blob;
        let mut run = self.open(blob, Some(at_bytes), may_fetch)?;
        let metadata = run.file.metadata().with_context(|| format!("cannot open {blob} in the store"))?;
        run.file = Arc::clone(
            self.files.entry((metadata.dev(), metadata.ino())).or_insert_with(|| Arc::clone(&run.file)),
        );
        let content = slice(at_bytes, &run);
        self.packs[pack].1.insert(at_bytes, run);
        content.ok_or_else(|| Failure::integrity(format!("{} lies beyond the end of its pack", entry.blob)))
    }
}
