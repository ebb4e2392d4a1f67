//! `velo purge` leaves no byte of its content in any store or cache, and spares what others need.

use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use velo_tests::content::{assert_same, random_file, same_file};
use velo_tests::namespaces::Hub;
use velo_tests::services::{redis, redis_command};
use velo_tests::{Cluster, Node, Settings, bucket, skip, text, wait_until};

use crate::retention::{assert_content, owned_versions, put, stderr, stored_versions};

const SECRET: &str = "a password that has leaked";
const LATER_UPLOAD: &[u8] = b"this follows the purge";

fn has_secret(node: &Node) -> bool {
    let found = Command::new("grep").args(["-rqsaF", SECRET]).arg(node.dir.join("data")).status();
    found.expect("grep starts").success()
}

fn secret(size_bytes: usize) -> Vec<u8> {
    SECRET.bytes().cycle().take(size_bytes).collect()
}

/// Writes a version with a file that all versions share, and perhaps with a small and a large secret.
fn write_version(folder: &Path, has_secrets: bool) {
    let _ = std::fs::remove_dir_all(folder);
    std::fs::create_dir(folder).expect("a folder");
    random_file(&folder.join("shared"), 1, 2 << 20);
    (0..4).for_each(|file| random_file(&folder.join(format!("small-{file}")), 2 + file, 100_000));
    for (name, size_bytes) in
        [("small-secret", 100), ("large-secret", 3 << 20)].into_iter().filter(|_| has_secrets)
    {
        std::fs::write(folder.join(name), secret(size_bytes)).expect("written");
    }
}

fn purge(node: &Node, arguments: &[&str], status: i32) -> Value {
    let output = node.run(&[&["--json", "purge"], arguments].concat());
    let reply = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(output.status.code(), Some(status), "{reply}");
    reply
}

fn on<'a>(reply: &'a Value, node: &Node) -> &'a Value {
    reply["nodes"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|entry| entry["node"] == node.id())
        .expect("the node is listed")
}

#[test]
fn one_version_is_erased_everywhere_also_on_a_node_that_returns() {
    let Some(cache) = redis("password") else { return skip("the purge of a cache: there is no Redis") };
    let extra = format!("[cache]\nurl = \"redis://:password@{}\"\ndeadline_ms = 5000\n", cache.address);
    let mut cluster = Cluster::start_with(3, &Settings { extra, ..Settings::default() });
    let folder = cluster.path("folder");
    let copy = cluster.path("copy");
    write_version(&folder, true);
    let leaked =
        cluster.nodes[0].json(&["put", text(&folder), "--name", "model", "--copies", "3"])["id"].clone();
    let table = format!("velo:1:{}", &leaked.as_str().expect("an id")[5..]);
    wait_until("the table is in the cache", || {
        redis_command(&cache, "password", &["EXISTS", &table]).contains('1')
    });
    assert!(
        stderr(&cluster.nodes[1], &["purge", "model@1", "--yes"], 1).contains("current content of `model`")
    );
    cluster.nodes[2].stop();
    write_version(&folder, false);
    cluster.nodes[0].ok(&["put", text(&folder), "--name", "model", "--base", "model"]);

    let a = &cluster.nodes[0];
    let b = &cluster.nodes[1];
    assert!(stderr(b, &["purge", "model@1"], 2).contains("--yes"));
    let plan = purge(b, &["model@1", "--dry-run"], 0);
    assert!(on(&plan, b)["bytes"].as_u64() > Some(5 << 20) && cluster.nodes.iter().all(has_secret), "{plan}");
    let reply = purge(b, &["model@1", "--yes"], 4);
    assert_eq!(
        (&on(&reply, a)["state"], &on(&reply, a)["kept_for"]),
        (&json!("erased"), &json!(["model"])),
        "{reply}"
    );
    assert!(!has_secret(a) && !has_secret(b));
    assert!(redis_command(&cache, "password", &["EXISTS", &table]).contains('0'));
    assert_eq!(a.json(&["replicate", "status"])["policies"], json!([]));

    cluster.nodes[2].up(&[]);
    wait_until("the third node has confirmed", || {
        on(&cluster.nodes[0].json(&["purge", "--status"])["purges"][0], &cluster.nodes[2])["state"]
            == "erased"
    });
    assert!(!has_secret(&cluster.nodes[2]));
    cluster.nodes[2].ok(&["get", "model", text(&copy)]);
    assert_same(&folder, &copy);
}

