//! Setup for tests over RDMA.

use std::path::Path;
use std::time::Instant;

use serde_json::Value;
use velo_fabric::rdma::device::{Plugin, addresses};

use crate::content::random_file;
use crate::{Cluster, Node, Settings, TIMEOUT, skip};

/// Returns whether an RDMA device and the plugin are available, and reports a skip otherwise. Panics instead
/// in the RDMA guest, which sets `VELO_RDMA_REQUIRED`.
pub fn ready() -> bool {
    let reason = match Plugin::open("", None) {
        _ if addresses().is_empty() => "this host has no RDMA device".to_owned(),
        Ok(_) => return true,
        Err(error) => error.to_string(),
    };
    assert!(std::env::var_os("VELO_RDMA_REQUIRED").is_none(), "{reason}");
    skip(&format!("velod over RDMA: {reason}"));
    false
}

/// Returns settings that enable RDMA. `extra_keys` is added to the section `[fabric.rdma]`.
pub fn settings(extra_keys: &str) -> Settings {
    let extra = format!("[fabric.rdma]\ntrusted = true\n{extra_keys}[dataplane]\nmemory = \"96MiB\"\n");
    Settings { fabric: Some("rdma"), extra, ..Settings::default() }
}

/// Puts a file and returns its id.
pub fn put(node: &Node, path: &Path) -> String {
    node.json(&["put", path.to_str().expect("UTF-8")])["id"].as_str().expect("an id").to_owned()
}

/// Gets content with `--no-keep`, so that the next call transfers it again.
pub fn get(node: &Node, id: &str, dest: &Path) {
    node.ok(&["get", "--no-keep", id, dest.to_str().expect("UTF-8")]);
}

/// Transfers small files until `reader` uses RDMA for `provider`. In an emulated machine the RDMA probe is so
/// slow that the first transfers fall back to TCP.
pub fn warm_up(cluster: &Cluster, reader: usize, provider: usize) {
    let small = cluster.path("small");
    let started_at = Instant::now();
    let id = cluster.nodes[provider].id();
    let node = &cluster.nodes[reader];
    for seed in 100.. {
        random_file(&small, seed, 1 << 20);
        let root = put(&cluster.nodes[provider], &small);
        get(node, &root, &cluster.path("copy"));
        let peers: Value = node.json(&["peers"]);
        let peers = peers["peers"].as_array().cloned().unwrap_or_default();
        if peers.iter().any(|peer| peer["node"] == id.as_str() && peer["fabric"] == "rdma") {
            return;
        }
        let status = || node.ok(&["status"]);
        let log = || cluster.nodes[provider].log_tail();
        assert!(
            started_at.elapsed() < TIMEOUT,
            "RDMA carries nothing:\n{}\n{}\n{}",
            status(),
            node.log_tail(),
            log()
        );
    }
}
