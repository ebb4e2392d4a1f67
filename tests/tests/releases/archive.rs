//! The archived node of a release (`node.tar.gz`): recording it, and unpacking it for a test.
//!
//! | folder | content |
//! |---|---|
//! | `data` | the data directory: a tree, an image with a delta, a pin, a policy, a repository and a copy of the authority |
//! | `disk-1`, `disk-2` | the directories of `store.dirs` |
//! | `in-place` | a file that the node keeps outside its store |
//! | `forge` | the repository that the node mirrors |
//!
//! The archive of 0.1.0 has only a data directory. `format_2.rs` describes what was added in 0.15.0.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use velo_tests::content::many_files;
use velo_tests::repository::{Author, git};
use velo_tests::{Cluster, Node, Settings, wait_until};

use crate::released::{FIRST, Release};
use crate::{format_2, text};

/// The directories of `store.dirs`, relative to the folder of the node.
pub const DISKS: [&str; 2] = ["disk-1", "disk-2"];
/// The file that is kept in place, relative to the folder of the node.
pub const IN_PLACE: &str = "in-place/weights";

fn settings(dir: &Path) -> Settings {
    let dirs = DISKS.map(|disk| dir.join(disk));
    let mut settings = format_2::settings(dir);
    settings.extra += &format!("[store]\ndirs = {dirs:?}\n");
    settings
}

/// Runs `tar`.
pub fn tar(arguments: &[&str]) {
    assert!(Command::new("tar").args(arguments).status().expect("tar starts").success());
}

/// Unpacks the node of a release. It is not started.
pub fn unpack(release: &Release, dir: &Path) -> Node {
    let archive = release.file("node.tar.gz");
    if release.version == FIRST.version {
        let data = dir.join("data");
        fs::create_dir(&data).expect("a data directory");
        tar(&["-xzf", text(&archive), "--strip-components=1", "--no-same-owner", "-C", text(&data)]);
        return Node::new(dir, &Settings::default());
    }
    tar(&["-xzf", text(&archive), "--no-same-owner", "-C", text(dir)]);
    relocate_reference(dir);
    Node::new(dir, &settings(dir))
}

/// Writes the path, inode and times of the unpacked file into its reference, because tar cannot restore them.
/// The reference keeps the format of the release, version 1.
fn relocate_reference(dir: &Path) {
    let file = dir.join(IN_PLACE);
    let id = blake3::hash(&fs::read(&file).expect("the file in place"));
    let path = dir.join(format!("data/store/references/{id}"));
    let old = fs::read(&path).expect("its reference");
    let stat = fs::metadata(&file).expect("its metadata");
    assert!(old.starts_with(b"VRF1") && old[16..24] == stat.size().to_le_bytes());
    let mut new = old[..88].to_vec();
    new[4..8].copy_from_slice(&(text(&file).len() as u32).to_le_bytes());
    new[8..16].copy_from_slice(&stat.ino().to_le_bytes());
    let times = [stat.mtime(), stat.mtime_nsec(), stat.ctime(), stat.ctime_nsec()];
    new[24..56].copy_from_slice(times.map(i64::to_le_bytes).as_flattened());
    new.extend(text(&file).bytes());
    new.extend(*blake3::hash(&new).as_bytes());
    fs::write(path, new).expect("written");
}

/// Content of three pieces that compresses well, although all its pages differ.
fn compressible(label: &str) -> Vec<u8> {
    (0..600).flat_map(|page| format!("{label:10}{page:5}\n").repeat(256).into_bytes()).collect()
}

/// Fills a node that runs `executable`, and writes its archive.
pub fn record(executable: PathBuf, archive: &Path) {
    let executable = Some(executable);
    let mut cluster =
        Cluster::start_with(1, &Settings { executable: executable.clone(), ..Settings::default() });
    let [dir, tree, image, work, origin] =
        ["archived", "tree", "image", "work.git", "origin.git"].map(|name| cluster.path(name));
    for folder in [DISKS[0], DISKS[1], "in-place"] {
        fs::create_dir_all(dir.join(folder)).expect("a folder");
    }
    let mut node = Node::new(&dir, &Settings { executable, ..settings(&dir) });
    let founder = &mut cluster.nodes[0];
    let token = founder.json(&["cluster", "token"])["token"].as_str().expect("a token").to_owned();
    // The tree goes to the first disk. The second one is added afterwards, and gets the image.
    let one_disk = format!("store.dirs={}", text(&dir.join(DISKS[0])));
    node.up(&[
        "--set",
        &one_disk,
        "--join",
        &founder.listen().expect("it listens").to_string(),
        "--token",
        &token,
    ]);
    wait_until("the node holds the authority", || {
        founder.run(&["cluster", "authority", "add", &node.id()]).status.success()
    });
    // An absent member could otherwise be responsible for the policy.
    let founder_id = founder.id();
    founder.stop();
    node.ok(&["cluster", "revoke", &founder_id]);

    many_files(&tree, 1, 50, 200);
    for name in ["one", "two"] {
        fs::write(tree.join(name), compressible(name)).expect("written");
    }
    node.ok(&["put", text(&tree), "--name", "models/test:1"]);
    node.ok(&["replicate", "models/test:1", "--copies", "1"]);
    node.stop();
    node.up(&[]);

    let mut content = compressible("image");
    fs::write(&image, &content).expect("written");
    node.ok(&["vm", "put", text(&image), "--name", "vm/test"]);
    content[5000..6000].fill(7);
    fs::write(&image, &content).expect("written");
    node.ok(&["vm", "put", text(&image), "--base", "vm/test", "--name", "vm/test"]);

    fs::write(dir.join(IN_PLACE), compressible("weights")).expect("written");
    node.ok(&["put", "--in-place", text(&dir.join(IN_PLACE))]);

    Author::new(&work, 1).write("main", 3);
    git(&work, &["clone", "--quiet", "--mirror", text(&work), text(&origin)]);
    node.ok(&["repo", "add", text(&origin), "--name", "project"]);

    format_2::fill(&node, &work);

    wait_until("the policy is met", || node.json(&["replicate", "status"])["policies"][0]["present"] == 1);
    node.stop();
    // Another program may have the founder's port when the archive is opened.
    fs::remove_file(velo_config::Paths::new(dir.join("data")).join_addresses()).expect("removed");
    tar(&[
        "-czSf",
        text(archive),
        "--exclude=data/run",
        "-C",
        text(&dir),
        "data",
        DISKS[0],
        DISKS[1],
        IN_PLACE,
        format_2::FORGE,
    ]);
}
