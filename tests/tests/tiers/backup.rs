//! The backup of names in the origin, and their restore into a new cluster.

mod restores;

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use velo_tests::content::{assert_same, listing, many_files, random_file, same_file};
use velo_tests::repository::{Author, assert_same_repository, git};
use velo_tests::{Cluster, Node, Settings, bucket, text, wait_until};

/// An origin and the sources of its content. They outlast the clusters.
struct Site(tempfile::TempDir);

impl Site {
    fn new() -> Self {
        let site = Self(tempfile::tempdir().expect("a directory"));
        fs::create_dir(site.path("origin")).expect("a directory");
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn cluster(&self, nodes: usize) -> Cluster {
        let mut settings = bucket::settings();
        settings.extra += &format!(
            "[repositories]\nlisten = '127.0.0.1:0'\n[origin]\nurl = 'file://{}'\n",
            self.path("origin").display()
        );
        Cluster::start_with(nodes, &settings)
    }

    /// Returns a directory with files of its own, and one that all models share.
    fn model(&self, seed: u64) -> PathBuf {
        let dir = self.path(&format!("model{seed}"));
        if !dir.exists() {
            many_files(&dir, seed, 5, 1000);
            random_file(&dir.join("own"), seed, 1_500_000);
            random_file(&dir.join("shared"), u64::MAX, 1_500_000);
        }
        dir
    }

    fn put(&self, node: &Node, name: &str, seed: u64) {
        node.ok(&["put", text(&self.model(seed)), "--name", name]);
    }

    fn files(&self) -> Vec<PathBuf> {
        let origin = self.path("origin");
        listing(&origin).into_keys().map(|path| origin.join(path)).filter(|path| path.is_file()).collect()
    }

    fn image(&self, version: u64) -> PathBuf {
        self.path(&format!("image{version}"))
    }

    /// Puts three versions of the name `vm`, of which two are deltas.
    fn put_images(&self, node: &Node) {
        random_file(&self.image(1), 1, 8 << 20);
        node.ok(&["vm", "put", text(&self.image(1)), "--name", "vm"]);
        for version in 2..=3 {
            fs::copy(self.image(version - 1), self.image(version)).expect("a copy");
            overwrite(&self.image(version), version << 20);
            node.ok(&["vm", "put", text(&self.image(version)), "--base", "vm", "--name", "vm"]);
        }
    }

    fn archive(&self, node: &mut Node) {
        node.stop();
        assert!(
            Command::new("cp")
                .arg("-a")
                .args([&node.dir, &self.path("archive")])
                .status()
                .expect("cp runs")
                .success()
        );
        node.up(&[]);
    }

    fn go_back(&self, node: &mut Node) {
        node.kill();
        fs::remove_dir_all(&node.dir).expect("a directory");
        assert!(
            Command::new("cp")
                .arg("-a")
                .args([&self.path("archive"), &node.dir])
                .status()
                .expect("cp runs")
                .success()
        );
        node.up(&[]);
    }

    /// Finds the object with a file of a model.
    fn object(&self, seed: u64, file: &str) -> Option<PathBuf> {
        self.object_of(&self.model(seed).join(file))
    }

    fn object_of(&self, file: &Path) -> Option<PathBuf> {
        let id = velo_object::BlobId::of(&fs::read(file).expect("a file"));
        self.files().into_iter().find(|path| path.ends_with(id.to_hex()))
    }
}

fn assert_gets(node: &Node, what: &str, expected: &Path) {
    let scratch = tempfile::tempdir().expect("a directory");
    let dest = scratch.path().join("copy");
    node.ok(&["get", what, text(&dest)]);
    if expected.is_dir() {
        assert_same(expected, &dest);
    } else {
        assert!(same_file(expected, &dest), "{what}");
    }
}

fn status(node: &Node, name: &str) -> Value {
    node.json(&["backup", "status", name])["names"][0].clone()
}

fn saved_versions(node: &Node, name: &str) -> Vec<u64> {
    status(node, name)["saved"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|saved| saved["version"].as_u64())
        .collect()
}

fn prune(node: &Node) {
    node.ok(&["backup", "prune", "--older-than", "0s"]);
}

fn overwrite(path: &Path, offset: u64) {
    fs::File::options()
        .write(true)
        .open(path)
        .and_then(|file| file.write_all_at(b"other bytes", offset))
        .expect("a file");
}

#[test]
fn a_lost_cluster_comes_back_with_every_saved_version() {
    const MODELS: u64 = 13;
    let site = Site::new();
    let mut author = Author::new(&site.path("code.git"), 1);
    let mut lost = site.cluster(3);
    let [a, b, c] = &lost.nodes[..] else { unreachable!() };
    a.ok(&["backup", "add", "*"]);
    a.ok(&["ref", "keep", "models/", "--versions", "20"]);
    a.ok(&["prefix", "set", "releases", "--quota", "1GB", "--immutable"]);
    (1..=MODELS).for_each(|version| site.put(a, "models/m", version));
    site.put_images(b);
    let uploads = [("runs/a:v1/small", vec![1; 100]), ("runs/a:v1/large", vec![2; 3 << 20])];
    uploads.iter().for_each(|(key, content)| bucket::put(c, key, content));
    author.write("main", 60);
    c.ok(&["repo", "add", text(author.dir()), "--name", "team/code"]);
    c.ok(&["backup", "wait", "runs/a:v1"]);
    lost.wait_for_names("");
    a.ok(&["backup", "wait"]);
    assert_eq!(saved_versions(b, "models/m"), Vec::from_iter((1..=MODELS).rev()));
    assert_eq!(saved_versions(c, "vm"), [3, 2, 1]);
    let secrets = [a.token(), bucket::WRITE_KEYS.1.to_owned(), "PRIVATE KEY".to_owned()];
    lost.nodes.iter_mut().for_each(Node::kill);
    drop(lost);

    let objects = Vec::from_iter(site.files().iter().map(|path| fs::read(path).expect("a file")));
    assert_eq!(
        objects.iter().filter(|bytes| bytes.len() == 8 << 20).count(),
        1,
        "the later images are deltas"
    );
    for text in
        objects.iter().filter(|bytes| bytes.len() < 1 << 20).map(|bytes| String::from_utf8_lossy(bytes))
    {
        assert!(!secrets.iter().any(|secret| text.contains(secret)));
    }

    let new = site.cluster(2);
    let [a, b] = &new.nodes[..] else { unreachable!() };
    a.ok(&["backup", "restore", "--dry-run"]);
    assert_eq!(a.json(&["ref", "ls"])["refs"], serde_json::json!([]));
    a.ok(&["backup", "restore"]);
    assert!(a.metric("velo_control_origin_read_bytes_total") < 1 << 20, "content arrives on demand");
    new.wait_for_names("");
    (1..=MODELS).for_each(|version| assert_gets(b, &format!("models/m@{version}"), &site.model(version)));
    (1..=3).rev().for_each(|version| assert_gets(b, &format!("vm@{version}"), &site.image(version)));
    uploads.iter().for_each(|(key, content)| assert!(bucket::get(b, key).as_ref() == Some(content), "{key}"));
    let url = format!("http://velo:{}@{}/team/code.git", b.token(), b.git().expect("an endpoint"));
    git(site.0.path(), &["clone", "--quiet", "--mirror", &url, "clone.git"]);
    assert_same_repository(author.dir(), &site.path("clone.git"));

    site.put(a, "releases/r", 1);
    assert!(
        !a.run(&["put", text(&site.model(2)), "--name", "releases/r"]).status.success(),
        "it is immutable"
    );

    // The policy is back too, and a repeated restore undoes nothing.
    site.put(b, "models/m", MODELS + 1);
    wait_until("the next version is saved", || saved_versions(a, "models/m")[0] == MODELS + 1);
    a.ok(&["backup", "restore"]);
    assert_gets(a, "models/m", &site.model(MODELS + 1));
}

#[test]
fn each_form_of_a_policy_works_in_the_background() {
    let site = Site::new();
    let cluster = site.cluster(1);
    let node = &cluster.nodes[0];
    for (policy, name) in
        [("a", "a"), ("b*", "b"), ("c*", "c-3"), ("d-*", "d--3"), ("e/", "e/0"), ("f:*", "f:v1")]
    {
        node.ok(&["backup", "add", policy]);
        site.put(node, name, 1);
        wait_until(policy, || saved_versions(node, name) == [1]);
    }
}

#[test]
fn a_writer_can_wait_and_an_outage_shows() {
    let site = Site::new();
    let mut cluster = site.cluster(1);
    cluster.join(&Settings::default());
    cluster.wait_for_members();
    let [node, without_origin] = &cluster.nodes[..] else { unreachable!() };
    node.ok(&["backup", "add", "a/", "--ack"]);
    site.put(without_origin, "a/m", 1);
    assert_eq!(saved_versions(node, "a/m"), [1]);
    bucket::put(node, "a/run:v1/file", b"content");
    assert_eq!(saved_versions(node, "a/run:v1"), [1]);

    let objects = site.path("origin/velo-backup-1/objects");
    fs::rename(&objects, site.path("away")).and_then(|()| fs::write(&objects, "")).expect("an outage");
    assert_eq!(node.run(&["put", text(&site.model(2)), "--name", "a/m"]).status.code(), Some(4));
    let behind = status(node, "a/m");
    assert!(behind["state"] == "behind" && behind["error"].is_string(), "{behind}");
    wait_until("the metric shows it", || node.metric("velo_control_backup_names_behind") == 1);
    fs::remove_file(&objects).and_then(|()| fs::rename(site.path("away"), &objects)).expect("its end");
    wait_until("the backup has caught up", || node.metric("velo_control_backup_names_behind") == 0);
    assert_eq!(saved_versions(node, "a/m"), [2, 1]);
}

#[test]
fn a_verification_repairs_what_the_cluster_has_and_marks_the_rest() {
    let site = Site::new();
    let cluster = site.cluster(1);
    let node = &cluster.nodes[0];
    node.ok(&["backup", "add", "m", "--ack"]);
    site.put(node, "m", 1);
    let [own, shared] = ["own", "shared"].map(|file| site.object(1, file).expect("an object"));
    overwrite(&own, 1000);
    fs::remove_file(&shared).expect("a file");
    assert_eq!(node.run(&["backup", "verify", "--dry-run"]).status.code(), Some(5));
    assert!(!shared.exists());
    let settings = site.files().into_iter().find(|path| path.ends_with("settings.json")).expect("settings");
    fs::remove_file(&settings).expect("a file");
    assert_eq!(node.json(&["backup", "verify"])["repaired"], 2);
    assert!(settings.exists());
    assert!(same_file(&own, &site.model(1).join("own")) && shared.exists());

    drop(cluster);
    let new = site.cluster(1);
    let node = &new.nodes[0];
    node.ok(&["backup", "restore"]);
    overwrite(&own, 1000);
    assert_eq!(node.run(&["backup", "verify"]).status.code(), Some(5));
    assert_eq!(status(node, "m")["state"], "damaged");
    node.ok(&["put", text(&site.model(1))]);
    node.ok(&["backup", "verify"]);
    assert_eq!(status(node, "m")["state"], "saved");
}

#[test]
fn a_prune_deletes_only_what_every_cluster_has_released() {
    let site = Site::new();
    let clusters = [site.cluster(1), site.cluster(1)];
    let [node, other] = clusters.each_ref().map(|cluster| &cluster.nodes[0]);
    for node in [node, other] {
        node.ok(&["backup", "add", "m", "--ack"]);
    }
    (1..=4).for_each(|seed| site.put(node, "m", seed));
    site.put(other, "m", 2);
    node.ok(&["put", text(&site.model(3)), "--origin"]);
    node.ok(&["ref", "keep", "m", "--versions", "1"]);
    wait_until("the rule has released the versions", || saved_versions(node, "m") == [4]);
    let present = || [1, 2, 3, 4].map(|seed| site.object(seed, "own").is_some());
    node.ok(&["backup", "prune"]);
    node.ok(&["backup", "prune", "--older-than", "0s", "--dry-run"]);
    assert_eq!(present(), [true; 4]);
    prune(node);
    assert_eq!(present(), [false, true, true, true]);
    other.ok(&["backup", "verify", "--dry-run"]);
    other.ok(&["ref", "rm", "m"]);
    prune(other);
    assert_eq!(present(), [false, false, true, true]);
    node.ok(&["backup", "verify", "--dry-run"]);
}

#[test]
fn a_prune_of_another_cluster_spares_content_that_is_written_again() {
    let site = Site::new();
    let clusters = [site.cluster(1), site.cluster(1)];
    let [node, other] = clusters.each_ref().map(|cluster| &cluster.nodes[0]);
    node.ok(&["backup", "add", "m", "--ack"]);
    node.ok(&["ref", "keep", "m", "--versions", "1"]);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for round in 0..20 {
                site.put(node, "m", round % 2);
                node.ok(&["backup", "verify", "--dry-run"]);
            }
        });
        while !writer.is_finished() {
            prune(other);
        }
    });
}

