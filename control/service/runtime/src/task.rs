//! Tasks that do one piece of work. Unlike tokio's, they inherit the caller's [`Scope`], and report their panics.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::task::{JoinError, JoinHandle};

use crate::scope::{Scope, TaskFailure};

/// Starts a task that ends with the caller's supervisor at the latest.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    // With boxes, tokio's task code is compiled once for each output type instead of each future.
    Scope::current().spawn(Box::pin(reporting(Box::pin(future))))
}

/// Runs blocking work on another thread. Nothing can stop it.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    Scope::current().spawn_blocking(Box::new(|| pass_on(catch_unwind(AssertUnwindSafe(work)))))
}

/// Prepares a future for a `JoinSet`, which stops its tasks itself.
pub fn scoped<T: 'static>(future: impl Future<Output = T> + Send + 'static) -> BoxFuture<'static, T> {
    Box::pin(Scope::current().enter(reporting(Box::pin(future))))
}

async fn reporting<T>(future: BoxFuture<'static, T>) -> T {
    pass_on(AssertUnwindSafe(future).catch_unwind().await)
}

fn pass_on<T>(result: std::thread::Result<T>) -> T {
    result.unwrap_or_else(|panic| {
        Scope::current().report_panic(&*panic);
        resume_unwind(panic)
    })
}

/// Reports a panic and returns it as an error, for a caller that has marked something as busy and retries failures.
pub async fn catch_panic<T>(future: BoxFuture<'_, T>) -> Result<T, TaskFailure> {
    AssertUnwindSafe(future).catch_unwind().await.map_err(|panic| Scope::current().report_panic(&*panic))
}

/// Runs a future in its own task, so that it is not cancelled with its caller.
pub async fn run_to_completion<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> T {
    joined(spawn(future)).await
}

/// Returns the output of a task that nobody aborts, and passes its panic on.
pub async fn joined<T>(task: JoinHandle<T>) -> T {
    match task.await.map_err(JoinError::try_into_panic) {
        Ok(output) => output,
        Err(Ok(panic)) => resume_unwind(panic),
        // The node is stopping.
        Err(Err(_)) => std::future::pending().await,
    }
}
