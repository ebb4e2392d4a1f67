//! Updates of a directory, and requests for a part of one.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

use serde_json::json;
use velo_tests::content::{assert_same, many_files, random_file, same_file};
use velo_tests::disk::Disk;
use velo_tests::{Cluster, Settings, skip};

use crate::{error_of, put, set_mode, text};

/// A directory with these files. Those that end with `.bin` have 2 MiB.
pub fn version(cluster: &Cluster, seed: u64, paths: &[&str]) -> PathBuf {
    let dir = cluster.path(&format!("version-{seed}"));
    for (path, seed) in paths.iter().zip(seed * 100..) {
        fs::create_dir_all(dir.join(path).parent().expect("a parent")).expect("a directory");
        random_file(&dir.join(path), seed, if path.ends_with(".bin") { 2 << 20 } else { 100 });
    }
    dir
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("a directory");
    let mut names: Vec<_> =
        entries.map(|entry| entry.expect("an entry").file_name().display().to_string()).collect();
    names.sort();
    names
}

#[test]
fn files_and_directories_change_places_and_conflicts_change_nothing() {
    let cluster = Cluster::start(2);
    let old = version(&cluster, 1, &["a.bin", "data/deep/part", "one", "z"]);
    let new = version(&cluster, 2, &["a.bin", "data", "one/x/y.bin", "one/z", "z"]);
    fs::create_dir(new.join("empty")).expect("a directory");
    fs::copy(new.join("a.bin"), new.join("equal.bin")).expect("a copy");
    symlink("z", new.join("link")).expect("a link");
    let ids = [&old, &new].map(|source| put(&cluster.nodes[0], source));
    for option in ["--no-keep", "--checksum", "--link"] {
        let node = &cluster.nodes[1];
        let dest = cluster.path(&format!("dest{option}"));
        node.ok(&["get", option, &ids[0], text(&dest)]);
        let error = error_of(node, &["get", option, &ids[1], text(&dest)], 1);
        assert!(error.contains("data is a directory") && error.contains("--delete"), "{error}");
        error_of(node, &["get", &ids[1], text(&dest), "--delete", "--exclude", "part"], 1);
        assert_same(&old, &dest);
        for (id, source) in [(&ids[1], &new), (&ids[0], &old)] {
            node.ok(&["get", option, "--delete", id, text(&dest)]);
            assert_same(source, &dest);
        }
    }
}

#[test]
fn extra_files_are_named_previewed_and_deleted() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let dest = version(&cluster, 1, &["logs/a.log", "logs/b", "old/c", "single"]);
    let source = version(&cluster, 2, &["shard"]);
    symlink(&source, dest.join("link")).expect("a link");
    let id = put(node, &source);
    let before = names(&dest);
    let delete = ["get", &id, text(&dest), "--delete", "--exclude", "*.log"];
    let preview = node.json(&[&delete[..], &["--dry-run"]].concat());
    assert_eq!(preview["would_write"], json!(["shard"]));
    assert_eq!(preview["deleted_paths"], json!(["link", "logs/b", "old/c", "old/", "single"]));
    node.ok(&["get", "--dry-run", &id, text(&dest.join("new"))]);
    node.ok(&["get", "--dry-run", &put(node, &source.join("shard")), text(&dest.join("new/file"))]);
    assert_eq!(names(&dest), before);

    let abandoned = format!(".velo-{}-{}.part", "0".repeat(24), "0".repeat(8));
    for dir in [&source, &dest] {
        fs::write(dir.join(&abandoned), b"half").expect("a file");
    }
    assert_eq!(
        node.json(&["get", &id, text(&dest)])["extra_paths"],
        json!(["link", "logs/", "old/", "single"])
    );
    assert_eq!(node.json(&delete)["deleted_paths"], preview["deleted_paths"]);
    assert_eq!(names(&dest), ["logs", "shard"]);
    assert_eq!(put(node, &source), id, "the link was followed, or the temporary file was put");
    let around_node = node.json(&["get", "--delete", "--dry-run", &id, text(&node.dir)]);
    assert!(!around_node["deleted_paths"].to_string().contains("data/"), "{around_node}");
}

