//! A command refuses or warns at the moment when a limit can lose data, give a wrong result, or skip a guard.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

use velo_tests::content::random_file;
use velo_tests::{Cluster, Node, Settings, has_program, skip, text, wait_until};

/// Runs a command that must succeed, and returns its warnings. These must not depend on the mode of output.
fn warnings(node: &Node, arguments: &[&str]) -> String {
    let output = node.run(&[&["--quiet"], arguments].concat());
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    let said = String::from_utf8_lossy(&output.stderr);
    Vec::from_iter(said.lines().filter(|line| line.starts_with("warning: "))).join("\n")
}

#[track_caller]
fn assert_warns(node: &Node, arguments: &[&str], words: &str) {
    let said = warnings(node, arguments);
    assert!(said.contains(words), "{arguments:?}: {said}");
}

fn folder(cluster: &Cluster, name: &str, file: &str) -> String {
    let path = cluster.path(name);
    fs::create_dir(&path).expect("a directory");
    fs::write(path.join(file), name).expect("a file");
    text(&path).to_owned()
}

#[test]
fn a_single_node_warns_of_old_weights_last_copies_and_weak_guards() {
    let extra = "[s3]\nlisten = \"127.0.0.1:0\"\nany_signature = true\n[builds]\nlisten = \"127.0.0.1:0\"\n"
        .to_owned();
    let cluster = Cluster::start_with(1, &Settings { extra, ..Settings::default() });
    let node = &cluster.nodes[0];
    let endpoint = node.s3().expect("an address").to_string();
    assert!(node.ok(&["status"]).lines().any(|line| line.starts_with("S3") && line.ends_with(&endpoint)));

    let single = folder(&cluster, "single", "model.safetensors");
    let shards = folder(&cluster, "shards", "model-00001-of-00001.safetensors");
    let notes = folder(&cluster, "notes", "NOTES.md");
    assert_eq!(warnings(node, &["put", &shards, "--name", "models/a"]), "");
    assert_eq!(warnings(node, &["get", "models/a", &notes]), "");
    assert_warns(node, &["get", "models/a", &single], "model.safetensors; a loader may prefer");
    assert_eq!(warnings(node, &["get", "models/a", &single, "--delete"]), "");

    node.ok(&["put", &notes, "--name", "models/b"]);
    assert_warns(node, &["rm", "models/b"], "the last reachable copy of models/b");
    assert_warns(node, &["purge", "models/b", "--dry-run"], "no reachable node has the file list");
    assert!(node.ok(&["ref", "rm", "models/b"]).contains("stays where it is stored"));
    node.ok(&["ref", "keep", "models/", "--versions", "2"]);
    assert!(node.ok(&["ref", "rm", "models/a"]).contains("Its rule releases its versions"));

    assert_warns(
        node,
        &["token", "create", "team", "--read", "models"],
        "can still use the endpoints (build cache)",
    );
}

#[test]
fn a_node_without_a_quorum_warns_of_its_writes_and_creates_no_immutable_name() {
    let mut cluster = Cluster::start(3);
    let model = folder(&cluster, "model", "config.json");
    let node = &cluster.nodes[0];
    node.ok(&["prefix", "set", "released", "--immutable"]);
    node.ok(&["token", "create", "team", "--read", "models"]);
    wait_until("all nodes vote", || {
        node.json(&["ref", "voters"])["voters"].as_array().map(Vec::len) == Some(3)
    });
    assert_eq!(warnings(node, &["put", &model, "--name", "released/v1"]), "");

    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    let node = &cluster.nodes[0];
    wait_until("the others are down", || node.ok(&["peers"]).matches("alive").count() == 1);
    let refused = node.run(&["put", &model, "--name", "released/v2"]);
    assert_eq!(refused.status.code(), Some(4), "{refused:?}");
    assert!(!node.ok(&["ref", "ls"]).contains("released/v2"));
    node.ok(&["put", &model, "--name", "released/v1"]);
    for arguments in [
        &["put", &model, "--name", "models/a"][..],
        &["ref", "set", "models/b", "models/a"],
        &["ref", "rm", "models/b"],
    ] {
        assert_warns(node, arguments, "without a majority of the voters");
    }
    assert_warns(node, &["token", "rotate", "team", "--overlap", "0s"], "accepts the previous secret");
}

