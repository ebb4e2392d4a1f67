//! `replication.target = false` keeps content off a node, such as the authority's pod in Kubernetes.

use velo_tests::content::random_file;
use velo_tests::{Cluster, Settings, text};

#[test]
fn warming_all_nodes_skips_a_node_that_is_no_target() {
    let extra = "[replication]\ntarget = false\n[store]\ncapacity = \"1MiB\"\n".to_owned();
    let mut cluster = Cluster::start_with(1, &Settings { extra, ..Settings::default() });
    cluster.join(&Settings::default());
    cluster.wait_for_members();
    let (model, host) = (cluster.path("model"), &cluster.nodes[1]);
    random_file(&model, 1, 3 << 20);
    let put = host.json(&["put", text(&model)]);
    let warmed = host.json(&["warm", put["id"].as_str().expect("an id"), "--nodes", "all"]);
    assert_eq!(warmed["nodes"].as_array().map(Vec::len), Some(1), "{warmed}");
}
