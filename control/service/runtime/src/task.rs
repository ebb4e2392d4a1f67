//! Tasks that outlive a cancelled caller.

use tokio::task::{JoinError, JoinHandle};

/// Runs a future in its own task, so that it is not cancelled with its caller.
pub async fn run_to_completion<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> T {
    joined(tokio::spawn(future)).await
}

/// Returns the output of a task that nobody aborts, and passes its panic on.
pub async fn joined<T>(task: JoinHandle<T>) -> T {
    match task.await.map_err(JoinError::try_into_panic) {
        Ok(output) => output,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down.
        Err(Err(_)) => std::future::pending().await,
    }
}
