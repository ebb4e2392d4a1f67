//! An origin that fails or refuses proves neither that it has some content, nor that it lacks it.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use serde_json::json;
use velo_tests::content::{random_file, same_file};
use velo_tests::services::nginx;
use velo_tests::{Cluster, Settings, text, wait_until};

use crate::scripted_bucket::{Response, ScriptedBucket};

/// Makes the origin accept requests, and never respond.
const SILENT: u16 = 0;

/// Starts nodes of which the first has put `checkpoint`. Also returns the status of all responses of their origin,
/// which starts as the 403 that S3 gives for a missing key to callers who may not list.
fn start(nodes: usize) -> (Cluster, Arc<AtomicU16>) {
    let status = Arc::new(AtomicU16::new(403));
    let current = Arc::clone(&status);
    let bucket = ScriptedBucket::start(move |_| match current.load(Ordering::Relaxed) {
        SILENT => loop {
            std::thread::park();
        },
        status => Some(Response { status, ..Response::ok("") }),
    });
    let mut settings = bucket.settings("tests");
    settings.extra += "url = \"s3://bucket/origin\"\n";
    let cluster = Cluster::start_with(nodes, &settings);
    let file = cluster.path("checkpoint");
    random_file(&file, 1, 200_000);
    cluster.nodes[0].ok(&["put", text(&file), "--name", "checkpoint"]);
    fs::remove_file(file).expect("the file exists");
    (cluster, status)
}

#[test]
fn prune_keeps_the_last_copy_while_the_origin_fails() {
    let (cluster, origin) = start(1);
    let node = &cluster.nodes[0];
    node.ok(&["unpin", "checkpoint"]);
    // A maintenance page can have the status 200.
    for status in [200, 403, 404, 500, 503, SILENT] {
        origin.store(status, Ordering::Relaxed);
        let pruned = node.json(&["prune", "--all"]);
        assert!(pruned["last_copies"] == json!(["checkpoint"]) && pruned["bytes"] == 0, "{status}: {pruned}");
    }
}

#[test]
fn prune_keeps_the_last_copy_until_the_origin_has_every_file() {
    let origin = tempfile::tempdir().expect("a directory");
    let extra = format!("[origin]\nurl = \"file://{}\"\n", text(origin.path()));
    let cluster = Cluster::start_with(1, &Settings { extra, ..Settings::default() });
    let node = &cluster.nodes[0];
    let file = cluster.path("model/weights");
    fs::create_dir(cluster.path("model")).expect("a directory");
    random_file(&file, 1, 200_000);
    let digits = velo_object::BlobId::of(&fs::read(&file).expect("the file")).to_hex();
    let object = origin.path().join(format!("velo-1/{}/{digits}", &digits[..2]));
    for source in [&cluster.path("model"), &file] {
        node.ok(&["put", text(source), "--name", "model", "--origin"]);
        fs::remove_file(&object).expect("the origin has the file");
        assert_eq!(node.json(&["prune", "--all"])["last_copies"], json!(["model"]), "a missing file");
        assert_ne!(node.json(&["where", "model"])["tiers"][3]["state"], "has");
        fs::write(&object, "").expect("free space");
        assert_eq!(node.json(&["prune", "--all"])["last_copies"], json!(["model"]), "a truncated file");
        fs::copy(&file, &object).expect("free space");
        assert!(node.json(&["prune", "--all"])["bytes"].as_u64() >= Some(200_000));
    }
    // Only the origin has the table of the first version.
    fs::remove_file(&object).expect("the origin has the file");
    assert_eq!(node.run(&["ref", "rollback", "model"]).status.code(), Some(4));
    fs::copy(&file, &object).expect("free space");
    node.ok(&["ref", "rollback", "model"]);
}

#[test]
fn drain_moves_the_last_copy() {
    let (mut cluster, _) = start(2);
    cluster.wait_for_names("checkpoint");
    cluster.nodes[0].ok(&["drain", "--move"]);
    cluster.nodes[0].stop();
    cluster.nodes[1].ok(&["get", "checkpoint", text(&cluster.path("moved"))]);
}

#[test]
fn a_lost_name_is_reported() {
    let (cluster, _) = start(1);
    let node = &cluster.nodes[0];
    node.ok(&["rm", "checkpoint"]);
    // A new name starts the next count.
    random_file(&cluster.path("other"), 2, 100);
    node.ok(&["put", text(&cluster.path("other")), "--name", "other"]);
    wait_until("the name is reported", || node.metric("velo_control_names_without_copy") == 1);
}