#[test]
fn a_purge_erases_in_the_origin_only_on_request() {
    let site = Site::new();
    let cluster = site.cluster(1);
    let node = &cluster.nodes[0];
    node.ok(&["backup", "add", "*", "--ack"]);
    for (name, seed) in [("a", 1), ("b", 2), ("c", 3)] {
        site.put(node, name, seed);
    }
    node.ok(&["put", text(&site.model(2)), "--name", "b", "--origin"]);
    let warns = |flag: &str| {
        let output = node.run(&["purge", "a", flag]);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).contains("has not listed the backup")
    };
    fs::rename(site.path("origin"), site.path("away")).expect("a folder");
    assert!(warns("--dry-run"));
    fs::rename(site.path("away"), site.path("origin")).expect("a folder");
    assert!(!warns("--yes"));
    node.ok(&["purge", "b", "--yes", "--origin"]);
    assert_eq!([1, 2, 3].map(|seed| site.object(seed, "own").is_some()), [true, false, true]);
    wait_until("a restore no longer brings a purged name back", || saved_versions(node, "a").is_empty());
    node.ok(&["backup", "verify", "--dry-run"]);
}

#[test]
fn the_later_images_outlast_the_purge_of_their_base() {
    let site = Site::new();
    let cluster = site.cluster(1);
    let node = &cluster.nodes[0];
    node.ok(&["backup", "add", "vm", "--ack"]);
    site.put_images(node);
    node.ok(&["purge", "vm@1", "--yes", "--origin"]);
    assert_eq!([1, 2, 3].map(|version| site.object_of(&site.image(version)).is_some()), [false, true, false]);
    drop(cluster);
    let new = site.cluster(1);
    new.nodes[0].ok(&["backup", "restore"]);
    assert_eq!(saved_versions(&new.nodes[0], "vm"), [3, 2]);
    assert_gets(&new.nodes[0], "vm", &site.image(3));
}

