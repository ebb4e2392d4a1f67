//! Human-readable output: lists, findings, errors, and the log in a terminal of 80 columns.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use velo_tests::content::random_file;
use velo_tests::repository::{Author, git};
use velo_tests::services::nginx;
use velo_tests::{Cluster, Node, Settings, has_program, skip, text, wait_until};

const MIB: u64 = 1 << 20;
const COLUMNS: usize = 80;

fn put(node: &Node, path: &Path, name: &str) -> String {
    node.json(&["put", text(path), "--name", name])["id"].as_str().expect("an id").to_owned()
}

/// Puts a new version of a name on the first node, and waits until the second node knows it.
fn publish(cluster: &Cluster, name: &str, seed: u64, size_bytes: u64) -> String {
    let file = cluster.path("source");
    random_file(&file, seed, size_bytes);
    let id = put(&cluster.nodes[0], &file, name);
    wait_until("the name has arrived", || cluster.nodes[1].ok(&["--json", "ref", "ls"]).contains(&id));
    id
}

fn items(node: &Node) -> Vec<Value> {
    node.json(&["ls"])["items"].as_array().expect("a list").clone()
}

/// The first column of `velo ls`.
fn listed(node: &Node) -> Vec<String> {
    let name = |line: &str| line.split("  ").next().expect("a name").to_owned();
    node.ok(&["ls"]).lines().skip(1).map(name).collect()
}

fn shell_line(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let words: Vec<String> = words.map(|word| format!("'{}'", word.to_str().expect("UTF-8"))).collect();
    words.join(" ")
}

/// A `velo` command in a terminal.
fn in_terminal(node: &Node, arguments: &[&str]) -> Command {
    terminal(&format!("exec {}", shell_line(&node.command(arguments))))
}

/// A shell script in a terminal of 80 columns without colours.
fn terminal(line: &str) -> Command {
    let mut script = Command::new("script");
    script.args(["-qfec", &format!("stty cols {COLUMNS} rows 50; {line}"), "/dev/null"]);
    script.env("SHELL", "/bin/sh").env("TERM", "xterm").env("NO_COLOR", "1").stdin(Stdio::piped());
    script
}

/// Returns the terminal output of a command.
fn screen(node: &Node, arguments: &[&str]) -> String {
    let mut script = in_terminal(node, arguments).stdout(Stdio::piped()).spawn().expect("script starts");
    let _keyboard = script.stdin.take();
    String::from_utf8(script.wait_with_output().expect("it ends").stdout).expect("UTF-8")
}

fn assert_fits(displayed: &str) {
    let long: Vec<&str> =
        displayed.lines().filter(|line| line.trim_end().chars().count() > COLUMNS).collect();
    assert!(long.is_empty(), "{long:#?} in\n{displayed}");
}

#[test]
fn ls_shows_old_versions_under_their_name() {
    let cluster = Cluster::start(2);
    let a = &cluster.nodes[0];
    let b = &cluster.nodes[1];
    let ids = [1, 2, 3].map(|version| {
        let id = publish(&cluster, "model", version, MIB);
        if version != 2 {
            b.ok(&["pin", &id]);
            b.ok(&["unpin", &id]);
        }
        id
    });
    assert_eq!(listed(a), ["model", "model, version 2", "model, version 1"]);
    assert_eq!(listed(b), ["model", "model, version 1"], "it has not fetched version 2");
    let old = items(b).into_iter().find(|item| item["id"] == ids[0]).expect("version 1 is listed");
    assert_eq!(old["former_names"], json!([{ "name": "model", "version": 1 }]));
    assert_eq!((&old["names"], &old["pinned"]), (&json!([]), &json!(false)));
    b.ok(&["prune"]);
    assert_eq!(listed(b), ["model"]);
}

