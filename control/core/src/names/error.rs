//! The failures of a change of a name.

use velo_names::{StorageError, WriteError};
use velo_proto::refs::{RefError, RefName};

use crate::velod::VelodError;

/// A failed change of a name.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    /// The change is not allowed.
    #[error(transparent)]
    Ref(#[from] RefError),
    /// The metadata database could not be written.
    #[error(transparent)]
    Velod(#[from] VelodError),
    /// A received record is invalid.
    #[error("{0}")]
    Record(String),
    /// The voters or etcd have not confirmed the change.
    #[error("{0}")]
    Unavailable(String),
}

impl ChangeError {
    pub(super) fn from_storage(error: StorageError) -> Self {
        error
            .downcast()
            .map_or_else(|error| Self::Unavailable(error.to_string()), |error| Self::Velod(*error))
    }

    pub(super) fn from_write(name: &RefName, error: WriteError) -> Self {
        match error {
            WriteError::Refused(error) => error.into(),
            WriteError::Storage(error) => Self::from_storage(error),
            error => Self::Unavailable(format!("cannot change `{name}`: {error}")),
        }
    }
}
