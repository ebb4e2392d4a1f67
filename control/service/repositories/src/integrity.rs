//! Checks the repositories of this node. `git fsck` reads every object of a first copy, and refs that
//! disappear without a push are not deleted on replicas.
//!
//! A copy that has not passed `git fsck` does not become the primary. The result is stored, so that it
//! survives a restart.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use velo_core::velod::Velod;
use velo_git::{GitError, RefChange, Refs, RepositoryName, is_reserved};

use super::error::{RepositoryError, blocking};
use super::registry::{LocalRepository, Registry};

/// Metadata table of copies that have not passed `git fsck`: repository name → damage, or empty if unchecked.
const FSCK_RESULTS: &str = "repositories-unsound";
/// Delay before a new replica is checked.
const CHECK_DELAY: Duration = Duration::from_secs(10);
/// Delay before a failed check is repeated. Only two failures mean damage, because Git may be killed or race
/// with a repack.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Number of unreported deletions that always counts as a loss.
const LOSS_THRESHOLD: usize = 10;

/// Returns whether the missing refs were more likely lost than deleted. Tools that bypass hooks delete single
/// refs.
fn is_mass_deletion(missing: usize, total: usize) -> bool {
    missing == total || missing >= LOSS_THRESHOLD || missing > 1 && missing * 4 >= total
}

/// Drops unreported deletions from `changes` if there are many, because a damaged `packed-refs` looks the
/// same. In that case, returns the number of missing refs and of all refs.
pub(super) fn suppress_mass_deletion(
    logged: &Refs,
    reported: &BTreeSet<String>,
    changes: &mut Vec<RefChange>,
) -> Option<(usize, usize)> {
    let total = logged.keys().filter(|name| !is_reserved(name)).count();
    let lost = |change: &RefChange| change.new.is_none() && !reported.contains(&change.name);
    let missing = changes.iter().filter(|change| lost(change) && !is_reserved(&change.name)).count();
    if missing == 0 || !is_mass_deletion(missing, total) {
        return None;
    }
    changes.retain(|change| !lost(change));
    Some((missing, total))
}

impl LocalRepository {
    fn set_integrity(&self, damage: Option<&str>) {
        let mut state = self.state.lock();
        state.unchecked = damage.is_some_and(str::is_empty);
        state.damage = damage.filter(|damage| !damage.is_empty()).map(str::to_owned);
    }
}

/// Runs `git fsck` and stores its results.
pub(super) struct Integrity {
    velod: Velod,
}

impl Integrity {
    pub(super) fn new(velod: Velod) -> Self {
        Self { velod }
    }

    /// Records the state of a copy: `None` if intact, an empty string if unchecked, otherwise the damage.
    pub(super) async fn record(
        &self,
        repository: &LocalRepository,
        damage: Option<&str>,
    ) -> Result<(), RepositoryError> {
        let value = damage.map(|damage| damage.as_bytes().to_vec());
        self.velod.metadata_put(FSCK_RESULTS, repository.name.as_str().as_bytes(), value).await?;
        repository.set_integrity(damage);
        Ok(())
    }

    /// Loads the stored results, and schedules the outstanding checks.
    pub(super) async fn load(self: &Arc<Self>, registry: &Registry) -> Result<(), RepositoryError> {
        for (name, damage) in self.velod.metadata_scan(FSCK_RESULTS).await? {
            let Ok(name) = String::from_utf8_lossy(&name).parse::<RepositoryName>() else { continue };
            let repository = registry.get_or_insert(&name);
            let damage = String::from_utf8_lossy(&damage).into_owned();
            repository.set_integrity(Some(&damage));
            if damage.is_empty() {
                velo_runtime::spawn(Arc::clone(self).check_in_background(repository));
            }
        }
        Ok(())
    }

    /// Checks a new replica in the background. It serves meanwhile, because the primary has signed its packs.
    pub(super) async fn check_in_background(self: Arc<Self>, repository: Arc<LocalRepository>) {
        // Other nodes may be fetching their initial copy from this one.
        tokio::time::sleep(CHECK_DELAY).await;
        if !repository.git.dir().is_dir() {
            return;
        }
        if let Err(error) = self.ensure_intact(&repository).await {
            tracing::error!(repository = %repository.name, %error, "a replica is damaged or cannot be checked");
            let mut state = repository.state.lock();
            state.is_compared = false;
            state.last_scan = None;
        }
    }

    /// Runs `git fsck`, and records and returns the damage.
    pub(super) async fn check_objects(
        &self,
        repository: &LocalRepository,
    ) -> Result<Option<String>, RepositoryError> {
        let mut damage = None;
        for attempt in 0..2 {
            let git = repository.git.clone();
            damage = match blocking(move || git.fsck()).await {
                Ok(()) => None,
                Err(RepositoryError::Git(GitError::Failed { message, .. })) => Some(message),
                Err(error) => return Err(error),
            };
            if damage.is_none() {
                break;
            }
            if attempt == 0 {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
        self.record(repository, damage.as_deref()).await?;
        Ok(damage)
    }

    /// Fails if the copy is damaged. An unchecked copy is checked first.
    pub(super) async fn ensure_intact(&self, repository: &LocalRepository) -> Result<(), RepositoryError> {
        let (damage, unchecked) = {
            let state = repository.state.lock();
            (state.damage.clone(), state.unchecked)
        };
        let damage = if unchecked { self.check_objects(repository).await? } else { damage };
        let Some(damage) = damage else { return Ok(()) };
        Err(RepositoryError::Refused(format!(
            "the copy of `{name}` on this node is damaged and does not become the primary ({damage}): repair it and run `velo repo verify {name}` here, or delete {path} to have it copied again",
            name = repository.name,
            path = repository.git.dir().display(),
        )))
    }
}

#[cfg(test)]
mod tests {
    use velo_git::Oid;

    use super::*;

    #[test]
    fn mass_deletion_requires_a_push() {
        let refs = |names: std::ops::Range<usize>| -> Refs {
            names.map(|name| (format!("refs/heads/{name}"), Oid::Sha1([1; 20]))).collect()
        };
        let run_case = |logged: usize, missing: usize, reported: usize| {
            let (logged, now) = (refs(0..logged), refs(missing..logged));
            let reported = refs(0..reported).into_keys().collect();
            let mut changes = RefChange::between(&logged, &now);
            (suppress_mass_deletion(&logged, &reported, &mut changes), changes.len())
        };
        assert_eq!(run_case(1, 1, 0), (Some((1, 1)), 0));
        assert_eq!(run_case(1, 1, 1), (None, 1), "a push deleted it");
        assert_eq!(run_case(2, 1, 0), (None, 1));
        assert_eq!(run_case(3, 2, 0), (Some((2, 3)), 0));
        assert_eq!(run_case(8, 4, 0), (Some((4, 8)), 0), "only the packed refs are lost");
        assert_eq!(run_case(100, 9, 0), (None, 9));
        assert_eq!(run_case(100, 10, 0), (Some((10, 100)), 0));
        assert_eq!(run_case(100, 100, 60), (Some((40, 100)), 60), "reported deletions are still logged");
        assert_eq!(run_case(5, 0, 0), (None, 0));
    }
}
