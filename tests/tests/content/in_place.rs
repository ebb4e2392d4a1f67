//! Content in place: after `velo get` and `velo put --in-place`, nodes serve large files from the user's
//! directory without a copy in the store.

use std::fs;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use velo_tests::content::{assert_same, many_files, random_file, same_file};
use velo_tests::services::{http, nginx};
use velo_tests::{Cluster, Node, Settings, skip, text, wait_until};

/// Bytes that the store's files take.
fn used(node: &Node) -> u64 {
    node.counter("store_used_bytes")
}

/// Returns whether the file system keeps files in place. One with shared extents does not.
fn is_possible(cluster: &Cluster) -> bool {
    let folder = fs::File::open(cluster.path("")).expect("a directory");
    let kind = rustix::fs::fstatfs(&folder).expect("a disk").f_type as u32;
    // ext4 and tmpfs
    let possible = [0xEF53, 0x0102_1994].contains(&kind);
    if !possible {
        skip("files that are a node's copies: the temporary folder is neither on ext4 nor in memory");
    }
    possible
}

#[test]
fn a_file_is_on_the_disk_once_and_goes_from_node_to_node() {
    let mut cluster = Cluster::start(3);
    if !is_possible(&cluster) {
        return;
    }
    let source = cluster.path("source");
    many_files(&source, 1, 20, 4096);
    random_file(&source.join("large"), 2, 8 << 20);
    let put = cluster.nodes[0].json(&["put", "--in-place", text(&source)]);
    let id = put["id"].as_str().expect("an id").to_owned();
    assert_eq!(put["in_place_bytes"], 8 << 20);
    assert!(used(&cluster.nodes[0]) < 4 << 20, "the large file was copied");

    let dest = cluster.path("dest");
    cluster.nodes[1].ok(&["get", &id, text(&dest)]);
    assert_same(&source, &dest);
    assert!(used(&cluster.nodes[1]) < 4 << 20, "the large file is on the disk twice");
    // Nothing is read or written again.
    let before = fs::metadata(dest.join("large")).expect("the file");
    let again = cluster.nodes[1].json(&["get", &id, text(&dest)]);
    assert_eq!((&again["written_entries"], &again["received_bytes"]), (&0.into(), &0.into()));
    let after = fs::metadata(dest.join("large")).expect("the file");
    assert_eq!((before.ino(), before.ctime_nsec()), (after.ino(), after.ctime_nsec()));

    // The third node gets the content from the in-place file of the restarted second node.
    cluster.nodes[0].stop();
    cluster.nodes[1].stop();
    cluster.nodes[1].up(&[]);
    let third = cluster.path("third");
    cluster.nodes[2].ok(&["get", &id, text(&third)]);
    assert_same(&source, &third);

    // A pin copies the content into the store.
    cluster.nodes[2].ok(&["pin", &id]);
    assert!(used(&cluster.nodes[2]) >= 8 << 20);
    fs::remove_file(third.join("large")).expect("removed");
    cluster.nodes[2].ok(&["get", &id, text(&third)]);
    assert_same(&source, &third);

    // The node stops using an edited file, and fetches the content from another node.
    let changed = fs::File::options().write(true).open(dest.join("large")).expect("the file");
    changed.write_all_at(b"mine", 5 << 20).expect("written");
    drop(changed);
    assert_eq!(cluster.nodes[1].json(&["stat", &id])["ok"], true);
    let other = cluster.path("other");
    cluster.nodes[1].ok(&["get", &id, text(&other)]);
    assert_same(&source, &other);
    assert!(!same_file(&dest.join("large"), &other.join("large")), "the changed file was written over");
}

#[test]
fn a_drained_node_receives_nothing_into_the_destination() {
    let cluster = Cluster::start(2);
    let source = cluster.path("source");
    let dest = cluster.path("dest");
    random_file(&source, 1, 2 << 20);
    let put = cluster.nodes[0].json(&["put", text(&source)]);
    cluster.nodes[1].ok(&["drain"]);
    for option in ["--in-place", "--no-keep", "--keep-copy", "--force"] {
        let got = cluster.nodes[1].run(&["get", option, put["id"].as_str().expect("an id"), text(&dest)]);
        let reason = String::from_utf8_lossy(&got.stderr);
        assert!(reason.contains("drain --undo") && !dest.exists(), "{option}: {reason}");
    }
}

