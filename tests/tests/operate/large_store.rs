//! `velo du` and `velo prune` in a store with many files. `VELO_FULL=1` uses 100,000 and a million, and `--nocapture`
//! shows the time and the memory of each command.

use std::fs;
use std::time::Instant;

use serde_json::Value;
use velo_object::BlobId;
use velo_socket::Request;
use velo_tests::{Cluster, Node, full};

/// Writes blobs into the store, which indexes them after a crash. Every second one is pinned as by release 0.15.0.
fn fill(node: &mut Node, count: u32) {
    let blob = |number: u32| BlobId::of(&number.to_le_bytes());
    let pins = Vec::from_iter(
        (0..count).step_by(2).map(|number| (format!("blob:{}", blob(number).to_hex()).into_bytes(), vec![1])),
    );
    for batch in pins.chunks(50_000) {
        node.socket()
            .call(&Request::MetadataPutMany("store.pins".to_owned(), batch.to_vec()), &[])
            .expect("stored");
    }
    node.kill();
    for number in 0..count {
        let hex = blob(number).to_hex();
        let path = node.dir.join("data/store/blobs").join(&hex[..2]).join(&hex);
        fs::write(path, number.to_le_bytes()).expect("free space");
    }
    if full() {
        // A file without allocated blocks is much cheaper to delete, which would favour the small store.
        rustix::fs::syncfs(fs::File::open(&node.dir).expect("it exists")).expect("flushed");
    }
    node.up(&[]);
}

fn measure(node: &Node, count: u32, arguments: &[&str]) -> Value {
    let process = format!("/proc/{}", node.control_pid());
    // This resets the peak of the memory.
    let _ = fs::write(format!("{process}/clear_refs"), "5");
    let started = Instant::now();
    let reply = node.json(arguments);
    let status = fs::read_to_string(format!("{process}/status")).expect("velo-control runs");
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap_or_default().trim();
    println!(
        "{count} blobs, velo {}: {:.1?}, {peak} in velo-control",
        arguments.join(" "),
        started.elapsed()
    );
    reply
}

#[test]
fn all_files_are_counted_and_only_the_cache_is_pruned() {
    for count in if full() { &[100_000, 1_000_000][..] } else { &[3000] } {
        let mut cluster = Cluster::start(1);
        fill(&mut cluster.nodes[0], *count);
        let node = &cluster.nodes[0];
        let usage = measure(node, *count, &["du"]);
        assert!(
            usage["names"][0]["items"] == *count && usage["reasons"]["pinned"] == usage["reasons"]["cache"],
            "{usage}"
        );
        assert_eq!(measure(node, *count, &["prune", "--dry-run"])["blobs"], count / 2);
        assert_eq!(measure(node, *count, &["prune"])["blobs"], count / 2);
        assert_eq!(node.json(&["du"])["names"][0]["items"], count / 2);
    }
}
