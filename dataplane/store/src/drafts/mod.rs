//! Drafts: blobs that are downloaded from upstream, under a key, because their id is not known yet.
//!
//! A draft is a transfer like any other, in the store or in a sink, so peers read its pieces at once. Its commit
//! merges the chaining values of the pieces into the id, and renames the file. Peers can then still read the blob by
//! its key for a while.
//!
//! A closed draft in the store is cache, and a later download resumes it.

mod draft;
mod values;

use std::collections::hash_map::{Entry, HashMap};
use std::fs::File;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use velo_files::tmpfs::has_all_pages;
use velo_object::{BlobId, MAX_BLOB_BYTES, PIECE_BYTES, SizedBlob};

pub use self::draft::Draft;
use self::values::ValuesFile;
use crate::error::At as _;
use crate::hashing::Hasher;
use crate::references::References;
use crate::shared::Shared;
use crate::slots::TransferSlots;
use crate::staging::Staging;
use crate::transfers::Transfers;
use crate::transfers::commit::Committer;
use crate::transfers::spill::copy_pieces;
use crate::{StageKind, StoreError};

/// Maximum size of a draft whose size is unknown at first. It is the size of the sparse file until the commit.
const MAX_UNSIZED_BYTES: u64 = 1 << 40;
/// Assumed size of such a draft, for choosing its volume.
const ASSUMED_BYTES: u64 = 1 << 30;

/// Time after which a closed draft can no longer be resumed.
const MAX_AGE: Duration = Duration::from_hours(7 * 24);
const EXPIRY_INTERVAL: Duration = Duration::from_hours(1);
/// Time for which peers can read a committed draft by its key, and the maximum number of such keys.
const ALIAS_TTL: Duration = Duration::from_hours(1);
const MAX_ALIASES: usize = 4096;

/// The properties of a draft.
#[derive(Debug, Clone, Copy)]
pub struct DraftSpec {
    /// The size, if it is known. It must be more than one piece. Without it, the limit is 1 TiB, and an offered
    /// sink is not used.
    pub size_bytes: Option<u64>,
    /// Whether a later download can use the pieces. Otherwise they are deleted when the draft is closed.
    pub is_resumable: bool,
}

#[derive(Debug)]
struct Offer {
    file: File,
    /// The draft that writes to the file.
    staging: Weak<Staging>,
    /// The blob that the file has received.
    received: Option<BlobId>,
}

#[derive(Debug, Default)]
struct Table {
    /// The entry has no draft while that is being opened.
    open: HashMap<BlobId, Weak<Draft>>,
    offers: HashMap<BlobId, Offer>,
    committed: HashMap<BlobId, (BlobId, Instant)>,
    expired_at: Option<Instant>,
}

/// Opens and commits drafts.
#[derive(Debug)]
pub(crate) struct Drafts {
    table: Mutex<Table>,
    folder: PathBuf,
    references: Arc<References>,
    hasher: Arc<Hasher>,
    slots: Arc<TransferSlots>,
    committer: Arc<Committer>,
    transfers: Arc<Transfers>,
}

impl Drafts {
    pub fn new(
        shared: &Shared,
        references: &Arc<References>,
        hasher: &Arc<Hasher>,
        slots: &Arc<TransferSlots>,
        committer: &Arc<Committer>,
        transfers: &Arc<Transfers>,
    ) -> Arc<Self> {
        Arc::new(Self {
            table: Mutex::default(),
            folder: shared.volumes.home().dir.folder("drafts"),
            references: references.clone(),
            hasher: hasher.clone(),
            slots: slots.clone(),
            committer: committer.clone(),
            transfers: transfers.clone(),
        })
    }

    /// Implements [`crate::Store::offer_sink`].
    pub fn offer(self: &Arc<Self>, key: BlobId, file: File) -> Result<OfferedSink, StoreError> {
        match self.table.lock().offers.entry(key) {
            Entry::Occupied(_) => return Err(StoreError::InUse(key)),
            Entry::Vacant(entry) => entry.insert(Offer { file, staging: Weak::new(), received: None }),
        };
        Ok(OfferedSink { drafts: self.clone(), key })
    }

    /// Implements [`crate::Store::draft`].
    pub fn find(&self, key: &BlobId) -> Option<Arc<Draft>> {
        self.table.lock().open.get(key)?.upgrade()
    }

