//! Data directories of releases: each opens with one command and has everything that was in it, and one of a
//! later release is left alone.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::{CertificateParams, KeyPair};
use velo_authority::Authority;
use velo_config::{FORMAT, Paths};
use velo_tests::content::{listing, random_file, same_file};
use velo_tests::repository::git;
use velo_tests::{Cluster, Node, has_program, skip, wait_until};

use crate::archive::{DISKS, IN_PLACE, unpack};
use crate::released::{FIRST, LAST, RELEASES, Release, last_executable};
use crate::{format_2, text};

/// Checks everything that the archived node contains.
pub fn assert_complete(release: &Release, node: &Node) {
    let ids = |answer: serde_json::Value, list: &str| -> BTreeMap<String, String> {
        let text = |value: &serde_json::Value| value.as_str().expect("text").to_owned();
        let items = answer[list].as_array().expect("a list").clone();
        items.iter().map(|item| (text(&item["name"]), text(&item["id"]))).collect()
    };
    let names = ids(node.json(&["ref", "ls"]), "refs");
    let mut expected = vec!["models/test:1", "vm/test"];
    if release.format >= 2 {
        format_2::assert_complete(node);
        expected.extend(format_2::NAMES);
        expected.sort_unstable();
    }
    assert_eq!(names.keys().collect::<Vec<_>>(), expected);

    let tree = node.dir.join("tree");
    let image = node.dir.join("image");
    node.ok(&["get", "models/test:1", text(&tree)]);
    let files = listing(&tree).values().filter(|(kind, ..)| *kind == 'f').count();
    assert_eq!(files, 52);
    node.ok(&["vm", "get", "vm/test", text(&image)]);
    // The id is the hash of all its bytes.
    let hash = blake3::hash(&std::fs::read(&image).expect("an image")).to_hex();
    assert_eq!(names["vm/test"], format!("blob:{hash}"));
    assert!(
        node.json(&["ref", "log", "vm/test"])["ref"]["history"]
            .as_array()
            .is_some_and(|past| past.len() == 2)
    );

    let policies = node.json(&["replicate", "status"])["policies"].clone();
    assert_eq!(policies.as_array().map(Vec::len), Some(1), "{policies}");
    wait_until("its copy is there", || node.json(&["replicate", "status"])["policies"][0]["present"] == 1);
    assert!(node.socket().pins().expect("velod answers").len() > 1, "the pin and what the policy keeps");
    if release.version != FIRST.version {
        let source = node.dir.join(IN_PLACE);
        let copy = node.dir.join("copy");
        let hash = blake3::hash(&std::fs::read(&source).expect("the file in place"));
        node.ok(&["get", &format!("blob:{hash}"), text(&copy)]);
        assert!(same_file(&source, &copy));
        std::fs::remove_file(copy).expect("removed");
        for disk in DISKS {
            let is_blob = |path: &PathBuf| path.metadata().is_ok_and(|file| file.len() > 1 << 20);
            assert!(everything(&node.dir.join(disk)).keys().any(is_blob), "{disk} has content");
        }
    }
    assert_eq!(node.json(&["status"])["status"]["authority"], true);
    node.ok(&["verify"]);
    assert_eq!(node.counter("pieces_received_total"), 0);
}

/// The repository itself lay outside of the data directory. Its log has everything: a node that joins makes a
/// replica of that.
fn assert_repository(node: &Node) {
    if !has_program("git") {
        return skip("the repository in the directory of a release: git is missing");
    }
    let token = node.json(&["cluster", "token"])["token"].as_str().expect("a token").to_owned();
    let mut newcomer = Node::new(&node.dir.join("newcomer"), &format_2::settings(&node.dir));
    newcomer.up(&["--join", &node.listen().expect("it listens").to_string(), "--token", &token]);
    let replica = newcomer.dir.join("data/repositories/project.git");
    wait_until("the repository is replicated", || replica.is_dir());
    git(&replica, &["fsck", "--strict", "--no-dangling"]);
    assert!(git(&replica, &["rev-list", "--count", "--all"]).parse::<u64>().is_ok_and(|commits| commits > 0));
}

#[test]
fn a_directory_of_a_release_opens_with_one_command() {
    for release in &RELEASES {
        let scratch = tempfile::tempdir().expect("a directory");
        let mut node = unpack(release, scratch.path());
        node.up(&[]);
        assert_complete(release, &node);
        node.stop();
        // What this tree has written there, it reads as well.
        node.up(&[]);
        assert_complete(release, &node);
        if release.format >= 2 {
            format_2::assert_continues(&node);
        }
        assert_repository(&node);
    }
}