fn put(node: &Node, source: &Path) -> String {
    node.json(&["put", text(source)])["id"].as_str().expect("an id").to_owned()
}

/// Reads a range of a blob through the HTTP API.
fn read(node: &Node, id: &str, first: usize, last: usize) -> Vec<u8> {
    let url = format!("http://{}/v1/blobs/{id}", node.http().expect("it runs"));
    let token = format!("Bearer {}", node.token());
    let range = format!("bytes={first}-{last}");
    let (status, _, body) = http("GET", &url, &[("Authorization", &token), ("Range", &range)], b"");
    assert_eq!(status, 206, "{}", String::from_utf8_lossy(&body));
    body
}

#[test]
fn a_copy_in_the_store_is_made_on_request_and_moves_on_request() {
    let cluster = Cluster::start(2);
    if !is_possible(&cluster) {
        return;
    }
    let source = cluster.path("source");
    random_file(&source, 1, 8 << 20);
    let id = put(&cluster.nodes[0], &source);
    let node = &cluster.nodes[1];
    for (at, (option, stored)) in
        [("--keep-copy", true), ("--force", true), ("--in-place", false), ("--force", false)]
            .iter()
            .enumerate()
    {
        let dest = cluster.path(&format!("dest-{at}"));
        let got = node.json(&["get", option, &id, text(&dest)]);
        assert!(same_file(&source, &dest));
        assert_eq!(got["received_bytes"], if at == 0 { 8 << 20 } else { 0 }, "{option}");
        assert_eq!(used(node) >= 8 << 20, *stored, "{option}");
    }
    // `--keep-copy` also applies if the destination is up to date.
    node.ok(&["get", "--keep-copy", &id, text(&cluster.path("dest-2"))]);
    assert!(used(node) >= 8 << 20);
}

#[test]
fn an_import_is_stored_once() {
    let cluster = Cluster::start(1);
    let root = cluster.path("served");
    fs::create_dir(&root).expect("a directory");
    random_file(&root.join("weights"), 1, 8 << 20);
    let Some(server) = nginx(&root, &cluster.path(""), "").filter(|_| is_possible(&cluster)) else { return };
    for name in ["first", "second"] {
        let dest = cluster.path(name);
        cluster.nodes[0].ok(&["get", &format!("{}/weights", server.url()), text(&dest)]);
        assert!(same_file(&root.join("weights"), &dest));
        assert!(used(&cluster.nodes[0]) < 1 << 20, "{name}: the file is on the disk twice");
    }
}

#[test]
fn more_large_files_than_one_job_takes_arrive_once_each() {
    let cluster = Cluster::start(2);
    if !is_possible(&cluster) {
        return;
    }
    let source = cluster.path("source");
    let dest = cluster.path("dest");
    many_files(&source, 1, 20, 4096);
    for at in 0..210 {
        // Little data, but more than one piece.
        let path = source.join(format!("large-{at}"));
        random_file(&path, at, 4096);
        fs::File::options()
            .write(true)
            .open(&path)
            .expect("a file")
            .set_len((1 << 20) + 1)
            .expect("free space");
    }
    fs::copy(source.join("large-0"), source.join("the-same")).expect("free space");
    let id = put(&cluster.nodes[0], &source);
    let node = &cluster.nodes[1];
    let got = node.json(&["get", &id, text(&dest)]);
    assert_same(&source, &dest);
    assert_eq!((node.counter("store_in_place"), &got["duplicate_pieces"]), (210, &0.into()));
}

