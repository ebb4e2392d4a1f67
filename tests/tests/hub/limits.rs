//! Rate limits of the hub: a large file needs few requests, and a 429 fails no download.

use std::sync::atomic::Ordering;

use velo_tests::full;

use super::upstream::{Content, Files, Hub};
use super::{cluster, text};

/// Zeros with some bytes in them, so that the pieces differ.
fn sparse(size: u64) -> Content {
    let parts = (0..size / (16 << 20)).map(|number| (number * (16 << 20), number.to_le_bytes().to_vec()));
    Content::sparse(size, parts.collect())
}

#[test]
fn a_large_file_costs_a_cold_cluster_few_hub_requests() {
    let upstream = Hub::with_model(Files::new());
    upstream.serve_storage();
    let size = if full() { 10_000_000_000 } else { 300_000_000 };
    let content = sparse(size);
    // Hash in advance, so that the listing does not time out.
    content.digest();
    upstream.put("large.bin", content);
    let cluster = cluster(&upstream, 4);
    let nodes: Vec<_> = cluster.nodes.iter().enumerate().collect();
    std::thread::scope(|scope| {
        for (number, node) in &nodes {
            let to = cluster.path(&format!("to{number}"));
            scope.spawn(move || node.ok(&["get", "hf://org/model/large.bin", text(&to)]));
        }
    });
    let resolves = upstream.resolves.load(Ordering::Relaxed);
    assert!((1..=40).contains(&resolves), "{resolves} requests");
    let sent = upstream.sent_bytes.load(Ordering::Relaxed);
    assert!(sent < size + size / 4, "{sent} bytes of {size}");
}

#[test]
fn one_link_serves_all_ranges_of_a_file() {
    let upstream = Hub::like_the_public_one();
    upstream.put("large.bin", sparse(48 << 20));
    let cluster = cluster(&upstream, 1);
    let to = cluster.path("to");
    cluster.nodes[0].ok(&["get", "hf://org/model", text(&to)]);
    super::assert_has(&upstream.files("models/org/model"), &to);
    assert_eq!(upstream.resolves.load(Ordering::Relaxed), 1);
}

#[test]
fn a_rate_limit_fails_no_download() {
    // A mirror may serve large files itself instead of redirecting.
    for serves_files in [false, true] {
        let upstream = Hub::with_model(Files::new());
        if !serves_files {
            upstream.serve_storage();
        }
        for number in 0..30 {
            upstream.put(&format!("part-{number:02}.bin"), vec![number; 200_000]);
        }
        upstream.put("large.bin", sparse(100_000_000));
        let cluster = cluster(&upstream, 2);
        upstream.max_requests.store(20, Ordering::Relaxed);
        let to = cluster.path("to");
        cluster.nodes[0].ok(&["get", "hf://org/model", text(&to)]);
        super::assert_has(&upstream.files("models/org/model"), &to);
        assert!(upstream.refusals.load(Ordering::Relaxed) > 0, "the rate limit was reached");
    }
}
