//! Fault injection: each system call of the store fails once, with each plausible error. The operation must
//! succeed or return a store error, and a retry must succeed. Afterwards the store must reopen with all
//! acknowledged content intact.
//!
//! strace injects the errors. It can only fake results, so the preloaded `writes.c` produces short and lost
//! writes.
//!
//! A few hundred failures are sampled. With `VELO_FULL` set, every call fails.

mod workload;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs;
use std::ops::{ControlFlow, RangeInclusive};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use parking_lot::Mutex;
use tempfile::TempDir;
use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_skip::skip;
use velo_store::Store;

use crate::fixtures::read;

const DIR: &str = "VELO_FAULTS_DIR";
const MANY: &str = "VELO_FAULTS_MANY";
const VERSIONS: &str = "VELO_FAULTS_VERSIONS";
const CHAINS: &str = "VELO_FAULTS_CHAINS";

const OPENING: &[&str] = &["EIO", "EMFILE", "ENOSPC", "EDQUOT", "EINTR"];
const WRITING: &[&str] = &["EIO", "ENOSPC", "EDQUOT", "EINTR"];
const READING: &[&str] = &["EIO", "EINTR"];

/// The file system calls of the store, with their errors. Memory and thread calls are out of scope.
const CALLS: &[(&str, &[&str])] = &[
    ("openat", OPENING),
    ("fcntl", &["EMFILE", "EIO"]),
    ("write", WRITING),
    ("pwrite64", WRITING),
    ("writev", WRITING),
    ("pwritev", WRITING),
    ("ftruncate", WRITING),
    ("fallocate", WRITING),
    ("fsync", WRITING),
    ("fdatasync", WRITING),
    ("syncfs", WRITING),
    ("sync_file_range", WRITING),
    ("mkdir", WRITING),
    ("rmdir", WRITING),
    ("rename", WRITING),
    ("link", WRITING),
    ("linkat", WRITING),
    ("unlink", WRITING),
    ("unlinkat", WRITING),
    ("chmod", WRITING),
    ("fchmod", WRITING),
    ("read", READING),
    ("pread64", READING),
    ("lseek", READING),
    ("getdents64", READING),
    ("flock", READING),
    ("statx", READING),
    ("stat", READING),
    ("fstat", READING),
    ("newfstatat", READING),
    ("statfs", READING),
    ("fstatfs", READING),
    ("readlink", READING),
    ("fadvise64", READING),
    // std panics on any other error when it closes a directory.
    ("close", &["EINTR"]),
];

/// Not a test by itself: the process in which a call fails.
#[test]
fn the_victim() {
    let Some(dir) = std::env::var_os(DIR) else { return };
    match std::env::var_os(MANY) {
        Some(_) => workload::run_many(Path::new(&dir)),
        None if std::env::var_os(CHAINS).is_some() => workload::run_chains(Path::new(&dir)),
        None if std::env::var_os(VERSIONS).is_some() => workload::run_versions(Path::new(&dir)),
        None => workload::run(Path::new(&dir)),
    }
    // Exit before an injected error can hit the test harness.
    std::process::exit(0);
}

fn full() -> bool {
    std::env::var_os("VELO_FULL").is_some()
}

/// A template store and a directory for its copies, on tmpfs if possible because of the many flushes.
struct Fixture {
    scratch: TempDir,
    /// Pinned in the store.
    tree: ObjectId,
}

/// The result of a victim process.
struct Run {
    status: ExitStatus,
    reports: Vec<String>,
    errors: String,
    dir: PathBuf,
}

