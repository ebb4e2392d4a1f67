//! The errors of operations in a repository.

use std::io;
use std::path::{Path, PathBuf};

/// A failed operation in a repository.
#[derive(Debug, thiserror::Error)]
pub enum GitError {
    /// Git is not installed.
    #[error("`git` is not installed: install the package `git` on this node")]
    NotInstalled,
    /// A Git command failed.
    #[error("`git {command}` in {dir} failed: {message}", dir = dir.display())]
    Failed {
        /// The first arguments of the command.
        command: String,
        /// The repository.
        dir: PathBuf,
        /// The tail of stderr, or the exit status.
        message: String,
    },
    /// A file could not be used.
    #[error("{path}: {source}", path = path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The repository cannot be replicated, or Git's output is unexpected.
    #[error("{dir}: {reason}", dir = dir.display())]
    Unusable {
        /// The repository.
        dir: PathBuf,
        /// The reason.
        reason: String,
    },
}

pub(crate) fn io_error(path: &Path) -> impl FnOnce(io::Error) -> GitError {
    let path = path.to_owned();
    move |source| GitError::Io { path, source }
}
