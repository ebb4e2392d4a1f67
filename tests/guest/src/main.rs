//! Repeatedly cuts the power of a guest that runs Velo, and checks after each boot that nothing acknowledged
//! is lost.
//!
//! Usage: `hard-stops --run SCRIPT --velo EXECUTABLE [--seed S] [--durability fsync|process] [STOPS]`
#![forbid(unsafe_code)]

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use velo_guest::ledger::{Event, Ledger};
use velo_guest::machine::{GuestOutput, Machine, RunningGuest};

/// Size of the disk. The nodes store about 50 MiB.
const DISK_BYTES: u64 = 1 << 30;
/// Exit status of `tests/guest/run` if this host cannot run a guest.
const SKIPPED: i32 = 77;
/// Maximum number of tolerated QEMU crashes.
const MAX_QEMU_CRASHES: u32 = 5;

struct Options {
    run: PathBuf,
    velo: PathBuf,
    seed: u64,
    stops: u32,
    durability: String,
}

fn options() -> anyhow::Result<Options> {
    let mut run = None;
    let mut velo = None;
    let mut seed = None;
    let mut stops = 100;
    let mut durability = "fsync".to_owned();
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        let mut value = || arguments.next().with_context(|| format!("{argument} needs a value"));
        match argument.as_str() {
            "--run" => run = Some(PathBuf::from(value()?)),
            "--velo" => velo = Some(PathBuf::from(value()?)),
            "--seed" => seed = Some(value()?.parse().context("a seed is a number")?),
            "--durability" => durability = value()?,
            count => stops = count.parse().with_context(|| format!("{count} is no number of stops"))?,
        }
    }
    let run = run.context("no --run: tests/guest/hard-stops gives it")?;
    let velo = velo.context("no --velo: tests/guest/hard-stops gives it")?;
    Ok(Options { run, velo, seed: seed.unwrap_or_else(|| rand::rng().random()), stops, durability })
}

fn main() -> ExitCode {
    let scratch = match tempfile::Builder::new().prefix("velo-hard-stops-").tempdir() {
        Ok(scratch) => scratch,
        Err(error) => {
            eprintln!("hard-stops: no temporary directory: {error}");
            return ExitCode::FAILURE;
        }
    };
    let result = options().and_then(|options| HardStops::new(options, scratch.path())?.run());
    match result {
        Ok(Outcome::Passed) => ExitCode::SUCCESS,
        Ok(Outcome::Skipped) => ExitCode::from(SKIPPED as u8),
        Err(error) => {
            let kept = scratch.keep();
            eprintln!("hard-stops: FAILED: {error:#}");
            eprintln!(
                "hard-stops: the disk's image, the nodes' logs and the ledger are in {}",
                kept.display()
            );
            ExitCode::FAILURE
        }
    }
}

enum Outcome {
    Passed,
    Skipped,
}

/// The phase in which the power is cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Recovery,
    Work,
}

/// One stop, drawn from the seed.
#[derive(Debug)]
struct Plan {
    phase: Phase,
    events: usize,
    after: Duration,
    amid_writes: bool,
    keep: f64,
    writeback_s: u32,
    mount: String,
}

impl Plan {
    fn draw(random: &mut StdRng) -> Self {
        let phase = if random.random_bool(0.15) { Phase::Recovery } else { Phase::Work };
        // The cut follows a number of events and then a delay, so that it depends little on the host's load.
        let (events, after_ms) = match phase {
            Phase::Recovery => (0, random.random_range(0..3000)),
            Phase::Work => (random.random_range(0..10), random.random_range(0..2500)),
        };
        // Most writes are flushed at once, so a cut at a random time would rarely hit unflushed blocks.
        let amid_writes = random.random_bool(0.6);
        let keep = match random.random_range(0..4) {
            0 | 1 => 0.0,
            2 => 0.5,
            _ => random.random_range(0.05..0.95),
        };
        // Delay of the guest kernel's background writeback.
        let writeback_s = if random.random_bool(0.5) { 0 } else { 30 };
        // Commit interval of the journal. With `noauto_da_alloc` a rename does not flush data, as on other
        // file systems.
        let commit = [1, 5, 300][random.random_range(0..3)];
        let after = Duration::from_millis(after_ms);
        let mount = format!("noauto_da_alloc,commit={commit}");
        Self { phase, events, after, amid_writes, keep, writeback_s, mount }
    }
}

#[derive(Debug, Default)]
struct Totals {
    in_recovery: u32,
    amid_put: u32,
    amid_pull: u32,
    lost_blocks: usize,
    kept_blocks: usize,
    puts: usize,
    pulls: usize,
    pins: usize,
    refs: usize,
    removals: usize,
    checked: usize,
    read_back: usize,
    qemu_crashes: u32,
}

impl Totals {
    fn acknowledged(&self) -> usize {
        self.puts + self.pulls + self.pins + self.refs + self.removals
    }