#[test]
fn only_the_selected_files_are_put_fetched_and_written() {
    let cluster = Cluster::start(2);
    let source = version(&cluster, 1, &["a.bin", "b.bin", "config", "onnx/c.bin", "onnx/config"]);
    let id = put(&cluster.nodes[0], &source);
    let node = &cluster.nodes[1];
    let dest = cluster.path("dest");
    let patterns = ["--include", "*.bin", "--include", "config", "--exclude", "b.*", "--exclude", "onnx/"];
    let got = node.json(&[&["get", &id, text(&dest)], &patterns[..]].concat());
    assert_eq!(names(&dest), ["a.bin", "config"]);
    assert!(got["received_bytes"].as_u64() < Some(3 << 20), "{got}");
    assert_eq!(node.json(&[&["put", text(&source)], &patterns[..]].concat())["id"], put(node, &dest));

    for path in ["b.bin", "onnx/config"] {
        let output = node.run(&["get", &id, "-", "--path", path]);
        assert!(output.status.success() && output.stdout == fs::read(source.join(path)).expect("a file"));
    }
    node.ok(&["get", &id, text(&dest), "--path", "onnx/", "--delete"]);
    error_of(node, &["get", &id, text(&dest), "--path", "onn", "--delete"], 3);
    error_of(node, &["get", &id, "-"], 2);
    assert_same(&source.join("onnx"), &dest);
    for (given, written) in [("", "b.bin"), ("config", "config")] {
        node.ok(&["get", &id, text(&dest.join(given)), "--path", "b.bin"]);
        assert!(same_file(&source.join("b.bin"), &dest.join(written)));
    }
}

#[test]
fn a_lost_file_leaves_the_old_version_and_does_not_block_a_new_destination() {
    let cluster = Cluster::start(2);
    let old = version(&cluster, 1, &["a.bin", "config", "lost.bin"]);
    let new = version(&cluster, 2, &["a.bin", "config", "lost.bin", "more/b.bin"]);
    let node = &cluster.nodes[1];
    let dest = cluster.path("dest");
    let fresh = cluster.path("fresh");
    node.ok(&["get", &put(&cluster.nodes[0], &old), text(&dest)]);
    let id =
        cluster.nodes[0].json(&["put", "--in-place", text(&new)])["id"].as_str().expect("an id").to_owned();
    fs::rename(new.join("lost.bin"), cluster.path("away")).expect("moved");
    for dest in [&dest, &fresh] {
        let error = error_of(node, &["get", "--wait", "3s", &id, text(dest)], 4);
        assert!(error.contains("cannot get lost.bin ("), "{error}");
    }
    assert_same(&new, &fresh);
    assert!(names(&old).iter().all(|name| same_file(&old.join(name), &dest.join(name))));
    assert!(!dest.join("more").exists());

    // A lost base costs only the deltas.
    assert_eq!(cluster.nodes[0].json(&["put", text(&old), "--base", &id, "--name", "next"])["name"], "next");
    fs::rename(cluster.path("away"), new.join("lost.bin")).expect("moved");
    put(&cluster.nodes[0], &new);
    node.ok(&["get", &id, text(&dest)]);
    assert_same(&new, &dest);
}

#[test]
fn concurrent_updates_keep_each_others_staged_files() {
    let cluster = Cluster::start(2);
    let [dest, source] = [1, 2].map(|seed| {
        let dir = version(&cluster, seed, &["a.bin"]);
        many_files(&dir, seed, 300 * seed as usize, 100);
        dir
    });
    let id = put(&cluster.nodes[0], &source);
    std::thread::scope(|scope| {
        for node in cluster.nodes.iter().cycle().take(4) {
            let mut command = node.command(&["get", "--delete", &id, text(&dest)]);
            scope.spawn(move || {
                let output = command.output().expect("velo starts");
                assert!(output.status.success(), "{output:?}");
            });
        }
    });
    assert_same(&source, &dest);
}

