//! The content that simulated transfers read.

use std::sync::OnceLock;

use bytes::Bytes;
use velo_fabric::pool::BUFFER_BYTES;
use velo_object::BlobId;

/// Returns the content of a piece. There are several different pieces, so that tests detect a misplaced one.
pub(super) fn piece(number: u64) -> &'static Bytes {
    static PIECES: OnceLock<Vec<Bytes>> = OnceLock::new();
    let pieces = PIECES.get_or_init(|| {
        let piece = |kind: u64| {
            let mut state = kind.wrapping_add(1);
            let words = (0..BUFFER_BYTES / 8).flat_map(|_| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                state.to_le_bytes()
            });
            words.collect()
        };
        (0..5).map(piece).collect()
    });
    &pieces[(number % pieces.len() as u64) as usize]
}

/// The blob that all transfers read.
pub(super) const BLOB: BlobId = BlobId::from_bytes([7; 32]);
