//! The content of archived nodes since release 0.15.0: thin packs, uploads, a rollout and a Git mirror.

use std::fs;
use std::path::{Path, PathBuf};

use velo_tests::content::{assert_same, listing};
use velo_tests::forge::Forge;
use velo_tests::repository::{assert_same_repository, git, refs};
use velo_tests::{Node, Settings, bucket, text, wait_until};

use crate::policies::wait_for_rollout;

/// The repositories of the forge, relative to the folder of the node.
pub const FORGE: &str = "forge";
/// The names that [`fill`] creates.
pub const NAMES: [&str; 4] = ["code:0", "code:1", FOLLOWED, "uploads:1"];
const FOLLOWED: &str = "models/followed";
const MIRROR: &str = "team/app";

/// Starts a forge that needs a password, and returns the settings of a node that uses it and serves S3.
pub fn settings(dir: &Path) -> Settings {
    let forge = Forge::start(&dir.join(FORGE));
    // user:password
    forge.state.lock().admitted.push("Basic dXNlcjpwYXNzd29yZA==");
    let mut settings = bucket::settings();
    settings.environment.extend(["http_proxy", "HTTP_PROXY"].map(|name| (name, forge.url.clone())));
    settings.environment.extend(["no_proxy", "NO_PROXY"].map(|name| (name, "127.0.0.1".to_owned())));
    settings
}

/// Writes a version of a directory of small files that compress well. The versions differ in one file.
fn write_code(node: &Node, version: usize) -> PathBuf {
    let dir = node.dir.join(format!("code-{version}"));
    fs::create_dir_all(&dir).expect("a folder");
    for file in 0..100 {
        let line = format!("file {file:3}{:2}\n", if file == 50 { version } else { 0 });
        fs::write(dir.join(file.to_string()), line.repeat(2000)).expect("written");
    }
    dir
}

fn upstream(node: &Node) -> PathBuf {
    node.dir.join(format!("{FORGE}/{MIRROR}.git"))
}

fn mirror(node: &Node) -> PathBuf {
    node.json(&["repo", "status", MIRROR])["repository"]["path"].as_str().expect("a local copy").into()
}

/// The content of an upload that is too large for a pack.
fn large_object() -> Vec<u8> {
    b"large\n".repeat(50_000)
}

fn publish_followed(node: &Node, content: &str) {
    let file = node.dir.join("followed");
    fs::write(&file, content).expect("written");
    node.ok(&["put", text(&file), "--name", FOLLOWED]);
    wait_for_rollout(node, FOLLOWED, 1);
}

/// Adds the content to a node that is being recorded. The forge gets a copy of the repository `source`.
pub fn fill(node: &Node, source: &Path) {
    for version in 0..2 {
        node.ok(&["put", text(&write_code(node, version)), "--name", &format!("code:{version}")]);
    }

    bucket::put(node, "uploads:1/large", &large_object());
    for key in ["uploads:1/small", "uploads:1/deleted"] {
        bucket::put(node, key, b"superseded");
    }
    let typed = [("content-type", "text/csv")];
    assert_eq!(bucket::request_with(node, "PUT", "uploads:1/small", &typed, b"abc").0, 200);
    assert_eq!(bucket::request(node, "DELETE", "uploads:1/deleted", b"").0, 204);

    node.ok(&["replicate", FOLLOWED, "--follow"]);
    publish_followed(node, "recorded");

    git(source, &["clone", "--quiet", "--mirror", "--template=", ".", text(&upstream(node))]);
    let url = format!("{}/{MIRROR}.git", Forge::PROXIED_URL.replace("//", "//user:password@"));
    node.ok(&["repo", "add", &url, "--follow", "--interval", "0s"]);
    node.ok(&["repo", "fetch", MIRROR]);
    assert_complete(node);
}

/// Checks everything that [`fill`] has added.
pub fn assert_complete(node: &Node) {
    let scratch = tempfile::tempdir().expect("a directory");
    let get = |name: &str| {
        let dest = scratch.path().join(name.replace('/', "-"));
        node.ok(&["get", name, text(&dest)]);
        dest
    };
    let is_thin = |bytes: Vec<u8>| bytes.last_chunk::<8>().is_some_and(|end| end.starts_with(b"VTP1"));
    assert!(listing(&node.dir).keys().any(|path| fs::read(node.dir.join(path)).is_ok_and(is_thin)));
    assert!(fs::read(node.dir.join("data/format")).expect("a file").starts_with(b"2\n"));
    for version in 0..2 {
        assert_same(&write_code(node, version), &get(&format!("code:{version}")));
    }

    // Only the journal has the MD5 and the type.
    let (_, head, body) = bucket::request(node, "GET", "uploads:1/small", b"");
    assert!(head.contains("900150983cd24fb0d6963f7d28e17f72") && head.contains("text/csv"), "{head}");
    assert_eq!(body, b"abc");
    assert!(bucket::get(node, "uploads:1/large") == Some(large_object()));
    assert_eq!(bucket::get(node, "uploads:1/deleted"), None);
    assert_eq!(listing(&get("uploads:1")).into_keys().collect::<Vec<_>>(), ["large", "small"]);

    wait_for_rollout(node, FOLLOWED, 1);
    assert_eq!(fs::read(get(FOLLOWED)).expect("a file"), b"recorded");

    node.ok(&["repo", "verify", MIRROR]);
    assert_same_repository(&upstream(node), &mirror(node));
}

/// Checks that the uploads, the rollout and the mirror take changes. The mirror needs its stored password.
pub fn assert_continues(node: &Node) {
    bucket::put(node, "uploads:1/small", b"later");
    assert_eq!(node.ok(&["get", "uploads:1", "--path", "small", "-"]), "later");
    assert!(bucket::get(node, "uploads:1/large") == Some(large_object()));
    publish_followed(node, "later");
    git(&upstream(node), &["branch", "later", "main~1"]);
    node.ok(&["repo", "fetch", MIRROR]);
    wait_until("the mirror has the branch", || refs(&mirror(node)) == refs(&upstream(node)));
}