/// Purges the first version of a name by its short id, after the name has reached the version `last`.
fn purge_a_released_directory_by_its_short_id(last: u64) {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let folder = cluster.path("folder");
    node.ok(&["ref", "keep", "model", "--versions", "1"]);
    write_version(&folder, true);
    let leaked = node.json(&["put", text(&folder), "--name", "model"])["id"].clone();
    write_version(&folder, false);
    for version in 2..=last {
        random_file(&folder.join("own"), 100 + version, 100);
        node.ok(&["put", text(&folder), "--name", "model"]);
    }
    wait_until("the first version is cache", || owned_versions(node, "model") == [last]);
    assert!(has_secret(node));
    let short = &leaked.as_str().expect("an id")["tree:".len()..][..12];
    assert_eq!(purge(node, &[short, "--yes"], 0)["ids"][0], leaked);
    assert!(!has_secret(node));
}

#[test]
fn the_short_id_of_a_released_directory_means_its_files() {
    purge_a_released_directory_by_its_short_id(2);
}

#[test]
fn the_short_id_of_a_directory_that_has_left_the_record_means_its_files() {
    purge_a_released_directory_by_its_short_id(12);
}

#[test]
fn a_name_is_erased_except_for_other_names_users_files_and_later_puts() {
    let mut cluster = Cluster::start(3);
    let ids: Vec<String> = (1..=12).map(|seed| put(&cluster, &cluster.nodes[0], "model", seed)).collect();
    let own = cluster.path("own");
    cluster.wait_for_names("model");
    cluster.nodes[1].ok(&["get", "model", text(&own), "--in-place"]);
    cluster.nodes[2].ok(&["pin", "model@1"]);
    cluster.nodes[0].ok(&["ref", "set", "best", &ids[4]]);
    let unseen: Vec<String> = (21..=32).map(|seed| put(&cluster, &cluster.nodes[2], "away", seed)).collect();
    cluster.nodes[2].stop();

    assert_eq!(purge(&cluster.nodes[1], &["away", "--yes"], 4)["ids"].as_array().map(Vec::len), Some(10));
    let reply = purge(&cluster.nodes[1], &["model", "--yes"], 4);
    assert_eq!(
        (reply["ids"].as_array().map(Vec::len), &reply["spared_for"]),
        (Some(11), &json!(["best"])),
        "{reply}"
    );
    assert_eq!(on(&reply, &cluster.nodes[1])["user_files"], json!([text(&own)]));
    assert!(own.exists() && cluster.nodes[1].json(&["ls", "--all"])["items"] == json!([]));
    assert_eq!(cluster.nodes[0].json(&["ls", "--all"])["items"].as_array().map(Vec::len), Some(1));
    assert_content(&cluster, &cluster.nodes[1], "best", 5);

    put(&cluster, &cluster.nodes[0], "again", 12);
    cluster.nodes[0].stop();
    cluster.nodes[0].up(&[]);
    cluster.nodes[2].up(&[]);
    wait_until("all nodes have confirmed", || {
        let status = cluster.nodes[0].json(&["purge", "--status"]);
        cluster
            .nodes
            .iter()
            .all(|node| (0..2).all(|index| on(&status["purges"][index], node)["state"] == "erased"))
    });
    assert!(stored_versions(&cluster.nodes[2], "model").is_empty());
    assert!(!cluster.nodes[2].json(&["ls", "--all"]).to_string().contains(&unseen[0]));
    assert_content(&cluster, &cluster.nodes[2], "again", 12);
    assert!(stderr(&cluster.nodes[2], &["ref", "rollback", "away"], 3).contains("was purged"));
    let third = cluster.nodes[2].id();
    cluster.nodes[2].stop();
    let status = cluster.nodes[0].json(&["purge", "--status"]);
    let mut nodes = status["purges"][0]["nodes"].as_array().into_iter().flatten();
    assert!(nodes.any(|node| node["node"] == third && node["state"] == "erased"), "{status}");
}

