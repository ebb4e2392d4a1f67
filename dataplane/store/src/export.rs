//! Copies complete blobs into files of callers, and verifies each piece.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::Arc;

use velo_files::PieceWriter;
use velo_files::cores::parallel_map;
use velo_files::stamp::Stamp;
use velo_object::{BlobId, Expected, Outboard, PIECE_BYTES, Pieces, Verified};

use crate::catalog::Catalog;
use crate::error::At as _;
use crate::hashing::{Hasher, ScanControl, holes};
use crate::reader::Reader;
use crate::references::References;
use crate::references::reference::{ReferencedFile, State};
use crate::verifier::Verifier;
use crate::{BlobFile, StoreError};

/// A progress callback. It gets the length of each piece, and returns false to cancel.
pub(crate) type ProgressFn<'a> = dyn Fn(u64) -> bool + Sync + 'a;

/// A blob in a file, to be copied.
struct Source<'a> {
    file: &'a File,
    range: std::ops::Range<u64>,
    outboard: Option<Outboard>,
    /// Whether holes may be copied without verification, because the file's stamp is unchanged.
    trusts_holes: bool,
}

/// Writes a blob from the first intact copy on this node.
#[derive(Debug)]
pub(crate) struct Exporter {
    references: Arc<References>,
    hasher: Arc<Hasher>,
    catalog: Arc<Catalog>,
    verifier: Arc<Verifier>,
    reader: Arc<Reader>,
}

impl Exporter {
    pub fn new(
        references: &Arc<References>,
        hasher: &Arc<Hasher>,
        catalog: &Arc<Catalog>,
        verifier: &Arc<Verifier>,
        reader: &Arc<Reader>,
    ) -> Arc<Self> {
        Arc::new(Self {
            references: references.clone(),
            hasher: hasher.clone(),
            catalog: catalog.clone(),
            verifier: verifier.clone(),
            reader: reader.clone(),
        })
    }

    /// Implements [`crate::Store::copy_to`].
    pub fn copy_to(&self, id: &BlobId, sink: &File, on_progress: &ProgressFn<'_>) -> Result<u64, StoreError> {
        if let Some(size_bytes) = self.received_into(id, sink)? {
            on_progress(size_bytes);
            return Ok(size_bytes);
        }
        if let Some(located) = self.catalog.locate(id)? {
            let copied = self.reader.open_blob(id, false).and_then(|opened| {
                let BlobFile { file, offset_bytes, size_bytes, .. } = &opened;
                let outboard = self.catalog.outboard(id)?;
                let range = *offset_bytes..offset_bytes + size_bytes;
                self.copy_pieces(id, Source { file, range, outboard, trusts_holes: true }, sink, on_progress)
            });
            match copied {
                Err(StoreError::Damaged(_)) => {
                    _ = self.verifier.scrub(located.file, located.record, &ScanControl::default())?
                }
                copied => return copied,
            }
        }
        while let Some(reference) = self.references.find_usable(id).or_else(|| self.references.held(id)) {
            let file = reference.open()?;
            let source = Source {
                file: &file,
                range: 0..reference.size_bytes(),
                outboard: self.references.outboard(&reference),
                // For a held file, `state` compares only the size and would miss a punched hole.
                trusts_holes: matches!(reference.file, ReferencedFile::Path(_))
                    && reference.state() == State::Same,
            };
            match self.copy_pieces(id, source, sink, on_progress) {
                Err(StoreError::Damaged(_)) => self.references.remove(&reference),
                copied => return copied,
            }
        }
        Err(StoreError::NotFound(*id))
    }

    /// Returns the size of a blob that was just received into this very file. If the file has changed since, it
    /// is no longer a copy.
    fn received_into(&self, id: &BlobId, sink: &File) -> Result<Option<u64>, StoreError> {
        let Some(held) = self.references.held(id) else { return Ok(None) };
        let Ok(Ok(source)) = held.open().map(|file| file.metadata()) else { return Ok(None) };
        let target = sink.metadata().at("the destination")?;
        if (source.dev(), source.ino()) != (target.dev(), target.ino()) {
            return Ok(None);
        }
        if self.references.received_outboard(id, &Stamp::of(&target), 0).is_some() {
            return Ok(Some(target.len()));
        }
        self.references.release_held(&[*id]);
        Ok(None)
    }

    /// Copies and verifies a blob on all cores, and returns its size. Holes stay holes.
    fn copy_pieces(
        &self,
        id: &BlobId,
        source: Source<'_>,
        sink: &File,
        on_progress: &ProgressFn<'_>,
    ) -> Result<u64, StoreError> {
        let Source { file: source_file, range, outboard, trusts_holes } = source;
        let offset_bytes = range.start;
        let size_bytes = range.end - range.start;
        let source = id.to_string();
        let destination = "the destination";
        let pieces = Pieces::new(size_bytes);
        let is_entire_file = offset_bytes == 0 && source_file.metadata().at(&source)?.len() == size_bytes;
        let holes = if is_entire_file && pieces.count() > 1 {
            Some(holes(source_file, size_bytes).at(&source)?)
        } else {
            None
        };
        // The writer overwrites or frees every page that the caller has allocated.
        sink.set_len(size_bytes).at(destination)?;
        let writer = PieceWriter::new(sink, size_bytes);
        if !writer.has_all_pages() {
            sink.set_len(0).and_then(|()| sink.set_len(size_bytes)).at(destination)?;
        }

        let copy = |buffer: &mut [u8], index: u64| -> Result<(), StoreError> {
            let range = pieces.range(index);
            if !on_progress(range.end - range.start) {
                return Err(StoreError::Ended(*id));
            }
            let expected =
                outboard.as_ref().map_or(Expected::Blob(*id), |outboard| Expected::Piece(outboard, index));
            if holes.as_ref().is_some_and(|holes| holes.contains(index)) {
                if !trusts_holes
                    && Verified::<&[u8]>::check_hole(pieces.len(index) as usize, expected).is_err()
                {
                    return Err(StoreError::Damaged(*id));
                }
                return writer.write_hole(sink, range.start).at(destination);
            }
            let bytes = &mut buffer[..(range.end - range.start) as usize];
            match source_file.read_exact_at(bytes, offset_bytes + range.start) {
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                    return Err(StoreError::Damaged(*id));
                }
                read => read.at(&source)?,
            }
            if Verified::check(&*bytes, bytes.len(), expected).is_err() {
                return Err(StoreError::Damaged(*id));
            }
            writer.write(sink, bytes, range.start).at(destination)
        };
        parallel_map(pieces.count(), self.hasher.threads, &self.hasher.buffers, &copy)?;
        // The caller may register the file as a location next.
        if size_bytes > PIECE_BYTES
            && let Ok(sink) = sink.try_clone()
        {
            self.references.hold(*id, Arc::new(sink), outboard.as_ref());
        }
        Ok(size_bytes)
    }
}