impl Fixture {
    fn new() -> Self {
        let new = |dir: &Path| tempfile::Builder::new().prefix("velo-faults-").tempdir_in(dir);
        let scratch =
            new(Path::new("/dev/shm")).or_else(|_| new(&std::env::temp_dir())).expect("a directory");
        let tree = workload::prepare(&scratch.path().join("before"));
        Self { scratch, tree }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    /// Runs the victim on a copy of the store called `name`, under the wrapper `command` if that is not
    /// empty.
    fn run(&self, name: &str, command: &[&str], variables: &[(&str, &str)]) -> Run {
        let dir = self.path(name);
        let _ = fs::remove_dir_all(&dir);
        let copied =
            Command::new("cp").args(["-a", "--sparse=always"]).arg(self.path("before")).arg(&dir).status();
        assert!(copied.is_ok_and(|status| status.success()), "the store cannot be copied");
        let output = Command::new("timeout")
            .args(["--kill-after=5", "120"])
            .args(command)
            .arg(std::env::current_exe().expect("this test"))
            .args(["--exact", "faults::the_victim", "--nocapture", "--test-threads=1"])
            .envs(variables.iter().copied())
            .env(DIR, &dir)
            .stdin(Stdio::null())
            .output()
            .expect("`timeout` is there");
        let text = String::from_utf8_lossy(&output.stdout);
        let reports = text.lines().filter_map(|line| Some(line.split_once('@')?.1.to_owned())).collect();
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        Run { status: output.status, reports, errors, dir }
    }

    /// Checks the store after a run.
    fn check(&self, run: &Run, case: &str) {
        let Run { status, reports, errors, dir } = run;
        assert!(status.success(), "{case}: the victim ended with {status}: {reports:#?}\n{errors}");
        let opened = Store::open(workload::options(dir));
        let (store, recovery) =
            opened.unwrap_or_else(|error| panic!("{case}: the store does not open: {error}"));
        let damaged = BlobId::of(&workload::damaged());
        assert_eq!(recovery.damaged, [], "{case}");
        let report = store.verify(|_| ControlFlow::Continue(())).expect("readable");
        for damage in &report.damaged {
            assert_eq!(damage.blob, damaged, "{case}: damaged bytes were visible: {reports:#?}");
        }
        for entry in fs::read_dir(dir.join("quarantine")).expect("a folder") {
            let name = entry.expect("an entry").file_name();
            assert_eq!(name.to_str(), Some(&*damaged.to_hex()), "{case}: it was whole");
        }
        let mut trees = vec![self.tree.blob];
        let mut pinned = vec![BlobId::of(workload::TINY)];
        for line in reports {
            let id = |hex| BlobId::from_hex(hex).expect("an id");
            match line.split_once(' ') {
                Some(("put", hex)) => trees.push(id(hex)),
                Some(("pinned", hex)) => pinned.push(id(hex)),
                None if line == "noted" => {
                    let noted = store.metadata().get("faults", b"key").expect("metadata");
                    assert_eq!(
                        noted.as_deref(),
                        Some(&b"value"[..]),
                        "{case}: the metadata database lost an entry"
                    );
                }
                _ => {}
            }
        }
        let pins: HashSet<ObjectId> = store.pins().expect("metadata").into_iter().collect();
        for blob in trees {
            assert!(pins.contains(&ObjectId { kind: ObjectKind::Tree, blob }), "{case}: a pin is lost");
            let tree = store.tree(&blob).unwrap_or_else(|error| panic!("{case}: a tree is lost: {error}"));
            pinned.extend(tree.iter().map(|entry| entry.blob));
        }
        for id in pinned {
            let stat = store
                .stat(&id)
                .expect("index")
                .unwrap_or_else(|| panic!("{case}: {id} is lost: {reports:#?}"));
            assert!(stat.complete && stat.pinned, "{case}: {id} may be evicted: {reports:#?}");
            assert_eq!(BlobId::of(&read(&store, &id)), id, "{case}");
        }
        self.check_files(&store, dir, case);
    }

    /// Checks that each file on disk is in the index.
    fn check_files(&self, store: &Store, dir: &Path, case: &str) {
        let folders =
            (0..=255).map(|first| dir.join(format!("blobs/{first:02x}"))).chain([dir.join("packs")]);
        for entry in folders.flat_map(|folder| fs::read_dir(folder).expect("a folder")) {
            let name = entry.expect("an entry").file_name().into_string().expect("text");
            if let Ok(id) = BlobId::from_hex(&name) {
                assert!(
                    store.has_file(&id).expect("index"),
                    "{case}: nothing knows of {id}, which takes space"
                );
            }
        }
    }
}

/// Returns, for each system call, the invocation numbers between opening and closing the store. strace counts
/// per thread, so numbers that another thread also reaches are excluded.
fn count(log: &str) -> BTreeMap<String, RangeInclusive<u32>> {
    let mut calls =
        log.lines().filter_map(|line| line.split_once(' ')).map(|(thread, call)| (thread, call.trim_start()));
    let victim = calls.clone().find(|(_, call)| call.contains(workload::BEGIN)).expect("the victim begins").0;
    let mut others = HashMap::<(&str, &str), u32>::new();
    let mut counts = BTreeMap::<&str, (u32, u32)>::new();
    let mut started = false;
    for (thread, call) in &mut calls {
        let name = call.split('(').next().unwrap_or_default();
        if thread != victim {
            *others.entry((thread, name)).or_default() += 1;
            continue;
        }
        let (before, until) = counts.entry(name).or_default();
        *until += 1;
        *before += u32::from(!started);
        started |= call.contains(workload::BEGIN);
        if call.contains(workload::END) {
            break;
        }
    }
    let mut of_others = HashMap::<&str, u32>::new();
    for ((_, call), count) in others {
        let max = of_others.entry(call).or_default();
        *max = count.max(*max);
    }
    let range = |(call, (before, until)): (&str, (u32, u32))| {
        let before = of_others.get(call).copied().unwrap_or(0).max(before);
        (call.to_owned(), before + 1..=until)
    };
    counts.into_iter().map(range).collect()
}

/// More frequent calls come from loops over all directories. Each such invocation gets only one of the
/// errors.
const MANY_CALLS: usize = 100;

/// Selects the failures: all invocations in a full run, otherwise a sample at growing intervals.
fn failures(calls: &BTreeMap<String, RangeInclusive<u32>>) -> Vec<(&'static str, &'static str, u32)> {
    let mut failures = Vec::new();
    for (call, errors) in CALLS {
        let Some(calls) = calls.get(*call) else { continue };
        let many = calls.clone().count() > MANY_CALLS;
        let mut at = *calls.start();
        let mut step = 0;
        while at <= *calls.end() {
            if full() && !many {
                failures.extend(errors.iter().map(|error| (*call, *error, at)));
            } else {
                failures.push((*call, errors[step % errors.len()], at));
                step += 1;
            }
            at += if full() { 1 } else { 1 + (at - calls.start()) * 2 / 3 };
        }
    }
    failures
}

#[test]
fn a_store_outlives_the_failure_of_any_call() {
    fail_each_call(&[]);
}

#[test]
fn shared_files_outlive_the_failure_of_any_call() {
    fail_each_call(&[(VERSIONS, "1")]);
}

fn fail_each_call(variables: &[(&str, &str)]) {
    let fixture = Fixture::new();
    let trace = |name: &str, options: &[&str]| {
        let log = fixture.path(&format!("{name}.log"));
        let _ = fs::remove_file(&log);
        let tracer = ["strace", "-f", "-qq", "--seccomp-bpf", "-o", log.to_str().expect("text")];
        let run = fixture.run(name, &[&tracer, options].concat(), variables);
        (run, fs::read_to_string(&log).unwrap_or_default())
    };
    // `?` makes strace ignore calls that this architecture lacks.
    let names: Vec<String> = CALLS.iter().map(|(call, _)| format!("?{call}")).collect();
    let (run, traced) = trace("store", &["-e", &format!("trace={}", names.join(","))]);
    if !traced.contains(workload::BEGIN) {
        skip("failing system calls of the store: strace is missing, or may not trace here");
        return;
    }
    fixture.check(&run, "without a failure");
    let failures = failures(&count(&traced));
    let next = AtomicUsize::new(0);
    let tried = Mutex::new(BTreeMap::<&str, (u32, u32)>::new());
    let work = |name: &str| {
        while let Some((call, error, at)) = failures.get(next.fetch_add(1, Relaxed)) {
            let inject = format!("inject={call}:error={error}:when={at}");
            let (run, traced) = trace(name, &["-e", &format!("trace={call}"), "-e", &inject]);
            if traced.contains("(INJECTED)") {
                fixture.check(&run, &format!("{call} number {at} gives {error}"));
                let refused = run.reports.iter().any(|line| line.starts_with("refused"));
                let mut tried = tried.lock();
                let (failures, refusals) = tried.entry(call).or_default();
                (*failures, *refusals) = (*failures + 1, *refusals + u32::from(refused));
            }
        }
    };
    let work = &work;
    std::thread::scope(|scope| {
        for worker in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(move || work(&format!("store-{worker}")));
        }
    });
    let tried = tried.into_inner();
    let (failed, refused) = tried.values().fold((0, 0), |sum, of| (sum.0 + of.0, sum.1 + of.1));
    println!(
        "{failed} failures of {} system calls, {refused} of them refused an operation: {tried:?}",
        tried.len()
    );
    assert!(failed > 50 && refused > 10, "the calls do not fail");
}

