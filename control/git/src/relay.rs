//! Relays ref updates to the owner's own hook `proc-receive`, such as `refs/for/` on a code review server.

use std::io;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::pkt_line;
use crate::ref_update::RefUpdate;

/// A value of `receive.procReceiveRefs`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Pattern {
    prefix: String,
    created: bool,
    deleted: bool,
    modified: bool,
    /// Whether the prefix match is inverted.
    negative: bool,
}

impl Pattern {
    pub(crate) fn parse(text: &str) -> Self {
        let (kinds, prefix) = text.split_once(':').unwrap_or(("adm", text));
        let prefix = prefix.trim_end_matches('/').to_owned();
        let has = |kind| kinds.contains(kind);
        Self { prefix, created: has('a'), deleted: has('d'), modified: has('m'), negative: has('!') }
    }

    pub(crate) fn matches(&self, update: &RefUpdate) -> bool {
        let applies = match (update.creates(), update.deletes()) {
            (true, _) => self.created,
            (_, true) => self.deleted,
            _ => self.modified,
        };
        let rest = update.name().strip_prefix(self.prefix.as_bytes());
        applies && rest.is_some_and(|rest| rest.is_empty() || rest[0] == b'/') != self.negative
    }
}

/// Runs the owner's hook, and returns its report.
pub(crate) fn run(
    hook: &Path,
    version_line: &[u8],
    updates: &[RefUpdate],
    options: &[Vec<u8>],
) -> io::Result<Vec<Vec<u8>>> {
    if updates.is_empty() {
        return Ok(Vec::new());
    }
    let mut child = Command::new(hook).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let mut stdin = child.stdin.take().expect("a pipe");
    let mut stdout = child.stdout.take().expect("a pipe");
    pkt_line::write_list(&mut stdin, [version_line])?;
    let response = pkt_line::read_list(&mut stdout)?;
    let wants_options = response.iter().any(|line| pkt_line::has_capability(line, b"push-options"));
    let lines: Vec<Vec<u8>> = updates.iter().map(|update| update.line(update.name())).collect();
    pkt_line::write_unterminated(&mut stdin, &lines)?;
    if wants_options {
        pkt_line::write_unterminated(&mut stdin, options)?;
    }
    drop(stdin);
    let reports = pkt_line::read_list(&mut stdout)?;
    child.wait()?;
    Ok(reports)
}