#[test]
fn a_directory_whose_certificate_has_ended_opens_too() {
    for release in &RELEASES {
        let scratch = tempfile::tempdir().expect("a directory");
        let mut node = unpack(release, scratch.path());
        let files = Paths::new(node.dir.join("data"));
        let key = std::fs::read_to_string(files.node_key()).expect("a key");
        let request =
            CertificateParams::default().serialize_request(&KeyPair::from_pem(&key).expect("a key"));
        let authority = Authority::open(files.data_dir()).expect("it is on this node");
        let (_, ended) =
            authority.issue(request.expect("a request").der(), Duration::ZERO).expect("a certificate");
        std::fs::write(files.node_certificate(), pem::encode(&pem::Pem::new("CERTIFICATE", ended.to_vec())))
            .expect("written");
        node.up(&[]);
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("after 1970");
        wait_until("the node has a new certificate", || {
            let expires = node.json(&["status"])["status"]["certificate_expires_ms"].as_u64();
            expires.is_some_and(|expires| u128::from(expires) > now.as_millis())
        });
        assert_complete(release, &node);
        if release.format >= 2 {
            format_2::assert_continues(&node);
        }
    }
}

/// Everything in a directory: its path, mode, time of change and content.
fn everything(dir: &Path) -> BTreeMap<PathBuf, (u32, i64, i64, blake3::Hash)> {
    let mut found = BTreeMap::new();
    let mut folders = vec![dir.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).expect("readable") {
            let path = entry.expect("an entry").path();
            let about = std::fs::symlink_metadata(&path).expect("metadata");
            let content = if about.is_file() { std::fs::read(&path).expect("readable") } else { Vec::new() };
            if about.is_dir() {
                folders.push(path.clone());
            }
            found.insert(path, (about.mode(), about.ctime(), about.ctime_nsec(), blake3::hash(&content)));
        }
    }
    found
}

#[test]
fn a_directory_of_a_later_release_is_refused_and_stays_as_it_is() {
    let scratch = tempfile::tempdir().expect("a directory");
    let node = unpack(&LAST, scratch.path());
    let data = node.dir.join("data");
    std::fs::write(data.join("format"), format!("{}\n9.8.7\n", FORMAT + 1)).expect("written");
    let before = everything(&data);
    let backup = scratch.path().join("backup");
    for command in [
        &["up"][..],
        &["daemon", "data"],
        &["daemon", "control"],
        &["cluster", "init"],
        &["cluster", "export", text(&backup), "--passphrase-file", "/dev/null"],
    ] {
        let refused = node.run(command);
        let said = String::from_utf8_lossy(&refused.stderr).into_owned();
        assert_eq!(refused.status.code(), Some(1), "{command:?}: {said}");
        assert!(
            said.contains("start Velo 9.8.7 or later") && said.contains(text(&data)),
            "{command:?}: {said}"
        );
    }
    let checked = node.run(&["upgrade", "--check"]);
    let said = String::from_utf8_lossy(&checked.stdout);
    assert!(checked.status.code() == Some(1) && said.contains("9.8.7"), "{checked:?}");
    assert!(before == everything(&data) && !backup.exists());
}

#[test]
fn the_last_release_opens_what_this_tree_has_written() {
    let Some(executable) = last_executable() else { return };
    let release = &LAST;
    let scratch = tempfile::tempdir().expect("a directory");
    let mut node = unpack(release, scratch.path());
    node.up(&[]);
    let file = scratch.path().join("file");
    random_file(&file, 1, 3 << 20);
    let id = node.json(&["put", text(&file)])["id"].as_str().expect("an id").to_owned();
    node.stop();
    node.executable = Some(executable);
    node.up(&[]);
    assert_complete(release, &node);
    let dest = scratch.path().join("dest");
    node.ok(&["get", &id, text(&dest)]);
    assert!(same_file(&file, &dest));
}

#[test]
fn the_check_before_an_upgrade_warns_of_missing_copies_and_of_a_stopped_node() {
    let mut cluster = Cluster::start(1);
    let file = cluster.path("file");
    let node = &mut cluster.nodes[0];
    let warns = |node: &Node, about: &str| {
        let checked = node.run(&["--json", "upgrade", "--check"]);
        checked.status.code() == Some(6) && String::from_utf8_lossy(&checked.stdout).contains(about)
    };
    node.ok(&["upgrade", "--check"]);
    random_file(&file, 1, 1000);
    node.ok(&["put", text(&file), "--name", "x"]);
    node.ok(&["replicate", "x", "--copies", "2"]);
    wait_until("the missing copy is an obstacle", || warns(node, "fewer copies"));
    node.stop();
    assert!(warns(node, "does not answer"));
}
