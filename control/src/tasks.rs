//! Tasks and blocking work, with few types.
//!
//! tokio compiles some 40 functions for each type of future or closure that it is given. Boxed, they share them, which takes a seventh off this crate.

use std::any::Any;
use std::pin::Pin;

use tokio::task::{JoinError, JoinHandle};

/// Starts a task.
pub(crate) fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let work: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(work);
    tokio::spawn(work)
}

/// Starts work that blocks on a thread for it. It runs whether or not its result is awaited.
pub(crate) fn spawn_blocking<T: Send + 'static, F: FnOnce() -> T + Send + 'static>(
    work: F,
) -> impl Future<Output = Result<T, JoinError>> + Send + use<T, F> {
    let work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> = Box::new(|| Box::new(work()));
    let done = tokio::task::spawn_blocking(work);
    async move { Ok(*done.await?.downcast().expect("the type that the work returns")) }
}
