//! Crash consistency: strace kills velod at every writing system call of a put and of a pull. After each
//! restart, every acknowledged blob must be readable, and every complete blob must match its id.
//!
//! `tests/run` kills at the first invocations of each call and then at doubling counts. `tests/run --full`
//! kills at every invocation.

use std::fs;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use velo_object::{BlobId, NodeId, ObjectId};
use velo_socket::Client;
use velo_tests::content::{assert_same, many_files, random_file};
use velo_tests::local::{self, read};
use velo_tests::{Node, Settings, full, has_program, skip, text, velo_executable, wait_until};

/// Defines the tests for a group of system calls, with the fewest kills that each must cause.
macro_rules! kill_at {
    ($group:ident, $calls:expr, put: $put:expr, pull: $pull:expr, update: $update:expr) => {
        mod $group {
            #[test]
            fn a_put_survives_a_kill() {
                super::kill_puts(&$calls, $put);
            }

            #[test]
            fn a_pull_survives_a_kill() {
                super::kill_pulls(&$calls, $pull);
            }

            #[test]
            fn an_image_survives_a_kill_of_its_update() {
                super::kill_updates(&$calls, $update);
            }
        }
    };
}

// All system calls with which the store modifies the disk.
kill_at!(writes, ["write", "pwrite64", "pwritev", "copy_file_range"], put: 6, pull: 6, update: 3);
// `velo vm get` makes none of these calls here.
kill_at!(flushes, ["fsync", "fdatasync", "msync"], put: 3, pull: 3, update: 0);
kill_at!(attributes, ["fallocate", "ftruncate", "fchmod", "ioctl"], put: 3, pull: 3, update: 2);
kill_at!(links, ["rename", "renameat", "renameat2", "linkat", "unlink", "unlinkat"], put: 2, pull: 2, update: 1);
kill_at!(creation, ["mkdir", "mkdirat", "openat"], put: 7, pull: 7, update: 5);

/// Upper limit of the invocation count, far above the count of any call in one run.
const LAST_HIT: u32 = 1 << 15;

/// A velod without velo-control, which the test controls through its socket.
struct Velod {
    node: Node,
    child: Option<Child>,
}

impl Velod {
    fn new(dir: &Path) -> Self {
        let node = Node::new(dir, &Settings::default());
        node.ok(&["cluster", "init"]);
        Self { node, child: None }
    }

