//! Tasks and blocking work, with few types.
//!
//! tokio and futures-util compile some 40 functions for each type of future or closure that they are given. Boxed values share these functions.

use std::any::Any;
use std::pin::Pin;
use std::sync::Mutex;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::task::{JoinError, JoinHandle};

use crate::lock;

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

/// Runs at most `at_once` futures at a time within the caller's task. The results are in the order of the input.
pub(crate) fn each<'a, T: Send + 'a>(
    at_once: usize,
    works: impl Iterator<Item = impl Future<Output = T> + Send + 'a> + Send + 'a,
) -> BoxFuture<'a, Vec<T>> {
    Box::pin(async move {
        let results = &Mutex::new(Vec::new());
        let mut works = works.enumerate().map(|(at, work)| {
            lock(results).push(None);
            work.map(move |result| lock(results)[at] = Some(result)).boxed()
        });
        run(at_once, &mut works).await;
        std::mem::take(&mut *lock(results)).into_iter().flatten().collect()
    })
}

/// As [`each`], but all at the same time.
pub(crate) fn all<'a, T: Send + 'a>(
    works: impl Iterator<Item = impl Future<Output = T> + Send + 'a> + Send + 'a,
) -> BoxFuture<'a, Vec<T>> {
    each(usize::MAX, works)
}

fn run<'a, 'b: 'a>(
    at_once: usize,
    works: &'a mut (dyn Iterator<Item = BoxFuture<'b, ()>> + Send),
) -> BoxFuture<'a, ()> {
    Box::pin(futures_util::stream::iter(works).for_each_concurrent(at_once, std::convert::identity))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn results_keep_their_order_and_a_slow_future_holds_one_place_only() {
        let seconds = [5, 1, 1, 2, 1];
        let works =
            || seconds.into_iter().map(|seconds| sleep(Duration::from_secs(seconds)).map(move |()| seconds));
        for (at_once, total) in [(1, 10), (2, 5), (usize::MAX, 5)] {
            let begun = Instant::now();
            assert_eq!(each(at_once, works()).await, seconds);
            assert_eq!(begun.elapsed().as_secs(), total);
        }
    }
}