#[test]
fn a_purge_warns_unless_the_origin_lacks_the_content() {
    let (cluster, origin) = start(1);
    for (status, warns) in [(200, true), (503, true), (404, false)] {
        origin.store(status, Ordering::Relaxed);
        assert_eq!(
            cluster.nodes[0].json(&["purge", "checkpoint", "--dry-run"])["in_origin"],
            warns,
            "{status}"
        );
    }
}

#[test]
fn a_purge_warns_if_the_origin_is_an_empty_mount_point() {
    let scratch = tempfile::tempdir().expect("a directory");
    let origin = scratch.path().join("origin");
    fs::create_dir(&origin).expect("a directory");
    let extra = format!("[origin]\nurl = \"file://{}\"\n", text(&origin));
    let cluster = Cluster::start_with(1, &Settings { extra, ..Settings::default() });
    let node = &cluster.nodes[0];
    random_file(&cluster.path("file"), 1, 200_000);
    node.ok(&["put", text(&cluster.path("file")), "--name", "model", "--origin"]);
    fs::rename(&origin, scratch.path().join("unmounted")).expect("renamed");
    fs::create_dir(&origin).expect("a directory");
    assert_eq!(node.json(&["purge", "model", "--dry-run"])["in_origin"], true);
}

#[test]
fn a_removed_image_keeps_its_name_unless_the_origin_lacks_it() {
    let (cluster, origin) = start(1);
    let node = &cluster.nodes[0];
    let image = cluster.path("image");
    random_file(&image, 2, 2 << 20);
    node.ok(&["vm", "put", text(&image), "--name", "base"]);
    for (status, list) in [(404, "names"), (503, "names_left")] {
        let mut content = fs::read(&image).expect("the image");
        content[usize::from(status)] ^= 1;
        fs::write(&image, content).expect("the image");
        node.ok(&["vm", "put", text(&image), "--base", "base", "--name", "version"]);
        origin.store(status, Ordering::Relaxed);
        assert_eq!(node.json(&["vm", "rm", "version"])[list], json!(["version"]), "{status}");
    }
}

#[test]
fn an_archived_object_is_no_copy() {
    let bucket = ScriptedBucket::start(|request| {
        let is_requested =
            |class: &&str| request.target.ends_with(&*velo_object::BlobId::of(class.as_bytes()).to_hex());
        Some(match ["GLACIER", "GLACIER_IR"].into_iter().find(is_requested) {
            Some(class) => {
                Response { headers: format!("x-amz-storage-class: {class}\r\n"), ..Response::ok(class) }
            }
            None => Response::error(404, "NoSuchKey"),
        })
    });
    let mut settings = bucket.settings("tests");
    settings.extra += "url = \"s3://bucket/origin\"\n";
    let cluster = Cluster::start_with(1, &settings);
    let node = &cluster.nodes[0];
    for (name, class) in [("archived", "GLACIER"), ("instant", "GLACIER_IR")] {
        fs::write(cluster.path(name), class).expect("free space");
        node.ok(&["put", text(&cluster.path(name)), "--name", name]);
        node.ok(&["unpin", name]);
    }
    assert_eq!(node.json(&["prune", "--all"])["last_copies"], json!(["archived"]));
}

#[test]
fn a_download_begins_again_if_its_file_in_memory_is_cut() {
    const BYTES: u64 = 24 << 20;
    let cluster = Cluster::start_with(1, &Settings { memory: Some("128MiB"), ..Settings::default() });
    let node = &cluster.nodes[0];
    let [root, scratch, copy] = ["www", "server", "copy"].map(|name| cluster.path(name));
    fs::create_dir(&root).expect("a directory");
    random_file(&root.join("file"), 1, BYTES);
    let Some(server) = nginx(&root, &scratch, "limit_rate 1m;") else { return };
    let url = format!("{}/file", server.url());
    let cut = || {
        let open = fs::read_dir(format!("/proc/{}/fd", node.velod_pid())).expect("velod runs");
        let mut files = open.flatten().filter_map(|entry| fs::read_link(entry.path()).ok());
        let draft =
            files.find(|path| path.metadata().is_ok_and(|found| found.len() == BYTES && found.blocks() > 0));
        draft.is_some_and(|path| {
            File::options().write(true).open(path).and_then(|file| file.set_len(5)).is_ok()
        })
    };
    std::thread::scope(|scope| {
        scope.spawn(|| node.ok(&["pin", &url]));
        wait_until("the file is cut", cut);
    });
    node.ok(&["get", &url, text(&copy)]);
    assert!(same_file(&root.join("file"), &copy));
}
