//! Policies for prefixes, commands that wait for copies, and the reports of names that lack them.

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use velo_tests::content::random_file;
use velo_tests::{Cluster, Node, Settings, has_program, skip, text, wait_until};

use crate::browser::Browser;
use crate::retention::{assert_content, put, stderr, stored_versions};

fn has_policy_copy(node: &Node, name: &str, version: u64) -> bool {
    let usage = node.json(&["du", name]);
    usage["items"]
        .as_array()
        .into_iter()
        .flatten()
        .any(|item| item["version"] == version && item["reason"] == "policy")
}

fn problems(node: &Node) -> String {
    node.json(&["status"])["status"]["problems"].to_string()
}

#[test]
fn a_prefix_covers_future_names_and_its_writes_wait_for_copies() {
    let mut cluster = Cluster::start(3);
    let writer = &cluster.nodes[0];
    let nodes = &cluster.nodes;
    let copies = |name, version| nodes.iter().filter(|node| has_policy_copy(node, name, version)).count();
    put(&cluster, writer, "models/old", 1);
    assert!(stderr(writer, &["replicate", "models/", "--copies", "2", "--ack", "3"], 2).contains("raise"));
    writer.ok(&["replicate", "models/", "--copies", "2", "--wait"]);
    assert_eq!(copies("models/old", 1), 2);
    writer.ok(&["replicate", "models/prod/*", "--copies", "3", "--ack", "3"]);
    for version in 1..=2 {
        put(&cluster, writer, "models/prod/a", 10 + version);
        assert!(nodes[1..].iter().all(|node| has_policy_copy(node, "models/prod/a", version)));
    }
    put(&cluster, writer, "models/new", 2);
    put(&cluster, writer, "other", 3);
    wait_until("the new name has its copies", || copies("models/new", 1) == 2);
    wait_until("the replaced version is released", || copies("models/prod/a", 1) == 0);
    assert_eq!(copies("other", 1), 0);
    assert_eq!(nodes[1].json(&["replicate", "status", "models/"])["names"].as_array().map(Vec::len), Some(3));
    assert!(stderr(writer, &["replicate", "rm", "models/new"], 3).contains("policy of `models/*`"));
    writer.ok(&["replicate", "rm", "models/"]);
    wait_until("the copies are released", || copies("models/new", 1) == 0);

    cluster.nodes[2].stop();
    let writer = &cluster.nodes[0];
    let file = cluster.path("next");
    random_file(&file, 20, 1000);
    assert!(
        stderr(writer, &["put", text(&file), "--name", "models/prod/a"], 4)
            .contains("must wait for 3 copies")
    );
    assert_content(&cluster, &cluster.nodes[1], "models/prod/a", 12);
    assert!(stderr(writer, &["replicate", "other", "--copies", "3", "--wait=1s"], 4).contains("of 3 copies"));
}

#[test]
fn every_node_reports_the_names_that_lack_copies() {
    let mut cluster = Cluster::start(3);
    put(&cluster, &cluster.nodes[2], "models/only", 1);
    put(&cluster, &cluster.nodes[0], "models/triple", 2);
    put(&cluster, &cluster.nodes[0], "models/triple", 3);
    put(&cluster, &cluster.nodes[1], "notes", 4);
    cluster.nodes[0].ok(&["replicate", "models/triple", "--follow", "--copies", "3", "--wait"]);
    cluster.nodes[2].stop();
    for node in &cluster.nodes[..2] {
        wait_until("both names are reported", || {
            let problems = problems(node);
            problems.contains("has all of `models/only`:")
                && problems.contains("too few copies of `models/triple`:")
        });
        let metrics = ["velo_control_names_without_copy", "velo_control_names_under_replicated"];
        assert_eq!(metrics.map(|name| node.metric(name)), [1, 1]);
    }
    check_the_live_page(&cluster.nodes[1]);
    cluster.nodes[2].up(&[]);
    wait_until("the reports end", || cluster.nodes.iter().all(|node| !problems(node).contains("models/")));
}

fn check_the_live_page(node: &Node) {
    if let Some(missing) = ["chromium", "chromedriver"].iter().find(|program| !has_program(program)) {
        return skip(&format!("the names on the live page: there is no {missing}"));
    }
    let browser = Browser::open(node.json(&["dashboard"])["url"].as_str().expect("an address"));
    let shows = |expected: Value| {
        let cells = "[...at('names-rows').rows].map((row) => [...row.cells].slice(0, 4).map((cell) => cell.textContent))";
        wait_until(&format!("the page shows {expected}"), || {
            browser.run(&format!("return {cells}")) == expected
        });
    };
    let triple = json!(["models/triple", "2", "2.10 MB", "2 of 3"]);
    browser.click("[data-view=names]");
    shows(json!([["models/only", "1", "–", "none"], triple, ["notes", "1", "2.10 MB", "1"]]));
    browser.click(".name[value$=triple]");
    browser.screenshot("names");
    browser.run("at('names-find').value = 'TRIP mod'; at('names-find').dispatchEvent(new Event('input'))");
    shows(json!([triple, ["models/triple@1", "1", "2.10 MB", "1"]]));
}

