//! Every way to fetch uses deltas, and recovers from deltas and bases that are unusable.

use std::io::Write as _;
use std::process::Command;

use velo_tests::{services, wait_until};

use super::*;

pub fn http_get(node: &Node, path: &str) -> Vec<u8> {
    let url = format!("http://{}{path}", node.http().expect("velo-control runs"));
    services::http("GET", &url, &[("Authorization", &format!("Bearer {}", node.token()))], b"").2
}

fn received_bytes(node: &Node) -> u64 {
    let counters = node.socket().status().expect("a status").counters;
    counters
        .iter()
        .filter(|(name, _)| name.starts_with("fabric_received_bytes_total"))
        .map(|(_, bytes)| bytes)
        .sum()
}

pub fn wait_for_deltas(node: &Node, count: usize) {
    wait_until("the deltas are published", || {
        node.json(&["ref", "ls", "deltas/"])["refs"].as_array().map(Vec::len) == Some(count)
    });
}

fn damage_stored(node: &Node, id: &str) {
    let found = Command::new("find")
        .arg(node.dir.join("data/store/blobs"))
        .args(["-name", &id["blob:".len()..]])
        .output();
    let path = String::from_utf8(found.expect("find runs").stdout).expect("UTF-8");
    fs::set_permissions(path.trim(), fs::Permissions::from_mode(0o644)).expect("a stored file");
    fs::File::options()
        .write(true)
        .open(path.trim())
        .and_then(|file| file.write_all_at(b"damage", 100))
        .expect("writable");
}

/// Reads one file through a lazy mount. Returns `None` without FUSE.
fn read_mounted(node: &Node, id: &str, name: &str) -> Option<Vec<u8>> {
    with_mount(node, id, |dir| fs::read(dir.join(name)))
}

/// Calls `read` with the directory of a lazy mount. Returns `None` without FUSE.
pub fn with_mount<T>(node: &Node, id: &str, read: impl FnOnce(&Path) -> std::io::Result<T>) -> Option<T> {
    if fs::File::options().write(true).open("/dev/fuse").is_err() {
        skip("mounts: /dev/fuse cannot be opened");
        return None;
    }
    let dir = node.dir.join("mount");
    fs::create_dir_all(&dir).expect("a directory");
    let mut mount =
        Background::start(&mut node.command(&["--json", "mount", "--lazy", "--no-profile", id, text(&dir)]));
    mount.wait_for("pid");
    let content = read(&dir);
    rustix::process::kill_process(rustix::process::Pid::from_child(&mount.0), rustix::process::Signal::TERM)
        .expect("it runs");
    mount.0.wait().expect("it ends");
    Some(content.expect("readable"))
}

#[test]
fn every_route_fetches_only_the_delta_of_a_directory() {
    let cluster = Cluster::start(2);
    let a = &cluster.nodes[0];
    let b = &cluster.nodes[1];
    let model = cluster.path("model");
    fs::create_dir(&model).expect("a directory");
    let mut weights = Image::new(model.join("weights"), 4);
    a.ok(&["put", text(&model), "--name", "model"]);
    b.ok(&["pin", "model"]);
    assert!(received_bytes(b) > MIB as u64);
    for (route, deltas) in ["pin", "warm", "replicate", "http", "stdout", "mount"].into_iter().zip(1..) {
        weights.change();
        let put = a.json(&["put", text(&model), "--base", "model", "--name", "model"]);
        let id = put["id"].as_str().expect("an id");
        let before = received_bytes(b);
        wait_for_deltas(b, deltas);
        match route {
            "pin" => _ = b.ok(&["pin", id]),
            "warm" => _ = a.ok(&["warm", id, "--nodes", "all"]),
            "replicate" => {
                a.ok(&["replicate", id, "--copies", "2"]);
                wait_until("there are two copies", || {
                    a.json(&["replicate", "status"])["policies"][0]["present"] == 2
                });
            }
            "http" => assert!(http_get(b, &format!("/v1/trees/{id}/weights")) == weights.content),
            "stdout" => assert!(b.run(&["get", id, "--path", "weights", "-"]).stdout == weights.content),
            _ => {
                let Some(content) = read_mounted(b, id, "weights") else { continue };
                assert!(content == weights.content);
            }
        }
        let blob = velo_object::BlobId::of(&weights.content);
        assert!(velo_tests::local::read(&mut b.socket(), blob) == weights.content, "{route}");
        assert!(received_bytes(b) - before < 100_000, "{route} fetched more than the delta");
    }
}