    /// Returns the closed drafts. A parked transfer is known as a draft only after it was loaded, so they are loaded one
    /// at a time.
    pub fn closed(&self) -> impl Iterator<Item = Arc<Staging>> {
        let transfers =
            self.slots.ids(|_| true).into_iter().filter_map(|id| self.transfers.staging_unless_busy(&id));
        transfers.filter(|staging| staging.idle_since().is_some())
    }

    /// Returns the id of a draft that was committed recently.
    pub fn committed_id(&self, key: &BlobId) -> Option<BlobId> {
        self.table.lock().committed.get(key).map(|(id, _)| *id)
    }

    /// Implements [`crate::Store::open_draft`].
    pub fn open(self: &Arc<Self>, key: BlobId, spec: DraftSpec) -> Result<OpenDraft, StoreError> {
        if spec.size_bytes.is_some_and(|size| size <= PIECE_BYTES || size > MAX_BLOB_BYTES) {
            return Err(StoreError::ForeignPiece { blob: key, index: 0 });
        }
        match self.table.lock().open.entry(key) {
            Entry::Occupied(_) => return Err(StoreError::InUse(key)),
            Entry::Vacant(entry) => entry.insert(Weak::new()),
        };
        let opened = self.start(key, spec).inspect_err(|_| _ = self.table.lock().open.remove(&key))?;
        let opened = OpenDraft { drafts: self.clone(), draft: Arc::new(opened) };
        if opened.staging().is_sink() {
            let mut table = self.table.lock();
            // The offer may have ended meanwhile.
            table.offers.get_mut(&key).ok_or(StoreError::Ended(key))?.staging =
                Arc::downgrade(opened.staging());
        }
        opened.resume()?;
        self.table.lock().open.insert(key, Arc::downgrade(&opened.draft));
        Ok(opened)
    }

    fn start(&self, key: BlobId, spec: DraftSpec) -> Result<Draft, StoreError> {
        self.expire();
        let saved = spec.is_resumable.then(|| ValuesFile::open(&self.folder, &key)).transpose()?.flatten();
        let spec = DraftSpec { is_resumable: saved.is_some(), ..spec };
        let offered = |offer: &Offer| {
            (offer.received.is_none() && spec.size_bytes.is_some()).then(|| offer.file.try_clone())
        };
        let sink = self.table.lock().offers.get(&key).and_then(offered).transpose().at("the destination")?;
        let earlier = self.transfers.staging(&key).filter(|earlier| {
            spec.is_resumable
                && earlier.kind() == StageKind::Draft
                && Some(earlier.size_bytes()) == spec.size_bytes
        });
        earlier.iter().for_each(|earlier| earlier.mark_in_use());
        // A file that was cut has lost pieces that the have-map still lists.
        let is_whole = |file: &File| file.metadata().is_ok_and(|now| Some(now.len()) == spec.size_bytes);
        let earlier = earlier.filter(|earlier| earlier.writable_file().is_ok_and(is_whole));
        let staging = match (earlier, &sink) {
            (Some(earlier), None) => {
                self.transfers.resume(earlier, false).inspect(|resumed| resumed.mark_in_use())?
            }
            (earlier, _) => {
                match (&earlier, &sink) {
                    (Some(earlier), Some(sink)) => {
                        copy_pieces(earlier, &earlier.have(), sink).inspect_err(|_| earlier.mark_idle())?
                    }
                    (_, Some(sink)) if !spec.is_resumable && !has_all_pages(sink) => {
                        sink.set_len(0).at("the destination")?
                    }
                    _ => {}
                }
                let sizes = spec.size_bytes.map_or((MAX_UNSIZED_BYTES, ASSUMED_BYTES), |size| (size, size));
                self.transfers.stage_draft(key, sizes, spec.is_resumable, sink)?
            }
        };
        Ok(Draft::new(staging, self.hasher.clone(), saved))
    }

