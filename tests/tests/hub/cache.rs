//! `velo get hf://… --hf-cache` places a model in the client's own cache.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::Ordering;

use velo_tests::services::python;

use super::{assert_has, model, text};

/// Loads a model without a connection.
const OFFLINE: &str = "
from huggingface_hub import hf_hub_download, snapshot_download
from safetensors.numpy import load_file
path = snapshot_download('org/model')
weight = load_file(path + '/model.safetensors')['weight']
assert weight[-1] == len(weight) - 1
assert hf_hub_download('org/model', 'config.json', revision='refs/pr/1') == path + '/config.json'
print(path)
";

/// Returns the disk usage of directories. Hard links count once.
fn disk_bytes(dirs: &[&Path]) -> u64 {
    let mut seen = BTreeMap::new();
    let mut open = Vec::from_iter(dirs.iter().map(|dir| (*dir).to_owned()));
    while let Some(dir) = open.pop() {
        for entry in std::fs::read_dir(&dir).expect("a directory").flatten() {
            let metadata = entry.path().symlink_metadata().expect("an entry");
            if metadata.is_dir() {
                open.push(entry.path());
            } else {
                seen.insert((metadata.dev(), metadata.ino()), metadata.blocks() * 512);
            }
        }
    }
    seen.values().sum()
}

#[test]
fn a_model_is_placed_in_the_cache_of_the_client_and_is_on_the_disk_once() {
    let Some(python) = python(&["huggingface_hub", "safetensors", "numpy"]) else { return };
    let (upstream, cluster) = model(&python, 1);
    let node = &cluster.nodes[0];
    let home = cluster.path("home");
    let files = upstream.files("models/org/model");
    let all: u64 = files.values().map(|content| content.size).sum();
    let get = |url: &str| {
        let output = node.command(&["--json", "get", url, "--hf-cache"]).env("HF_HOME", &home).output();
        let output = output.expect("velo starts");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice::<serde_json::Value>(&output.stdout).expect("a response")
    };
    let store = node.dir.join("data/store");
    std::fs::create_dir_all(&home).expect("made");
    let before = disk_bytes(&[&store, &home]);
    let first = get("hf://org/model");
    let used = disk_bytes(&[&store, &home]) - before;
    assert!(used * 100 <= all * 102, "{used} bytes on the disk for {all}");
    assert_eq!((first["entries"].as_u64(), first["unchanged_entries"].as_u64()), (Some(4), Some(0)));
    // Another revision with the same commit.
    let second = get("hf://org/model@refs/pr/1");
    assert_eq!((&first["path"], second["unchanged_entries"].as_u64()), (&second["path"], Some(4)));
    assert_has(&files, Path::new(first["path"].as_str().expect("a path")));

    let sent = upstream.sent_bytes.load(Ordering::Relaxed);
    let run = |endpoint: &str, offline: &str| {
        let mut client = std::process::Command::new(&python);
        client
            .args(["-c", OFFLINE])
            .env("HF_HOME", &home)
            .env("HF_ENDPOINT", endpoint)
            .env_remove("HF_HUB_ETAG_TIMEOUT");
        let output = client.env("HF_HUB_OFFLINE", offline).output().expect("the client starts");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    };
    assert_eq!(Some(&*run("http://127.0.0.1:9", "1")), first["path"].as_str());
    let online = run(&format!("http://{}", super::hub(node)), "0");
    assert_eq!(Some(&*online), first["path"].as_str());
    assert_eq!(upstream.sent_bytes.load(Ordering::Relaxed), sent);
    assert!(disk_bytes(&[&store, &home]) - before <= used + (1 << 20), "the client has downloaded nothing");

    // A cache on another file system holds the node's own copies.
    if let Ok(other_disk) = tempfile::tempdir_in("/dev/shm") {
        let cache = other_disk.path().join("hub");
        let other = || {
            let mut command = node.command(&["--json", "get", "hf://org/model", "--hf-cache"]);
            let output = command.env("HF_HUB_CACHE", &cache).output().expect("velo starts");
            serde_json::from_slice::<serde_json::Value>(&output.stdout).expect("a response")
        };
        std::fs::remove_dir_all(&home).expect("removed");
        let placed = other();
        assert_has(&files, Path::new(placed["path"].as_str().expect("a path")));
        let used = disk_bytes(&[&store, &cache]) - before;
        assert!(used * 100 <= all * 102, "{used} bytes on both disks for {all}");
        assert_eq!(other()["unchanged_entries"].as_u64(), Some(4));
    }

    let output = node.run(&["get", "https://hub.example/x", "--hf-cache"]);
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    let output = node.run(&["get", "hf://org/model", "--hf-cache", text(&home)]);
    assert_eq!(output.status.code(), Some(2), "{output:?}");
}