#[test]
fn uploads_small_files_and_held_content_are_erased() {
    let cluster = Cluster::start_with(2, &bucket::settings());
    let a = &cluster.nodes[0];
    let b = &cluster.nodes[1];
    std::fs::write(cluster.path("small"), secret(300)).expect("written");
    a.ok(&["put", text(&cluster.path("small")), "--name", "small"]);
    std::fs::write(cluster.path("large"), secret(2 << 20)).expect("written");
    let large = a.json(&["put", text(&cluster.path("large")), "--name", "large"])["id"].clone();
    let mut mount = a.socket();
    let large: velo_object::ObjectId = large.as_str().and_then(|id| id.parse().ok()).expect("an id");
    mount.call(&velo_socket::Request::Hold(vec![large.blob]), &[]).expect("velod responds");
    let reply = purge(b, &["large", "--yes", "--wait", "3s"], 4);
    assert_eq!(on(&reply, a)["state"], "pending", "{reply}");
    b.ok(&["get", &large.to_string(), text(&cluster.path("late")), "--keep-copy"]);
    drop(mount);

    for (key, size_bytes) in [("run:1/small", 100), ("run:1/large", 300_000)] {
        bucket::put(a, key, &secret(size_bytes));
        assert_eq!(bucket::get(b, key), Some(secret(size_bytes)));
    }
    // The reader keeps an object that no version has ever had.
    bucket::put(a, "run:1/large", b"its replacement");
    assert_eq!(
        bucket::request_as(a, bucket::WRITE_KEYS, "POST", "/velo/run%3A1/open?uploads=", &[], b"").0,
        200
    );
    let has_open_upload = || {
        let listing = bucket::request_as(a, bucket::WRITE_KEYS, "GET", "/velo?uploads=", &[], b"").2;
        String::from_utf8_lossy(&listing).contains("<Upload>")
    };
    assert!(has_open_upload());
    purge(b, &["small", "--yes"], 0);
    purge(b, &["run:1", "--yes"], 0);
    assert_eq!(bucket::get(a, "run:1/small"), None);
    assert!(!has_open_upload());
    wait_until("no node has the secret", || !has_secret(a) && !has_secret(b));
}

#[test]
fn versions_of_other_names_are_spared_or_listed() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    for (name, seed) in [("kept", 1), ("kept", 2), ("plain", 3), ("plain", 4), ("scratch", 1), ("scratch", 3)]
    {
        put(&cluster, node, name, seed);
    }
    node.ok(&["ref", "keep", "kept", "--versions", "5"]);
    let reply = purge(node, &["scratch", "--yes"], 0);
    assert_eq!((&reply["spared_for"], &reply["equal_versions"]), (&json!(["kept"]), &json!(["plain@1"])));
    assert_content(&cluster, node, "kept@1", 1);
    assert!(stderr(node, &["get", "plain@1", "-"], 3).contains("was purged"));

    let erased = reply["ids"][0].as_str().expect("an id");
    assert!(stderr(node, &["ref", "set", "late", erased], 3).contains("was purged"));
    put(&cluster, node, "scratch", 3);
    assert_content(&cluster, node, "scratch", 3);

    // A small file with a name of its own shares its pack with the secret.
    let folder = cluster.path("folder");
    write_version(&folder, true);
    node.ok(&["put", text(&folder), "--name", "tree"]);
    let small = std::fs::read(folder.join("small-0")).expect("read");
    node.ok(&["ref", "set", "small", &velo_object::BlobId::of(&small).to_string()]);
    node.ok(&["pin", "small"]);
    purge(node, &["tree", "--yes"], 0);
    assert!(!has_secret(node) && node.run(&["get", "small", "-"]).stdout == small);
}

fn wait_for_voters(cluster: &Cluster) {
    let voter_count = |node: &Node| node.json(&["ref", "voters"])["voters"].as_array().map(Vec::len);
    wait_until("all nodes vote", || cluster.nodes.iter().all(|node| voter_count(node) == Some(3)));
}

fn is_confirmed(node: &Node) -> bool {
    let status = node.json(&["purge", "--status"]);
    status["purges"][0]["nodes"].as_array().expect("a purge").iter().all(|node| node["state"] == "erased")
}

