//! The environment of a shared build. A variable that can change the result reaches the build only as a part of its key.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::process::Command;

use velo_order::CollectMap as _;

use crate::options::Options;
use crate::tool;

/// The variables that are part of keys.
const LISTED: &str = "AR CC CXX FC LD CFLAGS CPPFLAGS CXXFLAGS FFLAGS LDFLAGS CPATH LIBRARY_PATH LD_LIBRARY_PATH PKG_CONFIG_PATH \
    CMAKE_ARGS CMAKE_PREFIX_PATH CUDA_HOME CUDA_PATH ROCM_PATH TORCH_CUDA_ARCH_LIST RUSTFLAGS RUSTUP_TOOLCHAIN SOURCE_DATE_EPOCH";
/// The variables that only say where programs and servers are, or how much of the host to use.
const NEUTRAL: &str = "PATH TMPDIR CARGO_HOME RUSTUP_HOME MAX_JOBS CMAKE_BUILD_PARALLEL_LEVEL HTTP_PROXY HTTPS_PROXY ALL_PROXY NO_PROXY \
    http_proxy https_proxy all_proxy no_proxy SSL_CERT_FILE SSL_CERT_DIR NODE_EXTRA_CA_CERTS";

fn listed(options: &Options) -> BTreeMap<&str, OsString> {
    let names = LISTED.split_whitespace().chain(options.build_variables.iter().map(String::as_str));
    names.filter_map(|name| Some((name, std::env::var_os(name)?))).collect_map()
}

/// Describes the listed variables and the compilers. With a flag such as `-march=native`, it also has the processor.
pub fn describe(options: &Options) -> String {
    let variables = format!("{:?}", listed(options));
    let versions = r#"for compiler in "${CC:-cc}" "${CXX:-c++}" "${CUDA_HOME:+$CUDA_HOME/bin/}nvcc"; do $compiler --version; done; true"#;
    let compilers =
        tool::text(Command::new("sh").args(["-c", versions]).env("LC_ALL", "C")).unwrap_or_default();
    let processor = if variables.contains("native") {
        std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default()
    } else {
        String::new()
    };
    let features = processor.lines().find(|line| line.starts_with("flags") || line.starts_with("Features"));
    format!("{variables}\n{compilers}\n{}", features.unwrap_or_default())
}

/// Removes the other variables that a command would inherit, except those that the package manager needs.
pub fn restrict(command: &mut Command, options: &Options, is_needed: impl Fn(&str) -> bool) {
    let listed = listed(options);
    let own = Vec::from_iter(command.get_envs().map(|(name, _)| name.to_owned()));
    let is_kept = |name: &str| {
        listed.contains_key(name)
            || NEUTRAL.split_whitespace().any(|neutral| neutral == name)
            || is_needed(name)
    };
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| !own.contains(name) && !name.to_str().is_some_and(is_kept))
    {
        command.env_remove(name);
    }
    command.env("LANG", "C.UTF-8");
}
