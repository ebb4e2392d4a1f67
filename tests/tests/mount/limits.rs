//! Mounts on a node that is full, drained or slow.

use std::fs;
use std::time::Duration;

use rustix::process::Signal;
use velo_tests::content::{random_file, same_file};
use velo_tests::{Settings, wait_until};

use super::failures::signal;
use super::{MountPoint, can_mount, cluster, cluster_of, limited, log_of, mount, stop};

#[test]
fn a_full_store_evicts_and_an_oversized_file_is_reported() {
    if !can_mount() {
        return;
    }
    let (mut cluster, source, id) = cluster_of(1, |dir| {
        (0..3).for_each(|seed| random_file(&dir.join(seed.to_string()), seed, 3 << 20));
        random_file(&dir.join("huge"), 9, 12 << 20);
    });
    cluster.join(&Settings { extra: "[store]\ncapacity = \"8MiB\"\n".to_owned(), ..Settings::default() });
    cluster.wait_for_members();
    let node = &cluster.nodes[1];
    let mount_point = MountPoint::new(&cluster, "mounted");
    let Some(pid) = mount(node, &mount_point, &["--lazy", "--no-profile", &id]) else { return };
    for name in ["0", "1", "2", "0"] {
        assert!(same_file(&mount_point.0.join(name), &source.join(name)), "{name}");
    }
    stop(pid, &mount_point);

    let pid = mount(node, &mount_point, &["--lazy", "--timeout", "3s", &id]).expect("as before");
    wait_until("the log names the cause", || {
        fs::read(mount_point.0.join("huge")).expect_err("it does not fit");
        let log = log_of(node, &mount_point);
        log.lines().any(|line| line.contains("path=\"huge\"") && line.contains("store.capacity"))
    });
    stop(pid, &mount_point);
}

#[test]
fn a_drained_node_fetches_only_what_is_read() {
    if !can_mount() {
        return;
    }
    let (cluster, source, id) = cluster(|dir| {
        random_file(&dir.join("read"), 1, 2 << 20);
        random_file(&dir.join("rest"), 2, 2 << 20);
    });
    let node = &cluster.nodes[1];
    let mount_point = MountPoint::new(&cluster, "mounted");
    node.ok(&["ls", &id]);
    node.ok(&["drain"]);
    let Some(pid) = mount(node, &mount_point, &[&id]) else { return };
    assert!(same_file(&mount_point.0.join("read"), &source.join("read")));
    wait_until("the log says why", || log_of(node, &mount_point).contains("drained"));
    let rest = velo_object::BlobId::of(&fs::read(source.join("rest")).expect("a file"));
    let stat = || node.socket().stat_one(rest).expect("velod responds");
    assert!(stat().is_none());
    node.ok(&["drain", "--undo"]);
    wait_until("the rest has come", || stat().is_some_and(|stat| stat.complete));
    stop(pid, &mount_point);
}

#[test]
fn stopped_daemons_fail_reads_and_lose_no_profile() {
    if !can_mount() {
        return;
    }
    let (cluster, ..) = cluster(|dir| random_file(&dir.join("file"), 1, 2 << 20));
    let node = &cluster.nodes[1];
    let mount_point = MountPoint::new(&cluster, "mounted");
    let Some(_) = mount(node, &mount_point, &["--lazy", "--timeout", "1s", "tree"]) else { return };
    signal(node.velod_pid(), Signal::STOP);
    let read = limited("cat", &[&format!("{}/file", mount_point.text())]);
    signal(node.velod_pid(), Signal::CONT);
    assert_eq!(read.status.code(), Some(1), "the read fails, and is not ended by the time limit");

    signal(node.control_pid(), Signal::STOP);
    assert!(limited("umount", &["--lazy", mount_point.text()]).status.success());
    std::thread::sleep(Duration::from_secs(3));
    signal(node.control_pid(), Signal::CONT);
    wait_until("there is a profile", || node.json(&["ref", "ls", "profiles/"])["refs"][0].is_object());
    wait_until("its processes have ended", || !mount_point.has_processes());
}
