//! Collects results as rows, checks their thresholds, and writes them as a table or as JSON.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde::{Deserialize, Serialize};

use crate::machine;

/// One result.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Row {
    /// Name of the measurement.
    pub name: String,
    /// The median.
    pub value: f64,
    /// Unit of `value`.
    pub unit: String,
    /// Name and result of the baseline from the same run.
    pub against: String,
    /// Improvement factor over the baseline. Higher is better for every unit.
    pub ratio: Option<f64>,
    /// Minimum ratio, or maximum value if there is no ratio. `None` for an informational row.
    pub bar: Option<f64>,
    /// Target, which is not enforced.
    pub goal: Option<f64>,
    /// Whether the row meets its threshold.
    pub ok: bool,
}

/// Minimum and target of a ratio.
#[derive(Debug, Clone, Copy)]
pub struct Thresholds {
    /// Minimum ratio. `None` for an informational row.
    pub floor: Option<f64>,
    /// Target, which is not enforced.
    pub goal: Option<f64>,
}

impl Thresholds {
    /// No thresholds, for an informational row.
    pub const NONE: Self = Self { floor: None, goal: None };

    /// Sets both the minimum and the target.
    pub const fn new(floor: f64, goal: f64) -> Self {
        Self { floor: Some(floor), goal: Some(goal) }
    }
}

/// All rows of a run. Each is printed when it is added.
pub struct Report {
    rows: Vec<Row>,
    json: bool,
    only: Option<String>,
    is_published: bool,
    notes: Vec<String>,
}

impl Report {
    /// Creates an empty report, and prints the table header unless `json` is set.
    pub fn new(json: bool, only: Option<String>, is_published: bool) -> Self {
        if !json {
            println!("{}\n", machine::describe());
            println!(
                "{:<52} {:>9} {:<6} {:>7} {:>6} {:>6}  against",
                "name", "value", "unit", "ratio", "bar", "goal"
            );
        }
        Self { rows: Vec::new(), json, only, is_published, notes: Vec::new() }
    }

    /// Returns whether `--only` selects this name.
    pub fn is_selected(&self, name: &str) -> bool {
        self.only.as_ref().is_none_or(|only| name.contains(only.as_str()))
    }

    /// Returns whether this run replaces the files in `benches/results`.
    pub fn is_published(&self) -> bool {
        self.is_published
    }

    /// Adds a note to the table, for example about a missing tool.
    pub fn note(&mut self, text: impl Into<String>) {
        let text = text.into();
        eprintln!("note: {text}");
        self.notes.push(text);
    }

