//! Real content for simulations with corruption. Received pieces are verified with velod's code.

use std::sync::{Arc, OnceLock};

use velo_object::{Expected, Outboard, OutboardBuilder, PIECE_BYTES, Pieces, Verified, chaining_value};

/// The content of a run.
#[derive(Debug)]
pub struct Content {
    outboard: Outboard,
    pieces: Vec<Box<[u8]>>,
    /// Cached results of `check` for each piece, intact and damaged.
    checked: Vec<[OnceLock<(bool, bool)>; 2]>,
}

impl Content {
    /// Returns content with a short last piece, and enough pieces that have-maps allocate. All runs share it,
    /// because hashing it takes longer than most runs.
    pub fn shared() -> Arc<Self> {
        static SHARED: OnceLock<Arc<Content>> = OnceLock::new();
        Arc::clone(SHARED.get_or_init(|| Arc::new(Self::new(70 * PIECE_BYTES - 12_345))))
    }

    fn new(size_bytes: u64) -> Self {
        let geometry = Pieces::new(size_bytes);
        let mut builder = OutboardBuilder::new(size_bytes);
        let mut random = blake3::Hasher::new().update(b"velo simulation").finalize_xof();
        let pieces = (0..geometry.count()).map(|index| {
            let mut bytes = vec![0; geometry.len(index) as usize].into_boxed_slice();
            random.fill(&mut bytes);
            builder.set(index, chaining_value(index, &bytes));
            bytes
        });
        let pieces: Vec<_> = pieces.collect();
        let checked = pieces.iter().map(|_| Default::default()).collect();
        Self { pieces, checked, outboard: builder.finish() }
    }

    /// The outboard that verifies the pieces.
    pub fn outboard(&self) -> &Outboard {
        &self.outboard
    }

    /// Verifies a received piece, with one bit flipped if `damaged`. Returns whether it was accepted, and
    /// whether its bytes were correct.
    pub(super) fn check(&self, index: u64, damaged: bool) -> (bool, bool) {
        *self.checked[index as usize][usize::from(damaged)].get_or_init(|| {
            let original = &self.pieces[index as usize];
            let mut bytes = original.to_vec();
            let len = original.len();
            bytes[len / 2] ^= u8::from(damaged);
            let correct = *bytes == **original;
            (Verified::check(bytes, len, Expected::Piece(&self.outboard, index)).is_ok(), correct)
        })
    }
}
