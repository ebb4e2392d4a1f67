//! The faults, and their schedule.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use rustix::process::{Pid, Signal, kill_process};
use velo_tests::disk::run;
use velo_tests::namespaces::DEVICE;

use super::world::{NODES, World};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The node's link is down.
    Cut,
    /// The node loses a tenth of the packets that it receives.
    Loss,
    /// The node's disk has no free block.
    DiskFull,
    /// Writes to the node's disk block.
    DiskStalled,
    /// Writes to the node's store fail.
    DiskFailing,
    /// The node's clock steps forwards, and later back.
    ClockAhead,
    /// The node's clock steps back, and later forwards.
    ClockBehind,
    /// The node's cgroup has almost no memory for the page cache.
    MemoryPressure,
    /// velod, velo-control or both are stopped by SIGSTOP.
    Pause,
}

/// The faults of one lane follow each other. Faults of different lanes overlap.
pub const LANES: [&[Fault]; 4] = [
    &[Fault::Cut, Fault::Loss],
    &[Fault::DiskFull, Fault::DiskStalled, Fault::DiskFailing],
    &[Fault::ClockAhead, Fault::ClockBehind],
    &[Fault::MemoryPressure, Fault::Pause],
];

/// Steps of the clock in seconds. They lie on both sides of the skew that certificates allow and of the
/// leases of the directory.
const CLOCK_STEPS: [i64; 4] = [30, 900, 3 * 3600, 2 * 86_400];

/// Tells clients whether faults are active, and lets them hold back new ones.
pub struct Gate(Mutex<GateState>);

struct GateState {
    active: usize,
    holds: usize,
    last_end: Option<Instant>,
    made: Instant,
}

/// No new fault begins while this value exists.
pub struct Hold<'a>(&'a Gate);

impl Gate {
    pub fn new() -> Self {
        Self(Mutex::new(GateState { active: 0, holds: 0, last_end: None, made: Instant::now() }))
    }

    fn with<T>(&self, work: impl FnOnce(&mut GateState) -> T) -> T {
        work(&mut self.0.lock())
    }

    pub fn hold(&self) -> Hold<'_> {
        self.with(|state| state.holds += 1);
        Hold(self)
    }

    /// The time since the last fault ended, or zero during a fault.
    pub fn time_since_fault(&self) -> Duration {
        self.with(|state| match state.active {
            0 => state.last_end.unwrap_or(state.made).elapsed(),
            _ => Duration::ZERO,
        })
    }

    fn try_begin(&self) -> bool {
        self.with(|state| {
            state.active += usize::from(state.holds == 0);
            state.holds == 0
        })
    }

    fn end(&self) {
        self.with(|state| {
            state.active -= 1;
            state.last_end = Some(Instant::now());
        });
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        self.0.with(|state| state.holds -= 1);
    }
}

/// Injects the faults of one lane until `end`, and each of them at least once.
pub fn inject(world: &World, lane: &[Fault], seed: u64, longest: Duration, end: Instant) {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut lane = lane.to_vec();
    lane.retain(|&fault| fault != Fault::MemoryPressure || !world.cgroups.is_empty());
    for pass in 0.. {
        lane.shuffle(&mut random);
        for &fault in &lane {
            let gap = longest.mul_f64(random.random_range(0.0..3.0));
            let duration = longest.mul_f64(random.random_range(0.05..1.0));
            let node_index = random.random_range(0..NODES);
            let variant = random.random();
            if pass > 0 && Instant::now() + gap + duration > end {
                return;
            }
            thread::sleep(gap);
            while !world.gate.try_begin() {
                thread::sleep(Duration::from_millis(50));
            }
            world.journal.note(&format!("{fault:?} on node {node_index} for {duration:.1?}"));
            world.journal.count(&format!("{fault:?}"));
            let started_at = switch(world, fault, node_index, variant, true).and_then(|()| match fault {
                Fault::MemoryPressure => world.cgroups[node_index].press(duration),
                _ => {
                    thread::sleep(duration);
                    Ok(())
                }
            });
            let ended = switch(world, fault, node_index, variant, false);
            world.gate.end();
            if let Err(error) = started_at.and(ended) {
                world
                    .journal
                    .fail(&format!("the test cannot inject {fault:?} on node {node_index}: {error}"));
            }
        }
    }
}

/// Begins or ends a fault. `variant` seeds its details.
fn switch(world: &World, fault: Fault, node_index: usize, variant: u64, on: bool) -> io::Result<()> {
    let mut random = SmallRng::seed_from_u64(variant);
    let step = if on { *CLOCK_STEPS.choose(&mut random).expect("a step") } else { 0 };
    match fault {
        Fault::Cut => world.hub.set_disconnected(node_index, on)?,
        Fault::Loss => lose_packets(world, node_index, on)?,
        Fault::DiskFull if on => world.disks[node_index].fill(),
        Fault::DiskFull => world.disks[node_index].release_space(),
        Fault::DiskStalled => world.disks[node_index].freeze(on),
        Fault::DiskFailing => refuse_writes(&world.disks[node_index].dir().join("store"), on)?,
        Fault::ClockAhead => world.set_clock(node_index, step),
        Fault::ClockBehind => world.set_clock(node_index, -step),
        Fault::MemoryPressure if on => {}
        Fault::MemoryPressure => world.cgroups[node_index].release()?,
        Fault::Pause => {
            let [_, velod, control] = world.processes(node_index);
            let choices = [&[velod][..], &[control], &[velod, control]];
            for &process in choices[if on { random.random_range(0..3) } else { 2 }] {
                let process = Pid::from_raw(process).expect("a process id");
                kill_process(process, if on { Signal::STOP } else { Signal::CONT })?;
            }
        }
    }
    Ok(())
}

pub fn lose_packets(world: &World, node_index: usize, on: bool) -> io::Result<()> {
    let rules = if on {
        format!(
            "add table inet soak; add chain inet soak in {{ type filter hook input priority 0; }}; \
             add rule inet soak in iifname {DEVICE} numgen random mod 10 0 drop"
        )
    } else {
        "delete table inet soak".to_owned()
    };
    run(Command::new("ip").args(["netns", "exec", world.hub.ends[node_index].name(), "nft", &rules]))
}

/// Makes the directories and databases of a store immutable. Creating, renaming and deleting files fails with
/// EPERM, and so do commits.
fn refuse_writes(store: &Path, on: bool) -> io::Result<()> {
    let mut paths: Vec<PathBuf> = ["book/data.mdb", "index/data.mdb"].map(|name| store.join(name)).into();
    paths.extend(["staging", "packs", "references"].map(|name| store.join(name)));
    for entry in fs::read_dir(store.join("blobs"))? {
        paths.push(entry?.path());
    }
    for path in paths {
        let file = File::open(path)?;
        let mut flags = ioctl_getflags(&file)?;
        flags.set(IFlags::IMMUTABLE, on);
        ioctl_setflags(&file, flags)?;
    }
    Ok(())
}