    /// Adds a row that is `ratio` times better than its baseline.
    pub fn ratio(
        &mut self,
        name: &str,
        (value, unit): (f64, &'static str),
        against: String,
        ratio: f64,
        thresholds: Thresholds,
    ) {
        let Thresholds { floor: bar, goal } = thresholds;
        let ok = bar.is_none_or(|bar| ratio >= bar);
        let name = name.to_owned();
        let unit = unit.to_owned();
        self.push(Row { name, value, unit, against, ratio: Some(ratio), bar, goal, ok });
    }

    /// Adds a row whose value must be at most `bar`.
    pub fn at_most(&mut self, name: &str, value: f64, unit: &'static str, bar: f64, goal: f64) {
        let ok = value <= bar;
        let row = Row {
            name: name.to_owned(),
            value,
            unit: unit.to_owned(),
            against: "an absolute bound".to_owned(),
            ratio: None,
            bar: Some(bar),
            goal: Some(goal),
            ok,
        };
        self.push(row);
    }

    /// Adds an informational row.
    pub fn info(&mut self, name: &str, value: f64, unit: &'static str) {
        let against = "stated".to_owned();
        let ratio = None;
        let bar = None;
        let goal = None;
        let name = name.to_owned();
        let unit = unit.to_owned();
        self.push(Row { name, value, unit, against, ratio, bar, goal, ok: true });
    }

    /// Adds a row.
    pub fn push(&mut self, row: Row) {
        if self.json {
            println!("{}", serde_json::to_string(&row).expect("numbers and texts"));
        } else {
            println!("{}", line(&row));
        }
        self.rows.push(row);
    }

    /// Returns whether every row meets its threshold.
    pub fn all_ok(&self) -> bool {
        self.rows.iter().all(|row| row.ok)
    }

    /// Replaces `benches/results/AREA.md`. Only a full run does so.
    pub fn write(&self, area: &str) -> anyhow::Result<()> {
        if self.rows.is_empty() || !self.is_published {
            return Ok(());
        }
        let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("results");
        fs::create_dir_all(&dir)?;
        let file = dir.join(format!("{area}.md"));
        let heading = format!(
            "# {area}\n\nMade by `cargo run --release -p velo-benches -- {area}`. A ratio above 1 means that Velo was better than its rival in the same run.\n"
        );
        Ok(fs::write(file, format!("{heading}\n## {}\n\n{}", machine::processor(), self.section()))?)
    }

    fn section(&self) -> String {
        let measured = format!("{} at commit {}: {}", machine::today(), commit(), machine::describe());
        let rows: Vec<String> = self.rows.iter().map(table_line).collect();
        let mut text = format!(
            "Measured on {measured}.\n\n| what | value | unit | against | ratio | floor | goal | ok |\n|---|---|---|---|---|---|---|---|\n{}\n",
            rows.join("\n")
        );
        if !self.notes.is_empty() {
            text.push_str("\nNotes:\n");
            text.extend(self.notes.iter().map(|note| format!("- {note}\n")));
        }
        text
    }
}

/// Returns the commit of the source tree, and says so if the code differs from it.
fn commit() -> String {
    let git = |arguments: &[&str]| {
        let output =
            Command::new("git").arg("-C").arg(env!("CARGO_MANIFEST_DIR")).args(arguments).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let Some(id) = git(&["rev-parse", "--short=8", "HEAD"]) else { return "unknown".into() };
    let changes = git(&["status", "--porcelain", "--", ":/*.rs", ":/*.toml", ":/*.lock", ":/*.py"]);
    if changes.is_some_and(|changes| changes.is_empty()) { id } else { format!("{id} with changes") }
}

fn table_line(row: &Row) -> String {
    let number = |value: Option<f64>| value.map_or_else(|| "–".to_owned(), |value| format!("{value:.2}"));
    format!(
        "| {} | {:.3} | {} | {} | {} | {} | {} | {} |",
        row.name,
        row.value,
        row.unit,
        row.against,
        number(row.ratio),
        number(row.bar),
        number(row.goal),
        match (row.ok, row.bar) {
            (false, _) => "**no**",
            (true, Some(_)) => "yes",
            (true, None) => "–",
        }
    )
}

fn line(row: &Row) -> String {
    let number = |value: Option<f64>| value.map_or_else(String::new, |value| format!("{value:.2}"));
    format!(
        "{:<52} {:>9.3} {:<6} {:>7} {:>6} {:>6}  {}{}",
        row.name,
        row.value,
        row.unit,
        number(row.ratio),
        number(row.bar),
        number(row.goal),
        row.against,
        if row.ok { "" } else { "  ** MISSED **" }
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_row_with_a_limit_has_a_verdict() {
        let mut report = Report::new(true, None, false);
        for thresholds in [Thresholds::NONE, Thresholds::new(0.3, 1.0), Thresholds::new(0.9, 1.0)] {
            report.ratio("slow", (1.0, "s"), "cp".into(), 0.36, thresholds);
        }
        let lines: Vec<String> = report.rows.iter().map(table_line).collect();
        let verdicts: Vec<&str> = lines.iter().filter_map(|line| line.rsplit(' ').nth(1)).collect();
        assert_eq!(verdicts, ["–", "yes", "**no**"]);
    }
}