#[test]
fn a_cluster_that_has_gone_back_keeps_both_histories() {
    let site = Site::new();
    let mut cluster = site.cluster(1);
    let node = &mut cluster.nodes[0];
    node.ok(&["backup", "add", "m", "--ack"]);
    site.put(node, "m", 1);
    site.archive(node);
    node.ok(&["prefix", "set", "releases", "--immutable"]);
    (2..=3).for_each(|seed| site.put(node, "m", seed));
    site.go_back(node);
    let warns = |node: &Node| String::from_utf8_lossy(&node.run(&["status"]).stdout).contains("has lost");
    wait_until("the status warns", || warns(node));

    site.put(node, "m", 4);
    prune(node);
    assert!(warns(node) && saved_versions(node, "m") == [2, 1]);
    let lost = status(node, "m")["diverged"].clone();
    drop(cluster);

    let new = site.cluster(1);
    let node = &new.nodes[0];
    let old = node.json(&["backup", "restore"])["cluster"].as_str().expect("an id").to_owned();
    node.ok(&["backup", "forget", &old, "--yes"]);
    prune(node);
    assert_gets(node, "m", &site.model(4));
    site.put(node, "releases/r", 1);
    assert!(!node.run(&["ref", "rm", "releases/r"]).status.success(), "the lost setting is back");
    for (index, seed) in [(0, 3), (1, 2)] {
        assert_gets(node, lost[index]["id"].as_str().expect("an id"), &site.model(seed));
    }
    node.ok(&["ref", "keep", "m", "--versions", "1"]);
    site.put(node, "m", 5);
    prune(node);
    assert_eq!([2, 3, 4, 5].map(|seed| site.object(seed, "own").is_some()), [false, false, false, true]);
}

