//! The user's choices for an environment.

use std::time::Duration;

/// Options of `sync` and `lock`.
#[derive(Debug, Clone)]
pub struct Options {
    /// The interpreter, in the syntax of `uv --python`.
    pub python: Option<String>,
    /// Omit development dependencies.
    pub no_dev: bool,
    /// Optional dependencies of a uv project.
    pub extras: Vec<String>,
    /// Dependency groups of a uv project.
    pub groups: Vec<String>,
    /// Include all members of a uv workspace.
    pub all_packages: bool,
    /// Include all optional dependencies.
    pub all_extras: bool,
    /// The members of a uv workspace to install.
    pub packages: Vec<String>,
    /// Install only the dependencies of a uv project.
    pub no_install_project: bool,
    /// Fail if `uv.lock` is outdated.
    pub locked: bool,
    /// Make the venv relocatable.
    pub relocatable: bool,
    /// Share builds from source and the results of install scripts.
    pub share_builds: bool,
    /// Further environment variables that shared builds get.
    pub build_variables: Vec<String>,
    /// Repeat the builds, and replace the shared ones.
    pub rebuild: bool,
    /// Run no install scripts of npm packages.
    pub ignore_scripts: bool,
    /// A label for build inputs that keys do not cover, such as system libraries.
    pub variant: Option<String>,
    /// Copy files instead of linking them.
    pub copy: bool,
    /// Hash the pool's files, even if their metadata is unchanged.
    pub checksum: bool,
    /// Time without a heartbeat after which another node's build is taken over.
    pub takeover_timeout: Duration,
}
