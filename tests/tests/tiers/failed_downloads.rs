//! The exit status after a failed download follows from its cause, whichever node has read the file.

use std::process::Command;

use velo_tests::faulty_source::FaultySource;
use velo_tests::{Cluster, text};

#[test]
fn the_status_names_the_fault_that_this_node_found() {
    let source = FaultySource::start();
    source.assert_exit_statuses(&Cluster::start_with(1, &source.settings()));
}

#[test]
fn the_status_names_the_fault_that_another_node_found() {
    let source = FaultySource::start();
    source.assert_exit_statuses(&source.reader_and_requester(None, None));
}

#[test]
fn one_damaged_file_of_a_model_is_reported_as_damaged() {
    let cluster = Cluster::start_with(1, &FaultySource::start().settings());
    let dest = cluster.path("dest");
    let output = cluster.nodes[0].run(&["--json", "get", "hf://org/mixed", text(&dest)]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let result: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(result["left_out"][0]["code"], "mismatch", "{result}");
    assert!(result["ok"] == false && result["status"] == 1, "{result}");
    assert!(dest.join("weights").is_file() && !dest.join("damaged").exists());
    for url in ["hf://org/mixed", "hf://org/damaged"] {
        let output = cluster.nodes[0].run(&["warm", url, "--nodes", "all"]);
        assert_eq!(output.status.code(), Some(5), "{output:?}");
    }
}

#[test]
fn the_content_unit_waits_for_missing_content_but_not_for_damaged_content() {
    const REPEATS: i32 = 99;
    let unit = include_str!("../../../deploy/systemd/velo-content@.service");
    assert!(!unit.contains("\nRestart="), "systemd itself must not repeat the command");
    let script = unit.lines().find_map(|line| line.strip_prefix("ExecStart=/bin/sh -c ")).expect("a command");
    let script = script.trim_matches('\'').replace("$$", "$");
    let source = FaultySource::start();
    let mut cluster = Cluster::start_with(1, &source.settings());
    let dest = cluster.path("dest");
    // The debug form of a command is its quoted command line, with its environment.
    let velo = cluster.nodes[0].command(&[]);
    let script = format!("velo() {{ {velo:?} \"$@\"; }}; sleep() {{ exit {REPEATS}; }}; {script}");
    let run = |content: &str| {
        let status =
            Command::new("sh").args(["-c", &script]).env("CONTENT", content).env("DEST", &dest).status();
        status.expect("sh starts").code()
    };
    assert_eq!(run("hf://org/damaged"), Some(5));
    assert_eq!(run("s3://bucket/gone"), Some(REPEATS));
    assert_eq!(run("hf://org/intact"), Some(0));
    cluster.nodes[0].stop();
    assert_eq!(run("hf://org/intact"), Some(REPEATS));
}
