//! Several processes map a file that is still arriving, as the ranks of an engine do.

use std::fs::{self, File};
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};
use velo_tests::content::random_file;
use velo_tests::{has_program, skip, wait_until};

use super::{MountPoint, can_mount, cluster, mount, stop};

/// Maps its input. With an argument, it also reads the first byte.
const MAP: &str = "
import mmap, sys
mapping = mmap.mmap(0, 0, prot=mmap.PROT_READ)
if sys.argv[1:]:
    mapping[0]
";

/// With `FOPEN_DIRECT_IO`, `mmap` would drop the cached pages, and wait uninterruptibly for those that others await.
#[test]
fn a_new_mapping_does_not_wait_for_the_pages_of_another() {
    if !can_mount() {
        return;
    }
    if !has_program("python3") {
        return skip("velo mount: the test of mappings needs python3");
    }
    let (cluster, _, _) = cluster(|dir| random_file(&dir.join("large"), 1, 16 << 20));
    let node = &cluster.nodes[1];
    let mount_point = MountPoint::new(&cluster, "mounted");
    // This fetches only the list of files.
    let Some(pid) = mount(node, &mount_point, &["--lazy", "tree"]) else { return };
    stop(pid, &mount_point);
    let source = Pid::from_raw(cluster.nodes[0].velod_pid()).expect("a process");
    kill_process(source, Signal::STOP).expect("it runs");
    let pid = mount(node, &mount_point, &["--timeout", "1h", "tree"]).expect("as before");
    let [first, second, third] = [(); 3].map(|()| File::open(mount_point.0.join("large")).expect("a file"));
    let map = |file: File, arguments: &[&str]| {
        Command::new("python3").args(["-c", MAP]).args(arguments).stdin(file).spawn().expect("python3 runs")
    };
    let mut reader = map(second, &["read"]);
    let about = |name: &str| fs::read_to_string(format!("/proc/{}/{name}", reader.id())).unwrap_or_default();
    wait_until("the reader waits for a page", || {
        about("maps").contains("/large") && !about("stat").contains(") R ")
    });

    for file in [first, third] {
        let mut other = map(file, &[]);
        wait_until("another process has its mapping", || other.try_wait().expect("a child").is_some());
        assert!(other.wait().expect("a child").success());
    }

    kill_process(source, Signal::CONT).expect("it runs");
    assert!(reader.wait().expect("a child").success());
    stop(pid, &mount_point);
}
