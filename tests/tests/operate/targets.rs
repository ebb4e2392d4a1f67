//! `replication.target = false` keeps content off a node, such as the authority's pod in Kubernetes. `node.ephemeral`
//! only keeps the cluster from relying on a node.

use velo_tests::content::random_file;
use velo_tests::{Cluster, Settings, text, wait_until};

#[test]
fn warming_all_nodes_skips_a_node_that_is_no_target() {
    let extra = "[replication]\ntarget = false\n[store]\ncapacity = \"1MiB\"\n".to_owned();
    let mut cluster = Cluster::start_with(1, &Settings { extra, ..Settings::default() });
    cluster.join(&Settings::default());
    cluster.wait_for_members();
    let model = cluster.path("model");
    let host = &cluster.nodes[1];
    random_file(&model, 1, 3 << 20);
    let put = host.json(&["put", text(&model)]);
    let warmed = host.json(&["warm", put["id"].as_str().expect("an id"), "--nodes", "all"]);
    assert_eq!(warmed["nodes"].as_array().map(Vec::len), Some(1), "{warmed}");
}

#[test]
fn warming_all_nodes_skips_those_that_gossip_has_never_seen() {
    let mut cluster = Cluster::start(2);
    cluster.join(&Settings::default()).stop();
    cluster.nodes[1].kill();
    cluster.nodes[0].kill();
    cluster.nodes[0].up(&[]);
    let model = cluster.path("model");
    random_file(&model, 1, 1000);
    let put = cluster.nodes[0].json(&["put", text(&model)]);
    let warmed = cluster.nodes[0].json(&["warm", put["id"].as_str().expect("an id"), "--nodes", "all"]);
    assert_eq!(warmed["nodes"].as_array().map(Vec::len), Some(1), "{warmed}");
    assert_eq!(warmed["down"].as_array().map(Vec::len), Some(1), "{warmed}");
}

#[test]
fn an_ephemeral_node_follows_rollouts_but_is_not_missed() {
    let mut cluster = Cluster::start(1);
    let spot = cluster
        .join(&Settings { extra: "[node]\nephemeral = true\n".to_owned(), ..Settings::default() })
        .id();
    cluster.wait_for_members();
    let model = cluster.path("model");
    let host = &cluster.nodes[0];
    random_file(&model, 1, 3 << 20);
    let id = host.json(&["put", text(&model), "--name", "model:1"])["id"].clone();
    host.ok(&["replicate", "model:1", "--follow"]);
    wait_until("the ephemeral node has the model", || {
        let list = cluster.nodes[1].json(&["ls"]);
        list["items"].as_array().unwrap().iter().any(|item| item["id"] == id && item["complete"] == true)
    });
    assert_eq!(host.json(&["warm", "model:1", "--nodes", "all"])["nodes"].as_array().map(Vec::len), Some(2));
    assert!(!host.run(&["warm", "model:1", "--nodes", "2"]).status.success(), "it counts as no copy");
    let listed = |node: &velo_tests::Node| {
        node.json(&["peers"])["peers"].as_array().unwrap().iter().find(|peer| peer["node"] == *spot).cloned()
    };
    let peer = listed(host).expect("a member");
    assert_eq!((&peer["ephemeral"], &peer["version"]), (&true.into(), &env!("CARGO_PKG_VERSION").into()));

    assert!(!host.run(&["cluster", "authority", "add", &spot]).status.success());

    cluster.nodes[1].kill();
    let host = &cluster.nodes[0];
    // It still counts as alive at the start of this command.
    host.ok(&["warm", "model:1", "--nodes", "all"]);
    wait_until("the member is gone", || listed(host).is_none());
    assert_eq!(host.json(&["warm", "model:1", "--nodes", "all"]).get("down"), None);
    let status = host.json(&["status"]).to_string();
    assert!(!status.contains("does not answer"), "{status}");
}
