//! Translates errors for kubelet, which shows them as events of the pod.

use velo_context::exit::{NOT_FOUND, UNREACHABLE, USAGE};
use velo_csi::{Code, Status};

/// Translates the exit status and the message of a command.
pub(super) fn status_of(exit_status: u8, message: String) -> Status {
    match exit_status {
        USAGE => Status::new(Code::InvalidArgument, message),
        NOT_FOUND => Status::new(Code::NotFound, message),
        UNREACHABLE => Status::new(
            Code::Unavailable,
            format!("waiting for Velo's pod on this host, or for a source ({message})"),
        ),
        _ => Status::new(Code::Internal, message),
    }
}

pub(super) fn internal_error(error: impl std::fmt::Display) -> Status {
    Status::new(Code::Internal, format!("{error:#}"))
}