#[test]
fn a_purge_needs_a_majority_and_spares_what_a_minority_has_acknowledged() {
    let hub = match Hub::new(3) {
        Ok(hub) => hub,
        Err(error) => {
            return skip(&format!("a purge in a partition: there are no network namespaces: {error}"));
        }
    };
    let cluster = Cluster::within(&hub.ends, &Settings::default());
    let [majority, _, minority] = &cluster.nodes[..] else { unreachable!() };
    wait_for_voters(&cluster);
    let ids = [1, 2, 3].map(|seed| put(&cluster, majority, "model", seed));
    cluster.wait_for_names("");

    hub.set_disconnected(2, true).expect("disconnected");
    assert!(stderr(minority, &["purge", "model", "--yes"], 4).contains("no majority"));
    minority.ok(&["ref", "set", "best", "model"]);
    std::fs::write(cluster.path("loser"), secret(300_000)).expect("written");
    minority.ok(&["put", text(&cluster.path("loser")), "--name", "model"]);
    purge(majority, &["model", "--yes", "--wait-for-absent", "--wait", "0s"], 4);
    random_file(&cluster.path("again"), 2, 2 << 20);
    minority.ok(&["put", text(&cluster.path("again"))]);
    hub.set_disconnected(2, false).expect("connected");

    wait_until("all nodes have confirmed", || is_confirmed(majority));
    assert!(!has_secret(minority) && !majority.json(&["ls", "--all"]).to_string().contains(&ids[0]));
    assert_content(&cluster, minority, "best", 3);
    assert_content(&cluster, minority, &ids[1], 2);
}

/// Purges the uploads of a name while their writer is cut off, and has that node take another upload. `meanwhile` runs
/// before the partition ends.
fn purge_uploads_in_a_partition(meanwhile: impl FnOnce(&Hub, &Cluster)) -> Option<(Hub, Cluster)> {
    let hub = Hub::new(3)
        .inspect_err(|error| {
            skip(&format!("a purge in a partition: there are no network namespaces: {error}"))
        })
        .ok()?;
    let cluster = Cluster::within(&hub.ends, &bucket::settings());
    let [majority, _, minority] = &cluster.nodes[..] else { unreachable!() };
    wait_for_voters(&cluster);
    majority.ok(&["ref", "keep", "run:1", "--versions", "9"]);
    for (key, size_bytes) in [("run:1/small", 100), ("run:1/large", 300_000)] {
        hub.ends[2].run(|| bucket::put(minority, key, &secret(size_bytes)));
    }
    minority.ok(&["stat", "run:1"]);
    cluster.wait_for_names("");

    hub.set_disconnected(2, true).expect("disconnected");
    assert!(
        stderr(majority, &["purge", "run:1", "--yes", "--wait", "0s"], 4)
            .contains("publish the purged uploads")
    );
    hub.ends[2].run(|| bucket::put(minority, "run:1/later", LATER_UPLOAD));
    meanwhile(&hub, &cluster);
    hub.set_disconnected(2, false).expect("connected");
    Some((hub, cluster))
}

fn reports_conflict(node: &Node) -> bool {
    node.json(&["status"]).to_string().contains("velo ref resolve")
}

fn assert_only_the_later_upload_stays(cluster: &Cluster) {
    wait_until("no node has the secret", || cluster.nodes.iter().all(|node| !has_secret(node)));
    cluster.nodes[2].ok(&["stat", "run:1"]);
    cluster.wait_for_names("");
    let copy = cluster.path("copy");
    cluster.nodes[0].ok(&["get", "run:1", text(&copy)]);
    assert_eq!(std::fs::read(copy.join("later")).expect("read"), LATER_UPLOAD);
    assert_eq!(std::fs::read_dir(copy).expect("a folder").count(), 1);
}

#[test]
fn a_cut_off_node_does_not_publish_purged_uploads_by_itself() {
    // This is twice the pause after which a node with a quorum publishes.
    let wait = |_: &Hub, _: &Cluster| std::thread::sleep(Duration::from_secs(4));
    let Some((_hub, cluster)) = purge_uploads_in_a_partition(wait) else { return };
    assert_only_the_later_upload_stays(&cluster);
    assert!(!reports_conflict(&cluster.nodes[2]));
}

