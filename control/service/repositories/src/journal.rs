//! The write-ahead journal of ref transactions.
//!
//! If Git is killed during a transaction, the transaction is completed from its stored intent, and its locks
//! are removed.

use std::sync::Arc;
use std::time::Duration;

use velo_core::velod::Velod;
use velo_git::{Applied, DesiredRefs, Oid, RefLocks, Refs, RepositoryName};
use velo_runtime::now_ms;

use super::error::{RepositoryError, blocking};
use super::intents::{Intent, IntentKey};
use super::registry::{LocalRepository, Registry};

/// Metadata table: repository name and transaction key → [`Intent`].
const INTENTS: &str = "repository-changes";

/// Maximum number of refs in a stored intent. A larger transaction is not completed after a crash; the next
/// full scan logs its outcome.
const MAX_STORED_REFS: usize = 20_000;

fn metadata_key(name: &RepositoryName, key: &IntentKey) -> Vec<u8> {
    [name.as_str().as_bytes(), &[0], key].concat()
}

/// The stored intents of all local repositories.
pub(super) struct Journal {
    velod: Velod,
}

impl Journal {
    pub(super) fn new(velod: Velod) -> Self {
        Self { velod }
    }

    /// Stores an intent.
    pub(super) async fn save(
        &self,
        name: &RepositoryName,
        key: IntentKey,
        mut intent: Intent,
    ) -> Result<(), RepositoryError> {
        if intent.changes.len() > MAX_STORED_REFS {
            intent.changes.clear();
        }
        let value = postcard::to_vec(&intent).expect("plain data");
        Ok(self.velod.metadata_put(INTENTS, &metadata_key(name, &key), Some(value)).await?)
    }

    /// Removes intents that are logged or were aborted.
    pub(super) async fn remove(
        &self,
        repository: &LocalRepository,
        keys: Vec<IntentKey>,
    ) -> Result<(), RepositoryError> {
        for key in keys {
            self.velod.metadata_put(INTENTS, &metadata_key(&repository.name, &key), None).await?;
            repository.intents.lock().active.remove(&key);
        }
        Ok(())
    }

    /// Loads the stored intents.
    pub(super) async fn load(&self, registry: &Registry) -> Result<(), RepositoryError> {
        for (key, value) in self.velod.metadata_scan(INTENTS).await? {
            let intent: Option<Intent> = postcard::from_bytes(&value).ok();
            let separator = key.iter().position(|byte| *byte == 0).unwrap_or(0);
            let name = String::from_utf8_lossy(&key[..separator]).parse::<RepositoryName>();
            let hash = key.get(separator + 1..).and_then(|hash| IntentKey::try_from(hash).ok());
            let (Some(mut intent), Ok(name), Some(hash)) = (intent, name, hash) else { continue };
            let age = Duration::from_millis(now_ms().saturating_sub(intent.written_ms));
            intent.created = intent.created.checked_sub(age).unwrap_or(intent.created);
            registry.get_or_insert(&name).intents.lock().active.entry(hash).or_insert(intent);
        }
        Ok(())
    }

    /// Completes transactions whose process was killed. If one ref has its new value, the remaining refs are
    /// updated too. Otherwise the transaction may have been refused, and is dropped. Returns whether any
    /// transaction was abandoned.
    pub(super) async fn complete_abandoned(
        &self,
        repository: &Arc<LocalRepository>,
    ) -> Result<bool, RepositoryError> {
        let dead: Vec<(IntentKey, Intent)> = {
            let intents = repository.intents.lock();
            let unfinished =
                intents.active.iter().filter(|(_, intent)| !intent.committed && intent.is_dead());
            unfinished.map(|(key, intent)| (*key, intent.clone())).collect()
        };
        for (key, intent) in &dead {
            let git = repository.git.clone();
            let changes = intent.changes.clone();
            let transaction_age = intent.age();
            let finished = blocking(move || {
                let names: Vec<&str> = changes.iter().map(|(name, ..)| name.as_str()).collect();
                RefLocks::new(&git).unlock_after_crash(&names, transaction_age);
                if changes.iter().any(|(_, _, new)| new.is_none()) {
                    RefLocks::new(&git).unlock_packed_after_crash(transaction_age);
                }
                let current = git.refs(Some(&names))?;
                let is_applied = |(name, old, new): &(String, Option<Oid>, Option<Oid>)| {
                    old != new && current.get(name) == new.as_ref()
                };
                if !changes.iter().any(is_applied) {
                    return Ok(Applied::default());
                }
                // Refs that no longer have their old value stay as they are. Deletions are skipped, because
                // no client was told that they succeeded.
                let unfinished = changes
                    .iter()
                    .filter(|(name, old, new)| new.is_some() && current.get(name) == old.as_ref());
                let refs = unfinished.map(|(name, _, new)| (name.clone(), *new)).collect();
                let baseline: Refs = current;
                git.apply(&DesiredRefs {
                    baseline: &baseline,
                    refs,
                    head: "",
                    node: "",
                    stale_lock_age: transaction_age,
                })
            });
            match finished.await {
                Ok(applied) => {
                    tracing::info!(repository = %repository.name, refs = applied.changed, "completed an interrupted ref transaction");
                }
                // Its objects may never have arrived.
                Err(error) => {
                    tracing::warn!(repository = %repository.name, %error, "dropped an interrupted ref transaction");
                }
            }
            if let Some(intent) = repository.intents.lock().active.get_mut(key) {
                intent.committed = true;
            }
        }
        Ok(!dead.is_empty())
    }
}