#[test]
fn a_recorded_chain_is_protected_after_any_failed_database_flush() {
    let fixture = Fixture::new();
    let mut failed_pins = 0;
    for at in 1.. {
        let inject = format!("inject=fdatasync:error=EIO:when={at}");
        let tracer = ["strace", "-f", "-qq", "--seccomp-bpf", "-e", "trace=fdatasync", "-e", &inject];
        let run = fixture.run("store", &tracer, &[(CHAINS, "1")]);
        if !run.errors.contains("(INJECTED)") {
            if at == 1 {
                return skip("failing flushes of a chain: strace is missing, or may not trace here");
            }
            break;
        }
        fixture.check(&run, &inject);
        failed_pins += run.reports.iter().filter(|line| line.starts_with("refused pinning")).count();
    }
    assert_eq!(failed_pins, 2, "each chain is written with one flush");
}

/// Builds the preload library.
fn build_writes(fixture: &Fixture) -> Option<String> {
    let library = fixture.path("writes.so");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/store/faults/writes.c");
    let built =
        Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).arg("-ldl").output();
    if !built.is_ok_and(|output| output.status.success()) {
        skip("short and lost writes of the store: there is no C compiler for them");
        return None;
    }
    Some(library.into_os_string().into_string().expect("text"))
}

/// Injects a fault into successive writes, until the workload has no more. Returns the number of runs.
fn each_write(fixture: &Fixture, kind: &str, variables: &[(&str, &str)], next: impl Fn(u32) -> u32) -> u32 {
    let Some(library) = build_writes(fixture) else { return 0 };
    let hit = fixture.path("hit");
    let mut at = 1;
    let mut tried = 0;
    loop {
        let number = at.to_string();
        let of_this =
            [("LD_PRELOAD", &*library), (kind, &number), ("VELO_FAULTS_HIT", hit.to_str().expect("text"))];
        let run = fixture.run("store", &[], &[&of_this, variables].concat());
        if fs::remove_file(&hit).is_err() {
            assert!(tried > 0, "no write went wrong: {}", run.errors);
            return tried;
        }
        fixture.check(&run, &format!("{kind}={at}"));
        tried += 1;
        at = next(at);
    }
}

#[test]
fn a_short_write_is_completed() {
    let next = |at| if full() { at + 1 } else { at + 1 + at / 3 };
    println!("{} short writes", each_write(&Fixture::new(), "VELO_FAULTS_SHORT", &[], next));
}

#[test]
fn a_lost_write_is_never_acknowledged() {
    println!("{} lost writes", each_write(&Fixture::new(), "VELO_FAULTS_LOSE", &[], |at| at + 1));
}

#[test]
fn a_write_that_is_lost_among_many_costs_only_its_own_blob() {
    let next = |at| if full() { at + 1 } else { at * 3 };
    println!("{} lost writes", each_write(&Fixture::new(), "VELO_FAULTS_LOSE", &[(MANY, "1")], next));
}
