//! `velo run`: visibility, private writes, shared pages, limits, signals and cleanup.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use tar::EntryType::{Regular, Symlink};
use velo_tests::content::{change_files, many_files, random_file};
use velo_tests::registry::{Registry, archive};
use velo_tests::{Cluster, has_program, skip, text, velo_executable, wait_until};

use super::{assert_fails, json, shell, stdout, velo, write};

pub const NOBODY: u32 = 65534;

pub fn can_run() -> bool {
    let can_run = has_program("bwrap") && rustix::process::geteuid().is_root();
    if !can_run {
        skip("velo run: the tests need bubblewrap and root");
    }
    can_run
}

/// Creates a root file system: a few programs of the host with their libraries.
fn write_root(root: &Path) {
    write(&root.join("data/file"), "original\n");
    let script =
        "for p in sh cat grep sleep; do cp --parents /bin/$p $(ldd /bin/$p | grep -o '/[^ ]*') .; done";
    stdout(&mut shell(root, script));
}

/// Starts a node that has such a tree under the name `root`.
fn cluster_with_root() -> Option<Cluster> {
    let cluster = can_run().then(|| Cluster::start(1))?;
    let root = cluster.path("root");
    write_root(&root);
    cluster.nodes[0].ok(&["put", text(&root), "--name", "root"]);
    Some(cluster)
}

pub fn run(cluster: &Cluster, options: &[&str], script: &str) -> Command {
    velo(&cluster.nodes[0], &[&["run"], options, &["--", "sh", "-ec", script]].concat())
}

/// A tenant that has printed its first line. It is killed on drop.
struct Running(Child, BufReader<ChildStdout>);

impl Running {
    fn start(mut command: Command) -> (Self, String) {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let mut running = Self(child, output);
        let mut line = String::new();
        assert_ne!(running.1.read_line(&mut line).unwrap(), 0);
        (running, line.trim().to_owned())
    }

