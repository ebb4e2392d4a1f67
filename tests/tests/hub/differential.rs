//! The real clients get the same results and errors through a node as from the hub.

use serde_json::json;
use velo_tests::services::python_in;

use super::upstream::Hub;
use super::{Protocol, cluster, hub, sample, succeeded, with_client};

fn compare(environment: &str, client: &str) {
    let Some(python) = python_in(environment, &[client, "hf_xet"]) else { return };
    let upstream = Hub::like_the_public_one();
    let cluster = cluster(&upstream, 1);
    let mut cases = Vec::new();
    let mut expected = Vec::new();
    let orders =
        [["good", ""], ["", "good"], ["good", "other"], ["other", "good"], ["", "other"], ["other", ""]];
    for kind in ["public", "private", "gated", "missing", "large", "large-gated"] {
        let is_large = kind.starts_with("large");
        for (number, tokens) in orders.iter().enumerate().take(if is_large { 2 } else { orders.len() }) {
            // Each order has a repository and content that the node has never seen.
            let repo = format!("org/{kind}-{number}");
            let full = format!("models/{repo}");
            if kind != "missing" {
                upstream.set(&full, sample(&repo, if is_large { 1000 } else { 0 }));
            }
            if kind == "private" {
                upstream.private.lock().insert(full, "good".to_owned());
            } else if kind.ends_with("gated") {
                upstream.gate(&full, "good");
            }
            for token in tokens {
                let outcome = match (kind, *token == "good") {
                    ("missing", _) | ("private", false) => "RepositoryNotFoundError",
                    ("gated" | "large-gated", false) => "GatedRepoError",
                    _ => "4",
                };
                expected
                    .push(format!("{repo} {} {outcome}", if token.is_empty() { "anonymous" } else { token }));
            }
            cases.push(json!([repo, tokens]));
        }
    }
    let node = hub(&cluster.nodes[0]);
    let [direct, through] = [upstream.serve(), node].map(|address| format!("http://{address}"));
    let arguments = ["-c", include_str!("differential.py"), &direct, &through, &json!(cases).to_string()];
    let output = with_client(&python, &arguments, node, &cluster.path("home"), Protocol::Xet);
    assert_eq!(succeeded(&output), expected.join("\n"));
}

#[test]
fn the_newest_client_sees_no_difference() {
    compare("python", "huggingface_hub");
}

#[test]
fn version_0_36_of_the_client_sees_no_difference() {
    compare("python-0", "huggingface_hub==0.36.2");
}
