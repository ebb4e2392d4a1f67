//! Uploads to names from several nodes: visibility, crashes, departures and disk space.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use velo_object::BlobId;
use velo_peers::uploads::coordinator;
use velo_socket::{Request, Response};
use velo_tests::bucket::{self, get, put};
use velo_tests::content::{assert_same, many_files};
use velo_tests::services::{add_torch, python_in};
use velo_tests::{Cluster, Node, full, skip, text, wait_at_most, wait_until};

fn content(seed: &str, size_bytes: usize) -> Vec<u8> {
    let mut bytes = vec![0; size_bytes];
    blake3::Hasher::new().update(seed.as_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

fn disk_bytes(dir: &Path) -> usize {
    let output = Command::new("du").arg("-sB1").arg(dir).output().expect("du starts");
    let output = String::from_utf8_lossy(&output.stdout);
    output.split('\t').next().and_then(|bytes| bytes.parse().ok()).expect("a size")
}

/// A directory with the expected content of the name `run:1`.
struct Expected(PathBuf);

impl Expected {
    fn upload(&self, node: &Node, path: &str, size_bytes: usize) -> Vec<u8> {
        let bytes = content(path, size_bytes);
        std::fs::create_dir_all(&self.0).expect("a folder");
        std::fs::write(self.0.join(path), &bytes).expect("written");
        put(node, &format!("run:1/{path}"), &bytes);
        bytes
    }

    fn assert_on(&self, node: &Node) {
        let copy = self.0.with_extension("copy");
        node.ok(&["get", "run:1", text(&copy)]);
        assert_same(&self.0, &copy);
        std::fs::remove_dir_all(copy).expect("removed");
    }
}

#[test]
fn concurrent_uploads_are_visible_at_once_and_survive_kills() {
    let mut cluster = Cluster::start_with(3, &bucket::settings());
    let expected = Expected(cluster.path("expected"));
    many_files(&expected.0.join("base"), 1, 5, 100);
    std::os::unix::fs::symlink("base", expected.0.join("link")).expect("a link");
    cluster.nodes[0].ok(&["put", text(&expected.0), "--name", "run:1"]);
    std::thread::scope(|scope| {
        for rank in 0..3 {
            let nodes = &cluster.nodes;
            let expected = &expected;
            scope.spawn(move || {
                for size_bytes in [0, 1, 20_000, 300_000] {
                    let path = format!("{rank}-{size_bytes}");
                    let bytes = expected.upload(&nodes[rank], &path, size_bytes);
                    assert!(get(&nodes[(rank + 1) % 3], &format!("run:1/{path}")) == Some(bytes), "{path}");
                }
            });
        }
    });
    cluster.nodes.iter().for_each(|node| expected.assert_on(node));

    let last = expected.upload(&cluster.nodes[1], "last", 1000);
    cluster.nodes[1].kill();
    cluster.nodes[1].up(&[]);
    cluster.nodes[1].ok(&["prune", "--all", "--old-versions"]);
    cluster.join(&bucket::settings());
    cluster.wait_for_members();
    assert_eq!(get(&cluster.nodes[3], "run:1/last"), Some(last));
    expected.assert_on(&cluster.nodes[3]);

    cluster.nodes[3].ok(&["ref", "rm", "run:1"]);
    cluster.nodes.iter().for_each(|node| assert_eq!(get(node, "run:1/last"), None));
}

#[test]
fn replicated_uploads_outlive_their_writer() {
    let mut cluster = Cluster::start_with(2, &bucket::settings());
    let expected = Expected(cluster.path("expected"));
    let small = expected.upload(&cluster.nodes[1], "small", 1000);
    expected.upload(&cluster.nodes[1], "large", 300_000);
    cluster.nodes[1].ok(&["replicate", "run:1", "--copies", "2"]);
    let id = cluster.nodes[1].json(&["ref", "log", "run:1"])["ref"]["id"].clone();
    wait_until("the second copy", || {
        let list = cluster.nodes[0].json(&["ls"]);
        list["items"]
            .as_array()
            .expect("a list")
            .iter()
            .any(|item| item["id"] == id && item["complete"] == true)
    });
    cluster.nodes[1].stop();
    assert_eq!(get(&cluster.nodes[0], "run:1/small"), Some(small));
    expected.upload(&cluster.nodes[0], "later", 1000);
    expected.assert_on(&cluster.nodes[0]);
}

#[test]
fn old_versions_are_deleted_after_a_restart_unless_they_are_in_use() {
    let mut cluster = Cluster::start_with(2, &bucket::settings());
    let expected = Expected(cluster.path("expected"));
    let writer = &cluster.nodes[0];
    let mut mount = cluster.nodes[1].socket();
    let small = expected.upload(writer, "small", 1000);
    let [pinned, mounted, unused, current] = [0, 1, 2, 3].map(|version| {
        let blob = BlobId::of(&expected.upload(writer, "large", 200_000 + version));
        writer.ok(if version == 0 { &["pin", "run:1"] } else { &["ref", "log", "run:1"] });
        blob
    });
    mount.hold(vec![mounted]).expect("held");
    cluster.nodes[0].kill();
    cluster.nodes[0].up(&[]);
    let has = |blob| cluster.nodes[0].socket().stat_one(blob).expect("a response").is_some();
    wait_until("the unused version is deleted", || !has(unused));
    assert_eq!([pinned, mounted, current].map(has), [true; 3]);
    assert_eq!(get(&cluster.nodes[1], "run:1/small"), Some(small));
    expected.upload(&cluster.nodes[1], "other", 1000);
    expected.assert_on(&cluster.nodes[1]);
}

#[test]
fn uploads_of_nodes_that_ran_apart_are_merged() {
    if !full() {
        return skip("uploads while a node is frozen: `tests/run --full` has it");
    }
    let mut cluster = Cluster::start_with(2, &bucket::settings());
    let expected = Expected(cluster.path("expected"));
    cluster.nodes[1].stop();
    expected.upload(&cluster.nodes[0], "left", 1000);
    cluster.nodes[0].ok(&["ref", "log", "run:1"]);
    // One node must keep its ports, or the two would not find each other again.
    let pids = [cluster.nodes[0].velod_pid(), cluster.nodes[0].control_pid()];
    let signal = |signal| {
        for pid in pids {
            kill_process(Pid::from_raw(pid).expect("a process"), signal).expect("signalled");
        }
    };
    signal(Signal::STOP);
    cluster.nodes[1].up(&[]);
    expected.upload(&cluster.nodes[1], "right", 1000);
    cluster.nodes[1].ok(&["ref", "log", "run:1"]);
    signal(Signal::CONT);
    for node in &cluster.nodes {
        wait_until("the merge", || {
            ["run:1/left", "run:1/right"].iter().all(|key| bucket::request(node, "HEAD", key, &[]).0 == 200)
        });
        wait_until("the report of the conflict", || {
            node.json(&["status"]).to_string().contains("velo ref resolve")
        });
    }
    cluster.nodes.iter().for_each(|node| expected.assert_on(node));
}

#[test]
fn a_writer_keeps_its_small_objects_when_another_node_publishes() {
    if !full() {
        return skip("two generations of released uploads: `tests/run --full` has it");
    }
    let mut cluster = Cluster::start_with(2, &bucket::settings());
    let ids = [0, 1].map(|index| cluster.nodes[index].socket().node());
    let leader = coordinator(&"run:1".parse().expect("a name"), ids);
    cluster.nodes.sort_by_key(|node| Some(node.socket().node()) == leader);
    let expected = Expected(cluster.path("expected"));
    let writer = &cluster.nodes[0];
    let small = expected.upload(writer, "small", 1000);
    let pins = || match writer.socket().call(&Request::UploadPins { after: None, limit: 100 }, &[]) {
        Ok((Response::Ids(ids), _)) => ids,
        other => panic!("{other:?}"),
    };
    wait_until("only a pack has the object", || !pins().contains(&BlobId::of(&small)));
    let old_version = pins();
    expected.upload(&cluster.nodes[1], "other", 1000);
    wait_until("the old version is deleted", || {
        old_version.iter().all(|blob| writer.socket().stat_one(*blob).expect("a response").is_none())
    });
    cluster.nodes[1].kill();
    assert_eq!(get(&cluster.nodes[0], "run:1/small"), Some(small));
}

#[test]
fn a_store_that_cannot_unpack_its_objects_frees_deleted_ones() {
    let mut settings = bucket::settings();
    settings.extra += "[store]\ncapacity = '12MiB'\n";
    let mut cluster = Cluster::start_with(2, &settings);
    let ids = [0, 1].map(|index| cluster.nodes[index].socket().node());
    let leader = coordinator(&"run:1".parse().expect("a name"), ids);
    cluster.nodes.sort_by_key(|node| Some(node.socket().node()) == leader);
    let expected = Expected(cluster.path("expected"));
    let writer = &cluster.nodes[0];
    let upload = |index| BlobId::of(&expected.upload(writer, &format!("small-{index}"), 100_000));
    let small = Vec::from_iter((0..40).map(upload));
    let is_stored = |blob| writer.socket().stat_one(blob).expect("a response").is_some();
    let has_own_pins = || match writer.socket().call(&Request::UploadPins { after: None, limit: 100 }, &[]) {
        Ok((Response::Ids(ids), _)) => small.iter().any(|blob| ids.contains(blob)),
        other => panic!("{other:?}"),
    };
    writer.ok(&["stat", "run:1"]);
    wait_until("only a pack has the objects", || !has_own_pins());
    let large = content("large", 6_000_000);
    put(writer, "other:1/large", &large);
    expected.upload(&cluster.nodes[1], "next", 1000);
    cluster.nodes[1].ok(&["stat", "run:1"]);
    // The collector can pause for a minute between two passes.
    let passes = Duration::from_mins(5);
    wait_at_most(passes, "the writer unpacks", has_own_pins);

    assert_eq!(bucket::request(writer, "DELETE", "other:1/large", &[]).0, 204);
    wait_at_most(passes, "the deleted object is freed", || !is_stored(BlobId::of(&large)));
    expected.assert_on(&cluster.nodes[1]);
}

#[test]
fn many_small_uploads_take_linear_time_and_space() {
    const SIZE_BYTES: usize = 20_000;
    if !full() {
        return skip("20,000 uploads to one name: `tests/run --full` has it");
    }
    let cluster = Cluster::start_with(1, &bucket::settings());
    let node = &cluster.nodes[0];
    let key = |index: usize| format!("data/events:v1/day-{}/part-{index}", index % 50);
    let upload_thousand = |thousand: usize| {
        let started = Instant::now();
        (thousand * 1000..(thousand + 1) * 1000)
            .map(key)
            .for_each(|key| put(node, &key, &content(&key, SIZE_BYTES)));
        started.elapsed()
    };
    let times: Vec<Duration> = (0..20).map(upload_thousand).collect();
    let ended = Instant::now();
    let total_bytes = 20_000 * SIZE_BYTES;
    println!("each thousand: {times:.1?}; last / first: {:.2}", times[19].div_duration_f64(times[0]));
    let publications = || node.metric("velo_control_upload_publications_total");
    wait_until("the publication", || {
        publications() > 0 && node.metric("velo_control_upload_unpublished_names") == 0
    });
    wait_until("the release of the single files", || {
        std::thread::sleep(Duration::from_secs(2));
        disk_bytes(&node.dir) <= total_bytes * 5 / 4
    });
    let ratio = disk_bytes(&node.dir) as f64 / total_bytes as f64;
    println!("after {:.0?}: disk / content: {ratio:.2}; versions: {}", ended.elapsed(), publications());
    assert!(publications() < 100, "uploads must share versions");
    for key in (0..20_000).step_by(97).map(key) {
        assert!(get(node, &key) == Some(content(&key, SIZE_BYTES)), "{key}");
    }
}

#[test]
fn torch_saves_checkpoints_on_three_nodes_and_loads_on_a_fourth() {
    if !full() {
        return skip("torch.distributed.checkpoint: `tests/run --full` has it");
    }
    let Some(python) = python_in("python-checkpoint", &["s3fs", "numpy"]).filter(|python| add_torch(python))
    else {
        return;
    };
    let cluster = Cluster::start_with(4, &bucket::settings());
    let endpoints: Vec<String> = (0..4).map(|index| super::endpoint(&cluster, index)).collect();
    let rendezvous = cluster.path("rendezvous");
    let copy = cluster.path("copy");
    let run = |arguments: &[&str]| super::run(&cluster, &python, "checkpoint.py", arguments);
    run(&["save", text(&rendezvous), &endpoints[0], &endpoints[1], &endpoints[2]]);
    cluster.nodes[3].ok(&["get", "checkpoints/run:1", text(&copy)]);
    run(&["load", text(&copy), &endpoints[3]]);
    for node in &cluster.nodes[..3] {
        // Each rank has written 20 shards of 1 MiB, of which 2 remain.
        wait_until("the old steps are deleted", || node.counter("store_used_bytes") < 4 << 20);
    }
}

#[test]
fn a_policy_copies_uploads_before_they_are_published() {
    let mut cluster = Cluster::start_with(2, &bucket::settings());
    cluster.nodes[0].ok(&["replicate", "run:1", "--follow", "--copies", "2"]);
    let expected = Expected(cluster.path("expected"));
    let uploads = [("small", 1000), ("large", 3 << 20)]
        .map(|(path, size)| expected.upload(&cluster.nodes[1], path, size));
    wait_until("the objects are copied", || {
        // A writer that never pauses is not published.
        put(&cluster.nodes[1], "run:1/empty", b"");
        let request = Request::UploadPins { after: None, limit: 100 };
        let Ok((Response::Ids(pins), _)) = cluster.nodes[0].socket().call(&request, &[]) else {
            return false;
        };
        uploads.iter().all(|bytes| pins.contains(&BlobId::of(bytes)))
    });
    expected.upload(&cluster.nodes[1], "empty", 0);
    cluster.nodes[1].kill();
    assert!(get(&cluster.nodes[0], "run:1/small").as_ref() == Some(&uploads[0]));
    assert!(get(&cluster.nodes[0], "run:1/large").as_ref() == Some(&uploads[1]));
}

#[test]
fn a_drain_moves_objects_that_another_node_publishes() {
    let mut cluster = Cluster::start_with(2, &bucket::settings());
    let expected = Expected(cluster.path("expected"));
    many_files(&expected.0.join("base"), 1, 5, 100);
    cluster.nodes[1].ok(&["put", text(&expected.0), "--name", "run:1"]);
    for (path, size_bytes) in [("empty", 0), ("small", 1000), ("large", 300_000)] {
        expected.upload(&cluster.nodes[1], path, size_bytes);
    }
    expected.upload(&cluster.nodes[0], "other", 1000);
    let header = |node: &Node, name: &str| {
        bucket::request(node, "HEAD", "run:1/large", &[])
            .1
            .lines()
            .find(|line| line.starts_with(name))
            .map(str::to_owned)
    };
    let etag = header(&cluster.nodes[0], "etag");
    assert_eq!(cluster.nodes[1].json(&["drain", "--move"])["last_copies"], serde_json::json!([]));
    cluster.nodes[1].stop();
    cluster.nodes[0].ok(&["prune", "--all", "--old-versions"]);
    assert!(etag.is_some() && header(&cluster.nodes[0], "etag") == etag);
    assert_eq!(get(&cluster.nodes[0], "run:1/large"), Some(content("large", 300_000)));
    expected.assert_on(&cluster.nodes[0]);
}

#[test]
fn a_small_object_is_read_from_its_copy_when_its_pack_is_lost() {
    let mut cluster = Cluster::start_with(3, &bucket::settings());
    let expected = Expected(cluster.path("expected"));
    let [writer, holder, reader] = &mut cluster.nodes[..] else { unreachable!() };
    let bytes = expected.upload(writer, "copied", 20_000);
    expected.upload(writer, "lost", 20_000);
    assert_eq!(get(holder, "run:1/copied").as_ref(), Some(&bytes));
    // The writer publishes the pack, and the holder gets only the table.
    let id = writer.json(&["stat", "run:1"])["id"].as_str().expect("an id").replace("tree:", "blob:");
    holder.ok(&["get", &id, text(&holder.dir.join("table"))]);
    wait_until("the reader has the version", || reader.ok(&["ref", "ls"]).contains("run:1"));
    writer.kill();
    wait_until("the writer is down", || reader.json(&["peers"]).to_string().contains(r#""state":"down""#));
    assert_eq!(get(reader, "run:1/copied"), Some(bytes));
}