#[test]
fn ls_and_status_hide_the_parts_of_repositories() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let origin = cluster.path("origin.git");
    let mut author = Author::new(&cluster.path("work.git"), 1);
    author.write("main", 3);
    git(author.dir(), &["clone", "--quiet", "--mirror", text(author.dir()), text(&origin)]);
    node.ok(&["repo", "add", text(&origin), "--name", "project"]);
    for _ in 0..2 {
        author.write("main", 2);
        git(author.dir(), &["push", "--quiet", text(&origin), "main"]);
    }
    // A push pins its update before the name of the repository refers to it.
    wait_until("all parts are internal", || items(node).iter().all(|item| item["internal"] == true));
    assert!(items(node).len() >= 6, "--json lists the updates, their packs and the snapshot");
    assert!(node.ok(&["ls"]).contains("velo repo ls"));
    assert!(node.ok(&["status"]).contains(" 0 names"));

    let file = cluster.path("unnamed");
    random_file(&file, 1, 1000);
    node.ok(&["put", text(&file)]);
    assert_eq!(listed(node), ["-"], "a file without a name is no part of a repository");
}

#[test]
fn doctor_and_status_report_the_settings_of_the_running_node() {
    let mut cluster = Cluster::start(1);
    let disks = ["disk1", "disk2"].map(|name| cluster.path(name));
    disks.iter().for_each(|dir| fs::create_dir(dir).expect("a directory"));
    let away = cluster.path("away");
    let dirs = format!("store.dirs={},{}", text(&disks[0]), text(&disks[1]));
    let node = &mut cluster.nodes[0];
    let doctor = |node: &Node| String::from_utf8(node.run(&["doctor"]).stdout).expect("UTF-8");
    assert!(!doctor(node).contains("rate limits"));

    node.stop();
    node.up(&["--set", "net.limits.upload=16Mbit/s", "--set", &dirs]);
    let found = doctor(node);
    assert!(found.contains("`net.limits.upload` is 16Mbit/s") && found.contains(text(&disks[1])), "{found}");

    fs::rename(&disks[1], away).expect("it is renamed");
    wait_until("status calls the failed disk an error", || {
        let status = node.ok(&["status"]);
        status.contains(&format!("{}: FAILED", text(&disks[1])))
            && status.lines().any(|line| line.starts_with("error ") && line.contains("have failed (1 of 2)"))
    });

    node.stop();
    assert!(!doctor(node).contains("rate limits"), "the record of a stopped node does not count");
}

#[test]
fn a_failed_connection_is_reported_in_plain_words() {
    let cluster = Cluster::start(1);
    // A socket that is bound and does not listen refuses connections, and no other test can take its port.
    use rustix::net::{AddressFamily, SocketType};
    let socket = rustix::net::socket(AddressFamily::INET, SocketType::STREAM, None).expect("a socket");
    rustix::net::bind(&socket, &std::net::SocketAddr::from(([127, 0, 0, 1], 0))).expect("a port");
    let address = std::net::TcpListener::from(socket);
    let url = format!("http://{}/file", address.local_addr().expect("its address"));
    let dest = cluster.path("dest");
    for command in [&["get", &url, text(&dest)][..], &["--json", "warm", &url, "--nodes", "all"]] {
        let output = cluster.nodes[0].run(command);
        let message = String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8");
        assert_eq!(output.status.code(), Some(4), "{message}");
        assert!(message.contains("the connection failed") && !message.contains("comes about"), "{message}");
    }
}

#[test]
fn top_shows_the_newest_transfer_of_a_name() {
    let cluster = Cluster::start(2);
    let node = &cluster.nodes[1];
    let row = || node.ok(&["top"]).lines().find(|line| line.starts_with("model ")).unwrap_or("").to_owned();
    // The second version is the smaller one.
    for (size_bytes, displayed) in [(3 * MIB, "3.15 MB  done"), (2 * MIB, "2.10 MB  done")] {
        publish(&cluster, "model", size_bytes, size_bytes);
        node.ok(&["pin", "model"]);
        wait_until(displayed, || row().contains(displayed));
    }
}

