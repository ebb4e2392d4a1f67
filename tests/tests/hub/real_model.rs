//! `velo get` gives the same files of a public model as `aws s3 cp` and `hf download`.

use std::fs;
use std::path::Path;
use std::process::Command;

use velo_tests::content::{assert_same, listing};
use velo_tests::namespaces::End;
use velo_tests::services::{python, s3_endpoint, seaweedfs, seaweedfs_program, tool};
use velo_tests::{Cluster, full, skip, wait_until};

use super::pretrained::{PUBLIC_MODEL, is_public_hub_reachable};
use super::upstream::Hub;
use super::{Protocol, cluster, succeeded, text, with_client};

/// Downloads the weights and the configuration of the model from the public hub.
fn public_model() -> Option<tempfile::TempDir> {
    if !full() {
        skip("a public model is only downloaded in the full run");
        return None;
    }
    let python = python(&["huggingface_hub"])?;
    if !is_public_hub_reachable(&python) {
        skip("huggingface.co cannot be reached");
        return None;
    }
    let dir = tempfile::tempdir().unwrap();
    let mut download = Command::new(python.with_file_name("hf"));
    download.args(["download", PUBLIC_MODEL, "--local-dir", text(dir.path())]);
    download.args([
        "model.safetensors",
        "config.json",
        "tokenizer.json",
        "vocab.txt",
        "1_Pooling/config.json",
    ]);
    succeeded(&download.env("HF_HUB_DISABLE_XET", "1").output().unwrap());
    fs::remove_dir_all(dir.path().join(".cache")).unwrap();
    assert!(fs::metadata(dir.path().join("model.safetensors")).unwrap().len() > 80_000_000);
    Some(dir)
}

/// Gets a URL on all nodes at once, and compares each result with `expected`.
fn assert_all_get(cluster: &Cluster, url: &str, expected: &Path) {
    std::thread::scope(|scope| {
        for node in &cluster.nodes {
            scope.spawn(move || {
                node.ok(&["get", url, text(&node.dir.join("model"))]);
                assert_same(expected, &node.dir.join("model"));
            });
        }
    });
}

#[test]
fn from_seaweedfs() {
    let Some(model) = public_model() else { return };
    let (Some(weed), Some(aws)) = (seaweedfs_program(), tool("awscli", "aws")) else { return };
    let Ok(namespace) = End::alone(1) else { return skip("a network namespace needs root and iproute2") };
    namespace.ip(&["link", "set", "lo", "up"]).unwrap();
    namespace.run(|| {
        let scratch = tempfile::tempdir().unwrap();
        let server = seaweedfs(&weed, &scratch.path().join("server"));
        let settings = s3_endpoint(&server, "any_signature = true");
        let s3 = |arguments: &[&str]| {
            let mut command = Command::new(&aws);
            command.args(["--endpoint-url", &server.url(), "--region", "us-east-1", "s3"]).args(arguments);
            command.envs(settings.environment.iter().cloned()).output().unwrap()
        };
        let url = "s3://models/mini";
        let expected = scratch.path().join("expected");
        wait_until("the bucket is made", || s3(&["mb", "s3://models"]).status.success());
        succeeded(&s3(&["cp", "--recursive", text(model.path()), url]));
        succeeded(&s3(&["cp", "--recursive", url, text(&expected)]));
        assert_same(model.path(), &expected);
        assert_all_get(&Cluster::start_with(3, &settings), url, &expected);
    });
}

#[test]
fn from_the_test_hub() {
    let (Some(model), Some(python)) = (public_model(), python(&["huggingface_hub"])) else { return };
    let files = listing(model.path()).into_iter().filter(|(_, (kind, ..))| *kind == 'f').map(|(path, _)| {
        (path.to_str().unwrap().to_owned(), fs::read(model.path().join(&path)).unwrap().into())
    });
    let upstream = Hub::like_the_public_one();
    upstream.set("models/org/model", files.collect());
    let cluster = cluster(&upstream, 3);
    let expected = cluster.path("expected");
    let home = cluster.path("home");
    let arguments = ["download", "org/model", "--local-dir", text(&expected)];
    succeeded(&with_client(
        &python.with_file_name("hf"),
        &arguments,
        upstream.serve(),
        &home,
        Protocol::Http,
    ));
    fs::remove_dir_all(expected.join(".cache")).unwrap();
    assert_same(model.path(), &expected);
    assert_all_get(&cluster, "hf://org/model", &expected);
}