/// The version of the cut-off node is the last write of the name, unless the other side `writes_later`.
fn purge_the_version_of_a_cut_off_node(writes_later: bool) {
    let mut id = String::new();
    let resolve = |hub: &Hub, cluster: &Cluster| {
        id = cluster.nodes[2].json(&["stat", "run:1"])["id"].as_str().expect("an id").to_owned();
        if writes_later {
            hub.ends[0].run(|| bucket::put(&cluster.nodes[0], "run:1/later", LATER_UPLOAD));
            cluster.nodes[0].ok(&["stat", "run:1"]);
        }
    };
    let Some((_hub, cluster)) = purge_uploads_in_a_partition(resolve) else { return };
    let node = &cluster.nodes[2];
    wait_until("the purge has reached the node", || is_confirmed(&cluster.nodes[0]));
    let status = node.json(&["purge", "--status"]);
    assert!(has_secret(node) && on(&status["purges"][0], node)["kept_files"] != 0, "{status}");
    assert_eq!(reports_conflict(node), writes_later);
    assert!(node.json(&["stat", "run:1"])["id"] != id);
    purge(node, &[&id, "--yes", "--wait", "2m"], 0);
    assert_only_the_later_upload_stays(&cluster);
}

#[test]
fn the_winning_version_of_a_cut_off_node_is_reported_and_can_be_purged_alone() {
    purge_the_version_of_a_cut_off_node(false);
}

#[test]
fn the_losing_version_of_a_cut_off_node_is_reported_and_can_be_purged_alone() {
    purge_the_version_of_a_cut_off_node(true);
}

#[test]
fn a_purge_that_waits_for_a_lost_node_holds_only_the_pins_that_it_has_observed() {
    let mut cluster = Cluster::start(3);
    wait_for_voters(&cluster);
    let file = cluster.path("file");
    std::fs::write(&file, secret(300_000)).expect("written");
    let id = cluster.nodes[1].ok(&["put", text(&file)]).trim().to_owned();
    cluster.nodes[2].kill();
    let [stays, leaves, _] = &cluster.nodes[..] else { unreachable!() };
    purge(stays, &[&id, "--yes", "--wait-for-absent", "--wait", "0s"], 4);
    wait_until("the purge waits", || {
        on(&stays.json(&["purge", "--status"])["purges"][0], leaves).to_string().contains("does not respond")
    });
    purge(stays, &[&id, "--yes", "--wait", "0s"], 4);
    wait_until("the second purge has erased it", || !has_secret(leaves));

    leaves.ok(&["put", text(&file)]);
    leaves.ok(&["drain", "--move"]);
    assert!(has_secret(stays));
}

#[test]
fn dependent_images_are_rebuilt_before_their_base_is_erased() {
    let mut cluster = Cluster::start(1);
    cluster.join(&Settings { extra: "[store]\ncapacity = \"16MiB\"\n".to_owned(), ..Settings::default() });
    let [large, small] = &cluster.nodes[..] else { unreachable!() };
    let disk = cluster.path("disk");
    random_file(&disk, 1, 4 << 20);
    let file = std::fs::File::options().write(true).open(&disk).expect("opened");
    file.write_all_at(&secret(4096), 0).expect("written");
    large.ok(&["vm", "put", text(&disk), "--name", "base"]);
    for (base, offset) in [("base", 0), ("fork", 1 << 20)] {
        file.write_all_at(&[7; 4096], offset).expect("written");
        large.ok(&["vm", "put", text(&disk), "--name", "fork", "--base", base]);
    }
    cluster.wait_for_names("deltas/");
    cluster.wait_for_names("");
    small.ok(&["pin", "fork"]);
    random_file(&cluster.path("filler"), 2, 10 << 20);
    small.ok(&["put", text(&cluster.path("filler")), "--name", "filler"]);

    purge(large, &["base", "--yes", "--wait", "0s"], 4);
    wait_until("only the full node waits", || {
        let status = &large.json(&["purge", "--status"])["purges"][0];
        on(status, large)["state"] == "erased" && on(status, small).to_string().contains("cannot be rebuilt")
    });
    assert!(!has_secret(large) && has_secret(small));
    small.ok(&["rm", "filler"]);
    wait_until("all nodes have confirmed", || is_confirmed(large));
    assert!(!has_secret(small));
    small.ok(&["prune", "--all"]);
    cluster.nodes[0].stop();
    cluster.nodes[1].ok(&["vm", "get", "fork", text(&cluster.path("copy"))]);
    assert!(same_file(&disk, &cluster.path("copy")));
}
