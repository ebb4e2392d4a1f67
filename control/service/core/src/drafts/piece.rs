//! The memory in which a downloaded piece is collected: its final place in a file in memory, or a buffer.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use velo_files::mapped::Place;
use velo_object::{PIECE_BYTES, PageBuffer};
use velo_origin_client::Target;

/// Empty buffers, because a new one costs a page fault for each page. Downloads that overlap share them, and the last
/// one frees them.
#[derive(Clone)]
pub(super) struct Spares(Arc<Mutex<Vec<PageBuffer>>>);

impl Default for Spares {
    fn default() -> Self {
        static SHARED: Mutex<Weak<Mutex<Vec<PageBuffer>>>> = Mutex::new(Weak::new());
        let mut shared = SHARED.lock();
        let spares = shared.upgrade().unwrap_or_default();
        *shared = Arc::downgrade(&spares);
        Self(spares)
    }
}

impl Spares {
    const MAX_COUNT: usize = 64;

    fn take(&self) -> PageBuffer {
        let spare = self.0.lock().pop();
        spare.unwrap_or_else(|| PageBuffer::new(PIECE_BYTES as usize))
    }

    fn put(&self, buffer: PageBuffer) {
        let mut spares = self.0.lock();
        if !buffer.is_empty() && spares.len() < Self::MAX_COUNT {
            spares.push(buffer);
        }
    }
}

/// The bytes of a piece so far.
pub(super) struct Piece {
    place: Option<Place>,
    /// It is aligned for direct I/O, and has no memory until it is needed.
    buffer: PageBuffer,
    len: usize,
    spares: Spares,
}

impl Piece {
    pub(super) fn new(spares: &Spares) -> Self {
        Self { place: None, buffer: PageBuffer::default(), len: 0, spares: spares.clone() }
    }

    /// Returns the piece, and leaves an empty one.
    pub(super) fn take(&mut self) -> Self {
        let empty = Self::new(&self.spares);
        std::mem::replace(self, empty)
    }

    pub(super) fn is_in_place(&self) -> bool {
        self.place.is_some()
    }

    /// Makes an empty piece arrive in a place whose memory is allocated.
    pub(super) fn enter(&mut self, place: Place) {
        assert!(self.len == 0 && place.is_allocated());
        self.place = Some(place);
    }

    /// Moves the bytes to a buffer, so that another writer can have their place.
    pub(super) fn leave_place(&mut self) {
        if let Some(place) = self.place.take().filter(|_| self.len > 0) {
            self.buffer = self.spares.take();
            self.buffer[..self.len].copy_from_slice(&place.as_ref()[..self.len]);
        }
    }
}

impl Target for Piece {
    fn spare(&mut self) -> &mut [u8] {
        if let Some(place) = &mut self.place {
            return &mut place.as_mut()[self.len..];
        }
        if self.buffer.is_empty() {
            self.buffer = self.spares.take();
        }
        &mut self.buffer[self.len..]
    }

    fn advance(&mut self, len: usize) {
        self.len += len;
    }
}

impl std::ops::Deref for Piece {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.place.as_ref().map_or(&*self.buffer, Place::as_ref)[..self.len]
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        self.spares.put(std::mem::take(&mut self.buffer));
    }
}
