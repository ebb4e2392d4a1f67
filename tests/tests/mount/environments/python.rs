//! Python environments, from an index on loopback.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use velo_tests::services::{Service, tool};
use velo_tests::{Cluster, text, wait_until};

use super::{assert_fails, counters, json, shell, stdout, tenants, velo, write};

const INDEX: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/mount/environments/index.py");

struct Fixture {
    index: Service,
    cluster: Cluster,
    /// `PATH` with uv and pip.
    path: String,
}

impl Fixture {
    fn start() -> Option<Self> {
        let uv = tool("uv", "uv")?;
        let cluster = Cluster::start(2);
        let python = uv.with_file_name("python");
        stdout(Command::new(&python).arg(INDEX).arg(cluster.path("index")));
        let index = Service::start(|port| {
            let mut server = Command::new(&python);
            server.args(["-m", "http.server", "--bind", "127.0.0.1", &port.to_string()]);
            server.current_dir(cluster.path("index")).stderr(Stdio::null());
            server
        });
        Some(Self { index, cluster, path: format!("{}:{}", text(uv.parent()?), std::env::var("PATH").ok()?) })
    }

    fn with_uv(&self, mut command: Command, node: usize) -> Command {
        command.env("PATH", &self.path).env("UV_CACHE_DIR", self.cluster.nodes[node].dir.join("uv"));
        command.env("UV_DEFAULT_INDEX", self.index.url()).env("UV_HTTP_RETRIES", "0");
        command.env("UV_PYTHON_DOWNLOADS", "never").env("PIP_DISABLE_PIP_VERSION_CHECK", "1");
        command
    }

    #[track_caller]
    fn shell(&self, project: &Path, script: &str) -> String {
        stdout(&mut self.with_uv(shell(project, script), 0))
    }

    fn env(&self, node: usize, verb: &str, project: &Path) -> Command {
        self.with_uv(velo(&self.cluster.nodes[node], &["env", verb, text(project)]), node)
    }

    fn project(&self, name: &str, dependencies: &[&str]) -> PathBuf {
        let dir = self.cluster.path(name);
        let manifest = format!("[project]\nname = 'app'\nversion = '1'\ndependencies = {dependencies:?}\n");
        write(&dir.join("pyproject.toml"), &manifest);
        self.shell(&dir, "uv lock");
        dir
    }
}

