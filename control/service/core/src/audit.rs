//! The audit log: one JSON line for each change, refusal and, optionally, read.
//!
//! Each [`Kind`] has its own files and its own share of `audit.size`, so that a flood of refusals or uploads cannot
//! displace a change. A full `KIND.jsonl` replaces `KIND.1.jsonl`. A line that cannot be written does not fail its request.

use std::fs::{DirBuilder, File};
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use parking_lot::Mutex;
use serde::Serialize;
use velo_peers::access::Secret;

/// Maximum length of a text in a line, in characters.
const MAX_TEXT_CHARS: usize = 1024;
/// The number of kinds, and of the files of each.
const KINDS: usize = 4;
const GENERATIONS: u64 = 2;

/// The file that an event belongs in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A change of a name, policy, token, member or repository, or a purge.
    Change,
    /// An upload of content, or a change of one of Velo's own names.
    Upload,
    /// A request without sufficient rights.
    Refusal,
    /// Any other request.
    Read,
}

impl Kind {
    fn file_stem(self) -> &'static str {
        match self {
            Self::Change => "changes",
            Self::Upload => "uploads",
            Self::Refusal => "refusals",
            Self::Read => "reads",
        }
    }
}

/// The content of a line.
#[derive(Debug, Default, Serialize)]
pub struct Event {
    /// The label of the caller's token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The id of that token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_id: Option<String>,
    /// The setting or file whose secret the caller has presented.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<&'static str>,
    /// The user, if the caller runs on this host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The caller's address. A Unix socket has none.
    pub address: Option<IpAddr>,
    /// The header `X-Forwarded-For`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forwarded_for: Option<String>,
    /// The port: `api`, `s3`, `hub`, `git`, `oci`, `packages`, `builds`, `metrics` or `cluster`.
    pub port: &'static str,
    /// The method and path, without the query.
    pub request: String,
    /// The values that the path does not show, or the reason for a refusal.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// `ok`, `denied`, `failed`, or `unknown` if the caller left before the response.
    pub result: &'static str,
    /// The HTTP status.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
}

#[derive(Serialize)]
struct Line<'a> {
    time: String,
    node: &'a str,
    #[serde(flatten)]
    event: Event,
}

#[derive(Default)]
struct Output {
    file: Option<File>,
    has_failed: bool,
}

/// The audit log of this node.
pub struct Audit {
    dir: PathBuf,
    node: String,
    settings: velo_config::Audit,
    outputs: [Mutex<Output>; KINDS],
}

impl Audit {
    /// Creates a log whose files are opened at their first line.
    pub fn new(dir: PathBuf, node: String, settings: velo_config::Audit) -> Self {
        Self { dir, node, settings, outputs: Default::default() }
    }

    /// Returns whether events of this kind are logged.
    pub fn includes(&self, kind: Kind) -> bool {
        kind != Kind::Read || self.settings.reads
    }

    /// Appends a line.
    pub fn record(&self, kind: Kind, mut event: Event) {
        for text in [&mut event.request].into_iter().chain(&mut event.detail) {
            *text = Secret::redact(text).chars().take(MAX_TEXT_CHARS).collect();
        }
        let mut output = self.outputs[kind as usize].lock();
        let now = UNIX_EPOCH + Duration::from_millis(velo_runtime::now_ms());
        let time = humantime::format_rfc3339_millis(now).to_string();
        let mut line = serde_json::to_vec(&Line { time, node: &self.node, event }).expect("plain data");
        line.push(b'\n');
        let result = self.append(kind, &mut output.file, &line);
        if let (false, Err(error)) = (std::mem::replace(&mut output.has_failed, result.is_err()), result) {
            tracing::error!(%error, dir = %self.dir.display(), "cannot write the audit log: lines are lost");
        }
    }

    /// Returns whether the last line of some kind was lost.
    pub fn is_failing(&self) -> bool {
        self.outputs.iter().any(|output| output.lock().has_failed)
    }

    fn append(&self, kind: Kind, open: &mut Option<File>, line: &[u8]) -> io::Result<()> {
        let path = self.dir.join(format!("{}.jsonl", kind.file_stem()));
        let reopen = || {
            DirBuilder::new().recursive(true).mode(0o750).create(&self.dir)?;
            File::options().append(true).create(true).mode(0o640).open(&path)
        };
        // An operator may have moved or deleted the file.
        let is_current = |file: &File| Some(file.metadata().ok()?.ino() == path.metadata().ok()?.ino());
        let mut file = open.take().filter(|file| is_current(file) == Some(true)).map_or_else(reopen, Ok)?;
        let mut size_bytes = file.metadata()?.len();
        if size_bytes + line.len() as u64 > self.settings.size.0 / KINDS as u64 / GENERATIONS {
            std::fs::rename(&path, path.with_extension("1.jsonl"))?;
            (file, size_bytes) = (reopen()?, 0);
        }
        // A full disk must not leave half a line.
        file.write_all(line).inspect_err(|_| _ = file.set_len(size_bytes))?;
        *open = Some(file);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_stay_bounded_and_displace_no_change() {
        let (dir, size) = (tempfile::tempdir().expect("a directory"), velo_config::Bytes(1 << 20));
        let audit = Audit::new(dir.path().into(), "n".into(), velo_config::Audit { size, reads: false });
        let secret = Secret::from_bytes([7; 32]).reveal();
        audit.record(Kind::Change, Event { request: format!("PUT /a\n{secret}"), ..Event::default() });
        for _ in 0..2000 {
            audit.record(Kind::Refusal, Event { request: "x".repeat(5000), ..Event::default() });
        }
        let read = |name| std::fs::read_to_string(dir.path().join(name)).expect("a file");
        assert!(
            (size.0 / 8..=size.0 / 4)
                .contains(&((read("refusals.jsonl") + &read("refusals.1.jsonl")).len() as u64))
        );
        let change: serde_json::Value = serde_json::from_str(&read("changes.jsonl")).expect("one line");
        assert_eq!(change["request"], "PUT /a\nvelo_0707070707070707…");

        std::fs::remove_dir_all(dir.path()).expect("removed");
        audit.record(Kind::Change, Event::default());
        assert_eq!((read("changes.jsonl").lines().count(), audit.is_failing()), (1, false));
    }
}