#[test]
fn a_reader_does_not_wait_behind_a_transfer_into_a_destination() {
    // The whole file takes 40 s, which is longer than a reader waits.
    let extra = "[net.limits]\ndownload = \"20Mbit/s\"\n".to_owned();
    let cluster = Cluster::start_with(2, &Settings { extra, ..Settings::default() });
    if !is_possible(&cluster) {
        return;
    }
    let source = cluster.path("source");
    let dest = cluster.path("dest");
    random_file(&source, 1, 96 << 20);
    let id = put(&cluster.nodes[0], &source);
    let node = &cluster.nodes[1];
    let mut get = node.command(&["get", &id, text(&dest)]).spawn().expect("velo starts");
    wait_until("the transfer has begun", || node.counter("pieces_verified_total") > 1);
    let content = fs::read(&source).expect("the file");
    assert!(read(node, &id, 70 << 20, (70 << 20) + 99) == content[70 << 20..(70 << 20) + 100]);
    assert!(node.counter("pieces_verified_total") < 96, "the reader waited for the whole file");
    // A local put completes the transfer.
    node.ok(&["put", text(&source)]);
    assert!(get.wait().expect("a child process").success(), "{}", node.log_tail());
    assert!(same_file(&source, &dest));
}

#[test]
fn content_that_another_job_stored_stays_in_the_store() {
    let extra = "[net.limits]\ndownload = \"40Mbit/s\"\n".to_owned();
    let cluster = Cluster::start_with(2, &Settings { extra, ..Settings::default() });
    if !is_possible(&cluster) {
        return;
    }
    let source = cluster.path("source");
    let dest = cluster.path("dest");
    random_file(&source, 1, 20 << 20);
    let id = put(&cluster.nodes[0], &source);
    let node = &cluster.nodes[1];
    let mut get = node.command(&["get", &id, text(&dest)]).spawn().expect("velo starts");
    wait_until("the transfer has begun", || node.counter("pieces_verified_total") > 0);
    assert!(read(node, &id, 0, (20 << 20) - 1) == fs::read(&source).expect("the file"));
    assert!(get.wait().expect("a child process").success() && same_file(&source, &dest));
    wait_until("the store has its copy", || used(node) >= 20 << 20);
}

#[test]
fn in_place_content_is_readable_over_http() {
    let mut cluster = Cluster::start(2);
    if !is_possible(&cluster) {
        return;
    }
    let source = cluster.path("source");
    let dest = cluster.path("dest");
    random_file(&source, 1, 40 << 20);
    let id = put(&cluster.nodes[0], &source);
    cluster.nodes[1].ok(&["get", &id, text(&dest)]);
    cluster.nodes[0].stop();
    let node = &cluster.nodes[1];
    let content = fs::read(&source).expect("the file");
    assert!(read(node, &id, 30 << 20, content.len() - 1) == content[30 << 20..]);
    wait_until("the store has a copy", || used(node) >= 40 << 20 && node.counter("store_partial") == 0);
    fs::remove_file(&dest).expect("removed");
    assert!(read(node, &id, 0, content.len() - 1) == content);
}

#[test]
fn temporary_files_stay_only_while_they_are_of_use() {
    let extra = "[net.limits]\ndownload = \"20Mbit/s\"\n".to_owned();
    let cluster = Cluster::start_with(2, &Settings { extra, ..Settings::default() });
    if !is_possible(&cluster) {
        return;
    }
    let source = cluster.path("source");
    let folder = cluster.path("folder");
    let node = &cluster.nodes[1];
    let names = || -> Vec<_> {
        fs::read_dir(&folder)
            .expect("a directory")
            .map(|entry| entry.expect("an entry").file_name())
            .collect()
    };
    let dest = folder.join("file");
    let nowhere = format!("blob:{}", "ab".repeat(32));
    assert!(!node.run(&["get", "--wait", "1s", &nowhere, text(&dest)]).status.success());
    assert!(names().is_empty(), "{:?}", names());

    random_file(&source, 1, 96 << 20);
    let id = put(&cluster.nodes[0], &source);
    let mut get = node.command(&["get", &id, text(&dest)]).spawn().expect("velo starts");
    wait_until("the transfer has begun", || node.counter("pieces_verified_total") > 1);
    get.kill().and_then(|()| get.wait()).expect("a child process");
    assert_eq!(names().len(), 1, "what has arrived is kept");
    // The next run copies it from the store.
    node.ok(&["put", text(&source)]);
    wait_until("the job has ended", || node.counter("jobs_running") == 0);
    node.ok(&["get", &id, text(&dest)]);
    assert_eq!(names(), ["file"]);
}

