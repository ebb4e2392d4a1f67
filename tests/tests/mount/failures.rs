//! Reads through a mount while processes are killed, content is missing, or the mount ends.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use velo_tests::content::{many_files, random_file, same_file};
use velo_tests::{Node, skip, velo_executable, wait_until};

use super::{MountPoint, can_mount, cluster, limited, log_of, mount, served_by, shell, stop};

#[test]
fn readers_survive_kills_of_both_daemons() {
    if !can_mount() {
        return;
    }
    let daemons = [("velod", Node::velod_pid as fn(&Node) -> i32), ("control", Node::control_pid)];
    let (cluster, source, _) = cluster(|dir| {
        (6..).zip(daemons).for_each(|(seed, (name, _))| random_file(&dir.join(name), seed, 20 << 20));
    });
    let holder = cluster.nodes[0].velod_pid();
    let node = &cluster.nodes[1];
    let mount_point = MountPoint::new(&cluster, "mounted");
    let Some(pid) = mount(node, &mount_point, &["--lazy", "tree"]) else { return };
    for (name, daemon) in daemons {
        signal(holder, Signal::STOP);
        let reader = waiting_reader(node, &mount_point.0.join(name), &source.join(name));
        signal(daemon(node), Signal::KILL);
        signal(holder, Signal::CONT);
        assert_eq!(end_of(reader), Ok(()), "{name}: {}", log_of(node, &mount_point));
    }
    stop(pid, &mount_point);
}

#[test]
fn waiting_readers_end_when_the_holder_or_all_processes_of_the_mount_are_killed() {
    if !can_mount() {
        return;
    }
    let (mut cluster, source, _) = cluster(|dir| {
        random_file(&dir.join("first"), 1, 3 << 20);
        random_file(&dir.join("second"), 2, 3 << 20);
    });
    let [short, long] = ["short", "long"].map(|name| MountPoint::new(&cluster, name));
    let Some(pid) = mount(&cluster.nodes[1], &short, &["--lazy", "--timeout", "3s", "tree"]) else { return };
    let serving = mount(&cluster.nodes[1], &long, &["--lazy", "--timeout", "1h", "tree"]).expect("as before");
    signal(cluster.nodes[0].velod_pid(), Signal::STOP);
    let reader = waiting_reader(&cluster.nodes[1], &short.0.join("first"), &source.join("first"));
    cluster.nodes[0].kill();
    let reason = end_of(reader).expect_err("nobody has it");
    assert!(reason.contains("Input/output error"), "{reason}");

    let reader = waiting_reader(&cluster.nodes[1], &long.0.join("second"), &source.join("second"));
    kill_mount(serving, &long.0);
    let reason = end_of(reader).expect_err("nobody serves it");
    assert!(reason.contains("connection abort") || reason.contains("not connected"), "{reason}");
    wait_until("its processes have ended", || !long.has_processes());

    cluster.nodes[0].up(&[]);
    let first = fs::read(source.join("first")).expect("a file");
    wait_until("the content is back", || fs::read(short.0.join("first")).is_ok_and(|read| read == first));
    stop(pid, &short);
}

/// Starts `cmp` on a mounted file and its source, and returns once it blocks on missing content.
fn waiting_reader(node: &Node, mounted: &Path, source: &Path) -> Child {
    let blob = velo_object::BlobId::of(&fs::read(source).expect("a file"));
    let reader =
        Command::new("cmp").args([mounted, source]).env("LC_ALL", "C").stderr(Stdio::piped()).spawn();
    wait_until("the content is asked for", || {
        node.socket().jobs().expect("velod responds").iter().any(|job| job.missing.contains(&blob))
    });
    reader.expect("cmp runs")
}

/// Waits for a reader's result. Panics if it hangs, for example in uninterruptible sleep.
fn end_of(mut reader: Child) -> Result<(), String> {
    wait_until("the reader has ended", || reader.try_wait().expect("a child").is_some());
    let output = reader.wait_with_output().expect("it has ended");
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}

pub(super) fn signal(pid: i32, signal: Signal) {
    kill_process(Pid::from_raw(pid).expect("a process"), signal).expect("it runs");
}

/// Returns the standby process of a mount, or `None` if the kernel cannot resend FUSE requests.
fn standby_of(serving: Pid) -> Option<Pid> {
    let release = rustix::system::uname();
    let mut numbers = release.release().to_str().expect("a version").split(['.', '-']).map(str::parse::<u32>);
    if (numbers.next()?.ok()?, numbers.next()?.ok()?) < (6, 9) {
        return None;
    }
    let children = format!("/proc/{0}/task/{0}/children", serving.as_raw_nonzero());
    let first =
        || fs::read_to_string(&children).ok()?.split(' ').next()?.parse().ok().and_then(Pid::from_raw);
    wait_until("another process waits", || first().is_some());
    first()
}