#[test]
fn a_restore_names_missing_objects_and_gives_existing_names_their_images() {
    let site = Site::new();
    let lost = site.cluster(1);
    lost.nodes[0].ok(&["backup", "add", "*", "--ack"]);
    site.put(&lost.nodes[0], "whole", 1);
    site.put(&lost.nodes[0], "hurt", 2);
    site.put_images(&lost.nodes[0]);
    let image = status(&lost.nodes[0], "vm")["saved"][0]["id"].as_str().expect("an id").to_owned();
    drop(lost);
    fs::remove_file(site.object(2, "own").expect("an object")).expect("a file");

    let new = site.cluster(1);
    let node = &new.nodes[0];
    site.put(node, "vm", 3);
    for _ in 0..2 {
        let restore = node.run(&["backup", "restore"]);
        assert!(
            !restore.status.success() && String::from_utf8_lossy(&restore.stdout).contains("lacks objects")
        );
    }
    assert_eq!([&status(node, "whole")["state"], &status(node, "hurt")["state"]], ["saved", "damaged"]);
    assert_gets(node, "whole", &site.model(1));
    node.ok(&["ref", "set", "vm", &image]);
    assert_gets(node, "vm", &site.image(3));
}

#[test]
fn the_empty_mount_point_of_a_folder_takes_no_backup() {
    let site = Site::new();
    let cluster = site.cluster(2);
    let [node, unaware] = &cluster.nodes[..] else { unreachable!() };
    node.ok(&["backup", "add", "m", "--ack"]);
    site.put(node, "m", 1);
    let [origin, share] = ["origin", "share"].map(|name| site.path(name));
    fs::rename(&origin, &share).and_then(|()| fs::create_dir(&origin)).expect("an empty folder");
    let model = site.model(2);
    for node in [unaware, node] {
        for command in [
            &["put", text(&model), "--origin"][..],
            &["put", text(&model), "--name", "m"],
            &["backup", "verify"],
        ] {
            let output = node.run(command);
            let error = String::from_utf8_lossy(&output.stderr);
            assert!(
                !output.status.success() && error.contains("mount the shared folder"),
                "{command:?}: {error}"
            );
        }
    }
    assert!(site.files().is_empty());
    fs::rename(&share, &origin).expect("the share");
    node.ok(&["backup", "wait", "m"]);
    assert!(site.object(2, "own").is_some());
}

