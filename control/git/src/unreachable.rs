//! Keeps or erases the objects that no ref needs any more.

use crate::error::io_error;
use crate::git::Input;
use crate::{Git, GitError, ObjectStore, Oid, Quarantine};

/// The setting with which `git gc` keeps them. A forwarded push can start it in a replica.
pub(crate) const KEEP_SETTING: &str = "[gc]\n\tpruneExpire = never\n";

/// Makes `git gc` keep them, unless the repository has its own setting.
///
/// # Errors
/// [`GitError`].
pub fn keep_unreachable(git: &Git) -> Result<(), GitError> {
    let path = git.dir().join("config");
    let config = std::fs::read(&path).map_err(io_error(&path))?;
    if !String::from_utf8_lossy(&config).to_lowercase().contains("pruneexpire") {
        git.run_line(&["config", "--local", "gc.pruneExpire", "never"])?;
    }
    Ok(())
}

/// Erases them, except those that `spared` reaches. No ref may change meanwhile.
///
/// # Errors
/// [`GitError`].
pub fn erase_unreachable(git: &Git, spared: &[Oid]) -> Result<(), GitError> {
    let objects = ObjectStore::new(git);
    let tips = Vec::from_iter(git.refs(None)?.into_values());
    let pack = tempfile::tempfile_in(git.dir()).map_err(io_error(git.dir()))?;
    let quarantine = Quarantine::new(git)?;
    if objects.write_thin_pack(&objects.filter_existing(spared)?, &tips, &pack)? {
        quarantine.index_pack(&pack, 0, pack.metadata().map_err(io_error(git.dir()))?.len())?;
    }
    let _kept = quarantine.migrate()?;
    git.run(&["reflog", "expire", "--expire=all", "--all"], Input::Nothing)?;
    git.run(&["-c", "gc.bigPackThreshold=0", "gc", "--prune=now", "--quiet"], Input::Nothing).map(drop)
}
