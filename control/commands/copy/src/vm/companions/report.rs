//! The outcome of `velo put --base` for each changed file.

use std::collections::BTreeMap;

use serde::Serialize;
use velo_context::output;
use velo_object::BlobId;

use crate::get::list_paths;

/// The deltas of one put.
#[derive(Debug, Clone, Default, Serialize)]
pub struct DeltaReport {
    /// Number of files with a delta.
    pub files: u64,
    /// Bytes of these files.
    pub bytes: u64,
    /// Bytes of their deltas.
    pub delta_bytes: u64,
    kept: Vec<Entry<Kept>>,
    skipped: Vec<Entry<Skipped>>,
}

#[derive(Debug, Clone, Serialize)]
struct Entry<T> {
    /// Empty for a single file.
    path: String,
    #[serde(flatten)]
    outcome: T,
}

/// A published delta.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Kept {
    #[serde(skip)]
    pub target: BlobId,
    pub format: DeltaFormat,
    pub bytes: u64,
    pub delta_bytes: u64,
    /// Number of files that the delta needs.
    pub bases: usize,
}

#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum DeltaFormat {
    Pages,
    Tensors,
}

/// The reason why a file has no delta.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case", tag = "reason")]
pub(super) enum Skipped {
    NewFile,
    BaseUnavailable,
    NoCommonTensors,
    TooDifferent,
}

impl Skipped {
    fn text(self) -> &'static str {
        match self {
            Self::NewFile => "the base has no large file at this path",
            Self::BaseUnavailable => "the base is unavailable or damaged",
            Self::NoCommonTensors => "the base has no tensor of the same name, type and shape",
            Self::TooDifferent => "it would save too little, because the base is too different",
        }
    }
}

impl DeltaReport {
    pub(super) fn add(&mut self, path: String, outcome: Result<Kept, Skipped>) {
        match outcome {
            Ok(outcome) => {
                self.files += 1;
                self.bytes += outcome.bytes;
                self.delta_bytes += outcome.delta_bytes;
                self.kept.push(Entry { path, outcome });
            }
            Err(outcome) => self.skipped.push(Entry { path, outcome }),
        }
    }

    /// Returns the files that got a delta.
    pub fn targets(&self) -> Vec<BlobId> {
        self.kept.iter().map(|entry| entry.outcome.target).collect()
    }

    /// Returns one line for each reason for which files got no delta.
    pub fn notes(&self) -> Vec<String> {
        let mut paths: BTreeMap<Skipped, Vec<String>> = BTreeMap::new();
        for entry in &self.skipped {
            paths.entry(entry.outcome).or_default().push(entry.path.clone());
        }
        let line = |(reason, paths): (Skipped, Vec<String>)| {
            if paths == [""] {
                return format!("no delta: {}", reason.text());
            }
            let count = output::count(paths.len() as u64, "file");
            format!("no delta for {count} ({}): {}", list_paths(paths.iter().cloned()), reason.text())
        };
        paths.into_iter().map(line).collect()
    }
}