#[test]
fn a_version_without_a_complete_copy_is_built_for_readers() {
    let cluster = Cluster::start(2);
    let a = &cluster.nodes[0];
    let b = &cluster.nodes[1];
    let mut image = Image::new(cluster.path("image"), 4);
    a.ok(&["vm", "put", image.path(), "--name", "vm"]);
    image.change();
    let (id, _) = put(a, &image, "vm");
    wait_for_deltas(b, 1);
    // This node has neither the base nor the delta.
    assert!(http_get(b, &format!("/v1/blobs/{id}")) == image.content);
    assert!(read_mounted(a, "vm", "vm").is_none_or(|content| content == image.content));

    image.change();
    let (id, _) = put(a, &image, "vm");
    assert!(a.run(&["get", "vm", "-"]).stdout == image.content);
    assert_eq!(a.json(&["vm", "squash", "vm"])["deltas"], 2, "built images do not replace the chain");
    assert_eq!(a.json(&["vm", "rm", "vm"])["names"], serde_json::json!(["vm"]));
    assert!(!a.socket().pins().expect("pins").contains(&id.parse().expect("an id")));
}

#[test]
fn a_job_started_on_velod_gets_deltas_when_it_finds_no_source() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let mut image = Image::new(cluster.path("image"), 4);
    node.ok(&["vm", "put", image.path(), "--name", "vm"]);
    image.change();
    let roots = vec![put(node, &image, "vm").0.parse().expect("an id")];
    let job = node.socket().pull(velo_socket::Pull { roots, ..Default::default() }).expect("a job");
    let url = format!("http://{}/v1/sources", node.http().expect("velo-control runs"));
    let token = format!("Bearer {}", node.token());
    let body = serde_json::json!({ "job": job }).to_string();
    services::http(
        "POST",
        &url,
        &[("Authorization", &token), ("Content-Type", "application/json")],
        body.as_bytes(),
    );
    wait_until("the job is complete", || {
        node.socket()
            .jobs()
            .expect("jobs")
            .iter()
            .any(|status| status.job == job && status.state == velo_socket::JobState::Complete)
    });
}

#[test]
fn an_unusable_delta_falls_back_to_the_complete_file() {
    let cluster = Cluster::start(2);
    let a = &cluster.nodes[0];
    let b = &cluster.nodes[1];
    let mut image = Image::new(cluster.path("image"), 4);
    let base = id_of(&image.content);
    a.ok(&["vm", "put", image.path()]);
    b.ok(&["pin", &base]);
    image.change();
    let other = a.json(&["vm", "put", image.path(), "--base", &base]);
    fs::write(cluster.path("garbage"), b"garbage").expect("space");
    a.ok(&["put", text(&cluster.path("garbage"))]);
    let deltas = [other["delta"].as_str().expect("an id").to_owned(), id_of(b"garbage"), id_of(b"absent")];
    for (delta, count) in deltas.iter().zip(2..) {
        image.change();
        a.ok(&["put", image.path()]);
        let target = id_of(&image.content);
        a.ok(&["ref", "set", &format!("deltas/{target}/{base}/beside").replace("blob:", ""), delta]);
        wait_for_deltas(b, count);
        assert_gives(b, &target, &image.content);
        b.run(&["rm", &target]);
        assert!(http_get(b, &format!("/v1/blobs/{target}")) == image.content, "{delta}");
    }
}

#[test]
fn a_damaged_base_is_fetched_again_within_the_command() {
    let cluster = Cluster::start(2);
    let a = &cluster.nodes[0];
    let b = &cluster.nodes[1];
    let mut image = Image::new(cluster.path("image"), 4);
    let base = id_of(&image.content);
    a.ok(&["vm", "put", image.path(), "--name", "vm"]);
    for _ in 0..2 {
        image.change();
        put(a, &image, "vm");
    }
    wait_for_deltas(b, 2);
    let version = id_of(&image.content);
    assert_gives(b, &version, &image.content);
    damage_stored(b, &base);
    assert_gives(b, &version, &image.content);
    damage_stored(b, &base);
    b.ok(&["vm", "squash", &version]);
    damage_stored(b, &base);
    image.change();
    let (version, _) = put(b, &image, &version);
    damage_stored(b, &base);
    assert!(http_get(b, &format!("/v1/blobs/{version}")) == image.content);
}

#[test]
fn plain_get_does_not_replace_a_disk_that_qemu_uses() {
    if !has_program("qemu-io") {
        return skip("locked disks: qemu-io is not installed (qemu-utils)");
    }
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let source = cluster.path("source");
    let dest = cluster.path("dest");
    [&source, &dest].iter().for_each(|dir| fs::create_dir(dir).expect("a directory"));
    let new = Image::new(source.join("disk"), 2);
    let old = Image::new(dest.join("disk"), 1);
    node.ok(&["put", text(&source), "--name", "tree"]);
    let mut guest = Background::start(Command::new("qemu-io").args(["-f", "raw", old.path()]));
    guest.0.stdin.as_mut().expect("a pipe").write_all(b"read 0 512\n").expect("it runs");
    guest.wait_for("512/512");
    refused(node, &["get", &id_of(&new.content), old.path()], 1, "is locked");
    refused(node, &["get", "tree", text(&dest)], 1, "is locked");
    old.assert_at(&old.path);
    drop(guest);
    node.ok(&["get", "tree", text(&dest)]);
    new.assert_at(&old.path);
}
