//! Downloads and gates while the hub cannot be reached.

use std::path::Path;
use std::sync::atomic::Ordering;

use serde_json::json;
use velo_tests::services::python;
use velo_tests::{Cluster, Settings};

use super::upstream::{Hub, entry};
use super::{Protocol, assert_has, cluster, get, go_offline, hub, sample, succeeded, text, with_client};

/// Downloads a repository with a token or none. Its large files can only come by Xet.
const DOWNLOAD: &str = "
import sys, huggingface_hub as hub
from huggingface_hub import constants
constants.MAX_HTTP_DOWNLOAD_SIZE = 100_000
print(hub.snapshot_download(sys.argv[1], token=sys.argv[2] or False))
";

#[test]
fn warmed_repositories_arrive_by_xet_and_keep_their_gates() {
    let Some(python) = python(&["huggingface_hub", "hf_xet"]) else { return };
    let upstream = Hub::like_the_public_one();
    let mut cluster = cluster(&upstream, 2);
    upstream.gate("models/org/gated", "good");
    let login = cluster.path("login");
    std::fs::create_dir(&login).expect("a folder");
    std::fs::write(login.join("token"), "good\n").expect("written");
    for repo in ["org/public", "org/gated"] {
        upstream.set(&format!("models/{repo}"), sample(repo, 0));
        let mut warm = cluster.nodes[1].command(&["warm", &format!("hf://{repo}"), "--nodes", "all"]);
        succeeded(&warm.env("HF_HOME", &login).env_remove("HF_TOKEN").output().expect("velo starts"));
    }
    // The store has the files, but a command without the token does not get them.
    for url in ["hf://org/gated", "hf://org/gated/sub", "hf://org/gated/sub/config.json"] {
        let mut command = cluster.nodes[0].command(&["get", url, text(&cluster.path("to"))]);
        command.env("HF_HOME", &login).env("HF_HUB_DISABLE_IMPLICIT_TOKEN", "1");
        let output = command.output().expect("velo starts");
        assert!(String::from_utf8_lossy(&output.stderr).contains("may not be read"), "{output:?}");
    }
    assert_eq!(get(&cluster, "org/gated/resolve/main/README.md", ""), "card");

    go_offline(&upstream, &mut cluster);
    for (repo, token) in [("org/public", ""), ("org/gated", "good")] {
        let node = hub(&cluster.nodes[0]);
        let home = cluster.path("home");
        let output = with_client(&python, &["-c", DOWNLOAD, repo, token], node, &home, Protocol::Xet);
        assert_has(&sample(repo, 0), Path::new(&succeeded(&output)));
        assert_eq!(get(&cluster, &format!("{repo}/resolve/main/none"), token), "404 entrynotfound");
    }
    for token in ["", "other"] {
        assert_eq!(get(&cluster, "org/gated/resolve/main/README.md", token), "card");
        assert_eq!(get(&cluster, "org/gated/resolve/main/sub/config.json", token), "502 ");
        assert_eq!(get(&cluster, "api/models/org/gated/tree/main", token), "502 ");
    }
}

#[test]
fn a_gate_opens_at_once_and_a_refusal_ends_offline_access() {
    let upstream = Hub::like_the_public_one();
    upstream.set("models/org/gated", sample("secret", 0));
    upstream.gate("models/org/gated", "first");
    let mut cluster = cluster(&upstream, 1);
    let config = "org/gated/resolve/main/sub/config.json";
    let tree = "api/models/org/gated/tree/main";
    assert_eq!(get(&cluster, config, "first"), "secret");
    assert_eq!(get(&cluster, config, "second"), "403 gatedrepo");
    assert!(get(&cluster, tree, "second").contains("****"));
    upstream.gate("models/org/gated", "second");
    assert_eq!(get(&cluster, config, "second"), "secret");
    assert!(!get(&cluster, tree, "second").contains('*'));
    assert_eq!(get(&cluster, "org/gated/resolve/main/1.bin", "first"), "403 gatedrepo");
    go_offline(&upstream, &mut cluster);
    assert_eq!(get(&cluster, config, "second"), "secret");
    assert_eq!(get(&cluster, config, "first"), "502 ");
}

#[test]
fn records_of_release_0_14_open_no_gate_and_the_daemon_ignores_a_stored_token() {
    let upstream = Hub::like_the_public_one();
    let endpoint = format!("http://{}", upstream.serve());
    let login = tempfile::tempdir().expect("a folder");
    std::fs::write(login.path().join("token"), "good").expect("written");
    let extra = format!("[hub]\nlisten = \"127.0.0.1:0\"\nupstream = \"{endpoint}\"\n");
    let environment = vec![("HF_HOME", text(login.path()).to_owned())];
    let mut cluster = Cluster::start_with(1, &Settings { extra, environment, ..Settings::default() });
    let files = sample("config", 0);
    upstream.set("models/org/source", files.clone());
    upstream.gate("models/org/source", "good");
    cluster.nodes[0].ok(&["get", "hf://org/source", text(&cluster.path("to"))]);
    assert_eq!(get(&cluster, "org/source/resolve/main/1.bin", ""), "401 gatedrepo");

    let hash = |text: String| velo_object::BlobId::of(text.as_bytes()).to_hex();
    let commit = "0".repeat(40);
    let anonymous = hash(format!("{endpoint}\n"));
    for (repo, gated) in [("public", json!(false)), ("gated", json!("auto")), ("masked", json!(false))] {
        let entries: Vec<_> = files.iter().map(|(path, file)| entry(path, file, repo == "masked")).collect();
        for (subject, value) in [
            ("revision main".to_owned(), json!({"sha": commit, "gated": gated}).to_string()),
            (format!("tree {commit}"), json!(entries).to_string()),
            (format!("Sees\n{anonymous}"), "\u{1}".to_owned()),
            (format!("Reads\n{anonymous}"), "\u{1}".to_owned()),
        ] {
            let name = hash(format!("{endpoint}\nmodels/org/{repo}\n{subject}"));
            std::fs::write(cluster.nodes[0].dir.join("data/hub").join(name), value).expect("written");
        }
    }
    go_offline(&upstream, &mut cluster);
    for (repo, expected) in [("public", "config"), ("gated", "502 "), ("masked", "502 ")] {
        for revision in [&commit, "main"] {
            assert_eq!(
                get(&cluster, &format!("org/{repo}/resolve/{revision}/sub/config.json"), ""),
                expected
            );
        }
    }
}

