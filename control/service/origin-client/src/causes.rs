//! Walks the sources of an error. The useful part, such as a DNS error, is at the end of the chain.

use std::error::Error;
use std::io;

use crate::RemoteError;

fn chain<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// Returns the last source of an error.
pub(super) fn root_cause(mut error: &dyn Error) -> &dyn Error {
    while let Some(source) = error.source() {
        error = source;
    }
    error
}

/// Formats an error with its sources, on one line.
pub(super) fn error_chain(error: &(dyn Error + 'static)) -> String {
    let mut reason = error.to_string();
    for cause in chain(error).skip(1).map(ToString::to_string) {
        if !reason.contains(&cause) {
            reason = format!("{reason}: {cause}");
        }
    }
    reason.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Converts the error of an origin that is a folder.
pub(super) fn folder_error(url: &str, error: &object_store::Error) -> RemoteError {
    let url = url.to_owned();
    let mut io_errors = chain(error).filter_map(|cause| cause.downcast_ref::<io::Error>());
    if io_errors.any(|cause| cause.kind() == io::ErrorKind::ReadOnlyFilesystem) {
        return RemoteError::Denied { url, reason: "its file system is mounted read-only".to_owned() };
    }
    match error {
        object_store::Error::NotFound { .. } => RemoteError::NotFound(url),
        object_store::Error::Precondition { .. } => RemoteError::Changed(url),
        _ => RemoteError::Connection { url, reason: error_chain(error) },
    }
}
