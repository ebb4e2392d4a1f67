//! [`PackBuilder`]: splits a sequence of small blobs into packs. The caller does the I/O.

use std::collections::HashSet;

use super::layout::Layout;
use super::{INDEX_ENTRY_BYTES, MAGIC, PACK_TRAILER_BYTES, PACKED_FILE_BYTES, PackEntry, VERSION};
use crate::BlobId;

/// An output instruction for the caller.
#[derive(Debug)]
pub enum PackStep<'a> {
    /// Append these bytes to the open pack; begin a pack if none is open.
    Append(&'a [u8]),
    /// The open pack is complete: these are its contents, in order. The next `Append` begins another.
    Close(Vec<PackEntry>),
}

/// Makes the packs of one tree from its small blobs, given in the order of the tree.
///
/// Nothing but ids and the index of the open pack is kept in memory: 32 bytes for each content.
#[derive(Debug, Default)]
pub struct PackBuilder {
    added: HashSet<BlobId>,
    layout: Layout,
    open: Vec<PackEntry>,
}

impl PackBuilder {
    /// Creates an empty builder.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a blob unless it is a duplicate, and passes the output to `emit`. Returns whether it was new.
    ///
    /// # Errors
    /// Those of `emit`. The packs are then incomplete, and the builder must be dropped.
    ///
    /// # Panics
    /// If the content is longer than [`PACKED_FILE_BYTES`].
    pub fn push<E>(
        &mut self,
        id: BlobId,
        content: &[u8],
        mut emit: impl FnMut(PackStep<'_>) -> Result<(), E>,
    ) -> Result<bool, E> {
        assert!(content.len() as u64 <= PACKED_FILE_BYTES, "too large for a pack: {id}");
        if !self.added.insert(id) {
            return Ok(false);
        }
        let position = self.layout.append(&id, content.len() as u64);
        if position.ends_before {
            self.close(&mut emit)?;
        }
        self.open.push(PackEntry {
            blob: id,
            offset_bytes: position.offset_bytes as u32,
            len: content.len() as u32,
        });
        emit(PackStep::Append(content))?;
        if position.ends_after {
            self.close(&mut emit)?;
        }
        Ok(true)
    }

    /// Closes the last pack, if one is open.
    ///
    /// # Errors
    /// Those of `emit`.
    pub fn finish<E>(mut self, mut emit: impl FnMut(PackStep<'_>) -> Result<(), E>) -> Result<(), E> {
        if self.open.is_empty() { Ok(()) } else { self.close(&mut emit) }
    }

    fn close<E>(&mut self, emit: &mut impl FnMut(PackStep<'_>) -> Result<(), E>) -> Result<(), E> {
        let entries = std::mem::take(&mut self.open);
        emit(PackStep::Append(&encode_index(&entries)))?;
        emit(PackStep::Close(entries))
    }
}

/// Encodes the index and the trailer of a pack with these entries.
pub fn encode_index(entries: &[PackEntry]) -> Vec<u8> {
    let capacity = entries.len() * INDEX_ENTRY_BYTES as usize + PACK_TRAILER_BYTES as usize;
    let mut bytes = Vec::with_capacity(capacity);
    for entry in entries {
        bytes.extend_from_slice(entry.blob.as_bytes());
        bytes.extend_from_slice(&entry.len.to_le_bytes());
    }
    bytes.extend_from_slice(&MAGIC);
    bytes.push(VERSION);
    bytes.extend_from_slice(&(entries.len() as u32).to_le_bytes());
    bytes
}
