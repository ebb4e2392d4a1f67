//! Installs the hooks of the repositories on this node, and replaces those of another version or location.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use velo_git::{Git, GitError, HookNode, Location, install_hook, remove_hook};

use super::error::blocking;
use super::heads::Heads;
use super::registry::LocalRepository;

/// Restricts a replica to its owner and group. Version 0.1.0 made it world-readable, even if the original was
/// private.
fn restrict_access(replica: &Path) -> Result<(), GitError> {
    let restrict = || {
        let mode = std::fs::metadata(replica)?.permissions().mode();
        std::fs::set_permissions(replica, Permissions::from_mode(mode & 0o7750))
    };
    restrict().map_err(|source| GitError::Io { path: replica.to_owned(), source })
}

/// Repairs a dangling link to a repository that a hook has seen at `reported`. Returns whether it did.
pub(super) fn relink(link: &Path, reported: &Path) -> Result<bool, GitError> {
    let old = std::fs::read_link(link).ok().filter(|_| !link.exists());
    let Some(new) = old.and_then(|old| Location::find_moved(&old, reported)) else { return Ok(false) };
    tracing::info!(path = %new.display(), "a repository was renamed");
    let replace = || {
        let create = |path: &Path| std::os::unix::fs::symlink(&new, path);
        Ok(tempfile::Builder::new().make_in(link.parent().unwrap_or(link), create)?.persist(link)?)
    };
    replace().map(|()| true).map_err(|source| GitError::Io { path: link.to_owned(), source })
}

/// Keeps the hooks of local repositories pointed at this node.
pub(super) struct Hooks {
    data_dir: PathBuf,
    heads: Arc<Heads>,
}

impl Hooks {
    pub(super) fn new(data_dir: PathBuf, heads: Arc<Heads>) -> Self {
        Self { data_dir, heads }
    }

    /// Returns the executable and data directory that hooks use to reach this node.
    pub(super) fn hook_node(&self) -> HookNode {
        let executable = std::env::current_exe().unwrap_or_default();
        // After an upgrade the running executable is unlinked, and the new one has its path.
        let executable = PathBuf::from(executable.to_string_lossy().trim_end_matches(" (deleted)"));
        let program = if executable.is_file() { executable } else { "velo".into() };
        let data_dir = std::path::absolute(&self.data_dir);
        HookNode { program, data_dir: data_dir.unwrap_or_else(|_| self.data_dir.clone()) }
    }

    /// Reinstalls the hooks after an upgrade, a move of the repository or data directory, or a change of the
    /// Git configuration. Returns false if another call is needed.
    pub(super) async fn refresh(&self, repository: &LocalRepository) -> bool {
        let Ok(path) = std::fs::canonicalize(repository.git.dir()) else { return true };
        // The hook of version 0.1.0 is removed by the call after the installation.
        let may_have_legacy_hook = path.join("hooks/reference-transaction").exists();
        let is_replica = !repository.git.dir().is_symlink();
        let git = Git::new(path);
        let node = self.hook_node();
        let name = repository.name.clone();
        let installed = blocking(move || {
            if is_replica && !git.dir().join("velo").exists() {
                restrict_access(git.dir())?;
            }
            if is_replica {
                velo_git::move_credentials(&git)?;
                velo_git::keep_unreachable(&git)?;
            }
            install_hook(&git, &node, &name).map(|changed| (changed, git))
        });
        let installed = match installed.await {
            // The repository was removed concurrently, so the installation is undone.
            Ok((_, git)) if self.heads.get(&repository.name).is_err() => {
                let data_dir = self.hook_node().data_dir;
                let name = repository.name.clone();
                blocking(move || remove_hook(&git, &data_dir, &name)).await.map(|()| false)
            }
            result => result.map(|(changed, _)| changed),
        };
        let failures = {
            let mut intents = repository.intents.lock();
            intents.hook_failures = if installed.is_ok() { 0 } else { intents.hook_failures + 1 };
            intents.hook_failures
        };
        let is_final = installed.as_ref().map_or(failures > 1, |changed| !(*changed && may_have_legacy_hook));
        match installed {
            Ok(true) => tracing::info!(repository = %repository.name, "installed the hooks of a repository"),
            // The first failure is not reported: `velo repo add` may be about to install the hooks with the
            // permissions of its user.
            Err(error) if failures == 2 => {
                let remedy = format!(
                    "`velo repo verify {}` updates the hooks with the permissions of the user who runs it",
                    repository.name
                );
                tracing::warn!(repository = %repository.name, %error, remedy, "cannot update the hooks of a repository");
            }
            _ => {}
        }
        is_final
    }
}