#[test]
fn a_percent_encoded_expand_does_not_replace_the_complete_description() {
    let upstream = Hub::like_the_public_one();
    upstream.set("models/org/model", sample("config", 0));
    let mut cluster = cluster(&upstream, 1);
    let route = "api/models/org/model/revision/main";
    let complete = get(&cluster, route, "");
    assert!(complete.contains("siblings"), "{complete}");
    let partial = get(&cluster, &format!("{route}?%65xpand=downloads"), "");
    assert!(partial.contains("downloads") && !partial.contains("siblings"), "{partial}");
    go_offline(&upstream, &mut cluster);
    assert_eq!(get(&cluster, route, ""), complete);
}

#[test]
fn a_filtered_import_checks_and_grants_only_the_selected_files() {
    let upstream = Hub::like_the_public_one();
    upstream.set("models/org/gated", sample("secret", 50));
    upstream.gate("models/org/gated", "first");
    let mut cluster = cluster(&upstream, 1);
    let config = "org/gated/resolve/main/sub/config.json";
    assert_eq!(get(&cluster, config, "first"), "secret");

    upstream.gate("models/org/gated", "second");
    upstream.resolves.store(0, Ordering::Relaxed);
    let destination = cluster.path("destination");
    let mut command =
        cluster.nodes[0].command(&["get", "hf://org/gated", text(&destination), "--include", "README.md"]);
    succeeded(&command.env("HF_TOKEN", "second").output().expect("velo starts"));
    assert_eq!(upstream.resolves.load(Ordering::Relaxed), 2, "one access check and one download");

    go_offline(&upstream, &mut cluster);
    assert_eq!(get(&cluster, "org/gated/resolve/main/README.md", "second"), "card");
    assert_eq!(get(&cluster, config, "second"), "502 ");
}

#[test]
fn a_caller_who_regains_access_gets_listings_offline() {
    let upstream = Hub::like_the_public_one();
    upstream.set("models/org/gated", sample("secret", 0));
    upstream.gate("models/org/gated", "first");
    let mut cluster = cluster(&upstream, 1);
    let tree = "api/models/org/gated/tree/main";
    let listing = get(&cluster, tree, "first");
    upstream.gate("models/org/gated", "second");
    assert_eq!(get(&cluster, "org/gated/resolve/main/1.bin", "first"), "403 gatedrepo");
    upstream.gate("models/org/gated", "first");
    assert_eq!(get(&cluster, tree, "first"), listing);
    go_offline(&upstream, &mut cluster);
    assert_eq!(get(&cluster, tree, "first"), listing);
}

#[test]
fn the_token_of_the_node_applies_where_the_stored_login_has_no_access() {
    let upstream = Hub::like_the_public_one();
    upstream.gate("models/org/gated", "node");
    for owner in ["node", "user", "stranger"] {
        upstream.make_private(&format!("models/org/{owner}"), owner);
    }
    let settings = Settings {
        extra: format!("[hub]\nupstream = \"http://{}\"\nrevalidate_s = 0\n", upstream.serve()),
        environment: vec![("HF_TOKEN", "node".to_owned())],
        ..Settings::default()
    };
    let cluster = Cluster::start_with(1, &settings);
    let login = cluster.path("token");
    std::fs::write(&login, "user").expect("written");
    for repo in ["gated", "node", "user", "stranger"] {
        upstream.set(&format!("models/org/{repo}"), sample(repo, 0));
        let url = format!("hf://org/{repo}");
        let dest = cluster.path(repo);
        for words in [&["get", &url, text(&dest)][..], &["warm", &url, "--nodes", "all"]] {
            let mut command = cluster.nodes[0].command(words);
            command.env("HF_TOKEN_PATH", &login);
            let stored = command.env_remove("HF_TOKEN").output().expect("velo starts");
            assert_eq!(stored.status.success(), repo != "stranger", "{words:?}: {stored:?}");
            let explicit = command.env("HF_TOKEN", "user").output().expect("velo starts");
            assert_eq!(explicit.status.success(), repo == "user", "{words:?}: {explicit:?}");
        }
        if repo != "stranger" {
            assert_has(&sample(repo, 0), &dest);
        }
    }
}
