//! Counts of the steps, faults and sequences of a run.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// Result of a step that violated no oracle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Succeeded,
    /// A `get` of pinned content succeeded, but not at the first attempt.
    Retried,
    /// Velo refused the step, reported an error or timed out, for example because the content is lost.
    Failed,
    /// A route other than `get` returned silently damaged bytes before a scrub.
    Exempt,
}

impl Outcome {
    pub fn of(succeeded: bool) -> Self {
        if succeeded { Self::Succeeded } else { Self::Failed }
    }
}

#[derive(Default)]
pub struct Statistics {
    /// For each kind of step: the count of each outcome, and the total time.
    steps: BTreeMap<&'static str, ([u64; 4], Duration)>,
    faults: BTreeMap<&'static str, u64>,
    sequences: u64,
    pub failed_seeds: Vec<u64>,
}

impl Statistics {
    pub fn count_step(&mut self, kind: &'static str, outcome: Outcome, elapsed: Duration) {
        let (counts, time) = self.steps.entry(kind).or_default();
        counts[outcome as usize] += 1;
        *time += elapsed;
    }

    pub fn count_fault(&mut self, kind: &'static str) {
        *self.faults.entry(kind).or_default() += 1;
    }

    pub fn count_sequence(&mut self, seed: u64, passed: bool) {
        self.sequences += 1;
        if !passed {
            self.failed_seeds.push(seed);
        }
    }

    pub fn count(&self, kind: &str, outcome: Outcome) -> u64 {
        self.steps.get(kind).map_or(0, |(counts, _)| counts[outcome as usize])
    }

    pub fn summary(&self) -> String {
        let steps: u64 = self.steps.values().flat_map(|(counts, _)| counts).sum();
        let faults: u64 = self.faults.values().sum();
        let failed = self.failed_seeds.len();
        let sequences = self.sequences;
        format!("{steps} steps, {faults} faults, {failed} of {sequences} sequences failed")
    }
}

impl fmt::Display for Statistics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "step            succeeded  retried   failed   exempt  seconds")?;
        for (kind, ([succeeded, retried, failed, exempt], time)) in &self.steps {
            writeln!(f, "{kind:<16}{succeeded:>9}{retried:>9}{failed:>9}{exempt:>9}{:>9}", time.as_secs())?;
        }
        write!(f, "faults: {:?}\n{}", self.faults, self.summary())
    }
}
