//! Direct I/O on a disk that loses power or is full.

use velo_tests::Settings;
use velo_tests::content::assert_same;
use velo_tests::disk::Disk;

use crate::fixtures::Tree;
use crate::{FAILED, Pair, assert_refused, shell, text};

fn start() -> Option<Pair> {
    Pair::start(
        256 << 20,
        &Settings { extra: "[store]\ndirect_io = true\n".to_owned(), ..Settings::default() },
    )
}

#[test]
fn a_stored_file_is_on_the_disk_when_get_has_ended() {
    let Some(Pair { disk, cluster }) = &start() else { return };
    let tree = Tree::put(cluster, 0, 1, (24 << 20) + 1000, &[]);
    // The destination is on another disk, so only the store flushes this one.
    tree.assert_got(&tree.get(&cluster.nodes[1]).output().expect("velo starts"));
    // The image has only what the file system has sent to its device. A copy of it is the disk after a power
    // loss.
    let after = cluster.path("after");
    let script = r#"cp --sparse=always "$1.ext4" "$2.ext4"; mkdir "$2"; mount -o loop "$2.ext4" "$2""#;
    shell(script, &[disk.dir(), &after]);
    let _mounted = Disk::mounted_at(&after).expect("a shell");
    let script = r#"stored=$(find "$1/data" -type f -size "$(stat -c %s "$2")c" -not -path '*/staging/*'); cmp "$stored" "$2""#;
    shell(script, &[&after, &tree.source.join("large")]);
}

#[test]
fn a_full_disk_fails_a_transfer_that_succeeds_later() {
    let Some(Pair { disk, cluster }) = &start() else { return };
    let tree = Tree::put(cluster, 0, 1, 48 << 20, &[]);
    let spare = disk.dir().join("spare");
    let destination = disk.dir().join("destination");
    shell(r#"fallocate --length 16M "$1""#, &[&spare]);
    disk.fill();
    std::fs::remove_file(spare).expect("a file");
    let get = ["get", "--force", &tree.id, text(&destination)];
    assert_refused(&cluster.nodes[1].run(&get), FAILED, &["free"]);
    assert!(!destination.join("large").exists());

    disk.release_space();
    cluster.nodes[1].ok(&get);
    assert_same(&tree.source, &destination);
}
