//! Conversion of store errors to errors of the local socket.

use velo_socket::{Error, ErrorCode};
use velo_store::StoreError;

/// Maps a store error to the local socket's error code and message.
pub fn store_error(error: &StoreError) -> Error {
    let code = match error {
        StoreError::NotFound(_) | StoreError::RangeUnavailable { .. } | StoreError::Missing { .. } => {
            ErrorCode::NotFound
        }
        StoreError::TimedOut { .. } => ErrorCode::TimedOut,
        StoreError::Full { .. } => ErrorCode::Full,
        StoreError::Mismatch { .. } | StoreError::Pack { .. } | StoreError::Tree { .. } => {
            ErrorCode::Mismatch
        }
        StoreError::Outboard { .. } | StoreError::Damaged(_) => ErrorCode::Mismatch,
        StoreError::Conflict { .. } | StoreError::SizeConflict { .. } | StoreError::SourceChanged { .. } => {
            ErrorCode::Conflict
        }
        StoreError::InUse(_) | StoreError::PinnedByPolicy(_) | StoreError::Locked { .. } => ErrorCode::InUse,
        StoreError::Closed | StoreError::Ended(_) => ErrorCode::Cancelled,
        StoreError::NotAFile
        | StoreError::NotSmall(_)
        | StoreError::InvalidKey { .. }
        | StoreError::NoOutboard(_)
        | StoreError::ForeignPiece { .. }
        | StoreError::Incomplete { .. } => ErrorCode::Invalid,
        StoreError::Io { error, .. } | StoreError::LostWrite { error, .. }
            if matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT)) =>
        {
            ErrorCode::Full
        }
        _ => ErrorCode::Io,
    };
    Error { code, message: error.to_string() }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn full_disk_and_quota_errors_differ_from_io_errors() {
        for (number, code) in
            [(libc::ENOSPC, ErrorCode::Full), (libc::EDQUOT, ErrorCode::Full), (libc::EIO, ErrorCode::Io)]
        {
            let error = || io::Error::from_raw_os_error(number);
            assert_eq!(store_error(&StoreError::Io { path: "f".into(), error: error() }).code, code);
            assert_eq!(store_error(&StoreError::LostWrite { path: "f".into(), error: error() }).code, code);
        }
    }
}