#[test]
fn a_setting_makes_every_get_keep_a_copy() {
    let mut cluster = Cluster::start(1);
    cluster.join(&velo_tests::Settings {
        extra: "[store]\nkeep_copy = true\n".to_owned(),
        ..Default::default()
    });
    cluster.wait_for_members();
    let source = cluster.path("source");
    let dest = cluster.path("dest");
    random_file(&source, 1, 8 << 20);
    let id = put(&cluster.nodes[0], &source);
    cluster.nodes[1].ok(&["get", &id, text(&dest)]);
    cluster.nodes[0].stop();
    fs::remove_file(&dest).expect("it was written");
    cluster.nodes[1].ok(&["get", &id, text(&dest)]);
    assert!(same_file(&source, &dest));
}

#[test]
fn a_lost_pinned_file_is_reported_until_it_returns() {
    let cluster = Cluster::start(2);
    if !is_possible(&cluster) {
        return;
    }
    let source = cluster.path("source");
    let away = cluster.path("away");
    let node = &cluster.nodes[0];
    many_files(&source, 1, 2, 4096);
    let large = source.join("large");
    random_file(&large, 2, 2 << 20);
    let id = node.json(&["put", "--in-place", text(&source)])["id"].as_str().expect("an id").to_owned();
    assert_eq!(node.json(&["ls"])["items"][0]["in_place"], text(&large));
    assert!(node.ok(&["stat", &id]).contains(text(&large)));
    let tier =
        |node: usize, tier: usize| cluster.nodes[node].json(&["where", &id])["tiers"][tier]["state"].clone();

    fs::rename(&large, &away).expect("renamed");
    wait_until("the loss is noticed", || node.counter("store_incomplete_pins") == 1);
    let verified = node.run(&["verify"]);
    assert_eq!(verified.status.code(), Some(5));
    assert!(String::from_utf8_lossy(&verified.stdout).contains(text(&large)), "{verified:?}");
    assert_eq!(tier(0, 0), "part");
    wait_until("the peer reports the loss", || tier(1, 2) == "part");

    // A transfer that waits for the file gets it.
    let dest = cluster.path("dest");
    let mut get = cluster.nodes[1].command(&["get", &id, text(&dest)]).spawn().expect("velo starts");
    wait_until("the table and the pack have arrived", || cluster.nodes[1].counter("store_packs") > 0);
    fs::copy(&away, &large).expect("free space");
    assert!(get.wait().expect("a child process").success());
    assert_same(&source, &dest);
    node.ok(&["verify"]);
    assert_eq!(tier(0, 0), "has");
    wait_until("the peer reports the content", || tier(1, 2) == "has");
}

#[test]
fn a_request_gets_the_original_after_an_edit_through_a_link() {
    let cluster = Cluster::start(2);
    // The larger file is verified as it is sent, and replaced in the middle of the response.
    for size in [2 << 20, 40 << 20] {
        let source = cluster.path("source");
        let link = cluster.path(&format!("link-{size}"));
        random_file(&source, size, size);
        let id = put(&cluster.nodes[0], &source);
        let node = &cluster.nodes[1];
        node.ok(&["get", "--link", &id, text(&link)]);
        fs::set_permissions(&link, fs::Permissions::from_mode(0o644)).expect("a mode");
        let writer = fs::File::options().write(true).open(&link).expect("the file");
        writer.write_all_at(b"mine", size - 4).expect("written");
        assert!(read(node, &id, 0, size as usize - 1) == fs::read(&source).expect("the file"));
    }
    assert_eq!(cluster.nodes[1].counter("store_quarantined_total"), 2);
}

#[test]
fn keep_copy_stores_a_file_that_only_the_destination_has() {
    let cluster = Cluster::start(1);
    let source = cluster.path("source");
    let node = &cluster.nodes[0];
    random_file(&source, 1, 2 << 20);
    let id = put(node, &source);
    node.ok(&["rm", &id]);
    node.ok(&["get", "--keep-copy", &id, text(&source)]);
    assert!(used(node) >= 2 << 20);
}