    fn count(&mut self, event: &Event) {
        match event {
            Event::Checked { roots, read_back } => {
                self.checked += roots;
                self.read_back += read_back;
            }
            Event::Put { .. } => self.puts += 1,
            Event::Pulled { .. } => self.pulls += 1,
            Event::Pinned { .. } => self.pins += 1,
            Event::Ref { .. } => self.refs += 1,
            Event::Removed { .. } => self.removals += 1,
            Event::Starting
            | Event::Working
            | Event::TryPut { .. }
            | Event::TryPull { .. }
            | Event::TryRemove { .. }
            | Event::TryRef { .. } => {}
        }
    }
}

struct HardStops {
    options: Options,
    machine: Machine,
    workload: String,
    ledger: Ledger,
    totals: Totals,
}

impl HardStops {
    fn new(options: Options, scratch: &Path) -> anyhow::Result<Self> {
        let workload = std::env::current_exe()?.with_file_name("guest-workload");
        ensure!(workload.exists(), "{} is not built", workload.display());
        let workload = workload.to_str().context("a path that is not UTF-8")?.to_owned();
        let machine = Machine::new(&options.run, scratch, DISK_BYTES)?;
        Ok(Self { options, machine, workload, ledger: Ledger::default(), totals: Totals::default() })
    }

    fn run(mut self) -> anyhow::Result<Outcome> {
        println!("hard-stops: {} stops, seed {}", self.options.stops, self.options.seed);
        if !self.check_disk_loses_writes()? {
            return Ok(Outcome::Skipped);
        }
        self.run_through("noauto_da_alloc", &["nodes", "make"]).context("while the cluster was made")?;
        let started_at = Instant::now();
        for number in 1..=self.options.stops {
            let mut random = StdRng::seed_from_u64(self.options.seed.wrapping_add(u64::from(number)));
            let plan = Plan::draw(&mut random);
            while !self
                .stop(number, &plan, &mut random)
                .with_context(|| format!("in boot {number}, planned as {plan:?}"))?
            {}
        }
        self.run_through("defaults", &["nodes", "check"]).context("after the last stop")?;
        let totals = &self.totals;
        println!(
            "hard-stops: passed: {} stops ({} during recovery, {} in the middle of a put, {} of a pull) in {} s; {} puts, {} \
             pulls, {} pins, {} refs and {} removals acknowledged; {} roots and refs checked, {} trees read back; {} \
             unflushed blocks lost, {} kept",
            self.options.stops,
            totals.in_recovery,
            totals.amid_put,
            totals.amid_pull,
            started_at.elapsed().as_secs(),
            totals.puts,
            totals.pulls,
            totals.pins,
            totals.refs,
            totals.removals,
            totals.checked,
            totals.read_back,
            totals.lost_blocks,
            totals.kept_blocks,
        );
        Ok(Outcome::Passed)
    }

    /// Control experiment: a power cut must keep a flushed file, and lose writes in the disk's cache and in
    /// the page cache. Returns false if this host cannot run a guest.
    fn check_disk_loses_writes(&mut self) -> anyhow::Result<bool> {
        let mut random = StdRng::seed_from_u64(self.options.seed);
        let guest = self.machine.boot("noauto_da_alloc,commit=300", &[&self.workload, "lossy", "write"])?;
        loop {
            match guest.next_line(None) {
                GuestOutput::Line(line) if line == "written" => break,
                GuestOutput::Line(line) => println!("guest: {line}"),
                GuestOutput::Nothing | GuestOutput::End => {
                    let (status, _) = guest.end()?;
                    ensure!(status.code() == Some(SKIPPED), "the guest ended with {status}");
                    return Ok(false);
                }
            }
        }
        let (cut, _) = guest.cut_power(0.0, &mut random)?;
        let lines = self.run_through("noauto_da_alloc", &["lossy", "read"])?;
        ensure!(
            lines == ["1 1 0"],
            "the disk does not lose what it should, or loses what it should not: flushed, direct, cached: {lines:?}"
        );
        println!("hard-stops: the disk loses unflushed writes ({} blocks)", cut.lost_blocks);
        Ok(true)
    }

    /// Runs the workload to completion and records its events. Returns its other output.
    fn run_through(&mut self, mount: &str, arguments: &[&str]) -> anyhow::Result<Vec<String>> {
        self.write_ledger()?;
        let [velo, durability] = self.environment()?;
        let command = ["env", &velo, &durability, &self.workload];
        let guest = self.machine.boot(mount, &[&command, arguments].concat())?;
        let (status, lines) = guest.end()?;
        let others = self.record_events(lines)?;
        ensure!(status.success(), "the guest ended with {status}: {}", others.join("\n"));
        Ok(others)
    }

    fn environment(&self) -> anyhow::Result<[String; 2]> {
        let velo = self.options.velo.to_str().context("a path that is not UTF-8")?;
        Ok([format!("VELO_EXECUTABLE={velo}"), format!("VELO_STORE_DURABILITY={}", self.options.durability)])
    }

    fn write_ledger(&self) -> anyhow::Result<()> {
        Ok(std::fs::write(self.machine.out().join("ledger"), serde_json::to_vec_pretty(&self.ledger)?)?)
    }

