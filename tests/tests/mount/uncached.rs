//! A large file that is opened while it arrives bypasses the mount's page cache.

use std::fs::{self, File};
use std::process::Command;

use rustix::process::{Pid, Signal};
use velo_tests::content::random_file;
use velo_tests::{Cluster, has_program, skip, wait_until};

use super::failures::{is_linux_since, signal};
use super::{MountPoint, can_mount, cluster, mount, stop};

/// Compares its input with a file by reads, and by both kinds of mapping. Prints the pages that the reads have cached.
const READ: &str = "
import ctypes, mmap, os, sys
expected = open(sys.argv[1], 'rb').read()
assert b''.join(os.pread(0, 1 << 20, at) for at in range(0, len(expected) + 1, 1 << 20)) == expected
CACHESTAT, pages = 451, (ctypes.c_uint64 * 5)()
assert ctypes.CDLL(None).syscall(CACHESTAT, 0, (ctypes.c_uint64 * 2)(), pages, 0) == 0
for flags in (mmap.MAP_SHARED, mmap.MAP_PRIVATE):
    assert mmap.mmap(0, 0, flags, mmap.PROT_READ)[:] == expected
print(pages[0], end='')
";

/// Maps a file and reads its first byte if there is a second argument. Otherwise it only maps the file.
const MAP: &str = "
import mmap, sys
with open(sys.argv[1], 'rb') as file:
    mapping = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
if sys.argv[2:]:
    mapping[0]
";

/// Whether the test can run on this host.
fn can_bypass() -> bool {
    let is_possible = is_linux_since((6, 6)) && has_program("python3");
    if !is_possible {
        skip("velo mount: uncached files need Linux 6.6, and their test python3");
    }
    is_possible && can_mount()
}

/// Mounts a tree with the file `large`, whose only source is stopped. Returns the mount's process.
fn mount_without_source(cluster: &Cluster, mount_point: &MountPoint) -> Option<Pid> {
    let node = &cluster.nodes[1];
    // This fetches only the list of files.
    stop(mount(node, mount_point, &["--lazy", "tree"])?, mount_point);
    signal(cluster.nodes[0].velod_pid(), Signal::STOP);
    mount(node, mount_point, &["--timeout", "1h", "tree"])
}

#[test]
fn a_second_mapping_does_not_wait_for_the_pages_of_the_first() {
    if !can_bypass() {
        return;
    }
    let (cluster, _, _) = cluster(|dir| random_file(&dir.join("large"), 1, 16 << 20));
    let mount_point = MountPoint::new(&cluster, "mounted");
    let Some(pid) = mount_without_source(&cluster, &mount_point) else { return };
    let map = |arguments: &[&str]| {
        let mut python = Command::new("python3");
        python
            .args(["-c", MAP])
            .arg(mount_point.0.join("large"))
            .args(arguments)
            .spawn()
            .expect("python3 runs")
    };
    let mut first = map(&["read"]);
    let proc_file =
        |name: &str| fs::read_to_string(format!("/proc/{}/{name}", first.id())).unwrap_or_default();
    wait_until("the first reader waits for a page", || {
        proc_file("maps").contains("/large") && !proc_file("stat").contains(") R ")
    });

    let mut second = map(&[]);
    wait_until("the second reader has its mapping", || second.try_wait().expect("a child").is_some());

    signal(cluster.nodes[0].velod_pid(), Signal::CONT);
    assert!(second.wait().expect("a child").success() && first.wait().expect("a child").success());
    stop(pid, &mount_point);
}

#[test]
fn an_arriving_file_is_cached_once_can_be_mapped_and_lets_its_reader_be_killed() {
    if !can_bypass() {
        return;
    }
    let (cluster, source, _) = cluster(|dir| random_file(&dir.join("large"), 1, (16 << 20) + 123));
    let mount_point = MountPoint::new(&cluster, "mounted");
    let Some(pid) = mount_without_source(&cluster, &mount_point) else { return };
    let file = File::open(mount_point.0.join("large")).expect("a mounted file");

    let mut reader = Command::new("dd");
    reader.args(["bs=1M", "of=/dev/null"]).stdin(file.try_clone().expect("a descriptor"));
    let mut waiting = reader.spawn().expect("dd runs");
    drop(reader);
    let stat = format!("/proc/{}/stat", waiting.id());
    wait_until("the reader waits", || fs::read_to_string(&stat).is_ok_and(|stat| stat.contains("(dd) S")));
    signal(waiting.id() as i32, Signal::TERM);
    wait_until("the reader has ended", || waiting.try_wait().expect("a child").is_some());

    signal(cluster.nodes[0].velod_pid(), Signal::CONT);
    let read = Command::new("python3").args(["-c", READ]).arg(source.join("large")).stdin(file).output();
    let read = read.expect("python3 runs");
    assert!(read.status.success(), "{}", String::from_utf8_lossy(&read.stderr));
    assert_eq!(String::from_utf8_lossy(&read.stdout), "0");
    stop(pid, &mount_point);
}
