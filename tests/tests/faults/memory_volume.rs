//! A destination in memory, which could get a node with a memory limit killed.

use velo_tests::content::{assert_same, random_file};
use velo_tests::{Cluster, skip, text};

use crate::cgroup::Cgroup;

const BYTES: u64 = 32 << 20;

#[test]
fn the_pages_of_a_memory_volume_are_not_charged_to_the_node() {
    let mut cluster = Cluster::start(2);
    let source = cluster.path("model");
    std::fs::create_dir(&source).unwrap();
    random_file(&source.join("weights"), 1, BYTES);
    let put = cluster.nodes[0].json(&["put", text(&source)]);
    let node = &mut cluster.nodes[1];
    let name = format!("velo-volume-{}", std::process::id());
    let Ok(cgroup) = Cgroup::of(&name, &[node.velod_pid(), node.control_pid()]) else {
        return skip("the charge for a memory volume: this host cannot enforce limits");
    };
    let volume = tempfile::tempdir_in("/dev/shm").unwrap();
    let destination = volume.path().join("model");

    node.json(&["get", put["id"].as_str().unwrap(), text(&destination)]);
    let charged_bytes = cgroup.statistic("shmem").unwrap();
    node.stop();
    assert_same(&source, &destination);
    assert!(charged_bytes < BYTES / 8, "{charged_bytes} bytes count against the node");
}
