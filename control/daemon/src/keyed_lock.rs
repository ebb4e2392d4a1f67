//! A lock for each key, to deduplicate concurrent work: each task takes the lock, then checks whether the
//! work is done.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use tokio::sync::OwnedMutexGuard;

use crate::lock;

/// A set of asynchronous locks, created on demand.
#[derive(Debug, Default)]
pub(crate) struct KeyedLock(Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>);

impl KeyedLock {
    /// Locks a key until the guard is dropped.
    pub(crate) async fn lock(&self, name: &str) -> OwnedMutexGuard<()> {
        let turn = {
            let mut turns = lock(&self.0);
            turns.retain(|_, turn| Arc::strong_count(turn) > 1);
            Arc::clone(turns.entry(name.to_owned()).or_default())
        };
        turn.lock_owned().await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn only_the_same_work_waits() {
        let turns = KeyedLock::default();
        let first = turns.lock("a").await;
        let _other = turns.lock("b").await;
        assert!(tokio::time::timeout(Duration::from_millis(20), turns.lock("a")).await.is_err());
        drop(first);
        let _second = turns.lock("a").await;
        assert_eq!(lock(&turns.0).len(), 2);
    }
}
