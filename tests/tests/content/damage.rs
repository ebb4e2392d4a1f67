//! `velo get` never succeeds with wrong bytes, and repairs the node's copy if another node has a good one.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;

use velo_tests::content::{assert_same, same_file};
use velo_tests::damage::stored_file;
use velo_tests::services::debian_program;
use velo_tests::{Cluster, wait_until};

use crate::update::version;
use crate::{error_of, put, set_mode, text};

/// Flips a bit in each file below `dir` that starts with `content`, and returns their number.
fn damage(dir: &Path, content: &[u8]) -> usize {
    let paths = fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").path());
    let damage_one = |path: std::path::PathBuf| {
        if path.is_dir() {
            return damage(&path, content);
        }
        if !fs::read(&path).is_ok_and(|stored| stored.starts_with(content)) {
            return 0;
        }
        set_mode(&path, 0o644);
        let file = fs::File::options().write(true).open(&path).expect("a file");
        let last = content.len() - 1;
        file.write_all_at(&[content[last] ^ 1], last as u64).expect("written");
        1
    };
    paths.map(damage_one).sum()
}

#[test]
fn damaged_content_is_fetched_again_by_every_route() {
    let mut cluster = Cluster::start(2);
    let source = version(&cluster, 1, &["config", "weights.bin"]);
    let id = put(&cluster.nodes[0], &source);
    let weights = put(&cluster.nodes[0], &source.join("weights.bin"));
    let node = &cluster.nodes[1];
    put(node, &source);
    let table =
        velo_tests::local::read(&mut node.socket(), id.parse::<velo_object::ObjectId>().expect("an id").blob);
    let [small, large] = ["config", "weights.bin"].map(|name| fs::read(source.join(name)).expect("a file"));
    let store = node.dir.join("data/store");
    let damage = |content: &[u8]| {
        assert_eq!(damage(&store.join("blobs"), content) + damage(&store.join("packs"), content), 1);
    };
    for (dest, option) in
        [(version(&cluster, 2, &["config"]), "--keep-copy"), (cluster.path("new"), "--link")]
    {
        [&table, &small, &large].into_iter().for_each(|content| damage(content));
        node.ok(&["get", option, &id, text(&dest)]);
        assert_same(&source, &dest);
    }
    damage(&large);
    node.ok(&["get", &weights, text(&cluster.path("file"))]);
    assert!(same_file(&source.join("weights.bin"), &cluster.path("file")));
    for (path, content) in [("config", &small), ("weights.bin", &large)] {
        damage(content);
        assert!(node.run(&["get", &id, "--path", path, "-"]).stdout == *content, "{path}");
    }
    node.ok(&["verify"]);
    let indexed = node.socket().stat_one(velo_object::BlobId::of(&small)).expect("velod responds");
    assert!(indexed.is_some(), "the contents of the repaired pack are not found by id");

    cluster.nodes[0].stop();
    damage(&large);
    let dest = version(&cluster, 3, &["config"]);
    let error = error_of(&cluster.nodes[1], &["get", "--wait", "1s", &id, text(&dest)], 5);
    assert!(error.contains("weights.bin (no file was changed)"), "{error}");
    assert_eq!(fs::read_dir(&dest).expect("a directory").count(), 1, "temporary files remain");
    assert!(!same_file(&source.join("config"), &dest.join("config")));
}

#[test]
fn a_write_through_a_mapping_on_tmpfs_is_noticed() {
    let Some(python) = debian_program("python3") else { return };
    let cluster = Cluster::start(2);
    let memory = tempfile::tempdir_in("/dev/shm").expect("a tmpfs");
    let source = version(&cluster, 1, &["weights.bin"]);
    let file = memory.path().join("weights.bin");
    let edit = "import mmap, sys\nwith open(sys.argv[1], 'r+b') as f: mmap.mmap(f.fileno(), 0)[5000] ^= 1";
    for (source, dest) in [(source.clone(), memory.path()), (source.join("weights.bin"), &file)] {
        let id = put(&cluster.nodes[0], &source);
        cluster.nodes[1].ok(&["get", &id, text(dest)]);
        let before = fs::read(&file).expect("a file");
        assert!(Command::new(&python).args(["-c", edit, text(&file)]).status().expect("Python").success());
        assert_eq!(cluster.nodes[1].json(&["get", &id, text(dest)])["written_entries"], 1);
        assert!(fs::read(&file).expect("a file") == before);
    }
}

#[test]
fn pin_fetches_a_file_whose_copy_in_place_is_damaged() {
    let Some(python) = debian_program("python3") else { return };
    let cluster = Cluster::start(2);
    let memory = tempfile::tempdir_in("/dev/shm").expect("a tmpfs");
    let source = version(&cluster, 1, &["weights.bin"]).join("weights.bin");
    let id = put(&cluster.nodes[0], &source);
    let file = memory.path().join("weights.bin");
    let node = &cluster.nodes[1];
    node.ok(&["get", &id, text(&file)]);
    let edit = "import mmap, sys\nwith open(sys.argv[1], 'r+b') as f: mmap.mmap(f.fileno(), 0)[5000] ^= 1";
    assert!(Command::new(&python).args(["-c", edit, text(&file)]).status().expect("Python").success());
    node.ok(&["pin", &id]);
    let blob = id.parse::<velo_object::ObjectId>().expect("an id").blob;
    assert!(same_file(&source, &stored_file(node, blob)));
}

#[test]
fn get_saves_the_last_good_copy_of_content_that_a_policy_pins() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let [old, new] = [1, 2].map(|number| version(&cluster, number, &["weights.bin"]).join("weights.bin"));
    let content = fs::read(&old).expect("a file");
    let blob = velo_object::BlobId::of(&content);
    let id = blob.to_string();
    node.ok(&["put", "--in-place", text(&old)]);
    node.ok(&["replicate", &id, "--copies", "1"]);
    wait_until("the policy has pinned its copy", || {
        let response = node.socket().call(&velo_socket::Request::PolicyPins, &[]).expect("velod responds").0;
        matches!(response, velo_socket::Response::Pins(roots) if !roots.is_empty())
    });
    node.ok(&["unpin", &id]);
    fs::remove_file(stored_file(node, blob)).expect("the stored copy");
    node.ok(&["get", &put(node, &new), text(&old)]);
    assert!(node.run(&["get", &id, "-"]).stdout == content);
}

#[test]
fn a_damaged_pack_that_was_fetched_as_a_blob_is_fetched_again() {
    let cluster = Cluster::start(2);
    let source = version(&cluster, 1, &["config"]);
    let id = put(&cluster.nodes[0], &source);
    let node = &cluster.nodes[1];
    let root = id.parse::<velo_object::ObjectId>().expect("an id");
    let table = velo_tests::local::read(&mut cluster.nodes[0].socket(), root.blob);
    let pack = velo_object::Tree::parse(table).expect("a table").packs().next().expect("a pack").blob;
    node.ok(&["pin", &pack.to_string()]);
    velo_tests::damage::damage_silently(node, pack, 1);
    node.ok(&["pin", &id]);
    node.ok(&["get", &id, text(&cluster.path("dest"))]);
    assert_same(&source, &cluster.path("dest"));
}