#[test]
fn a_venv_is_built_once_behaves_like_any_other_and_is_repaired() {
    let Some(f) = Fixture::start() else { return };
    let dependencies = ["alpha", "beta==1", "foreign; sys_platform == 'win32'"];
    let [first, second] = ["first", "second one"].map(|name| f.project(name, &dependencies));
    assert_eq!(counters(&mut f.env(0, "sync", &first), ["trees", "built"]), [2, 2]);
    f.cluster.wait_for_names("deltas/envs/");
    // Packages have names, so they stay.
    f.cluster.nodes[0].ok(&["prune"]);
    fs::copy(INDEX, second.join("index.py")).unwrap();
    f.shell(&second, "tail -n 4 ../index/pyproject.toml >> pyproject.toml; uv lock");
    assert_eq!(counters(&mut f.env(1, "sync", &second), ["built", "unpacked", "copied_files"]), [0, 2, 0]);
    assert_eq!(counters(&mut f.env(1, "sync", &second), ["linked_files"]), [0]);

    let find =
        |pattern: &str| second.join(f.shell(&second, &format!("echo .venv/lib/*/site-packages/{pattern}")));
    assert_eq!(fs::read_to_string(find("app.pth")).unwrap(), text(&second));
    assert_eq!(f.shell(&second, ".venv/bin/alpha; .venv/bin/python -m shared"), "alpha 1\nalpha");
    let bytecode = find("alpha/__pycache__/__init__.*");
    assert_eq!(fs::read(&bytecode).unwrap()[4], 3, "checked-hash bytecode");
    assert_eq!(bytecode.metadata().unwrap().nlink(), 2, "the import has not replaced it");
    assert_eq!(f.shell(&second, "pip --python .venv list --format=freeze"), "alpha==1\napp==1\nbeta==1");
    if tenants::can_run() {
        assert_eq!(
            stdout(&mut velo(&f.cluster.nodes[1], &["run", "--env", text(&second), "--", "beta"])),
            "beta 1"
        );
    }
    f.shell(
        &second,
        "uv sync --check; pip --python .venv check; uv pip install beta==2; uv pip uninstall alpha",
    );
    assert!(!find("alpha").exists());
    assert_eq!(counters(f.env(1, "sync", &second).arg("--checksum"), ["unpacked"]), [0]);

    let source = find("beta/__init__.py");
    fs::write(&source, fs::read_to_string(&source).unwrap().replace('1', "7")).unwrap();
    assert_eq!(counters(&mut f.env(1, "sync", &second), ["built", "repaired_files"]), [0, 1]);
    assert_eq!(f.shell(&second, ".venv/bin/beta"), "beta 1");
    f.cluster.nodes[1].ok(&["verify"]);

    f.project("first", &["beta==1"]);
    f.shell(&first, "cd .venv; mkdir src; echo a > src/a; cd lib/*/site-packages; echo 'print(2)' > mine.py");
    assert_eq!(counters(&mut f.env(0, "sync", &first), ["built"]), [0]);
    assert_eq!(f.shell(&first, "cat .venv/src/a; .venv/bin/python -m mine"), "a\n2", "the user's files stay");
    assert_eq!(f.shell(&first, "find .venv -name 'alpha*'"), "");
    assert_eq!(f.shell(&first, ".venv/bin/python -m shared"), "beta", "each tree has its own version");
    let pruned = json(&mut velo(&f.cluster.nodes[0], &["env", "prune"]));
    assert_eq!([&pruned["removed"], &pruned["kept"]], [1, 1]);
}

#[test]
fn velo_lock_is_stable_reproducible_and_checked() {
    let Some(mut f) = Fixture::start() else { return };
    let project = f.project("project", &["alpha"]);
    f.shell(&project, "uv export -o requirements.txt; rm uv.lock pyproject.toml");
    let lock = |node| {
        stdout(&mut f.env(node, "lock", &project));
        fs::read_to_string(project.join("velo.lock")).unwrap()
    };
    let locked = lock(0);
    let tree = locked.split('"').find(|word| word.starts_with("tree:")).unwrap();
    f.cluster.nodes[0].ok(&["rm", tree]);
    assert_eq!(counters(&mut f.env(1, "sync", &project), ["built"]), [1]);
    assert_eq!(lock(1), locked);

    f.index.kill();
    let shm = tempfile::tempdir_in("/dev/shm").unwrap();
    let output = f.env(0, "sync", &project).env("VELO_POOL", shm.path()).output().unwrap();
    assert!(
        output.status.success() && String::from_utf8_lossy(&output.stderr).contains("were copied"),
        "{output:?}"
    );
    write(&project.join("velo.lock"), &locked.replace(tree, &format!("tree:{}", "1".repeat(64))));
    assert_fails(&mut f.env(0, "sync", &project), "its build gives another");
    assert_eq!(f.shell(&project, "echo >> requirements.txt; .venv/bin/alpha"), "alpha 1");
    assert_fails(&mut f.env(0, "sync", &project), "requirements.txt has changed");

    let prune = || json(&mut velo(&f.cluster.nodes[1], &["env", "prune", "--names"]));
    assert_eq!(prune()["removed_names"], 0);
    for node in &f.cluster.nodes {
        node.ok(&["rm", tree]);
    }
    wait_until("the unused name is removed", || prune()["removed_names"] == 1);
}

