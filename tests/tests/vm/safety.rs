//! Damaged bases, resized images, disks in use and block devices.

use std::io::Write as _;
use std::process::Command;

use velo_tests::damage::damage_silently;
use velo_tests::wait_until;

use super::*;

#[test]
fn a_damaged_base_never_gives_a_wrong_version() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let mut image = Image::new(cluster.path("image"), 4);
    let dest = cluster.path("dest");
    let base = cluster.path("base");
    fs::copy(&image.path, &base).expect("space");
    let hex = velo_object::BlobId::of(&image.content).to_hex();
    node.ok(&["vm", "put", text(&base), "--name", "vm"]);
    for offset in [0, 8192] {
        image.content[offset] ^= 1;
        fs::write(&image.path, &image.content).expect("space");
        put(node, &image, "vm");
    }
    let get = ["vm", "get", "vm", text(&dest), "--wait", "1s"];
    let squash = ["vm", "squash", "vm"];
    for command in [&get[..], &squash, &["vm", "put", image.path(), "--base", "vm"]] {
        let found = Command::new("find").arg(&node.dir).args(["-size", "4M", "-name", &hex]).output();
        let found = String::from_utf8(found.expect("find runs").stdout).expect("UTF-8");
        let stored = found.lines().find(|path| !path.contains("quarantine")).expect("the stored base");
        fs::set_permissions(stored, fs::Permissions::from_mode(0o644)).expect("its owner");
        // No delta changes this piece.
        let file = fs::File::options().write(true).open(stored).expect("writable");
        file.write_all_at(b"damage", 2 * MIB as u64).expect("space");
        let output = node.run(command);
        assert!(!output.status.success() && !dest.exists(), "{command:?}: {output:?}");
        node.run(&["verify"]);
        node.ok(&["vm", "put", text(&base)]);
        assert_gives(node, "vm", &image.content);
    }
}

#[test]
fn a_destination_with_the_bytes_of_the_delta_is_replaced() {
    let cluster = Cluster::start(2);
    let a = &cluster.nodes[0];
    let b = &cluster.nodes[1];
    let mut image = Image::new(cluster.path("image"), 2);
    let dest = cluster.path("dest");
    a.ok(&["vm", "put", image.path(), "--name", "vm"]);
    b.ok(&["pin", &id_of(&image.content)]);
    image.change();
    let version = a.json(&["vm", "put", image.path(), "--base", "vm", "--name", "vm"]);
    a.ok(&["get", version["delta"].as_str().expect("an id"), text(&dest)]);
    b.ok(&["vm", "get", &id_of(&image.content), text(&dest)]);
    image.assert_at(&dest);
}

#[test]
fn removing_one_name_keeps_the_others() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let mut image = Image::new(cluster.path("image"), 2);
    node.ok(&["vm", "put", image.path(), "--name", "vm"]);
    image.change();
    put(node, &image, "vm");
    node.ok(&["vm", "put", image.path(), "--base", "vm", "--name", "equal"]);
    assert_eq!(node.json(&["vm", "rm", "vm"])["names"], serde_json::json!(["vm"]));
    assert_gives(node, "equal", &image.content);
    assert_eq!(node.json(&["vm", "rm", "equal"])["deltas"], 1);
}

#[test]
fn a_watched_image_can_grow() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let mut image = Image::new(cluster.path("image"), 1);
    let mut watch = Background::watch(node, &image);
    let mut file = fs::File::options().append(true).open(&image.path).expect("writable");
    for tail in [vec![0; MIB + 5], vec![7; 5000]] {
        file.write_all(&tail).expect("space");
        image.content.extend(tail);
        watch.wait_for(&id_of(&image.content));
        assert_gives(node, "live", &image.content);
    }
}