#[test]
fn top_shows_the_url_of_an_import() {
    let cluster = Cluster::start(2);
    let served = cluster.path("served");
    fs::create_dir(&served).expect("a directory");
    random_file(&served.join("weights"), 1, 20 * MIB);
    let Some(server) = nginx(&served, cluster.scratch.path(), "") else { return };
    let url = format!("{}/weights", server.url());
    for (at, node) in cluster.nodes.iter().enumerate() {
        node.ok(&["get", &url, text(&cluster.path(&format!("dest{at}")))]);
    }
    // One node downloads it, and the other one gets it from there.
    wait_until("a transfer has the URL", || {
        cluster.nodes.iter().any(|node| node.ok(&["--json", "top"]).contains(&format!("\"what\":\"{url}\"")))
    });
}

#[test]
fn a_name_without_its_tag_gets_a_suggestion() {
    let cluster = Cluster::start(2);
    publish(&cluster, "model:prod", 1, 1000);
    let output = cluster.nodes[1].run(&["get", "model", text(&cluster.path("dest"))]);
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(3) && message.contains("did you mean `model:prod`?"), "{message}");
}

#[test]
fn the_policy_of_an_old_version_is_pointed_out() {
    let cluster = Cluster::start(2);
    let node = &cluster.nodes[1];
    let replicate =
        || String::from_utf8(node.run(&["replicate", "model", "--copies", "2"]).stderr).expect("UTF-8");
    publish(&cluster, "model", 1, 2 * MIB);
    assert_eq!(replicate(), "");
    wait_until("a policy keeps a copy here", || node.ok(&["prune"]).contains("2.10 MB is kept by policies"));
    publish(&cluster, "model", 2, 1000);
    let message = replicate();
    assert!(message.contains("Version 1 of model still has a policy"), "{message}");
    let command = message.lines().find_map(|line| line.strip_prefix("  velo ")).expect("a command to copy");
    node.ok(&command.split(' ').collect::<Vec<_>>());
    assert_eq!(replicate(), "");
}

#[test]
fn repo_names_a_working_tree_and_a_stopped_primary() {
    let mut cluster = Cluster::start(2);
    let work = cluster.path("work");
    let bare = cluster.path("bare.git");
    git(cluster.scratch.path(), &["init", "--quiet", text(&work)]);
    let refused = cluster.nodes[0].run(&["repo", "add", text(&work), "--name", "project"]);
    let message = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && message.contains("has a working tree"), "{message}");
    git(cluster.scratch.path(), &["init", "--quiet", "--bare", text(&bare)]);
    cluster.nodes[0].ok(&["repo", "add", text(&bare), "--name", "project"]);
    let status =
        |node: &Node| String::from_utf8(node.run(&["repo", "status", "project"]).stdout).expect("UTF-8");
    wait_until("the replica is there", || status(&cluster.nodes[1]).contains("replica"));
    assert!(!status(&cluster.nodes[0]).contains("is down or reports no copy"));
    cluster.nodes[0].stop();
    wait_until("the primary is missed", || status(&cluster.nodes[1]).contains("is down or reports no copy"));
}

