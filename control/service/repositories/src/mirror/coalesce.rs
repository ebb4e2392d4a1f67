//! Request coalescing without staleness: a caller shares only a run that started after its call.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

/// The start and result of the last run.
type Slot<T> = Arc<tokio::sync::Mutex<Option<(Instant, T)>>>;

/// Runs at most one piece of work for each key at a time.
pub(super) struct Coalescer<K, T>(Mutex<HashMap<K, Slot<T>>>);

impl<K: Hash + Eq, T: Clone + Send + 'static> Coalescer<K, T> {
    pub(super) fn new() -> Self {
        Self(Mutex::default())
    }

    /// Returns the result of `work`, or of equal work. Work that has started survives its caller.
    pub(super) async fn run(&self, key: K, work: impl Future<Output = T> + Send + 'static) -> T {
        let called = Instant::now();
        let slot = {
            let mut slots = self.0.lock();
            slots.retain(|_, slot| Arc::strong_count(slot) > 1);
            Arc::clone(slots.entry(key).or_default())
        };
        let mut last = slot.lock_owned().await;
        if let Some((_, result)) = last.as_ref().filter(|(started, _)| *started > called) {
            return result.clone();
        }
        let task = velo_runtime::spawn(async move {
            let run = (Instant::now(), work.await);
            last.insert(run).1.clone()
        });
        match task.await.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(result) => result,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime is shutting down.
            Err(Err(_)) => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn callers_during_a_run_share_the_next_one() {
        let coalescer = Coalescer::new();
        let (started, has_started) = tokio::sync::oneshot::channel();
        let (finish, may_finish) = tokio::sync::oneshot::channel();
        let first = coalescer.run((), async move {
            started.send(()).expect("awaited");
            may_finish.await.expect("sent")
        });
        let later = async {
            has_started.await.expect("sent");
            tokio::join!(coalescer.run((), async { 2 }), coalescer.run((), async { 3 }), async {
                finish.send(1)
            })
        };
        assert_eq!(tokio::join!(first, later), (1, (2, 2, Ok(()))));
    }
}