#[test]
fn eviction_takes_the_last_copy_last() {
    let mut cluster = Cluster::start(1);
    cluster.join(&Settings {
        extra: "[node]\nzone = \"small\"\n[store]\ncapacity = \"7MiB\"\n".to_owned(),
        ..Settings::default()
    });
    cluster.wait_for_members();
    let source = &cluster.nodes[0];
    let small = &cluster.nodes[1];
    put(&cluster, small, "last", 1);
    small.ok(&["unpin", "last"]);
    let names = ["a", "b", "c", "d", "e"];
    (2..).zip(names).for_each(|(seed, name)| _ = put(&cluster, source, name, seed));
    // The census that reports this name has told the node about its last copy.
    source.ok(&["ref", "set", "witness", &format!("blob:{}", "0".repeat(64))]);
    wait_until("a census has run", || problems(small).contains("witness"));
    names.iter().for_each(|name| _ = small.ok(&["warm", name, "--nodes", "small"]));
    assert_eq!(["last", "a", "e"].map(|name| stored_versions(small, name).len()), [1, 0, 1]);
}

#[test]
fn a_get_saves_the_last_copy_that_it_replaces() {
    let mut cluster = Cluster::start(1);
    cluster.join(&Settings { extra: "[store]\ncapacity = \"3MiB\"\n".to_owned(), ..Settings::default() });
    cluster.wait_for_members();
    let [writer, reader] = &cluster.nodes[..] else { unreachable!() };
    let dest = cluster.path("dest");
    let get = |name| ["get", name, text(&dest), "--in-place"];
    (1..)
        .zip(["shared", "last", "large", "next"])
        .for_each(|(seed, name)| _ = put(&cluster, writer, name, seed));
    reader.ok(&get("shared"));
    assert!(!stderr(reader, &get("last"), 0).contains("saved"), "the writer has a copy");
    writer.ok(&["rm", "last"]);
    assert!(stderr(reader, &get("large"), 0).contains("the last copy of last, so it was saved"));
    assert_content(&cluster, writer, "last", 2);

    reader.ok(&["pin", "last"]);
    writer.ok(&["rm", "large"]);
    assert!(stderr(reader, &get("next"), 1).contains("the last copy of large, and cannot be saved"));
    assert_content(&cluster, writer, "large", 3);
    assert!(stderr(reader, &[&get("next")[..], &["--force"]].concat(), 0).contains("without a copy"));
}

#[test]
fn a_get_saves_a_moved_last_copy_and_evicts_no_other() {
    let mut cluster = Cluster::start(1);
    cluster.join(&Settings { extra: "[store]\ncapacity = \"3MiB\"\n".to_owned(), ..Settings::default() });
    cluster.wait_for_members();
    let [writer, reader] = &cluster.nodes[..] else { unreachable!() };
    put(&cluster, writer, "next", 9);
    for (seed, name) in [(1, "first"), (2, "second")] {
        put(&cluster, writer, name, seed);
        reader.ok(&["get", name, text(&cluster.path(name)), "--in-place"]);
        writer.ok(&["rm", name]);
    }
    let moved = cluster.path("moved");
    std::fs::rename(cluster.path("first"), &moved).expect("renamed");
    assert!(
        stderr(reader, &["get", "next", text(&moved), "--in-place"], 0).contains("of first, so it was saved")
    );
    let refusal = stderr(reader, &["get", "next", text(&cluster.path("second")), "--in-place"], 1);
    assert!(refusal.contains("of second, and cannot be saved"), "{refusal}");
    assert_content(&cluster, writer, "first", 1);
    assert_content(&cluster, writer, "second", 2);
}

#[test]
fn a_copy_does_not_depend_on_files_in_place() {
    let cluster = Cluster::start(2);
    let [writer, holder] = &cluster.nodes[..] else { unreachable!() };
    for (seed, name) in [(1, "by-policy"), (2, "by-put")] {
        let dir = cluster.path(name);
        let own = cluster.path("own");
        std::fs::create_dir(&dir).expect("created");
        random_file(&dir.join("weights"), seed, 2 << 20);
        random_file(&own, seed, 2 << 20);
        // The holder has the file, but not the table of the directory.
        holder.ok(&["put", text(&own), "--in-place"]);
        if name == "by-put" {
            writer.ok(&["put", text(&dir), "--name", name, "--copies", "2"]);
        } else {
            writer.ok(&["put", text(&dir), "--name", name]);
            writer.ok(&["replicate", name, "--copies", "2"]);
        }
        wait_until("the store has the file", || {
            holder.json(&["du", name])["items"][0]["bytes"].as_u64() >= Some(2 << 20)
        });
        std::fs::remove_file(own).expect("removed");
    }
}

#[test]
fn a_restored_copy_does_not_depend_on_files_in_place() {
    let mut cluster = Cluster::start(2);
    let dir = cluster.path("model");
    let own = cluster.path("own");
    std::fs::create_dir(&dir).expect("created");
    random_file(&dir.join("weights"), 1, 2 << 20);
    random_file(&own, 1, 2 << 20);
    let [writer, holder] = &mut cluster.nodes[..] else { unreachable!() };
    writer.ok(&["put", text(&dir), "--name", "model"]);
    writer.ok(&["replicate", "model", "--follow", "--copies", "2"]);
    let has_file = |node: &Node| node.json(&["du", "model"])["items"][0]["bytes"].as_u64() >= Some(2 << 20);
    wait_until("the holder has a copy", || has_file(holder) && has_policy_copy(holder, "model", 1));

    // The holder loses the table and the file, and gets the file in place before the writer returns.
    let signal =
        |signal| kill_process(Pid::from_raw(writer.velod_pid()).expect("a pid"), signal).expect("sent");
    holder.stop();
    signal(Signal::STOP);
    std::fs::remove_dir_all(holder.dir.join("data/store/blobs")).expect("removed");
    holder.up(&[]);
    holder.ok(&["put", text(&own), "--in-place"]);
    assert!(!has_file(holder));
    signal(Signal::CONT);
    wait_until("the store has the file", || has_file(holder));
}
