//! Tests of the hook `proc-receive` against real repositories.

use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use tempfile::TempDir;

use super::*;

const NONE: &str = "0000000000000000000000000000000000000000";

/// Records all calls, and refuses changes of one ref.
#[derive(Default)]
struct Recorder {
    calls: Vec<(&'static str, String)>,
    refused: &'static str,
}

impl TransactionObserver for Recorder {
    fn prepared(&mut self, _: u32, changes: &[u8]) -> Result<(), String> {
        let changes = String::from_utf8_lossy(changes).into_owned();
        let refused = !self.refused.is_empty() && changes.contains(self.refused);
        self.calls.push(("prepared", changes));
        if refused { Err("another node takes pushes".to_owned()) } else { Ok(()) }
    }

    fn committed(&mut self, _: u32, changes: &[u8]) {
        self.calls.push(("committed", String::from_utf8_lossy(changes).into_owned()));
    }

    fn aborted(&mut self, _: u32, changes: &[u8]) {
        self.calls.push(("aborted", String::from_utf8_lossy(changes).into_owned()));
    }
}

/// A bare repository with two commits, the second on top of the first.
struct Repository {
    dir: TempDir,
    commits: [String; 2],
}

impl Repository {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        let mut repository = Self { dir, commits: Default::default() };
        repository.git(&["init", "--quiet", "--bare", "--initial-branch=main", "."]);
        let tree = repository.git(&["mktree"]);
        let first = repository.git(&["commit-tree", "-m", "one", &tree]);
        let second = repository.git(&["commit-tree", "-m", "two", "-p", &first, &tree]);
        repository.commits = [first, second];
        repository
    }

