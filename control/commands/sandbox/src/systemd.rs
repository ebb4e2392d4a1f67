//! A transient scope of systemd, whose cgroups are delegated to one tenant.
//!
//! systemd enables a controller in a slice only while one of its units needs it. A cgroup that was created
//! directly in a slice would lack a limit, or silently lose it later. systemd also removes an empty scope.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use rustix::process::geteuid;

const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// A planned scope.
pub struct Scope {
    /// The directory of its slice.
    pub slice: PathBuf,
    unit: String,
}

impl Scope {
    /// Plans a scope in the slice of the cgroup `own`, if this user's service manager has that slice.
    pub fn beside(own: &Path, name: &str) -> Option<Self> {
        let slice = slice_of(own, geteuid().as_raw())?;
        Path::new("/run/systemd/system").exists().then(|| Self { slice, unit: format!("{name}.scope") })
    }

    pub fn dir(&self) -> PathBuf {
        self.slice.join(&self.unit)
    }

    /// Returns a shell that starts the scope, prints an empty line, and runs `script` without error output.
    pub fn shell(&self, script: &str) -> Command {
        let slice = if is_slice(&self.slice) { file_name(&self.slice) } else { "-.slice" };
        let mut command = Command::new("systemd-run");
        command.arg(if geteuid().is_root() { "--system" } else { "--user" });
        command.args(["--scope", "--quiet", "--collect", "--description=Velo tenant"]);
        command.args(["--property=Delegate=yes", "--property=TasksMax=infinity", "--unit", &self.unit]);
        // An underscore escapes names that could collide with the kernel's files.
        command.arg(format!("--slice={}", slice.strip_prefix('_').unwrap_or(slice)));
        // Some versions of systemd-run expand `$` in arguments.
        command.args(["/bin/sh", "-c", r#"eval "`printenv SCRIPT`""#]);
        command.env("SCRIPT", format!("exec 2> /dev/null; echo; {script}"));
        command
    }

    /// Enables a controller. The shell first moves to a leaf, because a cgroup with processes cannot delegate.
    pub fn enable(&self, controller: &str, shell_pid: u32) -> Result<()> {
        let leaf = self.dir().join("watchdog");
        if !leaf.exists() {
            fs::create_dir(&leaf)?;
            fs::write(leaf.join("cgroup.procs"), shell_pid.to_string())?;
        }
        fs::write(self.dir().join("cgroup.subtree_control"), format!("+{controller}")).context(
            "systemd does not delegate this controller: for users, add it to Delegate= of user@.service",
        )
    }
}

/// Whether a service manager chooses the controllers below this cgroup.
pub fn is_managed(dir: &Path) -> bool {
    is_slice(dir) || file_name(dir).starts_with("user@")
}

fn is_slice(dir: &Path) -> bool {
    file_name(dir).ends_with(".slice")
}

fn file_name(dir: &Path) -> &str {
    dir.file_name().and_then(OsStr::to_str).unwrap_or_default()
}

/// Returns the innermost slice around `own` that belongs to the service manager of `uid`.
fn slice_of(own: &Path, uid: u32) -> Option<PathBuf> {
    let service = format!("user@{uid}.service");
    let root = if uid == 0 {
        Path::new(CGROUP_ROOT)
    } else {
        own.ancestors().find(|dir| dir.ends_with(&service))?
    };
    let slices = own.strip_prefix(root).ok()?.iter().map(Path::new).take_while(|name| is_slice(name));
    Some(slices.fold(root.to_owned(), |dir, name| dir.join(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slice_belongs_to_the_manager_of_the_user() {
        let dir = |path: &str| Path::new(CGROUP_ROOT).join(path);
        let terminal = "user.slice/user@7.service/app.slice/terminal.scope";
        for (own, uid, slice) in [
            ("init.scope", 0, Some("")),
            (terminal, 0, Some("user.slice")),
            (terminal, 7, Some("user.slice/user@7.service/app.slice")),
            (terminal, 8, None),
        ] {
            assert_eq!(slice_of(&dir(own), uid), slice.map(dir));
        }
    }
}