#[test]
fn an_update_of_several_jobs_keeps_each_file_once() {
    let cluster = Cluster::start(2);
    let [dest, source] = [1, 2].map(|seed| version(&cluster, seed, &["config"]));
    for seed in 0..210 {
        let path = source.join(format!("large-{seed}"));
        random_file(&path, seed, 4096);
        fs::File::options().write(true).open(&path).expect("a file").set_len((1 << 20) + 1).expect("space");
    }
    let id = put(&cluster.nodes[0], &source);
    let node = &cluster.nodes[1];
    node.ok(&["get", &id, text(&dest)]);
    assert_same(&source, &dest);
    let stored = fs::metadata(dest.join("large-0")).expect("a file").blocks() * 512 * 210;
    assert!(node.counter("store_in_place") == 0 || node.counter("store_used_bytes") < stored / 2);
    assert_eq!(node.json(&["get", &id, text(&dest)])["received_bytes"], 0);
}

#[test]
fn pinned_files_are_saved_before_they_are_replaced_or_deleted() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let paths = ["deleted.bin", "directory.bin", "replaced.bin", "single.bin"];
    let dest = cluster.path("dest");
    let restored = cluster.path("restored");
    fs::rename(version(&cluster, 1, &paths), &dest).expect("moved");
    node.ok(&["put", "--in-place", text(&dest), "--name", "old"]);
    set_mode(&dest.join("replaced.bin"), 0o664);
    let new = version(&cluster, 2, &["directory.bin/file", "replaced.bin"]);
    node.ok(&["get", &put(node, &new.join("replaced.bin")), text(&dest.join("single.bin"))]);
    node.ok(&["get", "--delete", &put(node, &new), text(&dest)]);
    assert_same(&new, &dest);
    node.ok(&["prune", "--all"]);
    node.ok(&["get", "old", text(&restored)]);
    assert_same(&version(&cluster, 1, &paths), &restored);
}

#[test]
fn a_pinned_file_stays_if_the_store_cannot_save_it() {
    let extra = "[store]\ncapacity = \"16MiB\"\n".to_owned();
    let cluster = Cluster::start_with(1, &Settings { extra, ..Settings::default() });
    let [dest, new] = [1, 2].map(|seed| version(&cluster, seed, &["weights"]));
    random_file(&dest.join("weights"), 3, 20 << 20);
    let node = &cluster.nodes[0];
    node.ok(&["put", "--in-place", text(&dest)]);
    let error = error_of(node, &["get", &put(node, &new), text(&dest)], 1);
    assert!(error.contains("weights is pinned"), "{error}");
    assert_eq!(fs::metadata(dest.join("weights")).expect("a file").len(), 20 << 20);
}

#[test]
fn a_small_disk_is_updated_file_by_file_and_is_named_when_full() {
    let cluster = Cluster::start(2);
    let Ok(disk) = Disk::ext4(&cluster.path("disk"), 64 << 20) else {
        return skip("a small disk needs root");
    };
    let sources = [1, 2].map(|seed| version(&cluster, seed, &["a.bin", "b.bin", "c.bin", "d.bin", "e.bin"]));
    let [old, new] = sources.each_ref().map(|source| put(&cluster.nodes[0], source));
    let node = &cluster.nodes[1];
    let dest = disk.dir().join("dest");
    let spare = disk.dir().join("spare");
    node.ok(&["get", &old, text(&dest)]);
    random_file(&spare, 3, 7 << 20);
    disk.fill();
    let error = error_of(node, &["get", "--force", &new, text(&dest)], 1);
    assert!(error.contains(text(&dest)) && error.contains("No space left"), "{error}");
    assert_eq!(node.counter("store_full_total"), 0);
    fs::remove_file(spare).expect("removed");
    assert!(error_of(node, &["get", &new, text(&dest)], 1).contains("--force"));
    node.ok(&["get", "--force", &new, text(&dest)]);
    assert_same(&sources[1], &dest);
}

#[test]
fn put_mentions_mtime_only_for_bytecode_that_needs_it() {
    let cluster = Cluster::start(1);
    let source = version(&cluster, 1, &["__pycache__/a.pyc"]);
    for (flags, options, mentioned) in [(0, &[][..], true), (0, &["--mtime"], false), (3, &[], false)] {
        fs::write(source.join("__pycache__/a.pyc"), [0xCB, 13, 13, 10, flags, 0, 0, 0]).expect("a file");
        let notes = error_of(&cluster.nodes[0], &[&["put", text(&source)], options].concat(), 0);
        assert_eq!(notes.contains("--mtime"), mentioned, "{notes}");
    }
}