    /// Returns the remaining output, once no process of the tenant is left to write any.
    fn output(&mut self) -> String {
        let mut output = String::new();
        self.1.read_to_string(&mut output).unwrap();
        output
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_tenant_reads_its_mounts_after_the_node_has_stopped() {
    let Some(mut cluster) = can_run().then(|| Cluster::start(2)) else { return };
    let model = cluster.path("model");
    many_files(&model, 1, 300, 20_000);
    // A mount otherwise keeps only 64 unused files open.
    (0..70).for_each(|shard| random_file(&model.join(format!("shard-{shard}")), shard, 140_000));
    let checksum = "find . -type f | LC_ALL=C sort | xargs cat | cksum";
    let mut expected = String::new();
    for (seed, name) in [(2, "old"), (3, "new")] {
        change_files(&model, seed, [5, 200], 30_000);
        cluster.nodes[1].ok(&["put", text(&model), "--name", name]);
        cluster.wait_for_names("");
        cluster.nodes[0].ok(&["pin", name]);
        expected += &(stdout(&mut shell(&model, checksum)) + "\n");
    }
    wait_until("a pack is thin", || cluster.nodes[0].counter("store_shared_bytes_total") > 0);
    let script = format!("echo /proc/$$/fd/*; read go; cd /old; {checksum}; cd /new; {checksum}");
    let (mut tenant, descriptors) =
        Running::start(run(&cluster, &["--mount=old:/old", "--mount=new:/new"], &script));
    assert!(descriptors.split(' ').count() < 10, "the tenant has the store's files: {descriptors}");
    cluster.nodes[0].stop();
    writeln!(tenant.0.stdin.as_mut().unwrap()).unwrap();
    wait_until("the tenant ends", || tenant.0.try_wait().unwrap().is_some());
    assert_eq!(tenant.output(), expected);
    assert!(tenant.0.wait().unwrap().success());
}

#[test]
fn a_tenant_keeps_the_files_that_reach_the_store_after_its_start() {
    let Some(mut cluster) = can_run().then(|| Cluster::start(2)) else { return };
    if !Path::new("/dev/fuse").exists() {
        return skip("mounts of velo run: there is no /dev/fuse");
    }
    let size_bytes = 20 << 20;
    for (seed, name) in [(1, "remote"), (2, "placed")] {
        fs::create_dir(cluster.path(name)).unwrap();
        random_file(&cluster.path(name).join("weights"), seed, size_bytes);
        cluster.nodes[1].ok(&["put", text(&cluster.path(name)), "--name", name]);
    }
    cluster.wait_for_names("");
    cluster.nodes[0].ok(&["get", "placed", text(&cluster.path("dest"))]);
    let checksum = "cksum remote/weights placed/weights";
    let options = ["--mount=remote:/remote", "--mount=placed:/placed"];
    let (mut tenant, _) = Running::start(run(&cluster, &options, &format!("echo; read go; {checksum}")));
    wait_until("both stored files are open", || {
        let descriptors = fs::read_dir(format!("/proc/{}/fd", tenant.0.id())).unwrap().flatten();
        let files = descriptors.filter_map(|entry| fs::metadata(entry.path()).ok());
        files.filter(|file| file.len() == size_bytes && file.permissions().readonly()).count() == 2
    });
    cluster.nodes[0].stop();
    writeln!(tenant.0.stdin.as_mut().unwrap()).unwrap();
    wait_until("the tenant ends", || tenant.0.try_wait().unwrap().is_some());
    assert_eq!(tenant.output().trim(), stdout(&mut shell(cluster.scratch.path(), checksum)));
}

#[test]
fn twenty_tenants_share_pages_but_neither_files_nor_processes() {
    let Some(cluster) = cluster_with_root() else { return };
    let node = &cluster.nodes[0];
    let options = ["--rootfs", "root", "--mount", "root:/weights"];
    let script = "for f in /data/file /weights/data/file /tmp/own /dev/shm/own; do echo private >> $f; done
                  echo ready; read go; cat /proc/$$/smaps_rollup";
    let mut tenants: Vec<_> = (0..20).map(|_| Running::start(run(&cluster, &options, script)).0).collect();
    let script = format!(
        "cat /data/file /weights/data/file; echo /proc/[0-9]* /dev/shm/* /tmp/* $VELO_POOL; test ! -e {}
         grep -E '^(CapEff|NoNewPrivs|Seccomp):' /proc/self/status",
        text(&cluster.path("root"))
    );
    assert_eq!(
        stdout(&mut run(&cluster, &options, &script)),
        "original\noriginal\n/proc/1 /proc/2 /dev/shm/* /tmp/*\nCapEff:\t0000000000000000\nNoNewPrivs:\t1\nSeccomp:\t2"
    );
    tenants[0].0.stdin.take().unwrap().write_all(b"\n").unwrap();
    let memory = tenants[0].output();
    let kib = |key| {
        memory.split_whitespace().skip_while(|word| *word != key).nth(1).unwrap().parse::<u64>().unwrap()
    };
    assert!(kib("Pss_File:") * 3 < kib("Rss:") - kib("Anonymous:"), "{memory}");

    assert_eq!(json(&mut velo(node, &["env", "prune", "--all"]))["removed"], 0);
    drop(tenants);
    assert_eq!(json(&mut velo(node, &["env", "prune"]))["removed"], 1);
    node.ok(&["verify"]);
}

#[test]
fn an_image_is_the_root_and_follows_its_tag() {
    let Some(registry) = can_run().then(Registry::start).flatten() else { return };
    let cluster = Cluster::start_with(1, &registry.settings());
    let root = cluster.path("root");
    let url = format!("oci://{}/app:v1", registry.address);
    write_root(&root);
    let base = shell(&root, "tar -cf - .").output().unwrap().stdout;
    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let options = ["--rootfs", &url, "--mount", &format!("{url}:/image")];
    let script = "grep -q tenant /etc/hosts; echo private >> /data/file; cat /data/file /image/data/*";
    registry.push_image("app", "v1", architecture, &[&base]);
    assert_eq!(stdout(&mut run(&cluster, &options, script)), "original\nprivate\noriginal");

    let top = archive(&[
        ("data/.wh.file", Regular, 0o644, b""),
        ("data/new", Regular, 0o644, b"new"),
        ("etc/hosts", Symlink, 0o777, b"/missing"),
    ]);
    registry.push_image("app", "v1", architecture, &[&base, &top]);
    assert_eq!(stdout(&mut run(&cluster, &options, script)), "private\nnew");
    assert_fails(&mut run(&cluster, &["--mount", &url], "true"), "an absolute path at the end");
}

#[test]
fn root_and_other_users_get_immutable_blobs_and_limited_writes() {
    let Some(cluster) = cluster_with_root() else { return };
    let node = &cluster.nodes[0];
    let put = |path: &Path| node.json(&["put", text(path)])["id"].as_str().unwrap().to_owned();
    random_file(&cluster.path("large"), 1, 3 << 20);
    let [tree, small, large] = ["root/data", "root/data/file", "large"].map(|path| put(&cluster.path(path)));
    let options =
        [format!("--mount={tree}:/data"), format!("--blob={small}:SMALL"), format!("--blob={large}:LARGE")];
    let script = "echo more >> /data/file; cat /data/file
        for blob in /dev/fd/$SMALL /dev/fd/$LARGE; do echo >> $blob || truncate -s 1 $blob || wc -c < $blob; done
        cat /dev/fd/$LARGE > /tmp/copy || echo full";
    let check = |mut command: Command| {
        command.args(["--scratch", "2M"]).args(&options).args(["sh", "-c", script]);
        assert_eq!(stdout(&mut command), "original\nmore\n9\n3145728\nfull");
    };
    check(velo(node, &["run"]));
    check(velo(node, &["run", "--copy"]));

    // Ids in a warm pool need no node.
    let home = tempfile::tempdir().unwrap();
    let mut copy = shell(home.path(), &format!(r#"cp -a "$0" "$1" .; chown -R {NOBODY}:{NOBODY} ."#));
    stdout(copy.arg(node.dir.join("pool")).arg(velo_executable().canonicalize().unwrap()));
    let as_user = || {
        let mut command = Command::new(home.path().join(velo_executable().file_name().unwrap()));
        command.uid(NOBODY).gid(NOBODY).current_dir(&home).env_clear().env("HOME", home.path());
        command.env("PATH", "/usr/bin:/bin").env("VELO_POOL", "pool").arg("run");
        command
    };
    check(as_user());
    assert_fails(as_user().args(["--memory", "8G", "true"]), "cannot enforce the memory limit");
}

#[test]
fn status_signals_and_the_terminal_pass_through_and_nothing_is_left() {
    let Some(cluster) = can_run().then(|| Cluster::start(1)) else { return };
    let script = "test -w /var/tmp; cat /etc/os-release /etc/protocols /etc/services | cksum";
    assert_eq!(stdout(&mut run(&cluster, &[], script)), stdout(&mut shell(Path::new("/"), script)));
    let network = fs::read_link("/proc/self/ns/net").unwrap();
    for (mode, is_shared) in [("none", false), ("host", true)] {
        assert_eq!(
            stdout(&mut run(&cluster, &["--net", mode], "readlink /proc/self/ns/net")) == text(&network),
            is_shared
        );
    }
    let (mut tenant, _) =
        Running::start(run(&cluster, &[], "trap 'echo bye; exit 7' TERM; sleep 9999 & echo; wait"));
    kill_process(Pid::from_child(&tenant.0), Signal::TERM).unwrap();
    assert_eq!((&*tenant.output(), tenant.0.wait().unwrap().code()), ("bye\n", Some(7)));

    let inner = run(&cluster, &[], "test -t 0; echo terminal > /dev/tty");
    let mut terminal = Command::new("python3");
    terminal
        .args(["-c", "import pty, sys; pty.spawn(sys.argv[1:])"])
        .arg(inner.get_program())
        .args(inner.get_args());
    assert_eq!(stdout(terminal.env("VELO_POOL", cluster.path("pool"))), "terminal");

    let limits = ["--memory", "64M", "--cpus", "1.5", "--pids", "20"];
    let probe = run(&cluster, &limits, "true").output().unwrap();
    if String::from_utf8_lossy(&probe.stderr).contains("cannot enforce") {
        return skip("velo run: this host cannot enforce limits");
    }
    assert_fails(
        &mut run(&cluster, &limits, "dd if=/dev/zero of=/dev/null bs=200M count=1"),
        "lack of memory",
    );
    let script = "cd /sys/fs/cgroup; cat memory.max || cat memory/memory.limit_in_bytes";
    assert_eq!(stdout(&mut run(&cluster, &limits, script)), (64 << 20).to_string());
    let (mut tenant, _) = Running::start(run(&cluster, &limits, "sleep 9999 & echo; wait"));
    let script = format!(
        "name=$(grep -ho 'velo-run-[0-9a-f]*$' /proc/$(pgrep -P {} bwrap)/cgroup | head -1); find . -name $name || true",
        tenant.0.id()
    );
    let root = Path::new("/sys/fs/cgroup");
    let cgroups: Vec<_> = stdout(&mut shell(root, &script)).lines().map(|dir| root.join(dir)).collect();
    let has = |file, value| {
        cgroups.iter().any(|dir| fs::read_to_string(dir.join(file)).is_ok_and(|text| text.trim() == value))
    };
    assert!(has("pids.max", "20") && (has("cpu.cfs_quota_us", "150000") || has("cpu.max", "150000 100000")));
    tenant.0.kill().unwrap();
    wait_until("the cgroups are gone", || !cgroups.iter().any(|dir| dir.exists()));
    assert_eq!(tenant.output(), "");
    assert_eq!(cluster.nodes[0].dir.join("pool/mount").read_dir().unwrap().count(), 0);
}
