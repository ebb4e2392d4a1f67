//! The interface through which each layer starts its background loops.

use tokio::sync::watch;
use velo_runtime::{boxed, spawn_critical, spawn_loop};

/// The loops to start.
#[derive(Debug, Clone, Copy)]
pub enum Selection {
    /// All loops, as in the daemon.
    All,
    /// The loops with these names, for a caller that drives the other services itself.
    Only(&'static [&'static str]),
}

/// Starts the selected loops under the caller's supervisor.
///
/// Use it in a function that is neither generic nor `async`, in the crate that defines the loop. Otherwise the loop
/// is compiled again in each calling crate.
#[derive(Clone)]
pub struct Loops {
    pub(crate) selection: Selection,
    pub(crate) has_caught_up: watch::Receiver<bool>,
}

impl Loops {
    /// Returns whether a loop is selected.
    pub fn includes(&self, name: &str) -> bool {
        match self.selection {
            Selection::All => true,
            Selection::Only(names) => names.contains(&name),
        }
    }

    /// Starts a loop that is safe to restart. See [`spawn_loop`].
    pub fn start<S, F>(&self, name: &'static str, state: &S, run: impl Fn(S) -> F + Send + 'static)
    where
        S: Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        if self.includes(name) {
            spawn_loop(name, state, run);
        }
    }

    /// Starts a task whose panic ends the process. See [`spawn_critical`].
    pub fn start_critical(&self, name: &'static str, future: impl Future<Output = ()> + Send + 'static) {
        if self.includes(name) {
            spawn_critical(name, future);
        }
    }

    /// Waits until the first synchronisation with another member has succeeded or timed out.
    #[boxed]
    pub async fn caught_up(&self) {
        if self.has_caught_up.clone().wait_for(|&done| done).await.is_err() {
            // The synchronisation has panicked, so the node is stopping.
            std::future::pending().await
        }
    }
}
