//! Tests the messages and exit statuses of `velo` without a running node.

use std::path::Path;
use std::process::{Command, Output};

fn velo(data_dir: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_velo"));
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("VELO_")) {
        command.env_remove(name);
    }
    command.env("HOME", data_dir).env_remove("XDG_DATA_HOME").env_remove("XDG_CONFIG_HOME");
    command.arg("--data-dir").arg(data_dir.join("data")).args(arguments).output().expect("velo starts")
}

fn check(arguments: &[&str], status: i32, expected: &str) {
    let dir = tempfile::tempdir().expect("a directory");
    let output = velo(dir.path(), arguments);
    let err = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(status), "velo {arguments:?}: {err}");
    assert!(err.contains(expected), "velo {arguments:?} does not say `{expected}`: {err}");
}

#[test]
fn errors_have_their_status_and_say_what_to_do() {
    check(&["up"], 2, "velo up --init");
    check(&["up"], 2, "velo up --join");
    check(&["up", "--join", "127.0.0.1:1", "--token", "nonsense"], 2, "velo cluster token");
    check(&["up", "--join", "127.0.0.1:1"], 2, "--token");
    check(&["status"], 4, "velo up");
    check(&["put", "/etc/hostname"], 4, "velo up");
    check(&["get", "models/x", "/nonexistent/dest"], 4, "velo up");
    check(&["verify"], 4, "velo up");
    check(&["frobnicate"], 2, "frobnicate");
    check(&["--set", "net.lisen=x", "ls"], 2, "net.listen");
    check(&["--set", "nonsense", "ls"], 2, "SECTION.KEY=VALUE");
    check(&["--config", "/nonexistent/velo.toml", "ls"], 2, "/nonexistent/velo.toml");
    check(
        &["cluster", "export", "/tmp/never-written", "--passphrase-file", "/nonexistent"],
        3,
        "/nonexistent",
    );
    check(&["demo", "--nodes", "1"], 2, "--nodes");
}

#[test]
fn errors_honour_the_json_flag() {
    let dir = tempfile::tempdir().expect("a directory");
    let output = velo(dir.path(), &["--json", "ls"]);
    assert_eq!(output.status.code(), Some(4));
    let result: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!((&result["ok"], &result["status"]), (&false.into(), &4.into()));
    assert!(result["error"].as_str().is_some_and(|text| text.contains("velo up")));
}

#[test]
fn usage_errors_honour_the_json_flag() {
    let dir = tempfile::tempdir().expect("a directory");
    for arguments in [&["--json", "delete", "x"][..], &["get", "--json"], &["up", "--nonsense", "--json"]] {
        let output = velo(dir.path(), arguments);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}");
        let result: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
        assert_eq!((&result["ok"], &result["status"]), (&false.into(), &2.into()), "{result}");
        assert!(result["error"].as_str().is_some_and(|text| !text.contains('\n')), "{result}");
    }
    let output = velo(dir.path(), &["delete", "--", "--json"]);
    assert!(output.stdout.is_empty(), "it is an argument there");
}

#[test]
fn doctor_names_rate_limits() {
    let dir = tempfile::tempdir().expect("a directory");
    let stdout = |arguments: &[&str]| String::from_utf8(velo(dir.path(), arguments).stdout).expect("UTF-8");
    assert!(!stdout(&["doctor"]).contains("net.limits"));
    let limited = stdout(&["--set", "net.limits.upload=20Mbit/s", "doctor"]);
    assert!(limited.contains("`net.limits.upload` is 20Mbit/s"), "{limited}");
}

