//! A FIFO cache of decoded delta bodies. A piece is read in several parts, which all need the same bodies.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use velo_object::PieceBody;

/// Maximum size of the cache: enough for a few pieces per thread with a long chain.
const MAX_BYTES: usize = 48 << 20;

/// The number of the delta, and the piece index.
type Key = (usize, u64);

#[derive(Debug, Default)]
pub(crate) struct BodyCache(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    bodies: HashMap<Key, Arc<PieceBody>>,
    /// Oldest first.
    order: VecDeque<Key>,
    bytes: usize,
    deltas: usize,
}

impl BodyCache {
    /// Returns an unused number for a delta.
    pub fn register_delta(&self) -> usize {
        let mut state = self.0.lock();
        state.deltas += 1;
        state.deltas
    }

    /// Returns the body of piece `index` in a registered delta. Calls `open` on a cache miss.
    pub fn get_or_decode<E>(
        &self,
        delta: usize,
        index: u64,
        open: impl FnOnce() -> Result<PieceBody, E>,
    ) -> Result<Arc<PieceBody>, E> {
        let key = (delta, index);
        if let Some(body) = self.0.lock().bodies.get(&key) {
            return Ok(Arc::clone(body));
        }
        let body = Arc::new(open()?);
        let mut state = self.0.lock();
        // Another thread may have inserted it meanwhile.
        if state.bodies.insert(key, Arc::clone(&body)).is_none() {
            state.order.push_back(key);
            state.bytes += body.memory_bytes();
        }
        while state.bytes > MAX_BYTES
            && let Some(oldest) = state.order.pop_front()
        {
            let freed_bytes = state.bodies.remove(&oldest).map_or(0, |body| body.memory_bytes());
            state.bytes -= freed_bytes;
        }
        Ok(body)
    }
}
