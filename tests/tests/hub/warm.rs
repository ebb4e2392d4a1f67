//! `velo warm` fetches content to nodes before it is needed.

use std::sync::atomic::Ordering;

use rustix::process::{Pid, Signal, kill_process};
use velo_tests::services::http;
use velo_tests::{Cluster, Node, wait_until};

use super::upstream::{Files, Hub};
use super::{cluster, text};

/// Returns for each node whether it reports a complete copy.
fn have(cluster: &Cluster, id: &str) -> Vec<bool> {
    let has = |node: &Node| {
        let url = format!("http://{}/v1/where?id={id}", node.http().expect("it runs"));
        let token = format!("Bearer {}", node.token());
        let (_, _, found) = http("GET", &url, &[("Authorization", &token)], b"");
        let found: serde_json::Value = serde_json::from_slice(&found).expect("a response");
        let holders = found[0]["holders"].as_array().expect("holders");
        holders.iter().any(|holder| holder["node"] == node.id().as_str() && holder["complete"] == true)
    };
    cluster.nodes.iter().map(has).collect()
}

#[test]
fn all_nodes_have_the_content_after_warming() {
    let upstream = Hub::with_model(Files::new());
    upstream.put("weights.bin", vec![7; 9 << 20]);
    upstream.put("config.json", b"{}".to_vec());
    let cluster = cluster(&upstream, 3);
    let report = cluster.nodes[0].json(&["warm", "hf://org/model", "--nodes", "all"]);
    let nodes = report["nodes"].as_array().expect("the nodes");
    assert!(nodes.len() == 3 && nodes.iter().all(|node| node["state"] == "complete"), "{report}");
    assert_eq!(have(&cluster, nodes[0]["id"].as_str().expect("an id")), [true; 3]);
    assert_eq!(upstream.sent_bytes.load(Ordering::Relaxed), (9 << 20) + 2, "it is read once");

    // Warming a name of the cluster adds one holder.
    let file = cluster.path("file");
    velo_tests::content::random_file(&file, 5, 3 << 20);
    let put = cluster.nodes[0].json(&["put", text(&file), "--name", "one"]);
    cluster.nodes[1].ok(&["warm", "one", "--nodes", "2"]);
    let have = have(&cluster, put["id"].as_str().expect("an id"));
    assert!(have[0] && have.iter().filter(|has| **has).count() == 2, "{have:?}");

    for (arguments, status) in [
        (["warm", "hf://org/none", "--nodes", "all"], 3),
        (["warm", "no-such-name", "--nodes", "all"], 3),
        (["warm", "one", "--nodes", "no-such-zone"], 2),
        (["warm", "one", "--nodes", "4"], 2),
    ] {
        let output = cluster.nodes[0].run(&arguments);
        assert_eq!(output.status.code(), Some(status), "{arguments:?}: {output:?}");
    }
}

#[test]
fn an_interrupt_stops_warming() {
    let upstream = Hub::with_model(Files::new());
    upstream.put("weights.bin", vec![7; 9 << 20]);
    let cluster = cluster(&upstream, 2);
    // The rate limit keeps the imports waiting.
    upstream.max_requests.store(2, Ordering::Relaxed);
    let mut command = cluster.nodes[0].command(&["warm", "hf://org/model", "--nodes", "all"]);
    let mut child = command.stderr(std::process::Stdio::null()).spawn().expect("velo starts");
    wait_until("the hub is asked", || upstream.refusals.load(Ordering::Relaxed) > 0);
    let pid = Pid::from_raw(child.id() as i32).expect("a process");
    kill_process(pid, Signal::INT).expect("it runs");
    assert_eq!(child.wait().expect("it ends").code(), Some(130));
}