    /// Boots the guest and cuts its power as planned. Returns false if QEMU crashed first, which does not
    /// count as a stop.
    fn stop(&mut self, number: u32, plan: &Plan, random: &mut StdRng) -> anyhow::Result<bool> {
        let started_at = Instant::now();
        self.write_ledger()?;
        let seed = random.random::<u64>().to_string();
        let [velo, durability] = self.environment()?;
        let writeback = plan.writeback_s.to_string();
        let command = ["env", &velo, &durability, &self.workload, "nodes", "work", &seed, &writeback];
        let guest = self.machine.boot(&plan.mount, &command)?;
        let mut output = Vec::new();
        let WaitResult::Planned(working) = listen(&guest, plan, &mut output) else {
            let (status, late) = guest.end_keeping(plan.keep, random)?;
            output.extend(late);
            let others = self.record_events(output)?;
            self.totals.qemu_crashes += 1;
            ensure!(
                status.code().is_some_and(|code| code > 128) && self.totals.qemu_crashes <= MAX_QEMU_CRASHES,
                "the guest ended by itself ({status}): {}",
                others.join("\n")
            );
            println!("hard-stops: {number}: QEMU died ({status}); repeating this stop");
            return Ok(false);
        };
        if plan.amid_writes {
            guest.wait_for_unflushed(Duration::from_secs(3));
        }
        let (cut, late) = guest.cut_power(plan.keep, random)?;
        output.extend(late);
        let before = self.totals.acknowledged();
        let (amid_put, amid_pull) = pending_operations(&output);
        self.totals.amid_put += u32::from(amid_put);
        self.totals.amid_pull += u32::from(amid_pull);
        let others = self.record_events(output)?;
        ensure!(others.is_empty(), "unexpected output of the guest: {}", others.join("\n"));
        self.totals.in_recovery += u32::from(plan.phase == Phase::Recovery);
        self.totals.lost_blocks += cut.lost_blocks;
        self.totals.kept_blocks += cut.kept_blocks;
        println!(
            "hard-stops: {number}: {:?} + {} events + {} ms{}, {}, writeback {} s: {} acknowledged, {} unflushed blocks lost, \
             {} kept; {:.1} s{}",
            plan.phase,
            plan.events,
            plan.after.as_millis(),
            if plan.amid_writes { ", amid writes" } else { "" },
            plan.mount,
            plan.writeback_s,
            self.totals.acknowledged() - before,
            cut.lost_blocks,
            cut.kept_blocks,
            started_at.elapsed().as_secs_f64(),
            working.map_or_else(String::new, |at| format!(
                ", working after {:.1} s",
                (at - started_at).as_secs_f64()
            )),
        );
        Ok(true)
    }

    /// Records the events among `lines`, and returns the other lines.
    fn record_events(&mut self, lines: Vec<String>) -> anyhow::Result<Vec<String>> {
        let mut others = Vec::new();
        for line in lines {
            let Ok(event) = serde_json::from_str::<Event>(&line) else {
                // The power cut can truncate the last event. Other lines are errors of the workload.
                if !line.starts_with('{') {
                    others.push(line);
                }
                continue;
            };
            self.totals.count(&event);
            self.ledger.record(&event);
        }
        Ok(others)
    }
}

/// Returns whether a put and whether a pull was running at the end of the output.
fn pending_operations(output: &[String]) -> (bool, bool) {
    let mut put = false;
    let mut pull = false;
    for event in output.iter().filter_map(|line| serde_json::from_str(line).ok()) {
        match event {
            Event::TryPut { .. } => put = true,
            Event::Put { .. } => put = false,
            Event::TryPull { .. } => pull = true,
            Event::Pulled { .. } => pull = false,
            _ => {}
        }
    }
    (put, pull)
}

/// Result of waiting for the planned cut.
enum WaitResult {
    /// The cut is due. Contains the start time of the workload, if it has started.
    Planned(Option<Instant>),
    /// The guest has exited or hangs.
    End,
}

/// Collects output until the planned cut is due.
fn listen(guest: &RunningGuest<'_>, plan: &Plan, output: &mut Vec<String>) -> WaitResult {
    let begins = match plan.phase {
        Phase::Recovery => Event::Starting,
        Phase::Work => Event::Working,
    };
    let mut started = false;
    let mut events = 0;
    let mut deadline = None;
    let mut working = None;
    loop {
        match guest.next_line(deadline) {
            GuestOutput::Line(line) => {
                if let Ok(event) = serde_json::from_str::<Event>(&line) {
                    events += usize::from(started);
                    started |= event == begins;
                    if event == Event::Working {
                        working = Some(Instant::now());
                    }
                }
                output.push(line);
                if started && events >= plan.events && deadline.is_none() {
                    deadline = Some(Instant::now() + plan.after);
                }
            }
            GuestOutput::Nothing if deadline.is_some() => return WaitResult::Planned(working),
            GuestOutput::Nothing | GuestOutput::End => return WaitResult::End,
        }
    }
}