#[test]
fn small_uploads_are_saved_once_and_each_version_comes_back() {
    const FILES: u64 = 12;
    const FILE_BYTES: u64 = 50_000;
    let site = Site::new();
    let cluster = site.cluster(1);
    let node = &cluster.nodes[0];
    node.ok(&["backup", "add", "*", "--ack"]);
    let logs = site.path("logs");
    fs::create_dir(&logs).unwrap();
    for index in 0..FILES {
        let file = logs.join(index.to_string());
        random_file(&file, index, if index == 5 { 0 } else { FILE_BYTES });
        bucket::put(node, &format!("logs/app:v1/{index}"), &fs::read(file).unwrap());
    }
    let bytes: u64 = site.files().iter().map(|path| path.metadata().unwrap().len()).sum();
    assert!(bytes < FILES * FILE_BYTES * 5 / 4, "{bytes} bytes");
    assert_eq!(saved_versions(node, "logs/app:v1").len() as u64, FILES);

    let indexes = || Vec::from_iter(site.files().into_iter().filter(|path| text(path).contains("/packs/")));
    let all_indexes = indexes();
    fs::remove_file(&all_indexes[0]).unwrap();
    overwrite(&all_indexes[1], 0);
    fs::remove_file(site.object_of(&logs.join("3")).unwrap()).unwrap();
    assert_eq!(node.json(&["backup", "verify"])["repaired"], 3);
    drop(cluster);

    let cluster = site.cluster(1);
    let node = &cluster.nodes[0];
    node.ok(&["backup", "restore"]);
    // The origin counts as the copy of a version that no node has.
    node.ok(&["ref", "rollback", "logs/app:v1@11"]);
    assert_gets(node, "logs/app:v1@12", &logs);
    fs::remove_file(logs.join("11")).unwrap();
    assert_gets(node, "logs/app:v1", &logs);

    // A restore by 0.17.0 copies the records without this key.
    let own = node.json(&["backup", "status"])["cluster"].as_str().unwrap().to_owned();
    for path in site.files().iter().filter(|path| text(path).contains(&own) && text(path).ends_with(".json"))
    {
        let mut record: Value = serde_json::from_slice(&fs::read(path).unwrap()).unwrap();
        record.as_object_mut().unwrap().remove("split_packs");
        fs::write(path, record.to_string()).unwrap();
    }
    let old = node.json(&["backup", "clusters"])["clusters"].as_array().unwrap().clone();
    let old = old.iter().find(|cluster| cluster["this"] == false).unwrap()["cluster"].as_str().unwrap();
    node.ok(&["backup", "forget", old, "--yes"]);
    prune(node);
    assert_eq!(indexes(), all_indexes);
    node.ok(&["ref", "rm", "logs/app:v1"]);
    wait_until("the origin has only the settings", || {
        prune(node);
        site.files().iter().all(|path| path.ends_with("settings.json"))
    });
}

