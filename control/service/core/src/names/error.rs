//! The failures of a change of a name.

use velo_object::{Failure, FailureCode};
use velo_paxos::{StorageError, WriteError};
use velo_peers::refs::{RefError, RefName};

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
    /// Too many nodes are changing the name.
    #[error("{0}")]
    Contended(String),
}

impl From<ChangeError> for Failure {
    fn from(error: ChangeError) -> Self {
        let code = match &error {
            ChangeError::Ref(RefError::Absent(_)) => FailureCode::NotFound,
            ChangeError::Ref(RefError::Writer { .. }) | ChangeError::Unavailable(_) => {
                FailureCode::Unavailable
            }
            ChangeError::Ref(_) => FailureCode::Conflict,
            ChangeError::Velod(error) => error.failure_code(),
            ChangeError::Record(_) => FailureCode::Invalid,
            ChangeError::Contended(_) => FailureCode::Busy,
        };
        Self::new(code, error)
    }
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
            WriteError::Busy => Self::Contended(format!("cannot change `{name}`: {error}")),
            error => Self::Unavailable(format!("cannot change `{name}`: {error}")),
        }
    }
}
