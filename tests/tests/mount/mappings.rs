//! The page cache of a file that is still arriving, and the processes that map it, as the ranks of an engine do.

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

/// Compares a file with another, by reads or through a mapping. Prints the MiB that the first has in the page cache.
const READ: &str = "
import ctypes, mmap, sys, time
with open(sys.argv[1], 'rb', buffering=0) as file, open(sys.argv[2], 'rb') as source:
    reader = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) if sys.argv[3] == 'mapped' else file
    while expected := source.read(1 << 20):
        assert reader.read(1 << 20) == expected
    CACHESTAT, pages = 451, (ctypes.c_uint64 * 5)()
    for _ in range(1000 if reader is file else 10):
        time.sleep(0.02)
        assert ctypes.CDLL(None).syscall(CACHESTAT, file.fileno(), (ctypes.c_uint64 * 2)(), pages, 0) == 0
        if pages[0] >> 8 <= 20:
            break
    print(pages[0] >> 8, end='')
";

#[test]
fn an_arriving_file_is_cached_once_unless_it_is_mapped() {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    let version = Vec::from_iter(release.split('.').take(2).filter_map(|part| part.parse::<u32>().ok()));
    if version < vec![6, 9] || !has_program("python3") {
        return skip("velo mount: the test of the page cache needs Linux 6.9 and python3");
    }
    if !can_mount() {
        return;
    }
    let (cluster, source, _) = cluster(|dir| {
        random_file(&dir.join("read"), 1, 48 << 20);
        random_file(&dir.join("mapped"), 2, 48 << 20);
    });
    let mount_point = MountPoint::new(&cluster, "mounted");
    let Some(pid) = mount(&cluster.nodes[1], &mount_point, &["--lazy", "tree"]) else { return };
    let [read, mapped] = ["read", "mapped"].map(|name| {
        let files = [mount_point.0.join(name), source.join(name)];
        let output =
            Command::new("python3").args(["-c", READ]).args(files).arg(name).output().expect("python3");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).parse::<u64>().expect("a number")
    });
    // The kernel may drop some pages by itself.
    assert!(read <= 20 && mapped > 20, "{read} and {mapped} MiB");
    stop(pid, &mount_point);
}
