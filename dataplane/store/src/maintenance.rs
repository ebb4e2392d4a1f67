//! The background threads of a store: queued checks, the watcher of files outside the store, and the scrub.

pub(crate) mod scrub;
pub(crate) mod watcher;

use std::sync::Arc;
use std::thread::{Builder, JoinHandle};

use crate::StoreError;
use crate::check_queue::CheckQueue;
use crate::error::At as _;

/// Number of files that are checked concurrently. A large file uses all cores by itself.
pub(crate) const CHECK_THREADS: usize = 4;

/// The background threads. Dropping it ends them.
#[derive(Debug)]
pub struct Maintenance {
    checks: Arc<CheckQueue>,
    threads: Vec<JoinHandle<()>>,
}

impl Maintenance {
    pub(crate) fn new(checks: &Arc<CheckQueue>) -> Self {
        Self { checks: checks.clone(), threads: Vec::new() }
    }

    /// Starts a thread. It must end when the check queue is closed.
    pub(crate) fn spawn(
        &mut self,
        name: &str,
        run: impl FnOnce() + Send + 'static,
    ) -> Result<(), StoreError> {
        self.threads.push(Builder::new().name(name.into()).spawn(run).at("a thread")?);
        Ok(())
    }
}

impl Drop for Maintenance {
    fn drop(&mut self) {
        self.checks.set_closed(true);
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
        self.checks.set_closed(false);
    }
}
