//! Work that outlasts a request. The requester repeats its request until it gets the result.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

/// Time for which a result waits for the next request.
const RESULT_LIFETIME: Duration = Duration::from_secs(2);

type Receivers<K, T> = HashMap<K, watch::Receiver<Option<T>>>;

/// The running tasks, by key.
pub struct PolledTasks<K, T>(Arc<Mutex<Receivers<K, T>>>);

impl<K, T> Default for PolledTasks<K, T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<K: Clone + Eq + Hash + Send + 'static, T: Clone + Send + Sync + 'static> PolledTasks<K, T> {
    /// Starts `work` unless a task with this key is running. Returns its result, or `None` after `timeout`.
    pub async fn poll(
        &self,
        key: K,
        timeout: Duration,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let start = || {
            let (sender, receiver) = watch::channel(None);
            let tasks = Arc::clone(&self.0);
            let key = key.clone();
            let own = receiver.clone();
            crate::task::spawn(async move {
                sender.send_replace(Some(work.await));
                tokio::time::sleep(RESULT_LIFETIME).await;
                Self::forget(&tasks, &key, &own);
            });
            receiver
        };
        let mut receiver = self.0.lock().entry(key.clone()).or_insert_with(start).clone();
        let result = tokio::time::timeout(timeout, receiver.wait_for(Option::is_some)).await.ok()?;
        let result = result.ok().and_then(|result| result.clone());
        Self::forget(&self.0, &key, &receiver);
        result
    }

    fn forget(tasks: &Mutex<Receivers<K, T>>, key: &K, receiver: &watch::Receiver<Option<T>>) {
        let mut tasks = tasks.lock();
        if tasks.get(key).is_some_and(|current| current.same_channel(receiver)) {
            tasks.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn requests_share_a_task_until_one_has_its_result() {
        let tasks = PolledTasks::default();
        let long = Duration::from_secs(60);
        let (sender, receiver) = tokio::sync::oneshot::channel();
        assert_eq!(tasks.poll("a", Duration::ZERO, async { receiver.await.expect("sent") }).await, None);
        assert_eq!(tasks.poll("b", long, async { 2 }).await, Some(2));
        sender.send(1).expect("it waits");
        assert_eq!(tasks.poll("a", long, async { 3 }).await, Some(1));
        assert_eq!(tasks.poll("a", long, async { 4 }).await, Some(4));
    }
}
