//! Tasks that do one piece of work. Unlike tokio's, they inherit the caller's [`Scope`], and report their panics.
//! They also inherit the caller's span. The loops of the supervisor have none.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::task::{JoinError, JoinHandle};
use tracing::Span;

use crate::scope::{Scope, TaskFailure};

/// Starts a task that ends with the caller's supervisor at the latest.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    spawn_in(Span::current(), future)
}

/// Like [`spawn`], without a span. It is for a task that one caller starts and that goes on to serve others.
pub fn spawn_shared<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    spawn_in(Span::none(), future)
}

/// Like [`spawn`], in another span than the caller's.
pub fn spawn_in<T: Send + 'static>(
    span: Span,
    future: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    // With boxes, tokio's task code is compiled once for each output type instead of each future.
    Scope::current().spawn(Box::pin(reporting(span, Box::pin(future))))
}

/// Runs blocking work on another thread. Nothing can stop it.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let span = Span::current();
    Scope::current().spawn_blocking(Box::new(move || {
        let _entered = span.enter();
        pass_on(catch_unwind(AssertUnwindSafe(work)))
    }))
}

/// Prepares a future for a `JoinSet`, which stops its tasks itself.
pub fn scoped<T: 'static>(future: impl Future<Output = T> + Send + 'static) -> BoxFuture<'static, T> {
    Box::pin(Scope::current().enter(reporting(Span::current(), Box::pin(future))))
}

/// Polls a future in a span, and reports its panic there.
fn reporting<T>(span: Span, mut future: BoxFuture<'static, T>) -> impl Future<Output = T> {
    std::future::poll_fn(move |context| {
        let _entered = span.enter();
        pass_on(catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(context))))
    })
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::oneshot;
    use tracing::{Instrument as _, error_span};

    use super::*;
    use crate::clock::SystemClock;
    use crate::supervisor::{Supervisor, spawn_critical};

    fn span_name() -> Option<&'static str> {
        Span::current().metadata().map(|span| span.name())
    }

    #[tokio::test]
    async fn only_the_tasks_of_a_request_inherit_its_span() {
        // The subscriber belongs to this thread, so blocking work must run here too.
        let _subscriber = tracing::subscriber::set_default(tracing_subscriber::registry());
        let supervisor = Supervisor::without_threads(Arc::new(SystemClock));
        let start = async {
            let (sender, critical) = oneshot::channel();
            spawn_critical("shared", async { _ = sender.send(span_name()) });
            let tasks = [
                spawn(async { joined(spawn(async { span_name() })).await }),
                spawn_blocking(span_name),
                spawn_in(error_span!("transfer"), async { span_name() }),
                spawn_shared(async { span_name() }),
            ];
            (tasks, scoped(async { span_name() }), critical)
        };
        let (tasks, prepared, critical) =
            supervisor.scope().enter(start.instrument(error_span!("request"))).await;
        let names = futures_util::future::join_all(tasks.map(joined)).await;
        assert_eq!(names, [Some("request"), Some("request"), Some("transfer"), None]);
        assert_eq!(prepared.await, Some("request"));
        assert_eq!(critical.await, Ok(None));
    }
}
