//! The releases: the folders that describe them, and their executables.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use velo_tests::{full, skip};

/// A release that users may still run.
pub struct Release {
    /// Its version.
    pub version: &'static str,
    commit: &'static str,
}

/// The first release.
pub const FIRST: Release = Release { version: "0.1.0", commit: "cbfc03a149c20d50c11d794906ade11cf81c9e1c" };
/// All releases, the newest first.
pub const RELEASES: [Release; 2] =
    [Release { version: "0.14.0", commit: "c35fbf88cc9a5062a12dd5ae1826f766689c7705" }, FIRST];

fn workspace() -> &'static Path {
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

    /// Its `velo`. The full run builds it from its commit. Other runs skip the test unless it was built
    /// before.
    pub fn executable(&self) -> Option<PathBuf> {
        let target =
            std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| workspace().join("target"), PathBuf::from);
        let built = target.join("releases").join(format!("velo-{}", self.version));
        if full() && !built.is_file() {
            self.build(&built);
        }
        if built.is_file() {
            return Some(built);
        }
        skip(&format!("nodes of release {}: `tests/full releases` builds it", self.version));
        None
    }

    /// Builds it from its commit.
    fn build(&self, to: &Path) {
        let git = |arguments: &[&str]| {
            let mut command = Command::new("git");
            command.arg("-C").arg(workspace()).args(arguments).stdin(Stdio::null()).stderr(Stdio::null());
            command
        };
        let known = git(&["cat-file", "-e", self.commit]).status().is_ok_and(|status| status.success());
        assert!(known, "this clone lacks the commit of {}: run `git fetch --unshallow`", self.version);
        let folder = to.parent().expect("a folder");
        let source = folder.join(format!("source-{}", self.version));
        std::fs::create_dir_all(&source).expect("a folder for its source");
        let mut archive = git(&["archive", self.commit]).stdout(Stdio::piped()).spawn().expect("git starts");
        let tar = archive.stdout.take().expect("it is piped");
        let unpacked = Command::new("tar").arg("-x").arg("-C").arg(&source).stdin(tar).status();
        let archived = archive.wait().expect("git ends").success();
        assert!(archived && unpacked.is_ok_and(|status| status.success()), "{} is unpacked", self.version);
        let made = source.join("target");
        let build = Command::new(env!("CARGO"))
            .args(["build", "--quiet", "--locked", "-p", "velo", "--bin", "velo"])
            .current_dir(&source)
            .env("CARGO_TARGET_DIR", &made)
            .status();
        assert!(build.is_ok_and(|status| status.success()), "{} is built", self.version);
        // Under its name only when it is whole. What it was built from takes gigabytes.
        let copy = to.with_extension("new");
        std::fs::copy(made.join("debug/velo"), &copy).expect("room for the executable");
        std::fs::rename(&copy, to).expect("renamed");
        std::fs::remove_dir_all(&source).expect("removed");
    }
}