#[test]
fn the_name_of_a_delta_ends_when_neither_a_node_nor_the_backup_has_it() {
    let site = Site::new();
    let cluster = site.cluster(2);
    let node = &cluster.nodes[0];
    let other = &cluster.nodes[1];
    let deltas = || other.json(&["ref", "ls", "deltas/"])["refs"].as_array().map_or(0, Vec::len);
    node.ok(&["backup", "add", "*", "--ack"]);
    site.put_images(node);
    random_file(&site.image(4), 4, 1 << 20);
    node.ok(&["vm", "put", text(&site.image(4)), "--name", "vm"]);
    node.ok(&["prune", "--all", "--old-versions"]);
    cluster.wait_for_names("deltas/");

    // Only the backup has the third version now.
    other.ok(&["ref", "rollback", "vm@3"]);
    let copy = site.path("copy");
    other.ok(&["vm", "get", "vm", text(&copy)]);
    assert!(same_file(&copy, &site.image(3)));
    assert_eq!(deltas(), 2);

    node.ok(&["ref", "rm", "vm"]);
    wait_until("the names of the deltas have ended", || {
        cluster.nodes.iter().for_each(|node| _ = node.ok(&["prune", "--all", "--old-versions"]));
        prune(node);
        deltas() == 0
    });
}

#[test]
fn a_rollback_brings_back_what_the_backup_has_released() {
    let site = Site::new();
    let cluster = site.cluster(1);
    let node = &cluster.nodes[0];
    node.ok(&["backup", "add", "*", "--ack"]);
    (1..=3).for_each(|seed| site.put(node, "removed", seed));
    node.ok(&["ref", "rm", "removed"]);
    wait_until("all are released", || saved_versions(node, "removed").is_empty());
    node.ok(&["ref", "rollback", "removed"]);
    wait_until("all are saved again", || saved_versions(node, "removed") == [5, 3, 2, 1]);

    // The record of a name has only its last ten versions.
    node.ok(&["ref", "keep", "long", "--versions", "11"]);
    for version in 1..=12 {
        random_file(&site.image(version), version, 200_000);
        node.ok(&["put", text(&site.image(version)), "--name", "long"]);
    }
    wait_until("the first is released and erased", || {
        node.ok(&["prune", "--all"]);
        !saved_versions(node, "long").contains(&1) && !node.ok(&["ref", "log", "long"]).contains("\n      1 ")
    });
    node.ok(&["ref", "rollback", "long@1"]);
    assert_gets(node, "long", &site.image(1));

    // A purge must also find a version that only the backup lists.
    wait_until("the second is released and erased", || {
        node.ok(&["prune", "--all"]);
        !saved_versions(node, "long").contains(&2) && !node.ok(&["ref", "log", "long"]).contains("\n      2 ")
    });
    node.ok(&["purge", "long@2", "--yes"]);
    assert!(!node.run(&["ref", "rollback", "long@2"]).status.success());
}
