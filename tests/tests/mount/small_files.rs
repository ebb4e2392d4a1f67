//! Mounts fetch only the small files that they need.

use std::fs;

use velo_object::{BlobId, ObjectId, Tree};
use velo_tests::content::{assert_same, change_files, many_files, numbered_file, same_file};
use velo_tests::{local, text, wait_until};

use crate::{MountPoint, can_mount, cluster, cluster_of, mount, stop};

const RECEIVED: &str = "fabric_received_bytes_total";

#[test]
fn a_lazy_mount_and_its_profile_fetch_single_files() {
    if !can_mount() {
        return;
    }
    let (cluster, source, id) = cluster_of(3, |dir| many_files(dir, 1, 300, 20_000));
    let mount_point = MountPoint::new(&cluster, "mounted");
    let [second, third] = [1, 2].map(|at| &cluster.nodes[at]);
    let Some(pid) = mount(second, &mount_point, &["--lazy", &id]) else { return };
    let paths: Vec<String> = (0..300).step_by(10).map(numbered_file).collect();
    assert!(paths.iter().all(|path| same_file(&mount_point.0.join(path), &source.join(path))));
    stop(pid, &mount_point);
    wait_until("the third node knows the profile", || {
        third.json(&["ref", "ls", "profiles/"])["refs"][0].is_object()
    });
    let pid = mount(third, &mount_point, &["--lazy", &id]).expect("as before");
    let blobs: Vec<BlobId> =
        paths.iter().map(|path| BlobId::of(&fs::read(source.join(path)).expect("a file"))).collect();
    wait_until("the files are prefetched", || {
        third.socket().stat(blobs.clone()).expect("velod responds").iter().all(Option::is_some)
    });
    for node in [second, third] {
        assert!(node.counter(RECEIVED) < 750_000, "{} bytes for 600,000", node.counter(RECEIVED));
    }
    // A scan gets the rest of the pack, without the files that have arrived.
    assert_same(&source, &mount_point.0);
    assert!(third.counter(RECEIVED) < 7_000_000, "{} bytes for 6,000,000", third.counter(RECEIVED));
    stop(pid, &mount_point);
}

#[test]
fn a_mount_of_a_new_version_reuses_the_old_one_and_outlives_it() {
    if !can_mount() {
        return;
    }
    let (cluster, source, old) = cluster(|dir| many_files(dir, 1, 300, 20_000));
    let mount_point = MountPoint::new(&cluster, "mounted");
    let node = &cluster.nodes[1];
    node.ok(&["pin", &old]);
    change_files(&source, 2, [5, 200], 30_000);
    cluster.nodes[0].ok(&["put", text(&source), "--name", "new"]);
    wait_until("the name arrives", || node.run(&["ref", "log", "new"]).status.success());
    let Some(pid) = mount(node, &mount_point, &["new"]) else { return };
    let is_same =
        |index| same_file(&mount_point.0.join(numbered_file(index)), &source.join(numbered_file(index)));
    assert!((0..10).all(is_same));
    wait_until("the new pack is thin", || node.counter("store_shared_bytes_total") > 0);
    assert!((150..250).all(is_same));
    node.ok(&["rm", &old]);
    assert_same(&source, &mount_point.0);
    assert!(node.counter(RECEIVED) < 6_500_000, "{} bytes for both versions", node.counter(RECEIVED));
    stop(pid, &mount_point);
}

#[test]
fn a_lazy_mount_fetches_the_pack_if_no_source_offers_single_files() {
    if !can_mount() {
        return;
    }
    let (cluster, source, id) = cluster(|dir| many_files(dir, 1, 100, 20_000));
    let root = id.parse::<ObjectId>().expect("an id");
    let mut holder = cluster.nodes[0].socket();
    let table = local::read(&mut holder, root.blob);
    let pack =
        local::read(&mut holder, Tree::parse(&table).expect("a tree").packs().next().expect("a pack").blob);
    velo_socket::collector::remove(&mut holder, root).expect("removed");
    for bytes in [table, pack] {
        fs::write(cluster.path("blob"), bytes).expect("free space");
        cluster.nodes[0].ok(&["put", text(&cluster.path("blob"))]);
    }
    let mount_point = MountPoint::new(&cluster, "mounted");
    let Some(pid) = mount(&cluster.nodes[1], &mount_point, &["--lazy", &id]) else { return };
    assert_same(&source, &mount_point.0);
    stop(pid, &mount_point);
}
