//! Two nodes with the same identity, as after cloning a machine.

use velo_tests::{Cluster, Node, Settings, wait_until};

#[test]
fn a_cloned_node_does_not_start_and_the_original_keeps_working() {
    let cluster = Cluster::start(2);
    let first = &cluster.nodes[0];
    let original = &cluster.nodes[1];
    // If both started within two seconds, either of them may yield.
    wait_until("the original is clearly older", || {
        original.json(&["status"])["status"]["up_ms"].as_u64() > Some(4000)
    });
    let mut copy = Node::new(&cluster.path("copy"), &Settings::default());
    let mut copying = std::process::Command::new("cp");
    copying.arg("-a").args([original.dir.join("data"), copy.dir.join("data")]);
    assert!(copying.status().expect("cp starts").success());
    // A copy that starts successfully is stopped by the timeout, and fails the test.
    copy.wrapped(&["timeout", "30"]);
    let started = copy.run(&["up"]);
    let message = String::from_utf8_lossy(&started.stderr).into_owned();
    assert!(
        !started.status.success() && message.contains("another node runs with the identity of this one"),
        "{message}"
    );

    wait_until("the original reports the clone", || {
        original.json(&["status"])["status"]["problems"].to_string().contains("with the identity of this one")
    });
    let file = cluster.path("file");
    std::fs::write(&file, b"still there").expect("written");
    let id = original.json(&["put", file.to_str().expect("UTF-8")])["id"].as_str().expect("an id").to_owned();
    let dest = cluster.path("dest");
    first.ok(&["get", &id, dest.to_str().expect("UTF-8")]);
    assert_eq!(std::fs::read(dest).expect("the file exists"), b"still there");
}
