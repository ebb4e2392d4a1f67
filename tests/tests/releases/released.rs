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

/// All of them, the last one first.
pub const RELEASES: [Release; 13] = [
    Release { version: "0.13.0", commit: "e0175d3f2689e1e58c5fdb2dc4e368d7e72c817b" },
    Release { version: "0.12.0", commit: "3302d23fd20b4ae55c84cb73eb0b026d032c836f" },
    Release { version: "0.11.0", commit: "c8341c5d3c799a5f30c3e3926a2bd69a337b10ee" },
    Release { version: "0.10.0", commit: "e447cf8b7b70349d2b6db44397ac534554e2f920" },
    Release { version: "0.9.0", commit: "c976855fd8c0f50f19de025a9fa1898eff852618" },
    Release { version: "0.8.0", commit: "511468c4ace2f320fa7b5126645f3d9849934da1" },
    Release { version: "0.7.0", commit: "f38912940094f2b5d8429c377d64fb85d9833fbf" },
    Release { version: "0.6.0", commit: "2df80e13542d806af2f7cbb7c5c6ceb6ff218e5c" },
    Release { version: "0.5.0", commit: "579b0ca7b90992612d4590d3ab125f1d390efacd" },
    Release { version: "0.4.0", commit: "8b739e2c0850c46024fed3ccd52dddfd612ed3ab" },
    Release { version: "0.3.0", commit: "c494e7fc89ae1f68d2c3a34a454ba7f92fbbd776" },
    Release { version: "0.2.0", commit: "0418794af5a85155593763815df62d15cdf3e77c" },
    Release { version: "0.1.0", commit: "cbfc03a149c20d50c11d794906ade11cf81c9e1c" },
];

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

    /// Its `velo`, if it was built before. The full run builds it from its commit. Without one, the test is skipped aloud.
    pub fn executable(&self) -> Option<PathBuf> {
        let target =
            std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| workspace().join("target"), PathBuf::from);
        let built = target.join("releases").join(format!("velo-{}", self.version));
        if built.is_file() || full() && self.build(&built) {
            return Some(built);
        }
        skip(&format!("nodes of release {}: `tests/full releases` builds it", self.version));
        None
    }

    /// Builds it from its commit. False where this is no clone that has the commit.
    fn build(&self, to: &Path) -> bool {
        let git = |arguments: &[&str]| {
            let mut command = Command::new("git");
            command.arg("-C").arg(workspace()).args(arguments).stdin(Stdio::null()).stderr(Stdio::null());
            command
        };
        if !git(&["cat-file", "-e", self.commit]).status().is_ok_and(|status| status.success()) {
            return false;
        }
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
        true
    }
}
