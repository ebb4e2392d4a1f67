//! Steps of the workload. A step may fail during a fault, but it must succeed when the faults have ended.

use std::fs::File;
use std::io::{Read as _, Seek as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;
use velo_tests::content::random_file;
use velo_tests::{TIMEOUT, text};

use super::world::{CAPACITY_BYTES, NODES, World};

/// The time without faults within which a step must succeed. The longest pause of a node between two attempts
/// is 60 s.
const RECOVERY: Duration = Duration::from_secs(2 * TIMEOUT.as_secs());
/// A step that takes longer holds back new faults.
const SLOW: Duration = Duration::from_secs(45);
/// The exit status of `velo` for an unknown id or name.
const NOT_FOUND: i32 = 3;

/// The error of an attempt that waits for a change to spread.
pub const NOT_YET: &str = "the node does not have the change";

/// The reason why an attempt failed.
pub type Attempt<T> = Result<T, String>;

fn overdue(world: &World, started_at: Instant) -> bool {
    started_at.elapsed().min(world.gate.time_since_fault()) > RECOVERY
}

/// Repeats an attempt until it succeeds. Records a failed check if it does not succeed within [`RECOVERY`]
/// without faults.
pub fn eventually<T>(world: &World, description: &str, mut attempt: impl FnMut() -> Attempt<T>) -> Option<T> {
    let started_at = Instant::now();
    let mut hold = None;
    let mut pause = Duration::from_millis(50);
    let mut last = String::new();
    loop {
        let error = match attempt() {
            Ok(value) => return Some(value),
            Err(error) => error,
        };
        if overdue(world, started_at) {
            let logs: String =
                world.nodes().iter().map(|node| format!("\n--- log:\n{}", node.log_tail())).collect();
            world.journal.fail(&format!("{description} does not succeed without faults: {error}{logs}"));
            return None;
        }
        if error != last && error != NOT_YET {
            world.journal.count("errors");
            world.journal.note(&format!("{description}: {error}"));
            last = error;
        }
        if started_at.elapsed() > SLOW {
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
    let started_at = Instant::now();
    let mut hold = None;
    let status = loop {
        if let Some(status) = child.try_wait().expect("a child") {
            break status;
        }
        if overdue(world, started_at) {
            kill(&mut child);
            return Err("the program hangs".to_owned());
        }
        if started_at.elapsed() > SLOW {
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
pub fn try_velo(world: &World, node_index: usize, arguments: &[&str]) -> Attempt<Value> {
    let response = run(world, world.nodes()[node_index].command(&["--json"]).args(arguments), None)?;
    serde_json::from_str(&response).map_err(|error| format!("the answer is no JSON ({error}): {response}"))
}

fn describe(node_index: usize, arguments: &[&str]) -> String {
    format!("`velo {}` on node {node_index}", arguments.join(" "))
}

/// Repeats a `velo` command until it succeeds.
pub fn velo(world: &World, node_index: usize, arguments: &[&str]) -> Option<Value> {
    eventually(world, &describe(node_index, arguments), || try_velo(world, node_index, arguments))
}

/// Repeats a `velo` command that removes something until that is gone. An attempt that failed may have
/// removed it already.
pub fn remove(world: &World, node_index: usize, arguments: &[&str]) {
    let attempt = || run(world, &mut world.nodes()[node_index].command(arguments), Some(NOT_FOUND));
    eventually(world, &describe(node_index, arguments), attempt);
}

/// Caches more content on a node than its store holds. A short run needs this to reach the limit.
pub fn overflow_the_store(world: &World, node_index: usize) {
    let source = world.path("overflow");
    for seed in 0..3 {
        random_file(&source, seed, CAPACITY_BYTES * 2 / 5);
        let Some(response) = velo(world, node_index, &["put", text(&source)]) else { return };
        remove(world, node_index, &["unpin", response["id"].as_str().expect("an id")]);
    }
}

/// Prunes all stores until they are empty. The clients have released all content, so whatever stays is a
/// leak.
pub fn empty_the_stores(world: &World) {
    for node_index in 0..NODES {
        eventually(world, &format!("emptying the store of node {node_index}"), || {
            try_velo(world, node_index, &["prune", "--all"])?;
            let items = &try_velo(world, node_index, &["ls", "--all"])?["items"];
            match items.as_array().expect("a list").as_slice() {
                [] => Ok(()),
                left => Err(format!("{} blobs are left, the first is {}", left.len(), left[0])),
            }
        });
        // A node keeps the location of an absent file for a week, because its disk may return.
        let folder = world.nodes()[node_index].dir.join("data/store/references");
        for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
            if let Some(id) = entry.file_name().to_string_lossy().get(..64) {
                remove(world, node_index, &["rm", &format!("blob:{id}")]);
            }
        }
    }
}