#[test]
fn failed_builds_store_nothing_and_a_dead_builder_is_replaced() {
    let Some(mut f) = Fixture::start() else { return };
    let [first, second, third] = ["first", "second", "third"].map(|name| f.project(name, &["native"]));
    let wheel = f.project("wheel", &["alpha"]);
    f.shell(&wheel, &format!("sed -i 's/sha256:[0-9a-f]*/sha256:{}/' uv.lock", "0".repeat(64)));
    assert_fails(&mut f.env(0, "sync", &wheel), "Hash mismatch");
    let shared = |f: &Fixture, node: usize, project: &Path| {
        let mut command = f.env(node, "sync", project);
        command.args(["--share-builds", "--build-env", "BUILD_ERROR"]);
        command
    };
    assert_fails(shared(&f, 0, &first).env("BUILD_ERROR", "no compiler"), "no compiler");
    assert!(f.cluster.nodes[0].json(&["ref", "ls", "deltas/envs/"])["refs"][0].is_null());
    assert_eq!(f.cluster.nodes[0].counter("store_committed_total"), 0);

    let gate = f.cluster.path("gate");
    let mut builder = shared(&f, 0, &first).env("UV_GATE", &gate).spawn().unwrap();
    wait_until("the build runs", || gate.exists());
    let log = f.cluster.path("waiter.log");
    let mut waiter = shared(&f, 0, &second);
    waiter.args(["--takeover-after", "10min"]).stdout(Stdio::piped()).stderr(File::create(&log).unwrap());
    let waiter = waiter.spawn().unwrap();
    wait_until("the second sync waits", || fs::read_to_string(&log).unwrap().contains("waiting"));
    // Without the claim, the other node would have nothing to take over.
    f.cluster.wait_for_names("deltas/envs/python-");
    builder.kill().unwrap();
    builder.wait().unwrap();
    fs::remove_file(gate).unwrap();
    assert_eq!(counters(shared(&f, 1, &third).args(["--takeover-after", "1s"]), ["built"]), [1]);
    assert!(String::from_utf8_lossy(&waiter.wait_with_output().unwrap().stdout).contains("0 built here"));
    assert_eq!(f.shell(&second, ".venv/bin/native"), "native 1");

    f.index.kill();
    assert_fails(&mut f.env(1, "sync", &wheel), "Connection refused");
}

#[test]
fn builds_are_private_unless_the_user_shares_them() {
    let Some(f) = Fixture::start() else { return };
    let [first, second] = ["first", "second"].map(|name| f.project(name, &["alpha", "native"]));
    let sync = |node: usize, project: &Path, flags: &str, options: &[&str]| {
        let [built] = counters(
            f.env(node, "sync", project).args(options).env("CFLAGS", flags).env("SECRET", "x"),
            ["built"],
        );
        f.cluster.wait_for_names("deltas/envs/");
        (built, f.shell(project, ".venv/bin/python -m flags"))
    };
    assert_eq!(sync(0, &first, "-O1", &[]), (1, "['-O1', 'x']".into()));
    assert_eq!(sync(1, &second, "-O2", &[]), (0, "['-O2', 'x']".into()));
    assert_eq!(sync(1, &second, "-O3", &["--rebuild"]), (0, "['-O3', 'x']".into()));
    assert_eq!(sync(0, &first, "-Os", &["--share-builds"]), (1, "['-Os', None]".into()));
    assert_eq!(sync(1, &second, "-Os", &["--share-builds"]), (0, "['-Os', None]".into()));
    assert_eq!(sync(1, &second, "-Og", &["--share-builds"]), (1, "['-Og', None]".into()));
    assert_eq!(sync(1, &second, "-Og", &["--share-builds", "--rebuild"]).0, 1);
    assert_eq!(sync(0, &first, "-O1", &[]), (0, "['-O1', 'x']".into()), "a shared build does not stay");

    // Only uv can tell that a line of requirements.txt has no wheel.
    f.shell(&second, "uv export -o requirements.txt; uv export -o ../first/pylock.toml; rm -r uv.lock .venv ../first/uv.lock ../first/.venv");
    for project in [&first, &second] {
        assert_eq!(
            counters(f.env(1, "sync", project).env("UV_NO_CACHE", "1").env("CFLAGS", "own"), ["trees"]),
            [1]
        );
        assert_eq!(f.shell(project, ".venv/bin/alpha; .venv/bin/python -m flags"), "alpha 1\n['own', None]");
    }
    stdout(f.env(0, "lock", &second).arg("--share-builds").env("CFLAGS", "locked"));
    f.cluster.wait_for_names("deltas/envs/");
    assert_eq!(sync(1, &second, "other", &[]), (0, "['locked', None]".into()));
}

