//! The audit log: one JSON line for each change, refusal and, optionally, read.
//!
//! Each [`Kind`] has its own files and its own share of `audit.size`, so that a flood of refusals or uploads cannot
//! displace a change. A full `KIND.jsonl` replaces `KIND.1.jsonl`. The changes and uploads of the replaced file move
//! to `KIND.kept.jsonl` (`kept.rs`). A line that cannot be written does not fail its request.

mod kept;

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
/// The number of kinds.
const KINDS: usize = 4;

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
    /// Whether its lines must be complete, and must survive those of other callers.
    fn is_protected(self) -> bool {
        matches!(self, Self::Change | Self::Upload)
    }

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
#[derive(Debug, Clone, Default, Serialize)]
pub struct Event {
    /// The label of the caller's token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The id of that token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_id: Option<String>,
    /// The id of the first token that has created it, unless that administers all names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub team: Option<String>,
    /// The subject of a job's OpenID Connect token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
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

    /// Appends a line. The long detail of a change continues in further lines.
    pub fn record(&self, kind: Kind, mut event: Event) {
        event.request = Secret::redact(&event.request).chars().take(MAX_TEXT_CHARS).collect();
        let detail = event.detail.take().map(|text| Secret::redact(&text));
        let mut rest = detail.as_deref();
        while let Some(text) = rest
            && let Some((limit, _)) = text.char_indices().nth(MAX_TEXT_CHARS)
        {
            let (part, next) = text.split_at(text[..limit].rfind(", ").map_or(limit, |comma| comma + 2));
            self.write_line(kind, Event { detail: Some(part.to_owned()), ..event.clone() });
            if !kind.is_protected() {
                return;
            }
            rest = Some(next);
        }
        self.write_line(kind, Event { detail: rest.map(str::to_owned), ..event });
    }

    fn write_line(&self, kind: Kind, event: Event) {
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
        let max_bytes = self.settings.size.0 / KINDS as u64 / if kind.is_protected() { 3 } else { 2 };
        if size_bytes + line.len() as u64 > max_bytes {
            // After a failure, as on a full disk, new lines matter more than old ones.
            if kind.is_protected()
                && let Err(error) =
                    kept::add(&path.with_extension("kept.jsonl"), &path.with_extension("1.jsonl"), max_bytes)
            {
                tracing::error!(%error, "cannot keep the older lines of the audit log");
            }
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
    fn a_team_displaces_only_its_own_changes() {
        let dir = tempfile::tempdir().expect("a directory");
        let audit = Audit::new(
            dir.path().into(),
            "n".into(),
            velo_config::Audit { size: velo_config::Bytes(1 << 20), reads: false },
        );
        let keys = Vec::from_iter((0..1000).map(|key| format!("key-{key}.bin")));
        audit.record(
            Kind::Change,
            Event { token_id: Some("a".into()), detail: Some(keys.join(", ")), ..Event::default() },
        );
        for token in 0..10_000 {
            audit.record(
                Kind::Change,
                Event { team: Some("b".into()), token_id: Some(token.to_string()), ..Event::default() },
            );
        }
        let files = dir.path().read_dir().expect("a directory").flatten();
        let log: String = files.map(|file| std::fs::read_to_string(file.path()).expect("text")).collect();
        assert!(keys.iter().all(|key| log.contains(key)) && log.contains("\"9999\""));
        assert!(log.len() <= 1 << 18 && !log.contains("\"5000\""));
    }

    #[test]
    fn refusals_stay_bounded_and_displace_no_change() {
        let dir = tempfile::tempdir().expect("a directory");
        let size = velo_config::Bytes(1 << 20);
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
