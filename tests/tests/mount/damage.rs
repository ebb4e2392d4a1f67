//! A stored file changes under a mount that has already read it.

use std::os::unix::fs::FileExt as _;

use velo_object::BlobId;
use velo_tests::damage::{damage_silently, stored_file};

use super::*;

#[test]
fn a_mount_gives_the_original_after_an_edit_through_a_link() {
    if !can_mount() {
        return;
    }
    let cluster = Cluster::start(2);
    let source = cluster.path("source");
    let links = cluster.path("links");
    let node = &cluster.nodes[1];
    fs::create_dir(&source).expect("a directory");
    let files = [("small", 2 << 20), ("large", 20 << 20)];
    for (name, size) in files {
        random_file(&source.join(name), size, size);
    }
    let put = cluster.nodes[0].json(&["put", source.to_str().expect("UTF-8")]);
    let id = put["id"].as_str().expect("an id");
    node.ok(&["get", "--link", id, links.to_str().expect("UTF-8")]);
    let mount_point = MountPoint::new(&cluster, "mounted");
    if mount(node, &mount_point, &[id]).is_none() {
        return;
    }
    for (name, size) in files {
        assert!(same_file(&source.join(name), &mount_point.0.join(name)));
        let link = File::options().write(true).open(links.join(name));
        link.and_then(|link| link.write_all_at(b"mine", size - 4)).expect("root may write");
        assert!(same_file(&source.join(name), &mount_point.0.join(name)), "{name}");
    }

    // A reader that keeps the file open binds later opens to the same stored file.
    let links = cluster.path("new links");
    let mounted = mount_point.0.join("small");
    node.ok(&["get", "--link", id, links.to_str().expect("UTF-8")]);
    let original = fs::read(source.join("small")).expect("the source");
    let reader = File::open(&mounted).expect("the file is intact");
    let link = File::options().write(true).open(links.join("small"));
    link.and_then(|link| link.write_all_at(b"mine", 0)).expect("root may write");
    assert!(!fs::read(&mounted).is_ok_and(|bytes| bytes != original), "a new open returned the edit");
    drop(reader);
    wait_until("the file is repaired", || fs::read(&mounted).is_ok_and(|bytes| bytes == original));
}

#[test]
fn a_new_open_gives_the_original_after_a_damaged_file_has_left_the_store() {
    if !can_mount() {
        return;
    }
    let (cluster, source, _) = cluster(|dir| random_file(&dir.join("file"), 1, 2 << 20));
    let node = &cluster.nodes[1];
    let original = fs::read(source.join("file")).expect("the source");
    let blob = BlobId::of(&original);
    for arguments in [&["tree"][..], &["--no-passthrough", "tree"]] {
        for is_scrubbed in [true, false] {
            let mount_point =
                MountPoint::new(&cluster, &format!("mounted-{}-{is_scrubbed}", arguments.len()));
            let is_original = || fs::read(mount_point.0.join("file")).expect("readable") == original;
            let remove = || match is_scrubbed {
                true => node.run(&["verify"]).status.code() == Some(5),
                false => fs::remove_file(stored_file(node, blob)).is_ok(),
            };
            // A node that is still hashing the file removes it first. Such an attempt is repeated.
            for attempt in 0.. {
                assert!(attempt < 10, "the damage never stays until the test removes the file");
                let Some(pid) = mount(node, &mount_point, arguments) else { return };
                wait_until("the file is stored", || node.socket().open(blob, false).is_ok());
                damage_silently(node, blob, 5);
                let has_removed = !is_original() && remove();
                assert!(is_original(), "{arguments:?}, scrubbed: {is_scrubbed}");
                stop(pid, &mount_point);
                if has_removed {
                    break;
                }
            }
        }
    }
}