    /// Deletes the closed drafts that are too old. A failure leaves them for the next time.
    fn expire(&self) {
        let mut table = self.table.lock();
        if table.expired_at.is_none_or(|at| at.elapsed() >= EXPIRY_INTERVAL) {
            table.expired_at = Some(Instant::now());
            table.committed.retain(|_, (_, at)| at.elapsed() < ALIAS_TTL);
            drop(table);
            values::remove_old(&self.folder, MAX_AGE);
            self.slots.old_drafts(MAX_AGE).iter().for_each(|key| _ = self.slots.remove_if_idle(key));
        }
    }

    fn add_alias(&self, key: BlobId, id: BlobId) {
        let committed = &mut self.table.lock().committed;
        if committed.len() >= MAX_ALIASES
            && let Some(oldest) = committed.iter().min_by_key(|(_, (_, at))| *at).map(|(key, _)| *key)
        {
            committed.remove(&oldest);
        }
        committed.insert(key, (id, Instant::now()));
    }
}

/// A caller's file for a draft. Dropping this value ends the draft, and closes the file.
#[derive(Debug)]
pub struct OfferedSink {
    drafts: Arc<Drafts>,
    key: BlobId,
}

impl Drop for OfferedSink {
    fn drop(&mut self) {
        let Some(offer) = self.drafts.table.lock().offers.remove(&self.key) else { return };
        // Abandoning a sink deletes nothing, so it cannot fail.
        let _ = offer.staging.upgrade().map(|staging| staging.abandon());
        self.drafts.references.release_held(offer.received.as_slice());
    }
}

/// The ownership of a draft. Dropping it closes the draft.
#[derive(Debug)]
pub struct OpenDraft {
    drafts: Arc<Drafts>,
    draft: Arc<Draft>,
}

impl Deref for OpenDraft {
    type Target = Draft;

    fn deref(&self) -> &Draft {
        &self.draft
    }
}

impl OpenDraft {
    /// Makes the draft a blob of `size_bytes`. Only a draft of unknown size can be larger than that. A sink counts
    /// as received, as after any transfer.
    ///
    /// # Errors
    /// [`StoreError::Incomplete`], [`StoreError::SizeConflict`], [`StoreError::Ended`]. After [`StoreError::Full`],
    /// [`StoreError::LostWrite`] or [`StoreError::Io`], the draft has ended.
    pub fn commit(&self, size_bytes: u64) -> Result<SizedBlob, StoreError> {
        let staging = self.staging();
        let key = self.staging().id();
        if staging.size_bytes() != MAX_UNSIZED_BYTES && size_bytes != staging.size_bytes() {
            let present_bytes = staging.size_bytes();
            return Err(StoreError::SizeConflict { blob: key, present_bytes, requested_bytes: size_bytes });
        }
        let outboard = self.outboard(size_bytes)?;
        let blob = outboard.id();
        self.drafts.add_alias(key, blob);
        self.drafts.committer.commit_draft(staging, &outboard)?;
        if !staging.is_sink() {
            // A leftover file expires.
            let _ = self.saved.as_ref().map(ValuesFile::remove);
        } else if let Some(offer) = self.drafts.table.lock().offers.get_mut(&key) {
            // The values stay, because the file's owner may be interrupted before it renames the file.
            offer.received = Some(blob);
        } else {
            self.drafts.references.release_held(&[blob]);
        }
        Ok(SizedBlob { blob, size_bytes })
    }

    /// Deletes all pieces, also from a sink.
    ///
    /// # Errors
    /// [`StoreError::Io`].
    pub fn discard(&self) -> Result<(), StoreError> {
        self.saved.iter().try_for_each(ValuesFile::remove)?;
        let sink = self.file().ok().filter(|_| self.staging().is_sink());
        self.staging().abandon()?;
        sink.map_or(Ok(()), |sink| sink.set_len(0)).at("the destination")
    }
}

impl Drop for OpenDraft {
    fn drop(&mut self) {
        let staging = self.staging();
        let is_empty = self.staging().have().is_empty() && self.is_clean();
        let closed = match &self.saved {
            Some(_) if staging.is_sink() && !is_empty => staging.abandon(),
            Some(_) if !is_empty || staging.lacks_memory() => {
                staging.mark_idle();
                Ok(())
            }
            _ => self.discard(),
        };
        if let Err(error) = closed {
            tracing::warn!(key = %staging.id(), %error, "cannot delete the files of a draft");
        }
        self.drafts.table.lock().open.remove(&staging.id());
    }
}
