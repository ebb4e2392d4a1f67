//! `velo oci setup` keeps existing settings, and restores them.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use velo_tests::content::listing;
use velo_tests::registry::{Registry, random_layer, run_all};
use velo_tests::{Cluster, Node, Settings, text};

use super::clients::fails_with;

const MIRROR: &str = "http://127.0.0.1:7446";

/// Applies the setup to `files` twice, returns the content of `results`, and checks the undo.
fn setup<const N: usize>(
    runtime: &str,
    path: &str,
    files: &[(&str, &str)],
    results: [&str; N],
) -> [String; N] {
    let dir = tempfile::tempdir().expect("a directory");
    let node = Node::new(dir.path(), &Settings::default());
    let root = dir.path().join("etc");
    for (name, content) in files {
        fs::create_dir_all(root.join(name).parent().expect("a parent")).expect("created");
        fs::write(root.join(name), content).expect("written");
    }
    let before = listing(&root);
    let path = root.join(path);
    let run =
        |flag: &str| node.ok(&["oci", "setup", runtime, "--mirror", MIRROR, "--path", text(&path), flag]);
    let read = |name: &str| fs::read_to_string(root.join(name)).expect(name);
    assert!(run("--json").contains("127.0.0.1:7446"));
    assert_eq!(listing(&root), before);
    run("--write");
    let written = results.map(read);
    run("--write");
    assert_eq!(results.map(read), written);
    run("--undo");
    assert_eq!(listing(&root), before);
    assert!(files.iter().all(|(name, content)| read(name) == *content));
    written
}

#[track_caller]
fn assert_in_order(text: &str, parts: &[&str]) {
    assert!(parts.iter().map(|part| text.find(part).expect(text)).is_sorted(), "{text}");
}

#[test]
fn containerd_keeps_its_mirrors_defaults_and_certificates() {
    let files = [
        ("docker.io/hosts.toml", "# ours\nclient = [\n  ['a', 'b'],\n]\n\n[host.'https://other.test']\n"),
        ("quay.io/ca.crt", ""),
        ("_default/hosts.toml", "[host.'https://all.test']\nca = 'all.pem'\n"),
        ("_default/all.pem", ""),
    ];
    let [docker, quay, ghcr] =
        setup("containerd", "", &files, ["docker.io/hosts.toml", "quay.io/hosts.toml", "ghcr.io/hosts.toml"]);
    assert_in_order(&docker, &["# ours", "'b'", MIRROR, "other.test"]);
    assert_in_order(&quay, &["ca = [\"ca.crt\"]", MIRROR]);
    assert_in_order(&ghcr, &[MIRROR, "all.test", "../_default/all.pem"]);
}

#[test]
fn a_copy_of_private_defaults_is_private() {
    let dir = tempfile::tempdir().expect("a directory");
    let node = Node::new(dir.path(), &Settings::default());
    let root = dir.path().join("etc");
    let defaults = root.join("_default/hosts.toml");
    fs::create_dir_all(root.join("_default")).expect("created");
    fs::write(&defaults, "[header]\nauthorization = \"secret\"\n").expect("written");
    fs::set_permissions(&defaults, fs::Permissions::from_mode(0o600)).expect("restricted");
    node.ok(&["oci", "setup", "containerd", "--mirror", MIRROR, "--path", text(&root), "--write"]);
    let copy = fs::metadata(root.join("ghcr.io/hosts.toml")).expect("a copy");
    assert_eq!(copy.permissions().mode() & 0o777, 0o600);
}

#[test]
fn crio_keeps_its_mirrors_and_blocked_registries() {
    let existing = "[[registry]]\nlocation = 'docker.io'\n[[registry.mirror]]\nlocation = 'other.test'\n\
                    [[registry]]\nprefix = '*.k8s.io'\nblocked = true\n\
                    [[registry]]\nprefix = 'quay.io/moved'\nlocation = 'quay.io'\n";
    let [own] = setup("crio", "", &[("registries.conf", existing)], ["registries.conf.d/zz-velo.conf"]);
    assert_in_order(&own, &["7446/docker.io", "other.test", "7446/ghcr.io"]);
    assert!(!own.contains("k8s.io") && !own.contains("moved"), "{own}");
}

#[test]
fn podman_gets_no_settings_that_would_fail_its_pulls() {
    let dir = tempfile::tempdir().expect("a directory");
    let node = Node::new(dir.path(), &Settings::default());
    let root = dir.path().join("etc");
    let command = ["oci", "setup", "podman", "--path", text(&root), "--mirror"];
    for mirror in ["http://[::1]:7446", "http://velo"] {
        fails_with(node.command(&command).arg(mirror), "cannot use");
    }
    let twice = [MIRROR, "--registry=a.test", "--registry=http://a.test"];
    let printed = node.ok(&[&command[..], &twice[..]].concat());
    assert_eq!(printed.matches("[[registry]]").count(), 1, "{printed}");
}

/// skopeo gets no option about TLS here, so the written file alone must make the pull work.
#[test]
fn skopeo_uses_the_mirror_also_for_a_namespace_with_its_own_entry() {
    const LAYER_BYTES: usize = 100_000;
    let Some(registry) = Registry::start() else { return };
    let cluster = Cluster::start_with(1, &registry.settings());
    let node = &cluster.nodes[0];
    let home = cluster.path("home");
    let root = home.join(".config/containers");
    fs::create_dir_all(&root).expect("created");
    let existing = format!("[[registry]]\nlocation = '{}/team'\ninsecure = true\n", registry.address);
    fs::write(root.join("registries.conf"), existing).expect("written");
    node.ok(&["oci", "setup", "podman", "--write", "--path", text(&root)]);
    for name in ["app", "team/app"] {
        registry.push_image(name, "v1", "amd64", &[&random_layer(name, LAYER_BYTES)]);
        let mut copy = Command::new("skopeo");
        copy.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        copy.env("HOME", &home).env("XDG_RUNTIME_DIR", &home).current_dir(&home);
        let image = format!("docker://{}/{name}:v1", registry.address);
        copy.args(["--insecure-policy", "copy", image.as_str(), "dir:copy"]);
        run_all([copy]);
    }
    assert!(node.metric("velo_control_mirror_served_bytes_total") >= 2 * LAYER_BYTES as u64);
}

#[test]
fn docker_keeps_its_settings() {
    let existing = "{\n  \"debug\": true,\n  \"registry-mirrors\": [\n    \"https://other.test\"\n  ]\n}\n";
    let [written] = setup("docker", "daemon.json", &[("daemon.json", existing)], ["daemon.json"]);
    assert_in_order(&written, &["debug", MIRROR, "other.test"]);
}
