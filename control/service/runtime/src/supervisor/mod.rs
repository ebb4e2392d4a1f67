//! The owner of all tasks of a node. Every failure is logged and counted. The rest depends on the kind of task:
//!
//! | started by | after a panic | after its end |
//! |---|---|---|
//! | [`spawn_loop`] | restarts with backoff, and is fatal if it keeps failing | the same |
//! | [`spawn_critical`] | is fatal | nothing |
//! | [`crate::spawn`], [`crate::spawn_blocking`] | its handle returns an error | nothing |

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use velo_pacing::Backoff;

use crate::clock::Clock;
use crate::scope::{Blocking, Scope, TaskFailure};
use crate::task::catch_panic;

const RESTART_DELAYS: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));
/// Maximum number of restarts in a row. Their delays add up to about 90 seconds.
const MAX_RESTARTS: u32 = 9;
/// Uptime after which the earlier failures of a loop no longer count.
const STABLE_UPTIME: Duration = Duration::from_mins(10);

/// The owner of the tasks that start in its [`Scope`]. Dropping it stops each at its next `await`, like a crash.
pub struct Supervisor(Scope);

impl Supervisor {
    /// Creates a supervisor whose tasks read wall time from `clock`.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self(Scope::new(clock, Blocking::Pool))
    }

    /// Like [`Self::new`], but blocking work runs as an ordinary task, so that a simulation is repeatable. That work
    /// must not wait for other tasks.
    pub fn without_threads(clock: Arc<dyn Clock>) -> Self {
        Self(Scope::new(clock, Blocking::Runtime))
    }

    /// Returns the scope in which the node's services must be opened and started.
    pub fn scope(&self) -> Scope {
        self.0.clone()
    }

    /// Waits for a failure after which the process must end.
    pub async fn fatal_failure(&self) -> TaskFailure {
        self.0.escalated().await
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        self.0.stop();
    }
}

/// Runs `run` with a clone of `state`, and again whenever it panics or ends. The handle stops it for good.
pub fn spawn_loop<S, F>(name: &'static str, state: &S, run: impl Fn(S) -> F + Send + 'static) -> AbortHandle
where
    S: Clone + Send + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let state = state.clone();
    start_loop(name, Box::new(move || Box::pin(run(state.clone()))))
}

fn start_loop(name: &'static str, mut run: Box<dyn FnMut() -> BoxFuture<'static, ()> + Send>) -> AbortHandle {
    let supervise = async move {
        let scope = Scope::current();
        let mut restarts = 0;
        loop {
            let started = Instant::now();
            let result = catch_panic(Box::pin(async { run().await })).await;
            let failure = result.err().unwrap_or_else(|| scope.report("ended unexpectedly".to_owned()));
            if started.elapsed() >= STABLE_UPTIME {
                restarts = 0;
            }
            if restarts == MAX_RESTARTS {
                return scope.escalate(failure);
            }
            tokio::time::sleep(RESTART_DELAYS.delay(restarts)).await;
            restarts += 1;
            tracing::info!(task = name, restarts, "restarting a task");
        }
    };
    Scope::current().named(name).spawn(Box::pin(supervise)).abort_handle()
}

/// Starts a task that cannot be repeated, because it owns a socket or would leave shared state half changed. Its
/// panic is fatal. It may return only when its work is done, or the node stops.
pub fn spawn_critical(name: &'static str, future: impl Future<Output = ()> + Send + 'static) {
    start_critical(name, Box::pin(future));
}

fn start_critical(name: &'static str, future: BoxFuture<'static, ()>) {
    Scope::current().named(name).spawn(Box::pin(async move {
        if let Err(failure) = catch_panic(future).await {
            Scope::current().escalate(failure);
        }
    }));
}
