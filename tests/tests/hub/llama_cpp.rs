//! The requests of `llama.cpp -hf`, with and without the hub.
//!
//! They follow `common/hf-cache.cpp` and `common/download.cpp` of llama.cpp.

use std::sync::atomic::Ordering;

use serde_json::Value;
use velo_tests::{Cluster, Settings};

use super::upstream::{Files, Hub};
use super::{cluster, get, go_offline};

const REFS: &str = "api/models/org/model/refs";

fn model(version: &str) -> Files {
    [("model-Q4_0.gguf".to_owned(), version.repeat(150_000).into_bytes().into())].into()
}

/// Requests JSON. An error is returned as a string.
fn get_json(cluster: &Cluster, path: &str, token: &str) -> Value {
    let response = get(cluster, path, token);
    serde_json::from_str(&response).unwrap_or(Value::String(response))
}

/// Downloads the model by way of its branches and its listing. Returns its version, or the first error.
fn load(cluster: &Cluster, token: &str) -> String {
    let refs = get_json(cluster, REFS, token);
    let Some(commit) = refs["branches"][0]["targetCommit"].as_str() else {
        return refs.as_str().expect("an error").to_owned();
    };
    let tree = get_json(cluster, &format!("api/models/org/model/tree/{commit}?recursive=true"), token);
    let path = tree[0]["path"].as_str().unwrap_or_else(|| panic!("no file in {tree}"));
    version(&get(cluster, &format!("org/model/resolve/{commit}/{path}"), token))
}

fn version(content: &str) -> String {
    assert!(content.len() == 150_000 && content == content[..1].repeat(150_000), "{content:.100}");
    content[..1].to_owned()
}

#[test]
fn a_model_that_was_only_warmed_loads_offline() {
    let upstream = Hub::like_the_public_one();
    upstream.set("models/org/model", model("1"));
    let mut cluster = cluster(&upstream, 2);
    cluster.nodes[1].ok(&["warm", "hf://org/model/model-Q4_0.gguf", "--nodes", "all"]);
    go_offline(&upstream, &mut cluster);
    assert_eq!(load(&cluster, ""), "1");
    assert_eq!(get(&cluster, "api/models/org/unknown/refs", ""), "502 ");
}

#[test]
fn offline_branches_agree_with_the_other_routes() {
    let upstream = Hub::like_the_public_one();
    let mut cluster = cluster(&upstream, 1);
    let by_branch = "org/model/resolve/main/model-Q4_0.gguf";
    let publish = |commit: u64| {
        upstream.down.store(false, Ordering::Relaxed);
        upstream.set("models/org/model", model(&commit.to_string()));
        upstream.commit.store(commit, Ordering::Relaxed);
    };
    publish(1);
    assert_eq!(load(&cluster, ""), "1");
    go_offline(&upstream, &mut cluster);
    assert_eq!(load(&cluster, ""), "1");
    assert_eq!(version(&get(&cluster, by_branch, "")), "1");

    // Another client sees a newer commit, and does not request the branches.
    publish(2);
    super::restart(&mut cluster);
    assert_eq!(version(&get(&cluster, by_branch, "")), "2");
    go_offline(&upstream, &mut cluster);
    assert_eq!(load(&cluster, ""), "2");
    assert_eq!(get_json(&cluster, REFS, "")["tags"][0]["name"], "v1");
}

#[test]
fn stored_responses_reach_only_callers_who_still_have_access() {
    let upstream = Hub::like_the_public_one();
    upstream.set("models/org/model", model("1"));
    let mut cluster = cluster(&upstream, 1);
    // Older releases let the hub choose the file.
    let manifest = "v2/org/model/manifests/Q4_0";
    let chosen =
        |cluster: &Cluster, token| get_json(cluster, manifest, token)["ggufFile"]["rfilename"].take();
    for token in ["former", "current"] {
        upstream.make_private("models/org/model", token);
        assert_eq!(load(&cluster, token), "1");
        assert_eq!(chosen(&cluster, token), "model-Q4_0.gguf");
    }
    assert_eq!(load(&cluster, "former"), "404 reponotfound");
    assert_eq!(get(&cluster, manifest, ""), "401 reponotfound");

    go_offline(&upstream, &mut cluster);
    assert_eq!(load(&cluster, "current"), "1");
    assert_eq!(chosen(&cluster, "current"), "model-Q4_0.gguf");
    for token in ["former", "stranger", ""] {
        assert_eq!([REFS, manifest].map(|path| get(&cluster, path, token)), ["502 "; 2], "{token}");
    }
}

#[test]
fn the_token_of_the_node_reveals_only_the_default_branch() {
    let upstream = Hub::like_the_public_one();
    upstream.set("models/org/model", model("1"));
    upstream.make_private("models/org/model", "node");
    let settings = Settings {
        extra: format!("[hub]\nlisten = \"127.0.0.1:0\"\nupstream = \"http://{}\"\n", upstream.serve()),
        environment: vec![("HF_TOKEN", "node".to_owned())],
        ..Settings::default()
    };
    let mut cluster = Cluster::start_with(1, &settings);
    assert_eq!(load(&cluster, ""), "1");
    assert!(!get(&cluster, REFS, "").contains("v1"));
    assert_eq!(load(&cluster, "stranger"), "404 reponotfound");
    go_offline(&upstream, &mut cluster);
    assert_eq!(load(&cluster, ""), "1");
}
