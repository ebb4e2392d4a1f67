//! Steps of the workload. A step may fail during a fault, but it must succeed when the faults have ended.

use std::fs::File;
use std::io::{Read as _, Seek as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;
use velo_tests::PATIENCE;
use velo_tests::content::random_file;

use crate::world::{CAPACITY_BYTES, NODES, World, text};

/// The time without faults within which a step must succeed. The longest pause of a node between two attempts is 60 s.
const RECOVERY: Duration = Duration::from_secs(2 * PATIENCE.as_secs());
/// A step that takes longer holds back new faults.
const SLOW: Duration = Duration::from_secs(45);
/// The exit status of `velo` for an unknown id or name.
const NOT_FOUND: i32 = 3;

/// The error of an attempt that waits for a change to spread.
pub const NOT_YET: &str = "the node does not have the change";

/// The reason why an attempt failed.
pub type Attempt<T> = Result<T, String>;

fn overdue(world: &World, began: Instant) -> bool {
    began.elapsed().min(world.gate.calm_for()) > RECOVERY
}

/// Repeats an attempt until it succeeds. Records a failed check if it does not succeed within [`RECOVERY`] without faults.
pub fn eventually<T>(world: &World, what: &str, mut attempt: impl FnMut() -> Attempt<T>) -> Option<T> {
    let (began, mut hold, mut pause) = (Instant::now(), None, Duration::from_millis(50));
    let mut last = String::new();
    loop {
        let error = match attempt() {
            Ok(value) => return Some(value),
            Err(error) => error,
        };
        if overdue(world, began) {
            let logs: String =
                world.nodes().iter().map(|node| format!("\n--- log:\n{}", node.log_tail())).collect();
            world.journal.fail(&format!("{what} does not succeed without faults: {error}{logs}"));
            return None;
        }
        if error != last && error != NOT_YET {
            world.journal.count("errors");
            world.journal.note(&format!("{what}: {error}"));
            last = error;
        }
        if began.elapsed() > SLOW {
            hold.get_or_insert_with(|| world.gate.hold());
        }
        thread::sleep(pause);
        pause = (2 * pause).min(Duration::from_secs(2));
    }
}

fn kill(child: &mut Child) {
    let _ = kill_process_group(Pid::from_child(child), Signal::KILL);
    let _ = child.wait();
}

fn content(mut file: File) -> String {
    let mut bytes = Vec::new();
    file.rewind().and_then(|()| file.read_to_end(&mut bytes)).expect("a readable file");
    String::from_utf8_lossy(&bytes).trim().to_owned()
}

/// Runs a program. Returns its standard output if it succeeds or ends with the status `tolerated`.
pub fn run(world: &World, command: &mut Command, tolerated: Option<i32>) -> Attempt<String> {
    let [output, errors] = [(); 2].map(|()| tempfile::tempfile().expect("a temporary file"));
    command
        .stdout(output.try_clone().expect("a descriptor"))
        .stderr(errors.try_clone().expect("a descriptor"));
    let mut child = command.process_group(0).spawn().expect("the program starts");
    let (began, mut hold) = (Instant::now(), None);
    let status = loop {
        if let Some(status) = child.try_wait().expect("a child") {
            break status;
        }
        if overdue(world, began) {
            kill(&mut child);
            return Err("the program hangs".to_owned());
        }
        if began.elapsed() > SLOW {
            hold.get_or_insert_with(|| world.gate.hold());
        }
        thread::sleep(Duration::from_millis(10));
    };
    if status.success() || (tolerated.is_some() && status.code() == tolerated) {
        return Ok(content(output));
    }
    Err(format!("{status}: {} {}", content(output), content(errors)).replace('\n', " "))
}

/// Starts a program and kills it after `delay`.
pub fn interrupt(command: &mut Command, delay: Duration) {
    command.stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
    let mut child = command.spawn().expect("the program starts");
    thread::sleep(delay);
    kill(&mut child);
}

/// One attempt of a `velo` command on a node. Returns its JSON answer.
pub fn try_velo(world: &World, at: usize, arguments: &[&str]) -> Attempt<Value> {
    let answer = run(world, world.nodes()[at].command(&["--json"]).args(arguments), None)?;
    serde_json::from_str(&answer).map_err(|error| format!("the answer is no JSON ({error}): {answer}"))
}

fn describe(at: usize, arguments: &[&str]) -> String {
    format!("`velo {}` on node {at}", arguments.join(" "))
}

/// Repeats a `velo` command until it succeeds.
pub fn velo(world: &World, at: usize, arguments: &[&str]) -> Option<Value> {
    eventually(world, &describe(at, arguments), || try_velo(world, at, arguments))
}

/// Repeats a `velo` command that removes something until that is gone. An attempt that failed may have removed it already.
pub fn remove(world: &World, at: usize, arguments: &[&str]) {
    let attempt = || run(world, &mut world.nodes()[at].command(arguments), Some(NOT_FOUND));
    eventually(world, &describe(at, arguments), attempt);
}

/// Caches more content on a node than its store holds. A short run needs this to reach the limit.
pub fn overflow_the_store(world: &World, at: usize) {
    let source = world.path("overflow");
    for seed in 0..3 {
        random_file(&source, seed, CAPACITY_BYTES * 2 / 5);
        let Some(answer) = velo(world, at, &["put", text(&source)]) else { return };
        remove(world, at, &["unpin", answer["id"].as_str().expect("an id")]);
    }
}

/// Prunes all stores until they are empty. The clients have released all content, so whatever stays is a leak.
pub fn empty_the_stores(world: &World) {
    for at in 0..NODES {
        eventually(world, &format!("emptying the store of node {at}"), || {
            try_velo(world, at, &["prune", "--all"])?;
            let items = &try_velo(world, at, &["ls", "--all"])?["items"];
            match items.as_array().expect("a list").as_slice() {
                [] => Ok(()),
                left => Err(format!("{} blobs are left, the first is {}", left.len(), left[0])),
            }
        });
        // A node keeps the location of an absent file for a week, because its disk may return.
        let folder = world.nodes()[at].dir.join("data/store/references");
        for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
            if let Some(id) = entry.file_name().to_string_lossy().get(..64) {
                remove(world, at, &["rm", &format!("blob:{id}")]);
            }
        }
    }
}
