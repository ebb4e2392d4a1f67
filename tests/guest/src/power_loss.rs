//! Checks crash images of recorded workloads. `tests/guest/power-loss` starts this program and describes its
//! options.
//!
//! The program divides the images among runs and starts itself for each run (`--run`). A run starts it once
//! more for the workload (`--workload`).
#![forbid(unsafe_code)]

use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::time::Instant;

use anyhow::{Context as _, bail, ensure};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use velo_guest::power::host;
use velo_guest::power::run::{PARAMETERS, Report, Run};
use velo_guest::power::workload::Phase;

/// Maximum number of images per record. More would mostly repeat its states.
const IMAGES_PER_RUN: usize = 140;
/// The images of the run that must fail.
const CONTROL_IMAGES: usize = 20;
/// Maximum number of failed images that are printed for a run.
const MAX_PRINTED_FAILURES: usize = 3;

struct Options {
    images: usize,
    seed: u64,
    phases: Vec<Phase>,
    durability: String,
    restart_every: usize,
    jobs: usize,
    keep: PathBuf,
    replay: Option<(String, String)>,
}

fn options(arguments: &[&str]) -> anyhow::Result<Options> {
    let mut options = Options {
        images: 10_000,
        seed: rand::rng().random(),
        phases: Phase::ALL.into(),
        durability: "fsync".to_owned(),
        restart_every: 25,
        jobs: std::thread::available_parallelism().map_or(1, usize::from),
        keep: PathBuf::new(),
        replay: None,
    };
    let mut arguments = arguments.iter().copied();
    while let Some(argument) = arguments.next() {
        let mut value = || arguments.next().with_context(|| format!("{argument} needs a value"));
        let number = || format!("{argument} needs a number");
        match argument {
            "--seed" => options.seed = value()?.parse().with_context(number)?,
            "--restart-every" => options.restart_every = value()?.parse().with_context(number)?,
            "--jobs" => options.jobs = value()?.parse().with_context(number)?,
            "--phase" => options.phases = vec![serde_json::from_value(value()?.into()).context("--phase")?],
            "--durability" => options.durability = value()?.to_owned(),
            "--keep" => options.keep = value()?.into(),
            "--replay" => options.replay = Some((value()?.to_owned(), value()?.to_owned())),
            count => {
                options.images = count.parse().with_context(|| format!("{count} is no number of images"))?
            }
        }
    }
    ensure!(options.images > 0 && options.jobs > 0, "the numbers of images and jobs must be at least 1");
    Ok(options)
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match dispatch(&arguments.iter().map(String::as_str).collect::<Vec<_>>()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("power-loss: FAILED: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn dispatch(arguments: &[&str]) -> anyhow::Result<()> {
    let report = match arguments {
        ["--workload", run] => return serde_json::from_str::<Run>(run)?.work(),
        ["--run", run] => serde_json::from_str::<Run>(run)?.record_and_check()?,
        ["--rerun", dir, image] => {
            let run: Run = serde_json::from_slice(&std::fs::read(Path::new(dir).join(PARAMETERS))?)?;
            host::prepare()?;
            run.check(Path::new(dir), Some(image.parse().context("--replay needs the number of an image")?))?
        }
        _ => {
            let options = options(arguments)?;
            return options
                .replay
                .as_ref()
                .map_or_else(|| check_all(&options), |(dir, image)| replay(dir, image));
        }
    };
    println!("{}", serde_json::to_string(&report)?);
    Ok(())
}

/// Starts this program in its own namespaces, and reads its report.
fn isolated(arguments: &[&str]) -> anyhow::Result<Report> {
    let output = host::unshared(&["--mount", "--net"])?.args(arguments).stderr(Stdio::inherit()).output()?;
    ensure!(output.status.success(), "a run has ended with {}: {}", output.status, arguments.join(" "));
    Ok(serde_json::from_slice(&output.stdout)?)
}

fn replay(dir: &str, image: &str) -> anyhow::Result<()> {
    let report = isolated(&["--rerun", dir, image])?;
    ensure!(report.images == 1, "the run in {dir} has no image {image}");
    if let Some(failure) = report.failures.first() {
        bail!("image {image}:\n  {}", failure.violations.join("\n  "));
    }
    println!("power-loss: image {image} has everything that was acknowledged");
    Ok(())
}

/// Divides the images evenly among the phases, and among as many rounds as they need.
fn plan(options: &Options) -> Vec<Run> {
    let mut random = StdRng::seed_from_u64(options.seed);
    // A short test has other variants with each seed.
    let first_round = random.random_range(0..60);
    let phases = options.phases.len();
    let count = (options.images.div_ceil(phases * IMAGES_PER_RUN) * phases).min(options.images);
    let first = |index: usize| index * options.images / count;
    let run = |index: usize| Run {
        phase: options.phases[index % phases],
        round: first_round + index / phases,
        seed: random.random(),
        durability: options.durability.clone(),
        first: first(index),
        images: first(index + 1) - first(index),
        restart_every: options.restart_every,
        keep: Some(options.keep.join(format!("{}-{}", options.seed, first(index)))),
    };
    (0..count).map(run).collect()
}

/// Proves that the check can fail: a store that does not flush must lose acknowledged content.
fn control(seed: u64) -> anyhow::Result<()> {
    let run = Run {
        phase: Phase::Ingest,
        round: 0,
        seed,
        durability: "process".to_owned(),
        first: 0,
        images: CONTROL_IMAGES,
        restart_every: 0,
        keep: None,
    };
    let report = isolated(&["--run", &serde_json::to_string(&run)?])?;
    let has_lost = |violations: &[String]| violations.iter().any(|line| line.starts_with("LOST: Content"));
    let lost = report.failures.iter().filter(|failure| has_lost(&failure.violations)).count();
    ensure!(lost > 0, "the check finds no loss with store.durability = \"process\"");
    println!(
        "power-loss: control with store.durability = \"process\": {lost} of {CONTROL_IMAGES} images lose content"
    );
    Ok(())
}

fn check_all(options: &Options) -> anyhow::Result<()> {
    println!("power-loss: seed {}, {} images", options.seed, options.images);
    let started_at = Instant::now();
    control(options.seed)?;
    let runs = Mutex::new(plan(options).into_iter());
    let next = || runs.lock().next();
    let job = || -> anyhow::Result<Vec<(Phase, Report)>> {
        let reports = std::iter::from_fn(next).map(|run| Ok((run.phase, execute(&run)?)));
        // After an error, the other jobs start no further run.
        reports.collect::<anyhow::Result<_>>().inspect_err(|_| while next().is_some() {})
    };
    let reports = std::thread::scope(|scope| {
        let jobs: Vec<_> = (0..options.jobs).map(|_| scope.spawn(job)).collect();
        jobs.into_iter().map(|job| job.join().expect("a job ends")).collect::<anyhow::Result<Vec<_>>>()
    })?
    .concat();

    let columns = ["images", "states", "velo up", "required", "dropped", "reordered", "torn", "failed"];
    println!("{:9}{}", "phase", columns.map(|name| format!("{name:>10}")).concat());
    let mut total = Report::default();
    for phase in &options.phases {
        let mut sum = Report::default();
        reports.iter().filter(|(of, _)| of == phase).for_each(|(_, report)| sum.add(report));
        print_row(&phase.name(), &sum);
        total.add(&sum);
    }
    print_row("all", &total);
    let failed = total.failures.len();
    ensure!(failed == 0, "{failed} of {} images with seed {}", total.images, options.seed);
    println!(
        "power-loss: nothing acknowledged is lost in {} images ({} s)",
        total.images,
        started_at.elapsed().as_secs()
    );
    Ok(())
}

/// Executes a run and prints its result.
fn execute(run: &Run) -> anyhow::Result<Report> {
    let report = isolated(&["--run", &serde_json::to_string(run)?])?;
    let last = run.first + run.images - 1;
    let failed = report.failures.len();
    let mut lines = format!(
        "{} (round {}), images {} to {last}: {failed} failed",
        run.phase.name(),
        run.round,
        run.first
    );
    for failure in report.failures.iter().take(MAX_PRINTED_FAILURES) {
        lines += &format!("\n  image {}: {}", failure.image, failure.violations.join("\n    "));
    }
    if let Some((failure, keep)) = report.failures.first().zip(run.keep.as_ref()) {
        lines +=
            &format!("\n  to repeat: tests/guest/power-loss --replay {} {}", keep.display(), failure.image);
    }
    println!("{lines}");
    Ok(report)
}

fn print_row(name: &str, report: &Report) {
    let Report { images, states, restarts, required, faults, failures } = report;
    let cells = [
        *images,
        *states,
        *restarts,
        *required,
        faults.dropped,
        faults.reordered,
        faults.torn,
        failures.len(),
    ];
    println!("{name:9}{}", cells.map(|cell| format!("{cell:>10}")).concat());
}
