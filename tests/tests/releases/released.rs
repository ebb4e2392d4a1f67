//! The releases: the folders that describe them, and their executables.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use velo_tests::{Cluster, Node, Settings, full, skip};

/// A release whose programs and data must keep working.
pub struct Release {
    /// Its version.
    pub version: &'static str,
    /// The format of its archived data directory.
    pub format: u32,
}

/// The first release.
pub const FIRST: Release = Release { version: "0.1.0", format: 1 };
/// The last release. Only its nodes work in one cluster with those of this tree.
pub const LAST: Release = Release { version: "0.17.0", format: 2 };
const LAST_COMMIT: &str = "63a14a662e0d0b85770105ff3fa4053df4f4b984";
/// The last release whose pins have no owners. Its nodes are refused.
pub const WITHOUT_OWNERS: Release = Release { version: "0.16.0", format: 2 };
/// All releases, the newest first.
pub const RELEASES: [Release; 5] = [
    LAST,
    WITHOUT_OWNERS,
    Release { version: "0.15.0", format: 2 },
    Release { version: "0.14.0", format: 1 },
    FIRST,
];

/// Returns the root of the repository.
pub fn workspace() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace")
}

impl Release {
    /// A file that describes it.
    pub fn file(&self, name: &str) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases").join(self.version).join(name)
    }

    /// The lines of such a file.
    pub fn lines(&self, name: &str) -> Vec<String> {
        let path = self.file(name);
        let text = std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        text.lines().map(str::to_owned).collect()
    }
}

/// Returns the `velo` of the last release. Unless `VELO_RELEASED` names it, the full run builds it. Other runs skip the
/// test unless it was built before.
pub fn last_executable() -> Option<PathBuf> {
    if let Some(path) = std::env::var_os("VELO_RELEASED") {
        return Some(workspace().join(path));
    }
    let target =
        std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| workspace().join("target"), PathBuf::from);
    let built = target.join("releases").join(format!("velo-{}", LAST.version));
    if full() && !built.is_file() {
        build_last(&built);
    }
    if built.is_file() {
        return Some(built);
    }
    skip(&format!("nodes of release {}: `tests/full releases` builds it", LAST.version));
    None
}

/// Builds the last release from its commit.
fn build_last(to: &Path) {
    let git = |arguments: &[&str]| {
        let mut command = Command::new("git");
        command.arg("-C").arg(workspace()).args(arguments).stdin(Stdio::null()).stderr(Stdio::null());
        command
    };
    let known = git(&["cat-file", "-e", LAST_COMMIT]).status().is_ok_and(|status| status.success());
    assert!(known, "this clone lacks the commit of {}: run `git fetch --unshallow`", LAST.version);
    let folder = to.parent().expect("a folder");
    let source = folder.join(format!("source-{}", LAST.version));
    std::fs::create_dir_all(&source).expect("a folder for its source");
    let mut archive = git(&["archive", LAST_COMMIT]).stdout(Stdio::piped()).spawn().expect("git starts");
    let tar = archive.stdout.take().expect("it is piped");
    let unpacked = Command::new("tar").arg("-x").arg("-C").arg(&source).stdin(tar).status();
    let archived = archive.wait().expect("git ends").success();
    assert!(archived && unpacked.is_ok_and(|status| status.success()), "{} is unpacked", LAST.version);
    let made = source.join("target");
    let build = Command::new(env!("CARGO"))
        .args(["build", "--quiet", "--locked", "-p", "velo", "--bin", "velo"])
        .current_dir(&source)
        .env("CARGO_TARGET_DIR", &made)
        .status();
    assert!(build.is_ok_and(|status| status.success()), "{} is built", LAST.version);
    // Under its name only when it is whole. What it was built from takes gigabytes.
    let copy = to.with_extension("new");
    std::fs::copy(made.join("debug/velo"), &copy).expect("room for the executable");
    std::fs::rename(&copy, to).expect("renamed");
    std::fs::remove_dir_all(&source).expect("removed");
}

/// Runs a test twice on two nodes: the first runs the last release and the second this tree, then the
/// reverse. `settings` has the settings of each.
pub fn in_both_directions(settings: [&Settings; 2], test: impl Fn(&mut Cluster)) {
    let Some(executable) = last_executable() else { return };
    for old in 0..2 {
        println!("node {old} runs {}", LAST.version);
        let mut settings = settings.map(Settings::clone);
        settings[old].executable = Some(executable.clone());
        let mut cluster = Cluster::start_with(1, &settings[0]);
        cluster.join(&settings[1]);
        cluster.wait_for_members();
        assert_eq!(cluster.nodes[old].json(&["status"])["status"]["version"], LAST.version);
        test(&mut cluster);
        for node in &cluster.nodes {
            // The error of a failed download has the same words.
            let is_about_a_message =
                |line: &str| line.contains("cannot be read") && !line.contains("http://");
            assert!(!node.log().lines().any(is_about_a_message), "{}", node.log_tail());
        }
    }
}

/// Makes changes on the first node while the second is down. The first restarts before the second returns, so
/// only the repair of stored records can deliver them.
pub fn while_second_is_down(cluster: &mut Cluster, change: impl FnOnce(&Node)) {
    cluster.nodes[1].stop();
    change(&cluster.nodes[0]);
    cluster.nodes[0].stop();
    cluster.nodes[0].up(&[]);
    let address = cluster.nodes[0].listen().expect("it listens").to_string();
    cluster.nodes[1].up(&["--join", &address, "--token", "unused"]);
    cluster.wait_for_members();
}
