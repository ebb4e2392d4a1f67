//! A prefix that the cluster has, while its bucket is down or refuses the nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};

use velo_tests::{Cluster, text};

use crate::scripted_bucket::{Response, ScriptedBucket, assert_gets_model, failure};

const URL: &str = "s3://bucket/model/";

#[test]
fn a_known_prefix_outlasts_an_outage_but_not_a_refusal() {
    let status = Arc::new(AtomicU16::new(200));
    let shared = Arc::clone(&status);
    let bucket = ScriptedBucket::start(move |_| match shared.load(Relaxed) {
        200 => None,
        403 => Some(Response::error(403, "AccessDenied")),
        status => Some(Response::error(status, "InternalError")),
    });
    let cluster = Cluster::start_with(2, &bucket.settings("tests"));
    let node = &cluster.nodes[1];
    assert_gets_model(&cluster.nodes[0], URL);

    status.store(500, Relaxed);
    assert_gets_model(node, URL);
    let dest = cluster.path("dest");
    let output = node.run(&["get", URL, text(&dest), "--include", "3"]);
    assert!(
        output.status.success() && String::from_utf8_lossy(&output.stderr).contains("warning"),
        "{output:?}"
    );
    std::fs::write(dest.join("newer"), "").expect("a file");
    assert_eq!(node.run(&["get", URL, text(&dest), "--delete"]).status.code(), Some(4));
    assert!(dest.join("newer").exists());

    status.store(403, Relaxed);
    assert_eq!(failure(node, URL).0, Some(1));
    status.store(500, Relaxed);
    assert_eq!(failure(&cluster.nodes[0], URL).0, Some(4));
}
