//! The record of a run: counts of operations and faults, and the failed checks.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::sync::Mutex;
use std::time::Instant;

pub struct Journal {
    began: Instant,
    counts: Mutex<BTreeMap<String, u64>>,
    failures: Mutex<Vec<String>>,
}

impl Journal {
    pub fn new() -> Self {
        Self { began: Instant::now(), counts: Mutex::default(), failures: Mutex::default() }
    }

    /// Prints a line at once. The test runner would hold back the output of `println!` for hours.
    pub fn say(&self, text: &str) {
        let _ = writeln!(std::io::stdout(), "[{:7.1} s] {text}", self.began.elapsed().as_secs_f64());
    }

    /// Prints a line that the test runner shows only after a failure or with `--nocapture`.
    pub fn note(&self, text: &str) {
        println!("[{:7.1} s] {text}", self.began.elapsed().as_secs_f64());
    }

    pub fn count(&self, what: &str) {
        *self.counts.lock().expect("no holder panics").entry(what.to_owned()).or_default() += 1;
    }

    /// All counts in one line.
    pub fn counts(&self) -> String {
        let counts = self.counts.lock().expect("no holder panics");
        counts.iter().map(|(what, count)| format!("{what} {count}")).collect::<Vec<_>>().join(", ")
    }

    /// Records a failed check.
    pub fn fail(&self, what: &str) {
        self.say(&format!("FAILED: {what}"));
        let first_line = what.lines().next().unwrap_or_default().to_owned();
        self.failures.lock().expect("no holder panics").push(first_line);
    }

    pub fn failures(&self) -> Vec<String> {
        self.failures.lock().expect("no holder panics").clone()
    }
}
