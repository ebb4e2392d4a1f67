//! A lock for each key, to deduplicate concurrent work: each task takes the lock, then checks whether the
//! work is done.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// A set of asynchronous locks, created on demand.
#[derive(Debug, Default)]
pub struct KeyedLock(Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>);

impl KeyedLock {
    /// Locks a key until the guard is dropped.
    pub async fn lock(&self, key: &str) -> OwnedMutexGuard<()> {
        let mutex = {
            let mut locks = self.0.lock();
            locks.retain(|_, mutex| Arc::strong_count(mutex) > 1);
            Arc::clone(locks.entry(key.to_owned()).or_default())
        };
        mutex.lock_owned().await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn only_the_same_key_blocks() {
        let locks = KeyedLock::default();
        let first = locks.lock("a").await;
        let _other = locks.lock("b").await;
        assert!(tokio::time::timeout(Duration::from_millis(20), locks.lock("a")).await.is_err());
        drop(first);
        let _second = locks.lock("a").await;
        assert_eq!(locks.0.lock().len(), 2);
    }
}
