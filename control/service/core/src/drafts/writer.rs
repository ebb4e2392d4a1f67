//! Divides responses into pieces and writes them to a draft. Local readers can follow them.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use futures_util::TryStreamExt as _;
use parking_lot::Mutex;
use tokio::sync::watch;
use velo_object::{BlobId, PIECE_BYTES, Pieces, SizedBlob};
use velo_origin_client::{Chunks, Receiver, RemoteError, Target as _};
use velo_peers::drafts::PieceRanges;
use velo_runtime::boxed;

use super::piece::{Piece, Spares};
use super::{Draft, DraftError};
use crate::velod::{Velod, VelodError};

/// The number of pieces for which a download of unknown size reserves space at a time.
const RESERVED_PIECES: u64 = 16;
/// The number of final places that a run allocates at a time. That needs another thread.
const ALLOCATED_PIECES: u64 = 8;

type Buffer = Arc<Mutex<Piece>>;

/// The bytes of one download that have arrived: its draft, and the pieces that are not complete yet.
#[derive(Default)]
pub struct Arrivals {
    draft: Mutex<Option<Arc<Draft>>>,
    incomplete: Mutex<HashMap<u64, Buffer>>,
    spares: Spares,
    changed: watch::Sender<()>,
}

impl Arrivals {
    /// Returns the draft, while it is open.
    pub fn draft(&self) -> Option<Arc<Draft>> {
        self.draft.lock().clone()
    }

    /// Offers a draft to readers, or withdraws it so that it can close.
    pub fn set_draft(&self, draft: Option<Arc<Draft>>) {
        *self.draft.lock() = draft;
        self.notify();
    }

    /// Wakes the readers, because the draft has new pieces.
    pub fn notify(&self) {
        self.changed.send_replace(());
    }

    /// Whether a reader waits for pieces.
    pub fn has_readers(&self) -> bool {
        self.changed.receiver_count() > 0
    }

    /// Returns a receiver for [`Self::notify`].
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Returns bytes of an incomplete piece, which have no hash yet. The newest byte is withheld, because it may be
    /// the last of the file. Nothing is returned before the piece has `min_bytes`.
    pub fn read_incomplete(&self, range: Range<u64>, min_bytes: usize) -> Vec<u8> {
        let Some(buffer) = self.incomplete.lock().get(&(range.start / PIECE_BYTES)).cloned() else {
            return Vec::new();
        };
        let bytes = buffer.lock();
        let start = (range.start % PIECE_BYTES) as usize;
        let end =
            (start + (range.end - range.start).min(PIECE_BYTES) as usize).min(bytes.len().saturating_sub(1));
        bytes.get(start..end).filter(|_| bytes.len() >= min_bytes).unwrap_or_default().to_vec()
    }
}

/// The piece that one response is filling.
struct Filler<'a> {
    arrivals: &'a Arrivals,
    index: u64,
    buffer: Buffer,
}

impl<'a> Filler<'a> {
    fn new(arrivals: &'a Arrivals, index: u64) -> Self {
        let buffer = Arc::new(Mutex::new(Piece::new(&arrivals.spares)));
        arrivals.incomplete.lock().insert(index, Arc::clone(&buffer));
        Self { arrivals, index, buffer }
    }

    /// Moves bytes from the front of `chunk` into the piece. Returns whether it is full.
    fn fill(&self, chunk: &mut &[u8]) -> bool {
        let mut buffer = self.buffer.lock();
        let (head, rest) = chunk.split_at(chunk.len().min(PIECE_BYTES as usize - buffer.len()));
        buffer.spare()[..head.len()].copy_from_slice(head);
        buffer.advance(head.len());
        *chunk = rest;
        buffer.len() == PIECE_BYTES as usize
    }

    fn position(&self) -> u64 {
        self.index * PIECE_BYTES + self.buffer.lock().len() as u64
    }

    async fn write(&self, draft: &Arc<Draft>) -> Result<(), DraftError> {
        draft.write_piece(self.index, &self.buffer).await?;
        self.arrivals.notify();
        Ok(())
    }

    async fn write_and_advance(&mut self, draft: &Arc<Draft>) -> Result<(), DraftError> {
        self.write(draft).await?;
        *self = Self::new(self.arrivals, self.index + 1);
        Ok(())
    }
}

impl Drop for Filler<'_> {
    fn drop(&mut self) {
        let mut incomplete = self.arrivals.incomplete.lock();
        if incomplete.get(&self.index).is_some_and(|buffer| Arc::ptr_eq(buffer, &self.buffer)) {
            incomplete.remove(&self.index);
        }
    }
}

/// The pieces whose final places a run has allocated. They leave the resident set together.
struct Allocated<'a> {
    draft: &'a Draft,
    pieces: Range<u64>,
}

impl Drop for Allocated<'_> {
    fn drop(&mut self) {
        self.draft.places.iter().for_each(|places| places.unmap(self.pieces.clone()));
    }
}