/// Kills all processes of the mount that contains `path`, and waits until the kernel has disconnected it.
fn kill_mount(serving: Pid, path: &Path) {
    let standby = standby_of(serving);
    // A running process would replace its standby.
    kill_process(serving, Signal::STOP).expect("it runs");
    for process in standby.into_iter().chain([serving]) {
        kill_process(process, Signal::KILL).expect("it exists");
    }
    // The kernel can open a directory without a request, but it never caches `statfs`.
    wait_until("the mount is dead", || rustix::fs::statfs(path).is_err());
}

/// Returns whether a file uses passthrough. Kills the mount's processes to find out.
fn reads_directly(serving: Pid, file: &Path) -> bool {
    let open = File::open(file).expect("a mounted file");
    kill_mount(serving, file);
    open.read_at(&mut [0; 8], 1 << 20).is_ok()
}

fn time_of(dir: &Path, name: &str) -> String {
    shell(dir, &format!("stat -c %y {name}"))
}

#[test]
fn readers_survive_kills_of_the_process_that_serves() {
    if !can_mount() {
        return;
    }
    let (cluster, source, _) = cluster(|dir| {
        random_file(&dir.join("large"), 6, 40 << 20);
        random_file(&dir.join("complete"), 7, 5 << 20);
        many_files(&dir.join("small"), 8, 300, 900);
    });
    let node = &cluster.nodes[1];
    node.ok(&["get", "tree", cluster.path("copy").to_str().expect("a path")]);
    let before = MountPoint::new(&cluster, "before");
    let Some(first) = mount(node, &before, &["tree"]) else { return };
    if standby_of(first).is_none() {
        stop(first, &before);
        return skip("velo mount: this kernel does not repeat requests to a process that takes over");
    }
    let direct = reads_directly(first, &before.0.join("complete"));
    let sums = "find . -type f -print0 | LC_ALL=C sort -z | xargs -0 sha256sum";
    for arguments in [&["tree"][..], &["--no-passthrough", "tree"]] {
        let mount_point = MountPoint::new(&cluster, &format!("mounted{}", arguments.len()));
        let Some(mut serving) = mount(node, &mount_point, arguments) else { return };
        let [mounted, plain] =
            [&mount_point.0, &source].map(|dir| File::open(dir.join("complete")).expect("a file"));
        let time = time_of(&mount_point.0, ".");
        for round in 0..3 {
            std::thread::scope(|scope| {
                let reader = scope.spawn(|| shell(&mount_point.0, sums));
                let next = standby_of(serving).expect("as before");
                std::thread::sleep(Duration::from_millis(20 * round));
                kill_process(serving, Signal::KILL).expect("it runs");
                serving = next;
                assert_eq!(
                    reader.join().expect("it reads"),
                    shell(&source, sums),
                    "{}",
                    log_of(node, &mount_point)
                );
            });
            // Files that were opened before and after the takeover are both readable.
            let mut left = [0; 9000];
            let mut right = [0; 9000];
            mounted.read_exact_at(&mut left, round << 20).expect("it can be read");
            plain.read_exact_at(&mut right, round << 20).expect("it can be read");
            assert!(left == right && same_file(&mount_point.0.join("complete"), &source.join("complete")));
        }
        drop(mounted);
        assert!(log_of(node, &mount_point).contains("takes over"));
        // The kernel has not cached this directory's attributes.
        assert_eq!(time_of(&mount_point.0, "small"), time, "directories have the time of the mount");
        if arguments.len() == 1 {
            assert_eq!(reads_directly(serving, &mount_point.0.join("complete")), direct);
        } else {
            stop(serving, &mount_point);
        }
    }
}

#[test]
fn a_read_that_waits_when_its_process_is_killed_ends_later() {
    if !can_mount() {
        return;
    }
    let (cluster, source, _) = cluster(|dir| random_file(&dir.join("late"), 9, 20 << 20));
    let mount_point = MountPoint::new(&cluster, "mounted");
    let Some(serving) = mount(&cluster.nodes[1], &mount_point, &["--lazy", "tree"]) else { return };
    let Some(next) = standby_of(serving) else {
        return skip("velo mount: this kernel does not repeat requests to a process that takes over");
    };
    let holder = Pid::from_raw(cluster.nodes[0].velod_pid()).expect("a process");
    kill_process(holder, Signal::STOP).expect("it runs");
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| same_file(&mount_point.0.join("late"), &source.join("late")));
        std::thread::sleep(Duration::from_millis(500));
        assert!(!reader.is_finished(), "nobody can send it");
        kill_process(serving, Signal::KILL).expect("it runs");
        std::thread::sleep(Duration::from_millis(500));
        kill_process(holder, Signal::CONT).expect("it runs");
        assert!(reader.join().expect("it reads"));
    });
    stop(next, &mount_point);
}

