//! The background threads of a store: queued checks, the watcher of files outside the store, and the scrub.

use std::collections::{HashSet, VecDeque};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use velo_object::BlobId;

use crate::error::At;
use crate::store::{Inner, Store, lock};
use crate::{ScrubOptions, StoreError};

/// Number of files that are checked concurrently. A large file uses all cores by itself.
const CHECK_THREADS: usize = 4;

#[derive(Debug, Default)]
struct Queued {
    order: VecDeque<BlobId>,
    /// The blobs in `order`, and those that are being checked.
    pending: HashSet<BlobId>,
    closed: bool,
}

/// Blobs with a file that must be hashed, or that has become available again.
#[derive(Debug, Default)]
pub(crate) struct CheckQueue {
    queued: Mutex<Queued>,
    pushed: Condvar,
    closing: Condvar,
}

impl CheckQueue {
    pub fn push(&self, id: BlobId) {
        let mut queued = lock(&self.queued);
        if queued.pending.insert(id) {
            queued.order.push_back(id);
            self.pushed.notify_one();
        }
    }

    fn pop(&self) -> Option<BlobId> {
        let queued =
            self.pushed.wait_while(lock(&self.queued), |queued| queued.order.is_empty() && !queued.closed);
        let mut queued = queued.unwrap_or_else(PoisonError::into_inner);
        if queued.closed { None } else { queued.order.pop_front() }
    }

    pub fn is_closed(&self) -> bool {
        lock(&self.queued).closed
    }

    /// Sleeps. Returns false, at once, when the background threads must end.
    pub fn sleep(&self, duration: Duration) -> bool {
        let waited = self.closing.wait_timeout_while(lock(&self.queued), duration, |queued| !queued.closed);
        !waited.unwrap_or_else(PoisonError::into_inner).0.closed
    }

    fn set_closed(&self, closed: bool) {
        lock(&self.queued).closed = closed;
        self.pushed.notify_all();
        self.closing.notify_all();
    }
}

/// The background threads. Dropping it ends them.
#[derive(Debug)]
pub struct Maintenance {
    inner: Arc<Inner>,
    threads: Vec<JoinHandle<()>>,
}

impl Store {
    /// Starts the background threads. `on_available` gets the id and size of each blob outside the store that
    /// can be read again.
    ///
    /// # Errors
    /// [`StoreError::Io`] if a thread cannot be started.
    pub fn maintain(
        &self,
        scrub: Option<ScrubOptions>,
        on_available: impl Fn(BlobId, u64) + Clone + Send + 'static,
    ) -> Result<Maintenance, StoreError> {
        let mut maintenance = Maintenance { inner: self.0.clone(), threads: Vec::new() };
        for _ in 0..CHECK_THREADS {
            let on_available = on_available.clone();
            maintenance.spawn("velo-check", move |inner| run_checks(inner, &on_available))?;
        }
        maintenance.spawn("velo-watch", crate::watcher::run)?;
        if let Some(options) = scrub {
            maintenance.spawn("velo-scrub", move |inner| crate::scrub::run(inner, options))?;
        }
        Ok(maintenance)
    }
}

impl Maintenance {
    fn spawn(&mut self, name: &str, run: impl FnOnce(&Inner) + Send + 'static) -> Result<(), StoreError> {
        let inner = self.inner.clone();
        self.threads.push(Builder::new().name(name.into()).spawn(move || run(&inner)).at("a thread")?);
        Ok(())
    }
}

impl Drop for Maintenance {
    fn drop(&mut self) {
        self.inner.checks.set_closed(true);
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
        self.inner.checks.set_closed(false);
    }
}

fn run_checks(inner: &Inner, on_available: &dyn Fn(BlobId, u64)) {
    while let Some(id) = inner.checks.pop() {
        match inner.sound_file(&id) {
            Ok(_) | Err(StoreError::Closed) => {}
            Err(error) => tracing::warn!(blob = %id, %error, "cannot verify a stored file"),
        }
        let locations = inner.references.locations(&id);
        locations.iter().filter(|one| one.is_check_due()).for_each(|one| inner.recheck(one));
        lock(&inner.checks.queued).pending.remove(&id);
        if let Some(reference) = inner.references.find(&id) {
            inner.shared.arrivals.announce();
            on_available(id, reference.size_bytes());
        }
    }
}