/// Writes a range that begins at a piece, and ends at one or with the file. `receive` must give exactly the bytes of
/// its argument. The result of `on_write` is kept while a piece is written. A stalled device ends the response, because
/// other downloads need the connection.
#[boxed]
pub async fn write_run(
    draft: &Arc<Draft>,
    arrivals: &Arrivals,
    bytes: Range<u64>,
    receive: &(dyn Fn(Range<u64>) -> Receiver + Sync),
    on_write: &(dyn Fn() -> Arc<()> + Sync),
) -> Result<(), DraftError> {
    let pieces = Pieces::new(bytes.end).covering(bytes.clone());
    let mut receiver = Some(receive(bytes.clone()));
    let mut allocated = Allocated { draft, pieces: 0..0 };
    for index in pieces.clone() {
        if index >= allocated.pieces.end {
            // The request waits only for the first place.
            let count = if index == pieces.start { 1 } else { ALLOCATED_PIECES };
            allocated =
                Allocated { draft, pieces: index..pieces.end.min((index + count).next_multiple_of(2)) };
            draft.allocate(allocated.pieces.clone()).await;
        }
        let filler = Filler::new(arrivals, index);
        draft.offer_place(index, &filler.buffer);
        let source = receiver.get_or_insert_with(|| receive(index * PIECE_BYTES..bytes.end));
        while filler.position() < bytes.end.min((index + 1) * PIECE_BYTES) {
            if source.receive(&*filler.buffer).await? == 0 {
                return Ok(());
            }
        }
        let _writing = on_write();
        let mut write = std::pin::pin!(filler.write(draft));
        tokio::select! {
            biased;
            written = &mut write => written?,
            () = draft.device.stalled() => {
                receiver = None;
                write.await?;
            }
        }
        // A fast connection never waits, and would keep its thread from other requests.
        tokio::task::yield_now().await;
    }
    Ok(())
}

/// A download with one response.
#[derive(Debug, Clone, Copy)]
pub struct InOrder<'a> {
    /// The URL, for errors.
    pub url: &'a str,
    /// The key of the draft.
    pub key: BlobId,
    /// The size that the file must have, if it is known.
    pub size_bytes: Option<u64>,
}

/// A complete download that is not a blob yet.
pub enum Written {
    /// A file of one piece.
    Memory(Vec<u8>),
    /// A larger file, and its size.
    Draft(Arc<Draft>, u64),
}

impl Written {
    /// Returns the id that the blob will have.
    pub fn id(&self) -> BlobId {
        match self {
            Self::Memory(content) => BlobId::of(content),
            Self::Draft(draft, size_bytes) => draft.id(*size_bytes),
        }
    }

    /// Deletes the download, even if it could be resumed.
    #[boxed]
    pub async fn discard(self) {
        if let Self::Draft(draft, _) = self {
            draft.discard().await;
        }
    }

    /// Makes the download a blob.
    #[boxed]
    pub async fn commit(self, velod: &Velod) -> Result<SizedBlob, VelodError> {
        match self {
            Self::Memory(content) => {
                let blob = BlobId::of(&content);
                let size_bytes = content.len() as u64;
                velod.ingest_bytes(blob, content).await.map(|_| SizedBlob { blob, size_bytes })
            }
            Self::Draft(draft, size_bytes) => draft.commit(size_bytes).await,
        }
    }
}

/// Writes a complete file. Its last piece stays out of the draft until `chunks` has ended without an error, so a
/// stream that checks a digest keeps readers from finishing.
#[boxed]
pub async fn write_in_order(
    velod: &Velod,
    arrivals: &Arrivals,
    file: InOrder<'_>,
    mut chunks: Chunks,
) -> Result<Written, DraftError> {
    let wrong_size = || DraftError::from(RemoteError::Damaged(file.url.to_owned()));
    let mut filler = Filler::new(arrivals, 0);
    let mut draft = None;
    let mut is_full = false;
    while let Some(chunk) = chunks.try_next().await? {
        if file.size_bytes.is_some_and(|size| filler.position() + chunk.len() as u64 > size) {
            return Err(wrong_size());
        }
        let mut rest = &chunk[..];
        while !rest.is_empty() {
            if is_full {
                let draft = match &draft {
                    Some(draft) => draft,
                    None => draft.insert(Draft::open(velod, file.key, file.size_bytes, false).await?),
                };
                if filler.index == 0 {
                    arrivals.set_draft(Some(Arc::clone(draft)));
                }
                if filler.index.is_multiple_of(RESERVED_PIECES) {
                    let end = file
                        .size_bytes
                        .map_or(filler.index + RESERVED_PIECES, |size| size.div_ceil(PIECE_BYTES));
                    draft.update(&PieceRanges::from_iter(std::iter::once(0..end)), Vec::new()).await?;
                }
                filler.write_and_advance(draft).await?;
            }
            is_full = filler.fill(&mut rest);
        }
    }
    let size_bytes = filler.position();
    if file.size_bytes.is_some_and(|size| size != size_bytes) {
        return Err(wrong_size());
    }
    let last = Mutex::new(filler.buffer.lock().take());
    let Some(draft) = draft else { return Ok(Written::Memory(last.into_inner().to_vec())) };
    // Readers would take the short last piece of a file of unknown size for a full one.
    arrivals.set_draft(None);
    draft.write_piece(filler.index, &last).await?;
    Ok(Written::Draft(draft, size_bytes))
}