#[test]
fn config_checks_files_and_shows_sources() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("velo.toml");
    let path = file.to_str().expect("UTF-8");
    let stdout = |arguments: &[&str]| String::from_utf8(velo(dir.path(), arguments).stdout).expect("UTF-8");

    std::fs::write(&file, stdout(&["config", "--template"])).expect("a file");
    let changed = stdout(&["--config", path, "--set", "net.relay=no", "config", "--changed"]);
    let keys: Vec<&str> = changed.lines().filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(keys, ["key", "net.relay", "node.data_dir"], "the template sets nothing");

    std::fs::write(&file, "[store]\ndirs = '/nonexistent'\n").expect("a file");
    check(
        &["--config", "/nonexistent/velo.toml", "config", "--check", path],
        0,
        "/nonexistent does not exist",
    );
    std::fs::write(&file, "[store]\ncapacty = '1TB'\n").expect("a file");
    check(
        &["config", "--check", path],
        2,
        "line 2: unknown key `store.capacty`; did you mean `store.capacity`?",
    );
    check(&["config", "net.limit"], 2, "did you mean `net.limits`?");
}

#[test]
fn common_words_lead_to_the_right_command() {
    check(&["delete", "x"], 2, "'rm'");
    check(&["ref", "list"], 2, "'ls'");
}

#[test]
fn empty_variables_count_as_unset_and_empty_arguments_do_not() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut command = Command::new(env!("CARGO_BIN_EXE_velo"));
    command.env("HOME", dir.path()).env_remove("XDG_DATA_HOME").env_remove("XDG_CONFIG_HOME");
    command
        .env("VELO_CONFIG", "")
        .env("VELO_DATA_DIR", "")
        .env("VELO_INSTANCE", "")
        .env("VELO_NODE_DATA_DIR", dir.path().join("node"));
    let output = command.args(["--json", "cluster", "init"]).output().expect("velo starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(dir.path().join("node").is_dir());
    check(&["--config", "", "ls"], 2, "--config");
    check(&["ls", "--data-dir="], 2, "--data-dir");
}

#[test]
fn init_runs_once_and_a_backup_restores_the_authority() {
    let dir = tempfile::tempdir().expect("a directory");
    let at = |name: &str| dir.path().join(name).to_str().expect("UTF-8").to_owned();
    let created = velo(dir.path(), &["--json", "cluster", "init"]);
    let created: serde_json::Value = serde_json::from_slice(&created.stdout).expect("JSON");
    assert_eq!(created["ok"], true);
    assert_eq!(velo(dir.path(), &["cluster", "init"]).status.code(), Some(1), "it overwrites nothing");

    std::fs::write(at("phrase"), "correct horse\n").expect("a file");
    let export = ["cluster", "export", &at("backup"), "--passphrase-file", &at("phrase")];
    assert!(velo(dir.path(), &export).status.success());
    assert!(!velo(dir.path(), &export).status.success(), "a backup is not overwritten");

    let other = tempfile::tempdir().expect("a directory");
    std::fs::write(at("wrong"), "wrong").expect("a file");
    let import = |phrase: &str| {
        velo(other.path(), &["--json", "cluster", "import", &at("backup"), "--passphrase-file", &at(phrase)])
    };
    assert_eq!(import("wrong").status.code(), Some(1));
    let restored: serde_json::Value = serde_json::from_slice(&import("phrase").stdout).expect("JSON");
    assert_eq!(restored["cluster"], created["cluster"]);
    assert_ne!(restored["node"], created["node"]);
}

#[test]
fn completions_are_printed_for_every_shell() {
    let dir = tempfile::tempdir().expect("a directory");
    for shell in ["bash", "zsh", "fish"] {
        let output = velo(dir.path(), &["completions", shell]);
        assert!(output.status.success());
        assert!(String::from_utf8_lossy(&output.stdout).contains("cluster"), "{shell}");
    }
}

#[test]
fn settings_before_and_after_the_command_both_apply() {
    let dir = tempfile::tempdir().expect("a directory");
    for (key, value) in [("node.name", "a"), ("node.zone", "c")] {
        let output = velo(
            dir.path(),
            &["--set", "node.name=a", "--set=node.zone=b", "config", "-q", key, "--set", "node.zone=c"],
        );
        assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), value, "{output:?}");
    }
}

#[test]
fn trust_offers_only_the_rights_that_a_job_can_have() {
    let dir = tempfile::tempdir().expect("a directory");
    let help = String::from_utf8(velo(dir.path(), &["token", "trust", "--help"]).stdout).expect("UTF-8");
    assert!(help.contains("--write") && !help.contains("--administer"), "{help}");
}