#[test]
fn a_revocation_says_what_the_node_still_knows() {
    let mut cluster = Cluster::start(4);
    let model = folder(&cluster, "model", "config.json");
    let [plain, holder] = [1, 2].map(|index| cluster.nodes[index].id());
    let node = &cluster.nodes[0];
    assert_eq!(warnings(node, &["cluster", "revoke", &plain]), "");
    node.ok(&["token", "create", "team", "--read", "models"]);
    node.ok(&["cluster", "authority", "add", &holder]);
    wait_until("two nodes hold the authority", || {
        let peers = node.json(&["peers"]);
        peers["peers"].as_array().expect("peers").iter().filter(|peer| peer["authority"] == true).count() == 2
    });
    let said = warnings(node, &["cluster", "revoke", &holder]);
    assert!(
        said.contains("the key of the authority") && said.contains("these access tokens: team"),
        "{said}"
    );

    node.ok(&["put", &model, "--name", "models/a"]);
    assert_eq!(warnings(node, &["purge", "models/a", "--dry-run"]), "");
    cluster.nodes[3].kill();
    wait_until("the purge misses the node", || {
        let plan = cluster.nodes[0].run(&["purge", "models/a", "--dry-run"]);
        String::from_utf8_lossy(&plan.stderr).contains("--wait-for-absent protects them")
    });
}

#[test]
fn an_image_that_qemu_writes_is_stored_with_a_warning() {
    if !has_program("qemu-io") {
        return skip("an image that QEMU has open: qemu-io is missing");
    }
    let cluster = Cluster::start(1);
    let image = cluster.path("disk.img");
    random_file(&image, 1, 2 << 20);
    let put = || warnings(&cluster.nodes[0], &["vm", "put", text(&image), "--name", "vm/a"]);
    assert_eq!(put(), "");
    let mut qemu = Command::new("qemu-io");
    let mut qemu =
        qemu.args(["-f", "raw", text(&image)]).stdin(Stdio::piped()).spawn().expect("qemu-io starts");
    wait_until("the put warns", || put().contains("open for writing"));
    qemu.wait().expect("it ends with its input");
    assert_eq!(put(), "");
}

#[test]
fn a_short_lived_node_that_cannot_hand_over_warns_when_it_stops() {
    let mut cluster = Cluster::start(1);
    let short_lived = Settings { extra: "[node]\nephemeral = true\n".to_owned(), ..Settings::default() };
    cluster.join(&short_lived);
    cluster.join(&short_lived);
    cluster.wait_for_members();
    let [first, second] = ["first", "second"].map(|name| folder(&cluster, name, "result"));
    cluster.nodes[1].ok(&["put", &first]);
    assert_eq!(warnings(&cluster.nodes[1], &["down"]), "");
    cluster.nodes[0].kill();
    cluster.nodes[2].ok(&["put", &second]);
    assert_warns(&cluster.nodes[2], &["down"], "content may be left on this node only");
    assert_eq!(warnings(&cluster.nodes[2], &["down"]), "");
}

#[test]
fn a_put_warns_of_the_setuid_bits_that_it_drops() {
    let cluster = Cluster::start(1);
    let root = folder(&cluster, "root", "su");
    let set_mode =
        |path: &str, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("a path");
    set_mode(&root, 0o2755);
    assert_eq!(warnings(&cluster.nodes[0], &["put", &root]), "");
    set_mode(&format!("{root}/su"), 0o4755);
    assert_warns(&cluster.nodes[0], &["put", &root], "setuid or setgid bit of 1 file, such as su");
}
