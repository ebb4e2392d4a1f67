//! Checks the Git LFS files of a repository.

use std::sync::Arc;

use velo_git::{CommitFiles, Git, LfsStore};
use velo_object::{NodeId, plural};

use super::error::{RepositoryError, blocking};
use super::log::LogStore;
use super::registry::LocalRepository;

/// Restores the logged files that are missing, and hashes all files. Returns the problems.
pub(super) async fn verify(
    store: &Arc<LogStore>,
    repository: &LocalRepository,
    primary: NodeId,
) -> Result<Vec<String>, RepositoryError> {
    let mut missing = store.logged_lfs_files(&*repository.log.lock().await).await?;
    missing.retain(|oid, _| !LfsStore::new(&repository.git).path(*oid).exists());
    let (content, missing): (Vec<_>, Vec<_>) = missing.into_values().map(|file| (file.content, file)).unzip();
    let restore = async {
        store
            .fetch_content(
                &repository.name,
                "Git LFS files",
                content.into_iter(),
                &store.log_sources(primary),
            )
            .await?;
        store.install_lfs_files(&repository.git, &missing).await
    };
    let mut problems = Vec::new();
    let git = repository.git.clone();
    if !missing.is_empty()
        && let Err(error) = restore.await
    {
        problems.push(format!("Git LFS files are missing: {error}"));
    }
    blocking(move || {
        let files = LfsStore::new(&git);
        for oid in files.list()? {
            if files.open(oid)?.is_some_and(|file| !file.is_intact().unwrap_or(false)) {
                problems.push(format!(
                    "the Git LFS file {} is damaged: delete it, and verify again to restore it",
                    files.path(oid).display()
                ));
            }
        }
        Ok(problems)
    })
    .await
}

/// Reports files that never reached Velo. They are not damage, because another server may have them.
pub(super) async fn warning(git: Git) -> Option<String> {
    let missing = blocking(move || CommitFiles::missing_lfs_files(&git)).await.ok()?;
    let first = missing.first()?.oid;
    let count = plural::count(missing.len() as u64, "Git LFS file");
    Some(format!("the default branch needs {count} that Velo does not have, such as {first}"))
}
