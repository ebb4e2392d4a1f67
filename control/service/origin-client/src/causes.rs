//! Walks the sources of an error. The useful part, such as a DNS error, is at the end of the chain.

use std::error::Error;

fn chain<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// Returns the outermost error of a type in the chain.
pub(super) fn find_cause<'a, T: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a T> {
    chain(error).find_map(|cause| cause.downcast_ref())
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
