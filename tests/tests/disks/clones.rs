//! A store and a destination that share extents.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use velo_tests::content::{random_file, same_file};
use velo_tests::disk::{self, Disk};
use velo_tests::{Cluster, Settings, skip, text};

/// A new clone has no pages in the cache until somebody reads it.
fn was_read(file: &Path) -> bool {
    let output =
        Command::new("fincore").args(["--bytes", "--noheadings", "--output", "RES"]).arg(file).output();
    String::from_utf8(output.unwrap().stdout).unwrap().trim().parse::<u64>().unwrap() > 0
}

#[test]
fn a_clone_is_hashed_unless_its_content_has_just_arrived() {
    let scratch = tempfile::tempdir().unwrap();
    let [image, dir, source] = ["image", "xfs", "source"].map(|name| scratch.path().join(name));
    File::create(&image).unwrap().set_len(2 << 30).unwrap();
    let script = r#"fincore --version && mkdir "$1" && mkfs.xfs -q "$0" && mount -o loop "$0" "$1""#;
    if let Err(error) = disk::run(Command::new("sh").args(["-c", script]).args([&image, &dir])) {
        return skip(&format!("a test of XFS needs root, loop devices, mkfs.xfs and fincore: {error}"));
    }
    let _disk = Disk::mounted_at(&dir).unwrap();
    let cluster = Cluster::start_with(2, &Settings { within: Some(dir.clone()), ..Settings::default() });
    fs::create_dir(&source).unwrap();
    let file = source.join("file");
    for (seed, is_tree, checksum) in [(1, false, false), (2, true, false), (3, false, true), (4, true, true)]
    {
        random_file(&file, seed, 9 << 20);
        let name = format!("model-{seed}");
        cluster.nodes[0].ok(&["put", text(if is_tree { &source } else { &file }), "--name", &name]);
        for is_stored in [false, true] {
            let dest = dir.join(format!("{name}-{is_stored}"));
            let mut arguments = vec!["get", &name, text(&dest)];
            arguments.extend(checksum.then_some("--checksum"));
            cluster.nodes[1].ok(&arguments);
            let copy = if is_tree { dest.join("file") } else { dest };
            assert_eq!(was_read(&copy), is_stored || checksum, "{copy:?}");
            assert!(same_file(&copy, &file));
        }
    }
}