    fn start(&mut self, inject: Option<&str>) {
        let data = self.node.dir.join("data");
        let _ = fs::remove_file(data.join("run/velod.json"));
        let mut command = match inject {
            None => Command::new(velo_executable()),
            Some(inject) => {
                let mut command = Command::new("strace");
                command.args(["-f", "-qq", "-o", "/dev/null", "-e", inject]).arg(velo_executable());
                command
            }
        };
        let log =
            fs::OpenOptions::new().create(true).append(true).open(self.node.dir.join("log")).expect("a log");
        command.arg("--config").arg(self.node.dir.join("velo.toml")).arg("--data-dir").arg(&data);
        command.args(["daemon", "data"]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        self.child = Some(command.spawn().expect("velod starts"));
    }

    /// Waits until velod is ready. Returns false if it died first.
    fn ready(&mut self) -> bool {
        let mut alive = true;
        wait_until("velod is ready or dead", || {
            let child = self.child.as_mut().expect("started");
            alive = child.try_wait().expect("a child").is_none();
            !alive || self.node.listen().is_some()
        });
        alive
    }

    /// Ends velod after an operation, and returns whether the injected signal had killed it. Only that signal
    /// may fail the operation, and strace exits some time after it.
    fn end_after(&mut self, succeeded: bool) -> bool {
        if !succeeded || self.socket().is_none_or(|mut socket| socket.pins().is_err()) {
            let child = self.child.as_mut().expect("started");
            wait_until("velod is dead after a failure", || child.try_wait().expect("a child").is_some());
        }
        self.end()
    }

    /// Kills velod. Returns true if the injected signal had killed it already, and panics on any other exit.
    fn end(&mut self) -> bool {
        let Some(mut child) = self.child.take() else { return false };
        let died = child.try_wait().expect("a child");
        if died.is_none() && self.node.listen().is_some() {
            // strace's child is velod itself; killing only strace would leave it running.
            let number = self.node.velod_pid();
            if let Some(pid) = rustix::process::Pid::from_raw(number) {
                let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
            }
            // strace ends when the last thread of velod is gone; until then one of them holds the store's
            // lock.
            wait_until("velod dies", || child.try_wait().expect("a child").is_some());
        }
        let _ = child.kill();
        let _ = child.wait();
        if let Some(status) = died
            && !std::thread::panicking()
        {
            assert!(killed(status), "velod ended by itself ({status}):\n{}", self.node.log_tail());
        }
        died.is_some()
    }

    fn socket(&self) -> Option<Client> {
        Client::connect(&self.node.dir.join("data/run/velod.sock")).ok()
    }
}

impl Drop for Velod {
    fn drop(&mut self) {
        self.end();
    }
}

/// Asserts that every complete blob matches its id.
fn check_all(socket: &mut Client) {
    let mut after = None;
    loop {
        let page = socket.list(after, 1000).expect("velod responds");
        let Some((last, _)) = page.last() else { break };
        after = Some(*last);
        for (blob, _) in page.iter().filter(|(_, stat)| stat.complete) {
            assert_eq!(BlobId::of(&read(socket, *blob)), *blob, "a blob visible as complete has other bytes");
        }
    }
}

/// Returns whether a process died of SIGKILL. strace passes on the signal of its tracee, or exits with 137.
fn killed(status: ExitStatus) -> bool {
    status.signal() == Some(9) || status.code() == Some(137)
}

/// Runs `true` under strace with one `-e` option, and returns the exit status.
fn probe(option: &str) -> Option<ExitStatus> {
    let mut command = Command::new("strace");
    command.args(["-f", "-qq", "-o", "/dev/null", "-e", option, "true"]);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status().ok()
}

/// Returns the calls at which strace can inject a signal, and reports skips for the others.
fn injectable(calls: &[&'static str]) -> Vec<&'static str> {
    if !has_program("strace") {
        skip("the crash tests: strace is not installed");
        return Vec::new();
    }
    if !probe("inject=execve:signal=KILL:when=1").is_some_and(killed)
        && !probe("inject=openat:signal=KILL:when=1").is_some_and(killed)
    {
        skip("the crash tests: strace may not trace, or cannot inject signals, on this machine");
        return Vec::new();
    }
    let known = |call: &&&str| {
        let known = probe(&format!("trace={call}")).is_some_and(|status| status.success());
        if !known {
            skip(&format!("the crash tests for {call}: strace does not know this call here"));
        }
        known
    };
    calls.iter().filter(known).copied().collect()
}

/// Returns the next invocation to kill at, up to [`LAST_HIT`].
fn next_hit(hit: u32) -> Option<u32> {
    let next = if full() || hit < 3 { hit + 1 } else { hit * 2 };
    (next <= LAST_HIT).then_some(next)
}

/// Runs `attempt` for later and later invocations of each call, until it returns that nothing was killed.
fn for_each_kill(calls: &[&str], min_kills: u32, attempt: impl Fn(&str, u32) -> bool) {
    let mut kills = 0;
    for call in calls {
        let invocations = std::iter::successors(Some(1), |when| next_hit(*when));
        kills += invocations.take_while(|when| attempt(call, *when)).count() as u32;
    }
    println!("{kills} kills");
    assert!(kills >= min_kills, "only {kills} kills: the injection does not work");
}

struct Source {
    _scratch: tempfile::TempDir,
    path: PathBuf,
}

fn source() -> Source {
    let scratch = tempfile::Builder::new().prefix("velo-crash-").tempdir().expect("a directory");
    let path = scratch.path().join("source");
    many_files(&path, 1, 300, 2000);
    random_file(&path.join("large"), 2, 8 << 20);
    Source { _scratch: scratch, path }
}

fn id_of(output: &std::process::Output) -> Option<ObjectId> {
    let value: serde_json::Value = serde_json::from_slice(&output.stdout).ok()?;
    value["id"].as_str()?.parse().ok()
}

fn kill_puts(calls: &[&'static str], min_kills: u32) {
    let calls = injectable(calls);
    if calls.is_empty() {
        return;
    }
    let source = source();
    for_each_kill(&calls, min_kills, |call, when| {
        let scratch = tempfile::Builder::new().prefix("velo-crash-").tempdir().expect("a directory");
        let mut velod = Velod::new(&scratch.path().join("node"));
        velod.start(Some(&format!("inject={call}:signal=KILL:when={when}")));
        let mut acknowledged = None;
        if velod.ready() {
            let output = velod.node.run(&["--json", "put", text(&source.path)]);
            if output.status.success() {
                acknowledged = Some(id_of(&output).expect("put prints the id"));
            }
        }
        let hit = velod.end_after(acknowledged.is_some());
        velod.start(None);
        assert!(velod.ready(), "{call} {when}: velod does not start again:\n{}", velod.node.log_tail());
        let mut socket = velod.socket().expect("velod responds");
        check_all(&mut socket);
        if let Some(id) = acknowledged {
            let dest = scratch.path().join("dest");
            assert_eq!(
                BlobId::of(&read(&mut socket, id.blob)),
                id.blob,
                "{call} {when}: the acknowledged tree is lost"
            );
            assert!(socket.pins().expect("velod responds").contains(&id), "{call} {when}: its pin is lost");
            materialise(&velod, id, &dest);
            assert_same(&source.path, &dest);
        }
        let again = velod.node.run(&["--json", "put", text(&source.path)]);
        assert!(again.status.success(), "{call} {when}: a second put fails: {again:?}");
        hit
    });
}

/// Writes a tree to `dest`, using only velod's socket.
fn materialise(velod: &Velod, id: ObjectId, dest: &Path) {
    let mut socket = velod.socket().expect("velod responds");
    let table = read(&mut socket, id.blob);
    let tree = velo_object::Tree::parse(table).expect("a valid tree");
    fs::create_dir_all(dest).expect("a directory");
    for entry in tree.iter() {
        use std::os::unix::ffi::OsStrExt as _;
        let path = dest.join(std::ffi::OsStr::from_bytes(entry.path));
        if entry.kind == velo_object::EntryKind::Directory {
            fs::create_dir_all(path).expect("a directory");
        } else {
            fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
            fs::write(path, read(&mut socket, entry.blob)).expect("a file");
        }
    }
}

fn kill_pulls(calls: &[&'static str], min_kills: u32) {
    let calls = injectable(calls);
    if calls.is_empty() {
        return;
    }
    let source = source();
    let cluster = velo_tests::Cluster::start(1);
    let provider = &cluster.nodes[0];
    let id: ObjectId =
        provider.json(&["put", text(&source.path)])["id"].as_str().expect("an id").parse().expect("an id");
    let member = velo_socket::Member {
        node: provider.id().parse::<NodeId>().expect("a node id"),
        name: "provider".to_owned(),
        addresses: vec![provider.listen().expect("it listens")],
        zone: "default".to_owned(),
    };
    for_each_kill(&calls, min_kills, |call, when| {
        let scratch = tempfile::Builder::new().prefix("velo-crash-").tempdir().expect("a directory");
        let mut velod =
            Velod { node: Node::new(&scratch.path().join("node"), &Settings::default()), child: None };
        copy_identity(&cluster, &velod.node);
        velod.start(Some(&format!("inject={call}:signal=KILL:when={when}")));
        let status = velod.ready().then(|| pull(&velod, &member, id)).flatten();
        let acknowledged = status.is_some_and(|status| status.state == velo_socket::JobState::Complete);
        let hit = velod.end_after(acknowledged);
        velod.start(None);
        assert!(velod.ready(), "{call} {when}: velod does not start again:\n{}", velod.node.log_tail());
        check_all(&mut velod.socket().expect("velod responds"));
        if acknowledged {
            let kept = scratch.path().join("kept");
            materialise(&velod, id, &kept);
            assert_same(&source.path, &kept);
        }
        let status =
            pull(&velod, &member, id).unwrap_or_else(|| panic!("{call} {when}: {}", velod.node.log_tail()));
        assert_eq!(status.state, velo_socket::JobState::Complete, "{call} {when}");
        let dest = scratch.path().join("dest");
        materialise(&velod, id, &dest);
        assert_same(&source.path, &dest);
        hit
    });
}

/// `velo vm get` itself is killed: the base is never damaged, DEST is the old version or the new one, and the
/// same command completes.
fn kill_updates(calls: &[&'static str], min_kills: u32) {
    let calls = injectable(calls);
    if calls.is_empty() {
        return;
    }
    let cluster = velo_tests::Cluster::start(1);
    let node = &cluster.nodes[0];
    let image = cluster.path("image");
    let base = cluster.path("base");
    let dest = cluster.path("dest");
    random_file(&image, 3, 5 << 20);
    let old = fs::read(&image).expect("it was made");
    node.ok(&["vm", "put", text(&image), "--name", "vm"]);
    let mut new = old.clone();
    new[3000..3100].fill(0);
    new[(2 << 20) + 5..(4 << 20) - 7].fill(1);
    fs::write(&image, &new).expect("free space");
    node.ok(&["vm", "put", text(&image), "--base", "vm", "--name", "vm"]);
    fs::write(&base, &old).expect("free space");
    let arguments = ["vm", "get", "vm", text(&dest), "--from", text(&base)];
    for_each_kill(&calls, min_kills, |call, when| {
        fs::write(&dest, &old).expect("free space");
        let traced = node.command(&arguments);
        let mut command = Command::new("strace");
        command.args([
            "-f",
            "-qq",
            "-o",
            "/dev/null",
            "-e",
            &format!("inject={call}:signal=KILL:when={when}"),
        ]);
        command.arg(traced.get_program()).args(traced.get_args());
        let ended = command.stdin(Stdio::null()).output().expect("strace runs");
        let hit = killed(ended.status);
        assert!(hit || ended.status.success(), "{call} {when}: {ended:?}");
        let there = fs::read(&dest).expect("DEST never goes");
        assert!(there == new || (hit && there == old), "{call} {when}: DEST is neither version");
        assert!(fs::read(&base).expect("the file exists") == old, "{call} {when}: the base was changed");
        node.ok(&arguments);
        assert!(
            fs::read(&dest).expect("it was written") == new,
            "{call} {when}: the rerun gives other bytes"
        );
        hit
    });
}

/// Gives a node without velo-control a certificate, by copying the identity of a node that has joined.
fn copy_identity(cluster: &velo_tests::Cluster, node: &Node) {
    let made = cluster.path("joined");
    if !made.exists() {
        let mut joining = Node::new(&made, &Settings::default());
        let token =
            cluster.nodes[0].json(&["cluster", "token"])["token"].as_str().expect("a token").to_owned();
        let address = cluster.nodes[0].listen().expect("it listens").to_string();
        joining.up(&["--join", &address, "--token", &token]);
        joining.stop();
    }
    let to = node.dir.join("data/identity");
    fs::create_dir_all(&to).expect("a directory");
    for entry in fs::read_dir(made.join("data/identity")).expect("an identity") {
        let entry = entry.expect("an entry");
        fs::copy(entry.path(), to.join(entry.file_name())).expect("a copy");
    }
}

fn pull(velod: &Velod, member: &velo_socket::Member, id: ObjectId) -> Option<velo_socket::JobStatus> {
    let mut socket = velod.socket()?;
    socket.set_members(vec![member.clone()]).ok()?;
    let job = local::pull(&mut socket, id, vec![member.node]).ok()?;
    local::finish(&mut socket, job).ok()
}

#[test]
fn only_a_death_by_the_signal_is_a_hit() {
    let ended = |script: &str| Command::new("sh").args(["-c", script]).status().expect("a shell");
    assert!(killed(ended("kill -9 $$")));
    assert!(killed(ended("exit 137")));
    assert!(!killed(ended("exit 0")));
    assert!(!killed(ended("exit 1")), "as strace ends where it may not trace, or does not know a call");
    assert!(!killed(ended("kill -15 $$")));
    if has_program("strace") {
        let unknown = probe("trace=no_such_call").expect("strace runs");
        assert!(!unknown.success() && !killed(unknown));
    }
    let mut hit = 1;
    while let Some(next) = next_hit(hit) {
        assert!(next > hit);
        hit = next;
    }
    assert!(hit <= LAST_HIT);
}
