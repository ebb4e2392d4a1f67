//! The record of a run: counts of operations and faults, and the failed checks.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::Instant;

use parking_lot::Mutex;

pub struct Journal {
    started_at: Instant,
    counts: Mutex<BTreeMap<String, u64>>,
    failures: Mutex<Vec<String>>,
}

impl Journal {
    pub fn new() -> Self {
        Self { started_at: Instant::now(), counts: Mutex::default(), failures: Mutex::default() }
    }

    /// Prints a line at once. The test runner would hold back the output of `println!` for hours.
    pub fn print(&self, text: &str) {
        let _ = writeln!(std::io::stdout(), "[{:7.1} s] {text}", self.started_at.elapsed().as_secs_f64());
    }

    /// Prints a line that the test runner shows only after a failure or with `--nocapture`.
    pub fn note(&self, text: &str) {
        println!("[{:7.1} s] {text}", self.started_at.elapsed().as_secs_f64());
    }

    pub fn count(&self, description: &str) {
        *self.counts.lock().entry(description.to_owned()).or_default() += 1;
    }

    /// All counts in one line.
    pub fn counts(&self) -> String {
        let counts = self.counts.lock();
        counts
            .iter()
            .map(|(description, count)| format!("{description} {count}"))
            .collect::<Vec<_>>()
            .join(", ")
    }

    /// Records a failed check.
    pub fn fail(&self, description: &str) {
        self.print(&format!("FAILED: {description}"));
        let first_line = description.lines().next().unwrap_or_default().to_owned();
        self.failures.lock().push(first_line);
    }

    pub fn failures(&self) -> Vec<String> {
        self.failures.lock().clone()
    }
}
