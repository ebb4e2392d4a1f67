//! A FIFO cache of decoded delta bodies. A piece is read in several parts, which all need the same bodies.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};

use velo_object::PieceBody;

/// Maximum size of the cache: enough for a few pieces per thread with a long chain.
const MOST_BYTES: usize = 48 << 20;

/// The position of the delta in the chain, and the piece index.
type Key = (usize, u64);

#[derive(Debug, Default)]
pub(crate) struct Bodies(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    open: HashMap<Key, Arc<PieceBody>>,
    /// Oldest first.
    order: VecDeque<Key>,
    bytes: usize,
}

impl Bodies {
    /// Returns the body of piece `index` in delta `step`. Calls `open` on a cache miss.
    pub fn get<E>(
        &self,
        step: usize,
        index: u64,
        open: impl FnOnce() -> Result<PieceBody, E>,
    ) -> Result<Arc<PieceBody>, E> {
        let key = (step, index);
        let state = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(body) = state().open.get(&key) {
            return Ok(Arc::clone(body));
        }
        let body = Arc::new(open()?);
        let mut state = state();
        // Another thread may have inserted it meanwhile.
        if state.open.insert(key, Arc::clone(&body)).is_none() {
            state.order.push_back(key);
            state.bytes += body.memory_bytes();
        }
        while state.bytes > MOST_BYTES
            && let Some(oldest) = state.order.pop_front()
        {
            let gone = state.open.remove(&oldest).map_or(0, |body| body.memory_bytes());
            state.bytes -= gone;
        }
        Ok(body)
    }
}