#[test]
fn no_process_stays_behind_a_mount_that_was_ended() {
    if !can_mount() {
        return;
    }
    let (cluster, ..) = cluster(|dir| random_file(&dir.join("file"), 3, 1 << 20));
    let node = &cluster.nodes[1];
    let removed = MountPoint::new(&cluster, "removed");
    let Some(serving) = mount(node, &removed, &["tree"]) else { return };
    standby_of(serving);
    let open = File::open(removed.0.join("file")).expect("a mounted file");
    assert!(limited("umount", &["--lazy", removed.text()]).status.success());
    open.read_at(&mut [0; 8], 0).expect("it is served until it is closed");
    drop(open);
    wait_until("its processes have ended", || !removed.has_processes());

    // `timeout` sends the same signal twice.
    let stopped = MountPoint::new(&cluster, "stopped");
    let serving = mount(node, &stopped, &["tree"]).expect("as before");
    standby_of(serving);
    for _ in 0..2 {
        // After the first one it may have ended.
        let _ = kill_process(serving, Signal::TERM);
    }
    // In this order: the successor may still be in `exec`, where it has no command line.
    wait_until("one of its processes has removed the mount", || !stopped.is_mounted());
    wait_until("its processes have ended", || !stopped.has_processes());
}

#[test]
fn a_mount_at_a_link_by_a_node_with_a_relative_directory_is_taken_over() {
    if !can_mount() {
        return;
    }
    let (cluster, source, _) = cluster(|dir| random_file(&dir.join("file"), 4, 3 << 20));
    let node = &cluster.nodes[1];
    let mount_point = MountPoint::new(&cluster, "place");
    let link = cluster.path("link");
    std::os::unix::fs::symlink("place", &link).expect("a link");
    let mut command = Command::new(velo_executable());
    command.args(["mount", "--background", "--json", "tree"]).arg(&link).current_dir(&node.dir);
    command.envs([("VELO_DATA_DIR", "data"), ("VELO_CONFIG", "velo.toml")]);
    let Some(serving) = served_by(&command.output().expect("velo runs")) else { return };
    let Some(next) = standby_of(serving) else {
        stop(serving, &mount_point);
        return skip("velo mount: this kernel does not repeat requests to a process that takes over");
    };
    kill_process(next, Signal::KILL).expect("it runs");
    wait_until("another one waits", || standby_of(serving) != Some(next));
    let next = standby_of(serving).expect("as before");
    kill_process(serving, Signal::KILL).expect("it runs");
    assert!(same_file(&mount_point.0.join("file"), &source.join("file")));
    stop(next, &mount_point);
}

#[test]
fn a_read_that_cannot_be_served_fails_and_a_dead_mount_is_replaced() {
    if !can_mount() {
        return;
    }
    let (mut cluster, source, _) = cluster(|dir| {
        random_file(&dir.join("here"), 7, 3 << 20);
        random_file(&dir.join("missing"), 8, 3 << 20);
        fs::write(dir.join("small"), "small and missing").expect("a file");
    });
    let mount_point = MountPoint::new(&cluster, "mounted");
    let Some(first) = mount(&cluster.nodes[1], &mount_point, &["--lazy", "--timeout", "8s", "tree"]) else {
        return;
    };
    assert!(same_file(&mount_point.0.join("here"), &source.join("here")));
    cluster.nodes[0].kill();
    let node = &cluster.nodes[1];
    for name in ["missing", "small"] {
        let started_at = Instant::now();
        let error = fs::read(mount_point.0.join(name)).expect_err("nobody has it");
        assert_eq!(error.raw_os_error(), Some(rustix::io::Errno::IO.raw_os_error()), "{name}");
        assert!(
            started_at.elapsed() >= Duration::from_secs(8),
            "it gave up after {:?}",
            started_at.elapsed()
        );
    }
    let missing = velo_object::BlobId::of(&fs::read(source.join("missing")).expect("a file"));
    let log = log_of(node, &mount_point);
    assert!(log.contains(&missing.to_string()) && log.contains("path=\"small\""), "{log}");
    assert!(same_file(&mount_point.0.join("here"), &source.join("here")), "what is here can be read");

    // Killing both processes leaves a dead mount. Files that are open with passthrough stay readable.
    let open = File::open(mount_point.0.join("here")).expect("a mounted file");
    kill_mount(first, &mount_point.0);
    let mut buffer = [0; 8];
    if open.read_at(&mut buffer, 1 << 20).is_ok() {
        assert_eq!(buffer, fs::read(source.join("here")).expect("a file")[1 << 20..][..8]);
    }
    let second = mount(node, &mount_point, &["--lazy", "tree"]).expect("the dead mount is replaced");
    assert!(same_file(&mount_point.0.join("here"), &source.join("here")));
    let refused = node.run(&["mount", "tree", mount_point.text()]);
    let reason = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && reason.contains("umount"), "{reason}");
    stop(second, &mount_point);
}
