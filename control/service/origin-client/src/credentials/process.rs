//! Runs the `credential_process` of a profile.
//!
//! The provider of `reqsign` does not know single quotes, and copies the program's messages, which may contain
//! secrets, into its error.

use std::process::Stdio;
use std::time::Duration;

use reqsign_aws_v4::Credential;
use serde::Deserialize;
use tokio::process::Command;

use super::error::ProcessProblem;

/// Time after which the program is killed.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Output {
    version: u32,
    access_key_id: String,
    secret_access_key: String,
    session_token: Option<String>,
    expiration: Option<String>,
}

/// Runs a command line without a shell, as the AWS command line does.
pub(super) async fn run(command_line: &str) -> Result<Credential, ProcessProblem> {
    let words = shell_words::split(command_line).unwrap_or_default();
    let (program, arguments) = words.split_first().ok_or(ProcessProblem::Syntax)?;
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    let ended = tokio::time::timeout(TIMEOUT, command.output()).await.map_err(|_| ProcessProblem::Timeout)?;
    let ended = ended.map_err(|error| ProcessProblem::Start(error.kind()))?;
    if !ended.status.success() {
        let stderr = String::from_utf8_lossy(&ended.stderr);
        tracing::warn!(program, stderr = stderr.trim(), "the credential_process failed");
        return Err(ProcessProblem::Exit(ended.status));
    }
    let output = serde_json::from_slice::<Output>(&ended.stdout).ok();
    let output = output.filter(|output| output.version == 1).ok_or(ProcessProblem::Output)?;
    let expiration = output.expiration.map(|time| time.parse()).transpose();
    Ok(Credential {
        access_key_id: output.access_key_id,
        secret_access_key: output.secret_access_key,
        session_token: output.session_token,
        expires_in: expiration.map_err(|_| ProcessProblem::Output)?,
    })
}
