//! Wakes the threads that wait for content. All of them share one condition variable.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;

use parking_lot::{Condvar, Mutex};

#[derive(Debug, Default)]
pub(crate) struct Notifier {
    waiters: AtomicUsize,
    generation: Mutex<u64>,
    changed: Condvar,
}

impl Notifier {
    /// Wakes all waiters. Costs one atomic load if there are none.
    pub fn notify(&self) {
        if self.waiters.load(SeqCst) > 0 {
            *self.generation.lock() += 1;
            self.changed.notify_all();
        }
    }

    /// Calls `poll` after each notification until it returns a value. Returns `None` at the deadline.
    pub fn wait<T>(&self, deadline: Instant, poll: impl FnMut() -> Option<T>) -> Option<T> {
        self.waiters.fetch_add(1, SeqCst);
        let result = self.poll_until(deadline, poll);
        self.waiters.fetch_sub(1, SeqCst);
        result
    }

    fn poll_until<T>(&self, deadline: Instant, mut poll: impl FnMut() -> Option<T>) -> Option<T> {
        loop {
            let polled_at = *self.generation.lock();
            if let Some(value) = poll() {
                return Some(value);
            }
            let mut generation = self.generation.lock();
            while *generation == polled_at {
                if Instant::now() >= deadline {
                    return None;
                }
                self.changed.wait_until(&mut generation, deadline);
            }
        }
    }
}
