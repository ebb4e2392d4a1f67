//! The names of the cluster as repositories.

use std::path::Path;
use std::sync::atomic::Ordering;

use velo_tests::services::python_in;
use velo_tests::wait_until;

use super::upstream::Hub;
use super::{Protocol, XET_ONLY, assert_has, cluster_with, get, hub, sample, succeeded, text, with_client};

const DOWNLOAD: &str = "
import huggingface_hub as hub
api, repo = hub.HfApi(token='key'), 'velo.team/model'
assert [branch.name for branch in api.list_repo_refs(repo).branches] == ['v3']
assert len(set(api.list_repo_files(repo, revision='v3'))) == 1105
assert [entry.path for entry in api.get_paths_info(repo, ['sub', '1.bin', 'su'], revision='v3')] == ['sub', '1.bin']
assert hub.HfFileSystem(token='key').cat_file(repo + '@v3/many/7') == b'7'
print(api.snapshot_download(repo, revision='v3', ignore_patterns='many/*'))
";

#[test]
fn clients_with_the_key_download_a_name_from_another_node() {
    let upstream = Hub::like_the_public_one();
    let cluster = cluster_with(&upstream, 2, "names_prefix = \"velo\"\nnames_key = \"key\"\n");
    let mut files = sample("first", 1100);
    let source = cluster.path("source");
    files.insert("weights".to_owned(), vec![7; 11 << 20].into());
    for (path, content) in &files {
        std::fs::create_dir_all(source.join(path).parent().expect("a parent")).expect("a folder");
        std::fs::write(source.join(path), content.read(0..content.size)).expect("written");
    }
    files.retain(|path, _| !path.starts_with("many/"));
    let config = |revision: &str| format!("velo.team/model/resolve/{revision}/sub/config.json");
    let put = || cluster.nodes[1].json(&["put", text(&source), "--name", "team/model:v3"]);
    let first = put();
    wait_until("the name arrives", || get(&cluster, &config("v3"), "key") == "first");
    for (environment, client) in [("python", "huggingface_hub"), ("python-0", "huggingface_hub==0.36.2")] {
        let Some(python) = python_in(environment, &[client, "hf_xet"]) else { return };
        let script = format!("{XET_ONLY}{DOWNLOAD}");
        let home = cluster.path(environment);
        let output = with_client(&python, &["-c", &script], hub(&cluster.nodes[0]), &home, Protocol::Xet);
        assert_has(&files, Path::new(&succeeded(&output)));
    }
    for token in ["", "wrong"] {
        assert_eq!(get(&cluster, &config("v3"), token), "401 ");
        for route in ["", "/refs", "/tree/v3", "/xet-read-token/v3"] {
            assert_eq!(get(&cluster, &format!("api/models/velo.team/model{route}"), token), "401 ");
        }
    }
    assert_eq!(get(&cluster, &config("main"), "key"), "404 revisionnotfound");
    assert_eq!(get(&cluster, "velo.team/model/resolve/v3/none", "key"), "404 entrynotfound");

    std::fs::write(source.join("sub/config.json"), "second").expect("written");
    put();
    wait_until("the tag moves", || get(&cluster, &config("v3"), "key") == "second");
    let commit = &first["id"].as_str().expect("an id")["tree:".len()..][..40];
    assert_eq!(get(&cluster, &config(commit), "key"), "first");

    // Neither the prefix nor the key leads to the real hub.
    upstream.set("models/velo/other", sample("foreign", 0));
    assert_eq!(get(&cluster, "velo/other/resolve/main/README.md", "key"), "404 reponotfound");
    let output = cluster.nodes[0].run(&["get", "hf://velo/other", text(&cluster.path("to"))]);
    assert!(String::from_utf8_lossy(&output.stderr).contains("use the name `other`"), "{output:?}");
    assert_eq!(upstream.api_requests.load(Ordering::Relaxed), 0);
    upstream.set("models/org/private", sample("foreign", 0));
    upstream.private.lock().insert("models/org/private".to_owned(), "key".to_owned());
    for path in ["org/private/resolve/main/README.md", "api/models/org/private/refs"] {
        assert_eq!(get(&cluster, path, "key"), "401 reponotfound");
    }
}

#[test]
fn names_need_no_key_only_on_loopback_and_by_choice() {
    let settings = "names_prefix = \"own\"\nnames_without_key = true\n";
    let cluster = cluster_with(&Hub::like_the_public_one(), 1, settings);
    let node = &cluster.nodes[0];
    let source = cluster.path("source");
    std::fs::create_dir(&source).expect("a folder");
    std::fs::write(source.join("a b"), "content").expect("written");
    node.ok(&["put", text(&source), "--name", "set"]);
    assert_eq!(get(&cluster, "datasets/own/set/resolve/main/a%20b", ""), "content");
    for (setting, key) in [
        ("hub.listen=0.0.0.0:0", "hub.names_key"),
        ("hub.names_without_key=false", "hub.names_key"),
        ("hub.names_prefix=a.b", "hub.names_prefix"),
    ] {
        let output = node.run(&["status", "--set", setting]);
        assert!(
            !output.status.success() && String::from_utf8_lossy(&output.stderr).contains(key),
            "{output:?}"
        );
    }
}
