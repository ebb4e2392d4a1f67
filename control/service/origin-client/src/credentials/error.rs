//! The reasons why a node has no credentials for S3, each with its remedy.

use std::process::ExitStatus;

use crate::RemoteError;
use crate::causes::error_chain;

const CONFIGURE: &str = "start the node with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or run `aws configure` as the node's user";

/// A failure to load credentials. Callers and peers see its message.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum CredentialError {
    #[error(
        "its environment and its profile `{0}` have none, and AWS_EC2_METADATA_DISABLED is set; {CONFIGURE}"
    )]
    Missing(String),
    #[error(
        "it cannot read {path} ({kind}): make that file readable for the node's user. Without it, {other}"
    )]
    Unreadable { path: String, kind: std::io::ErrorKind, other: Box<Self> },
    #[error("only one of {0} is set; set both")]
    Incomplete(&'static str),
    #[error("its key or session token contains a control character; correct it at its source")]
    Malformed,
    #[error("its profile `{profile}` {problem}")]
    Profile { profile: String, problem: &'static str },
    #[error(
        "the credential_process of its profile `{profile}` {problem}; try the command as the node's user"
    )]
    Process { profile: String, problem: ProcessProblem },
    #[error("{step} failed ({cause}); {remedy}")]
    Source { step: String, cause: String, remedy: &'static str, is_transient: bool },
}

/// The way in which a `credential_process` has failed.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum ProcessProblem {
    #[error("is empty or has an unclosed quote")]
    Syntax,
    #[error("cannot be started ({0})")]
    Start(std::io::ErrorKind),
    #[error("did not end in time")]
    Timeout,
    #[error("failed ({0}), and the node's log has its message")]
    Exit(ExitStatus),
    #[error("printed no credentials in version 1 of the JSON format")]
    Output,
}

impl CredentialError {
    /// Wraps an error of a provider.
    pub(super) fn of_step(
        step: impl Into<String>,
        error: &reqsign_core::Error,
        remedy: &'static str,
    ) -> Self {
        Self::Source {
            step: step.into(),
            cause: error_chain(error),
            remedy,
            is_transient: error.is_retryable(),
        }
    }

    /// Wraps an error of the last source. Outside a cloud it only means that the node has no credentials.
    pub(super) fn of_instance(profile: &str, error: &reqsign_core::Error) -> Self {
        let step = format!("its environment and its profile `{profile}` have none, and asking the instance");
        Self::of_step(step, error, CONFIGURE)
    }

    /// Whether another attempt may succeed.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Unreadable { other, .. } => other.is_transient(),
            _ => matches!(self, Self::Source { is_transient: true, .. }),
        }
    }

    /// Reports the failure as denied access, so that another node tries the download.
    pub(crate) fn denial(&self, url: &str) -> RemoteError {
        RemoteError::NoCredentials {
            url: url.to_owned(),
            reason: format!("this node has no credentials for S3: {self}"),
        }
    }
}