#[test]
fn rm_asks_a_person_but_not_a_script() {
    if !has_program("script") {
        return skip("questions in a terminal: script is missing");
    }
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let file = cluster.path("file");
    random_file(&file, 1, 1000);
    let rm = shell_line(&node.command(&["rm", "model"]));
    // `set -m` turns on the job control of an interactive shell.
    for (start, answer, asks) in [
        ("set -m;", "n", true),
        ("set -m;", "y", true),
        ("set -m; timeout 100", "n", true),
        ("exec", "n", true),
        (r#"set -m; subshell() ("$@"; exit $?); subshell"#, "n", true),
        (r#"subshell() ("$@"; exit $?); subshell"#, "n", false),
        ("set -m; VELO_ASK=", "n", true),
        ("VELO_ASK=terminal", "n", true),
        ("", "n", false),
        ("timeout 100", "n", false),
        ("set -m; VELO_ASK=never", "n", false),
    ] {
        let id = put(node, &file, "model");
        let mut script = terminal(&format!("{start} {rm}; exit $?"))
            .stdout(Stdio::piped())
            .spawn()
            .expect("script starts");
        let mut keyboard = script.stdin.take().expect("a pipe");
        // A command that does not ask may have ended.
        let _ = writeln!(keyboard, "{answer}");
        let output = script.wait_with_output().expect("it ends");
        assert_eq!(String::from_utf8_lossy(&output.stdout).contains("[y/N]"), asks, "{start} {output:?}");
        let is_kept = asks && answer == "n";
        assert_eq!(output.status.success(), !is_kept, "{start} {output:?}");
        assert_eq!(node.run(&["rm", &id]).status.success(), is_kept, "{start}");
    }
}

#[test]
fn long_names_keep_their_tag_in_a_terminal() {
    if !has_program("script") {
        return skip("tables in a terminal: script is missing");
    }
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let file = cluster.path("file");
    for (seed, tag) in [(1, "prod"), (2, "staging")] {
        random_file(&file, seed, 1000);
        put(node, &file, &format!("models/an-organisation/Meta-Llama-3.1-70B-Instruct-FP8:{tag}"));
    }
    let displayed = screen(node, &["ls"]);
    assert_fits(&displayed);
    assert!(["…", ":prod ", ":staging "].iter().all(|part| displayed.contains(part)), "{displayed}");
}

#[test]
fn progress_begins_with_its_label() {
    if !has_program("script") {
        return skip("progress in a terminal: script is missing");
    }
    let cluster = Cluster::start(1);
    let file = cluster.path("file");
    random_file(&file, 1, MIB);
    let displayed = screen(&cluster.nodes[0], &["put", text(&file)]);
    assert!(displayed.contains("putting") && !displayed.contains('█'), "{displayed}");
}

#[test]
fn the_log_fits_a_terminal_and_keeps_its_format_in_a_file() {
    if !has_program("script") {
        return skip("the log in a terminal: script is missing");
    }
    // The log names the data directory, and a path is never split.
    let mut cluster =
        Cluster::start_with(1, &Settings { within: Some("/tmp".into()), ..Settings::default() });
    let screen = cluster.path("screen");
    let node = &mut cluster.nodes[0];
    let id = node.id();
    node.stop();
    let log = node.log();
    let ready = log.lines().find(|line| line.contains("velod is ready")).expect("a line");
    assert!(
        ready.contains(&format!("Z  INFO velod is ready node={id} ")) && &ready[10..11] == "T",
        "{ready}"
    );

    let to = File::create(&screen).expect("a file");
    let _script = Terminal(in_terminal(node, &["up"]).stdout(to).spawn().expect("script starts"));
    let displayed = || fs::read_to_string(&screen).expect("text");
    wait_until("the node is up", || {
        ["velo is up", "velo-control is ready"].iter().all(|t| displayed().contains(t))
    });
    let displayed = displayed();
    assert_fits(&displayed);
    assert!(displayed.contains(&format!("Z  INFO velod is ready node={} ", &id[..12])), "{displayed}");
    assert!(displayed.contains(&format!("\n{:16}", "")), "long lines continue under their text: {displayed}");
    assert!(!displayed.contains('\x1b'), "NO_COLOR is set: {displayed}");
}

/// A running `script`. Its command gets Ctrl-C when the test ends.
struct Terminal(std::process::Child);

impl Drop for Terminal {
    fn drop(&mut self) {
        if let Some(keyboard) = &mut self.0.stdin {
            let _ = keyboard.write_all(b"\x03");
        }
        let _ = self.0.wait();
    }
}
