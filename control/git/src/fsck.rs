//! Checks all objects with `git fsck`.

use std::io::{Read as _, Seek as _};

use crate::error::io_error;
use crate::git::{Input, MAX_STDERR_LINES};
use crate::{Git, GitError};

/// Checks that are ignored. Old tools wrote such objects and Git hosts accept them; they are not damaged.
const IGNORED_CHECKS: [&str; 24] = [
    "badDate",
    "badDateOverflow",
    "badEmail",
    "badName",
    "badTagName",
    "badTimezone",
    "duplicateEntries",
    "gitmodulesBlob",
    "gitmodulesLarge",
    "gitmodulesName",
    "gitmodulesParse",
    "gitmodulesPath",
    "gitmodulesSymlink",
    "gitmodulesUpdate",
    "gitmodulesUrl",
    "missingAuthor",
    "missingCommitter",
    "missingEmail",
    "missingNameBeforeEmail",
    "missingSpaceBeforeDate",
    "missingSpaceBeforeEmail",
    "multipleAuthors",
    "treeNotSorted",
    "zeroPaddedDate",
];
/// Maximum length of the list of missing objects in an error.
const MAX_STDOUT_BYTES: u64 = 500;

/// Returns whether Git reports only dangling symbolic refs, which do not indicate damage.
fn reports_only_dangling_refs(message: &str) -> bool {
    let dangles =
        |line: &str| line.starts_with("error: refs/") && line.contains(": invalid sha1 pointer 0000000000");
    let lines: Vec<&str> = message.split("; ").collect();
    // If the output was truncated, the dropped lines may report damage.
    lines.len() < MAX_STDERR_LINES && lines.iter().all(|line| dangles(line) || line.starts_with("notice: "))
}

impl Git {
    /// Checks the integrity and connectivity of all objects.
    ///
    /// # Errors
    /// [`GitError::Failed`] describes the damage.
    pub fn fsck(&self) -> Result<(), GitError> {
        let settings: Vec<String> =
            IGNORED_CHECKS.iter().map(|check| format!("fsck.{check}=ignore")).collect();
        let settings = settings.iter().flat_map(|setting| ["-c", setting.as_str()]);
        let command = ["fsck", "--full", "--no-dangling", "--no-progress"];
        let arguments: Vec<&str> = settings.chain(command).collect();
        // Git reports damaged objects on stderr, and missing ones on stdout.
        let mut output = tempfile::tempfile().map_err(io_error(&std::env::temp_dir()))?;
        match self.run_into(&arguments, Input::Nothing, Some(&output)) {
            Err(GitError::Failed { dir, message, .. }) => {
                let mut stdout = Vec::new();
                let read = output
                    .rewind()
                    .and_then(|()| output.by_ref().take(MAX_STDOUT_BYTES).read_to_end(&mut stdout));
                let stdout =
                    if read.is_ok() { String::from_utf8_lossy(&stdout) } else { String::new().into() };
                if stdout.is_empty() && read.is_ok() && reports_only_dangling_refs(&message) {
                    return Ok(());
                }
                let missing_objects = stdout.split_whitespace().collect::<Vec<_>>().join(" ");
                let message = if missing_objects.is_empty() {
                    message
                } else {
                    format!("{message}; {missing_objects}")
                };
                Err(GitError::Failed { command: "fsck".to_owned(), dir, message })
            }
            result => result.map(drop),
        }
    }
}
