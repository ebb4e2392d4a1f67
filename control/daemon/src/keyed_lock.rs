//! Work that is done once for all who want it at the same time: each takes a turn, and looks then whether it has been done.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use tokio::sync::OwnedMutexGuard;

use crate::lock;

/// Turns at work that has names.
#[derive(Debug, Default)]
pub(crate) struct KeyedLock(Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>);

impl KeyedLock {
    /// Waits until nobody else works on this. The turn ends with what is returned.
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