    fn git(&self, arguments: &[&str]) -> String {
        let mut command = Command::new("git");
        for role in ["AUTHOR", "COMMITTER"] {
            command.env(format!("GIT_{role}_NAME"), "A").env(format!("GIT_{role}_EMAIL"), "a@b");
        }
        command.env("GIT_CONFIG_GLOBAL", "/dev/null").env("GIT_CONFIG_NOSYSTEM", "1").stdin(Stdio::null());
        let output =
            command.arg("-C").arg(self.dir.path()).args(arguments).output().expect("git is installed");
        assert!(output.status.success(), "git {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("UTF-8").trim().to_owned()
    }

    fn refs(&self) -> String {
        self.git(&["for-each-ref", "--format=%(refname:lstrip=1)"]).replace('\n', " ")
    }

    /// A hook of the repository's owner.
    fn write_hook(&self, name: &str, script: &str) -> PathBuf {
        let path = self.dir.path().join("hooks").join(name);
        fs::write(&path, format!("#!/bin/sh\n{script}\n")).expect("written");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("owned by the test");
        path
    }

    /// Simulates a push, and returns the hook's report.
    fn push(&self, observer: &mut Recorder, version_line: &str, lines: &[String]) -> Vec<String> {
        let mut input = Vec::new();
        pkt_line::write_list(&mut input, [version_line.as_bytes()]).expect("in-memory write");
        pkt_line::write_list(&mut input, lines.iter().map(String::as_bytes)).expect("in-memory write");
        let mut input = input.as_slice();
        let mut output = Vec::new();
        let hooks = self.dir.path().join("hooks");
        receive(self.dir.path(), &hooks, Some(observer), &mut input, &mut output).expect("answered");
        assert!(input.is_empty(), "the input was consumed");
        let mut output = output.as_slice();
        assert_eq!(pkt_line::read_list(&mut output).expect("a response"), [b"version=1".to_vec()]);
        let reports = pkt_line::read_list(&mut output).expect("reports");
        reports.into_iter().map(|line| String::from_utf8(line).expect("UTF-8")).collect()
    }
}

#[test]
fn a_push_of_many_refs_is_reported_once() {
    let repository = Repository::new();
    let lines: Vec<String> =
        (0..300).map(|tag| format!("{NONE} {} refs/tags/t{tag}", repository.commits[0])).collect();
    let mut observer = Recorder::default();
    let reports = repository.push(&mut observer, "version=1", &lines);
    let expected: Vec<String> = (0..300).map(|tag| format!("ok refs/tags/t{tag}")).collect();
    assert_eq!(reports, expected, "reports are in request order");
    let reported = lines.join("\n") + "\n";
    assert_eq!(observer.calls, [("prepared", reported.clone()), ("committed", reported)]);
    assert_eq!(repository.git(&["tag"]).lines().count(), 300);
}

#[test]
fn a_failing_ref_does_not_block_the_others() {
    let repository = Repository::new();
    let [first, second] = &repository.commits;
    repository.git(&["update-ref", "refs/heads/moved", second]);
    repository.git(&["update-ref", "refs/heads/dir", first]);
    repository.write_hook("update", "test \"$1\" != refs/heads/frozen");
    repository.write_hook("reference-transaction", "test \"$1\" != prepared || ! grep -q refs/heads/secret");
    let lines = [
        format!("{NONE} {first} refs/heads/a"),
        format!("{first} {second} refs/heads/moved"),
        format!("{NONE} {first} refs/heads/frozen"),
        format!("{NONE} {first} refs/heads/secret"),
        // Git changes these two in one transaction only since 2.50.
        format!("{first} {NONE} refs/heads/dir"),
        format!("{NONE} {first} refs/heads/dir/file"),
        format!("{NONE} {second} refs/heads/b"),
    ];
    let reports = repository.push(&mut Recorder::default(), "version=1", &lines);
    let expected = [
        "ok refs/heads/a",
        "ng refs/heads/moved failed to update ref",
        "ng refs/heads/frozen hook declined",
        "ng refs/heads/secret failed to update ref",
        "ok refs/heads/dir",
        "ok refs/heads/dir/file",
        "ok refs/heads/b",
    ];
    assert_eq!(reports, expected);
    assert_eq!(repository.refs(), "heads/a heads/b heads/dir/file heads/moved");
}

#[test]
fn observer_refusal_rejects_the_entire_push() {
    let repository = Repository::new();
    let lines = ["a", "b", "c"].map(|name| format!("{NONE} {} refs/heads/{name}", repository.commits[0]));
    let mut observer = Recorder { refused: "refs/heads/b", ..Recorder::default() };
    let reports = repository.push(&mut observer, "version=1", &lines);
    assert_eq!(reports, ["a", "b", "c"].map(|name| format!("ng refs/heads/{name} refused by Velo")));
    assert_eq!(observer.calls.iter().map(|(phase, _)| *phase).collect::<Vec<_>>(), ["prepared", "aborted"]);
    assert_eq!(repository.refs(), "");
    // The locks are gone.
    repository.git(&["update-ref", "refs/heads/a", &repository.commits[0]]);
}

#[test]
fn a_push_removes_stale_ref_locks() {
    let repository = Repository::new();
    if !crate::lock::all_processes_visible(repository.dir.path()) {
        return velo_skip::skip("locks of killed pushes: processes of Git may be hidden here");
    }
    repository.git(&["update-ref", "refs/heads/main", &repository.commits[0]]);
    for name in ["refs/heads/main", "HEAD", "packed-refs"] {
        let lock = fs::File::create(repository.dir.path().join(format!("{name}.lock"))).expect("created");
        lock.set_modified(SystemTime::now() - Duration::from_secs(60)).expect("owned by the test");
    }
    let [first, second] = &repository.commits;
    let lines = [format!("{first} {second} refs/heads/main"), format!("{first} {NONE} refs/tags/none")];
    let reports = repository.push(&mut Recorder::default(), "version=1", &lines);
    assert_eq!(reports[0], "ok refs/heads/main");
    assert_eq!(&repository.git(&["rev-parse", "main"]), second);
}

#[test]
fn a_symbolic_ref_is_reported_as_its_target() {
    let repository = Repository::new();
    let [first, second] = &repository.commits;
    repository.git(&["update-ref", "refs/heads/main", first]);
    repository.git(&["symbolic-ref", "refs/heads/master", "refs/heads/main"]);
    let mut observer = Recorder::default();
    repository.push(&mut observer, "version=1", &[format!("{first} {second} refs/heads/master")]);
    assert_eq!(observer.calls[0].1, format!("{first} {second} refs/heads/main\n"));
    assert_eq!(&repository.git(&["rev-parse", "main"]), second);
}

#[test]
fn an_atomic_push_is_left_to_git() {
    let repository = Repository::new();
    let mut observer = Recorder::default();
    let line = format!("{NONE} {} refs/heads/a", repository.commits[0]);
    let reports = repository.push(&mut observer, "version=1\0atomic", &[line]);
    assert_eq!(reports, ["ok refs/heads/a", "option fall-through"]);
    assert!(observer.calls.is_empty());
}

#[test]
fn matching_refs_are_relayed_to_the_owners_hook() {
    let repository = Repository::new();
    repository.git(&["config", "receive.procReceiveRefs", "refs/for"]);
    repository.git(&["config", "--add", "receive.procReceiveRefs", "refs"]);
    // The hook records its input and reports success.
    let script = r#"printf '000eversion=1\n0000'; cat >"$0.log"; printf '0015ok refs/for/main\n0000'"#;
    let log = repository.write_hook("proc-receive", script).with_extension("log");
    let first = &repository.commits[0];
    let lines = [format!("{NONE} {first} refs/heads/a"), format!("{NONE} {first} refs/for/main")];
    let reports = repository.push(&mut Recorder::default(), "version=1", &lines);
    assert_eq!(reports, ["ok refs/for/main", "ok refs/heads/a"]);
    assert_eq!(repository.refs(), "heads/a");
    let log = fs::read_to_string(log).expect("the hook ran");
    assert_eq!(log, format!("000eversion=1\n00000063{}0000", lines[1]), "the bytes that Git would send");
}

#[test]
fn configured_restrictions_are_left_to_git() {
    let update = |old, new, name: &str| {
        let oid = |number: u8| format!("{number:040}");
        RefUpdate::parse(format!("{} {} {name}", oid(old), oid(new)).as_bytes()).expect("a line")
    };
    let created = update(0, 1, "refs/heads/x");
    let deleted = update(1, 0, "refs/heads/x");
    let moved = update(1, 2, "refs/heads/x");
    let falls_through = |output: &str, update: &RefUpdate, forward: bool| {
        let rules = Rules { head: b"refs/heads/main".to_vec(), ..Rules::parse(output.as_bytes()) };
        rules.leaves_to_git(update, |_, _| forward)
    };
    for update in [&created, &deleted, &moved] {
        assert!(!falls_through("", update, false));
        assert!(falls_through("receive.shallowupdate\nyes\0", update, true));
    }
    assert!(
        falls_through("receive.denydeletes\0", &deleted, true)
            && !falls_through("receive.denydeletes\0", &created, true)
    );
    assert!(
        !falls_through("receive.denydeletes\0receive.denydeletes\nfalse\0", &deleted, true),
        "the last setting wins"
    );
    let deny = "receive.denynonfastforwards\ntrue\0";
    assert!(
        falls_through(deny, &moved, false)
            && !falls_through(deny, &moved, true)
            && !falls_through(deny, &created, false)
    );
    assert!(!falls_through(deny, &update(1, 2, "refs/tags/x"), false));
    assert!(falls_through("", &update(1, 0, "refs/heads/main"), true), "the current branch");
    assert!(
        falls_through("", &update(0, 1, "refs/x"), true)
            && falls_through("", &update(0, 0, "refs/heads/x"), true)
    );
}