#[test]
fn a_resized_disk_is_restored_unless_qemu_uses_the_destination() {
    if !["qemu-img", "qemu-io"].iter().all(|program| has_program(program)) {
        return skip("resized and locked disks: qemu-img and qemu-io are not installed (qemu-utils)");
    }
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let disk = cluster.path("disk");
    let dest = cluster.path("dest");
    let disk = text(&disk);
    let dest = text(&dest);
    qemu("qemu-img", &["create", "-q", "-f", "qcow2", disk, "32M"]);
    // The second write is between two of the samples that are compared with the base.
    qemu("qemu-io", &["-c", "write -P 1 0 4M", "-c", "write -P 2 32764k 4k", disk]);
    node.ok(&["vm", "put", disk, "--format", "qcow2", "--name", "vm"]);
    qemu("qemu-img", &["bitmap", "--add", disk, "since"]);
    qemu("qemu-img", &["resize", "--shrink", disk, "16M"]);
    qemu("qemu-img", &["resize", disk, "32M"]);
    qemu("qemu-io", &["-c", "discard 2M 8M", "-c", "write -P 3 3M 4k", disk]);
    node.ok(&["vm", "put", disk, "--format", "qcow2", "--bitmap", "since", "--base", "vm", "--name", "vm"]);

    fs::write(dest, [9; 4096]).expect("space");
    let mut guest = Background::start(Command::new("qemu-io").args(["-f", "raw", dest]));
    guest.0.stdin.as_mut().expect("a pipe").write_all(b"read 0 512\n").expect("it runs");
    guest.wait_for("512/512");
    refused(node, &["vm", "get", "vm", dest], 1, "is locked");
    assert_eq!(fs::read(dest).expect("still there"), [9; 4096]);
    drop(guest);
    node.ok(&["vm", "get", "vm", dest]);
    qemu("qemu-img", &["compare", "-f", "qcow2", "-F", "raw", disk, dest]);
}

struct LoopDevice(String);

impl LoopDevice {
    fn attach(file: &Path) -> Option<Self> {
        let output = Command::new("losetup").args(["--find", "--show"]).arg(file).output().ok()?;
        output.status.success().then(|| Self(String::from_utf8_lossy(&output.stdout).trim().to_owned()))
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let _ = Command::new("losetup").args(["--detach", &self.0]).status();
    }
}

#[test]
fn block_devices_are_read_and_overwritten() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let mut image = Image::new(cluster.path("image"), 4);
    let Some(device) = LoopDevice::attach(&image.path) else {
        return skip("block devices: no loop device can be attached");
    };
    image.path = PathBuf::from(&device.0);
    let first = image.content.clone();
    assert_eq!(node.json(&["vm", "put", &device.0, "--name", "first"])["id"], id_of(&first));
    image.change();
    assert_eq!(put(node, &image, "first").0, id_of(&image.content));

    let large = Image::new(cluster.path("large"), 5);
    node.ok(&["vm", "put", large.path(), "--name", "large"]);
    refused(node, &["vm", "get", "large", &device.0, "--device"], 2, "enlarge");
    refused(node, &["vm", "get", "first", &device.0], 2, "--device");
    refused(node, &["vm", "get", "first", large.path(), "--device"], 2, "not a block device");
    let claim = rustix::fs::open(
        &device.0,
        rustix::fs::OFlags::EXCL | rustix::fs::OFlags::CLOEXEC,
        rustix::fs::Mode::empty(),
    )
    .expect("unused");
    refused(node, &["vm", "get", "first", &device.0, "--device"], 1, "in use");
    refused(node, &["vm", "put", &device.0], 1, "in use");
    drop(claim);
    image.assert_at(&image.path);

    node.ok(&["vm", "get", "first", &device.0, "--device"]);
    assert!(fs::read(cluster.path("image")).expect("the backing file") == first);
    node.ok(&["vm", "get", "vm", &device.0, "--device"]);
    image.assert_at(&cluster.path("image"));
}

#[test]
fn a_damaged_delta_of_a_peer_gives_way_to_the_complete_image() {
    let cluster = Cluster::start(2);
    let a = &cluster.nodes[0];
    let b = &cluster.nodes[1];
    let mut image = Image::new(cluster.path("image"), 2);
    a.ok(&["vm", "put", image.path(), "--name", "vm"]);
    b.ok(&["vm", "put", image.path()]);
    image.change();
    let result = a.json(&["vm", "put", image.path(), "--base", "vm"]);
    a.ok(&["put", image.path()]);
    wait_until("the delta is published", || b.json(&["ref", "ls", "deltas/"])["refs"][0].is_object());
    let delta: velo_object::ObjectId = result["delta"].as_str().expect("a delta").parse().expect("an id");
    damage_silently(a, delta.blob, 10);
    assert_gives(b, &id_of(&image.content), &image.content);
}

#[test]
fn prune_keeps_the_built_image_of_a_damaged_chain() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let mut image = Image::new(cluster.path("image"), 2);
    let base = velo_object::BlobId::of(&image.content);
    node.ok(&["vm", "put", image.path(), "--name", "vm"]);
    image.change();
    let (version, _) = put(node, &image, "vm");
    assert!(fetch::http_get(node, &format!("/v1/blobs/{version}")) == image.content);
    damage_silently(node, base, 4000);
    node.ok(&["prune", "--all"]);
    assert_gives(node, &version, &image.content);
}
