//! Compares two builds of `velo` on the rows of one area.
//!
//! The builds take turns in alternating order, so that a change in the machine's speed affects both alike.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde::Serialize;

use crate::report::Row;
use crate::timing::median;

/// The values of one row: first those of this build, then those of the other.
struct Samples {
    name: String,
    unit: String,
    values: [Vec<f64>; 2],
}

/// The medians of one row.
#[derive(Serialize)]
struct Comparison {
    name: String,
    unit: String,
    value: f64,
    other: f64,
    /// `value / other`. The unit decides whether more is better.
    quotient: f64,
}

/// Runs this program `rounds` times with `arguments` for each executable, and prints the medians of each row.
pub fn compare(executables: [&Path; 2], arguments: &[String], rounds: u32, json: bool) -> Result<()> {
    for executable in executables {
        ensure!(executable.is_file(), "{} is not a file: name a build of velo", executable.display());
    }
    let mut samples = Vec::new();
    for round in 0..rounds {
        eprintln!("round {} of {rounds}", round + 1);
        for build in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
            add(&mut samples, build, measure(executables[build], arguments)?);
        }
    }
    let comparisons = medians(samples);
    ensure!(!comparisons.is_empty(), "no row was measured with both builds: check --only");
    if !json {
        println!("{}\n", crate::machine::describe());
        println!("{:<64} {:>10} {:>10} {:<6} this / other", "name", "this", "other", "unit");
    }
    for comparison in comparisons {
        let Comparison { name, unit, value, other, quotient } = &comparison;
        match json {
            true => println!("{}", serde_json::to_string(&comparison)?),
            false => println!("{name:<64} {value:>10.3} {other:>10.3} {unit:<6} {quotient:.2}"),
        }
    }
    Ok(())
}

fn measure(executable: &Path, arguments: &[String]) -> Result<Vec<Row>> {
    let mut run = Command::new(std::env::current_exe()?);
    run.args(arguments).args(["--json", "--rows-only"]).stderr(Stdio::inherit());
    let output = run.env("VELO_EXECUTABLE", std::path::absolute(executable)?).output()?;
    ensure!(output.status.success(), "the run with {} has failed", executable.display());
    let lines = String::from_utf8(output.stdout)?;
    lines.lines().map(|line| serde_json::from_str(line).with_context(|| format!("no row: {line}"))).collect()
}

fn add(samples: &mut Vec<Samples>, build: usize, rows: Vec<Row>) {
    for Row { name, unit, value, .. } in rows {
        let index = samples.iter().position(|known| known.name == name).unwrap_or_else(|| {
            samples.push(Samples { name, unit, values: Default::default() });
            samples.len() - 1
        });
        samples[index].values[build].push(value);
    }
}

fn medians(samples: Vec<Samples>) -> Vec<Comparison> {
    let complete = samples.into_iter().filter(|row| row.values.iter().all(|values| !values.is_empty()));
    let compare = |Samples { name, unit, values }| {
        let [value, other] = values.map(median);
        Comparison { name, unit, value, other, quotient: value / other }
    };
    complete.map(compare).collect()
}
