//! Why a version could not be read, encoded or written.

use std::io;

use velo_object::{DeltaError, Mismatch, Named};

/// Why a version could not be read, encoded or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FileError {
    /// A file could not be read.
    #[error("cannot read {what}: {source}")]
    Read {
        /// Which.
        what: &'static str,
        /// What the system says.
        source: io::Error,
    },
    /// The target could not be written.
    #[error("cannot write: {0}")]
    Write(#[source] io::Error),
    /// A delta is damaged, or belongs to another base.
    #[error(transparent)]
    Delta(#[from] DeltaError),
    /// What came out is not the version: a delta lies, or the base is damaged or was written to.
    #[error("{0}: a delta is invalid, or its base is damaged or was modified")]
    Mismatch(#[from] Mismatch),
    /// The outboard is that of another blob.
    #[error("the outboard does not belong to {}, which has {} bytes", .0.blob, .0.size_bytes)]
    Outboard(Named),
    /// There are more deltas one upon the other than anybody should have to go through.
    #[error("a version is at most {} deltas from its base: squash the chain", crate::MAX_STEPS)]
    Steps,
    /// The caller ended it.
    #[error("it was ended")]
    Ended,
}

impl FileError {
    pub(crate) fn read(what: &'static str) -> impl Fn(io::Error) -> Self {
        move |source| Self::Read { what, source }
    }
}