#[test]
fn a_sync_follows_the_venv_and_the_settings_as_uv_does() {
    let Some(f) = Fixture::start() else { return };
    let project = f.project("project", &["alpha"]);
    f.shell(&project, "uv venv --system-site-packages; mkdir src");
    let inode = || {
        f.shell(
            &project,
            "stat -c %i .venv/lib/*/site-packages/alpha .venv/lib/*/site-packages/alpha/__init__.py",
        )
    };
    stdout(&mut f.env(0, "sync", &project.join("src")));
    let before = inode();
    assert!(
        f.shell(&project, "head -n 1 .venv/bin/alpha")
            .starts_with(&format!("#!{}/.venv/bin/python", text(&project)))
    );
    f.shell(&project, "printf '[project.optional-dependencies]\\nmore = [\"beta==2\"]' >> pyproject.toml");
    assert_fails(f.env(0, "sync", &project).arg("--locked"), "needs to be updated");
    assert_fails(f.env(0, "sync", &project).env("UV_LOCKED", "1"), "needs to be updated");
    f.shell(&project, "uv lock");
    assert_eq!(
        counters(
            f.env(0, "sync", &project).args(["--locked", "--all-extras", "--no-install-project"]),
            ["trees"]
        ),
        [2]
    );
    assert_eq!(inode(), before, "unchanged packages stay in place");
    f.shell(&project, "grep 'include-system-site-packages = true' .venv/pyvenv.cfg");

    f.shell(&project, "rm uv.lock pyproject.toml; echo 'beta<2' > requirements.txt");
    let result = json(&mut f.env(0, "sync", &project));
    assert!(result["environments"][0]["handed_over"].to_string().contains("exact version"), "{result}");
    assert_eq!(f.shell(&project, ".venv/bin/beta; test ! -e .venv/bin/alpha"), "beta 1");
}

#[test]
fn a_relocatable_venv_keeps_its_commands_after_a_move() {
    let Some(f) = Fixture::start() else { return };
    let handed_over = f.cluster.path("unpinned");
    write(&handed_over.join("requirements.txt"), "alpha\nnative\n");
    let [new, existing] = ["it's new", "existing"].map(|name| f.project(name, &["alpha", "native"]));
    stdout(&mut f.env(0, "sync", &existing));
    assert_eq!(f.shell(&existing, "cp .venv/bin/alpha copy; ./copy"), "alpha 1", "the default has the path");
    stdout(f.env(0, "sync", &new).env("UV_VENV_RELOCATABLE", "1"));
    stdout(f.env(0, "sync", &existing).arg("--relocatable"));
    stdout(f.env(0, "sync", &handed_over).arg("--relocatable"));
    for project in [new, existing, handed_over] {
        stdout(&mut f.env(0, "sync", &project));
        let moved = project.with_extension("live");
        fs::rename(&project, &moved).unwrap();
        let script = ".venv/bin/alpha; bash -ec '. .venv/bin/activate; native'";
        assert_eq!(f.shell(&moved, script), "alpha 1\nnative 1", "{moved:?}");
    }
}

#[test]
fn a_project_without_a_lock_file_leaves_an_outer_node_project_alone() {
    let Some(f) = Fixture::start() else { return };
    let outer = f.cluster.path("outer");
    write(&outer.join("package.json"), "{}");
    write(&outer.join("package-lock.json"), r#"{"lockfileVersion":3,"packages":{"":{}}}"#);
    write(&outer.join("node_modules/own/file"), "");
    write(&outer.join("inner/pyproject.toml"), "[project]\nname = 'inner'\nversion = '1'\n");
    let output = f.env(0, "sync", &outer.join("inner")).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("uv lock"), "{output:?}");
    assert!(!output.status.success() && outer.join("node_modules/own/file").exists());
}
