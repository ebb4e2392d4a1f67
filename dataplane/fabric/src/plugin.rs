//! Opens plugins: shared libraries with a table of C functions, which is checked before any of them is
//! called. So velod can use a library where it is installed, and also runs without it.
#![allow(unsafe_code)]

use std::env;
use std::path::{Path, PathBuf};

use libloading::Library;

/// The static description of a plugin.
pub(crate) struct PluginSpec {
    /// The name of the library that the plugin wraps.
    pub(crate) library: &'static str,
    /// The package of Velo that contains it.
    pub(crate) package: &'static str,
    /// The file name.
    pub(crate) file: &'static str,
    /// The environment variable that overrides the path.
    pub(crate) variable: &'static str,
    /// The only exported symbol.
    pub(crate) symbol: &'static str,
    /// The expected ABI version.
    pub(crate) abi: u32,
    /// The package to install, for error messages.
    pub(crate) install: &'static str,
    /// The build command, for error messages.
    pub(crate) build: &'static str,
}

/// A plugin cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PluginError {
    /// The file was not found.
    #[error("the {library} plugin is missing ({}): install the package {package}, or set the plugin's path in {variable}", list(.searched))]
    Missing {
        /// The library that the plugin wraps.
        library: &'static str,
        /// The package that contains the plugin.
        package: &'static str,
        /// The environment variable that overrides the path.
        variable: &'static str,
        /// The paths that were searched.
        searched: Vec<PathBuf>,
    },
    /// The file exists but cannot be loaded, usually because a library is missing.
    #[error("{} cannot be loaded: {reason}; install {install}", .plugin.display())]
    Library {
        /// The plugin.
        plugin: PathBuf,
        /// The error of the dynamic linker.
        reason: String,
        /// The package to install.
        install: &'static str,
    },
    /// The plugin was built without its library, or for another version of Velo.
    #[error(
        "{} has no table {symbol}: it was built without its library (rebuild with {build}), or for another version of Velo",
        .plugin.display()
    )]
    NoTable {
        /// The plugin.
        plugin: PathBuf,
        /// The missing symbol.
        symbol: &'static str,
        /// The build command.
        build: &'static str,
    },
    /// The plugin has another ABI version.
    #[error("{} has version {found} of the plugin interface, but this velod needs {wanted}: install both from one build", .plugin.display())]
    WrongAbi {
        /// The plugin.
        plugin: PathBuf,
        /// The version of the plugin.
        found: u32,
        /// The version of this build.
        wanted: u32,
    },
}

/// Loads a plugin from `path`, from the environment variable, or from beside the executable or `../lib/velo`.
/// It is never unloaded, because the library may run threads.
///
/// # Safety
/// The exported symbol must start with its version and size as two `u32`, and must be a `T` if both match.
/// The library's initialisers must be safe to run.
pub(crate) unsafe fn open<T>(spec: &PluginSpec, path: Option<&Path>) -> Result<&'static T, PluginError> {
    let PluginSpec { library, package, file, variable, symbol, abi: expected_abi, install, build } = *spec;
    let explicit_path = path.map(Path::to_path_buf).or_else(|| env::var_os(variable).map(PathBuf::from));
    let candidates =
        explicit_path.map_or_else(|| default_search_paths(file), |explicit_path| vec![explicit_path]);
    let Some(plugin) = candidates.iter().find(|candidate| candidate.is_file()).cloned() else {
        return Err(PluginError::Missing { library, package, variable, searched: candidates });
    };
    // SAFETY: the caller guarantees that the initialisers are safe.
    let opened = match keeping_signal_handlers(|| unsafe { Library::new(&plugin) }) {
        Ok(opened) => opened,
        Err(reason) => {
            return Err(PluginError::Library { plugin, reason: format_error_chain(&reason), install });
        }
    };
    // SAFETY: the caller guarantees the type of the symbol.
    let table = match unsafe { opened.get::<*const T>(symbol.as_bytes()) } {
        Ok(table) => *table,
        Err(_) => return Err(PluginError::NoTable { plugin, symbol, build }),
    };
    // SAFETY: every version of the table starts with these two fields.
    let (plugin_abi, size) = unsafe { (table.cast::<u32>().read(), table.cast::<u32>().add(1).read()) };
    if plugin_abi != expected_abi || size as usize != size_of::<T>() {
        return Err(PluginError::WrongAbi { plugin, found: plugin_abi, wanted: expected_abi });
    }
    std::mem::forget(opened);
    // SAFETY: it is a table of this version, and the library is never closed.
    Ok(unsafe { &*table })
}

/// Runs `load`, and restores the signal handlers that it replaces. A library that libfabric links (libinfinipath)
/// would otherwise turn SIGTERM into an immediate exit.
fn keeping_signal_handlers<T>(load: impl FnOnce() -> T) -> T {
    let signals = [libc::SIGINT, libc::SIGTERM, libc::SIGABRT, libc::SIGSEGV, libc::SIGBUS, libc::SIGILL];
    // SAFETY: a zeroed `sigaction` is valid, and the call only fills it in.
    let actions = signals.map(|signal| unsafe {
        let mut action = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &mut action);
        action
    });
    let result = load();
    for (signal, action) in signals.into_iter().zip(actions) {
        // SAFETY: the process had this action before.
        unsafe { libc::sigaction(signal, &action, std::ptr::null_mut()) };
    }
    result
}

fn default_search_paths(file: &str) -> Vec<PathBuf> {
    let Ok(executable) = env::current_exe() else { return vec![file.into()] };
    // Cargo puts a test into PROFILE/build/CRATE/HASH/out, and the plugins into PROFILE.
    let dirs: Vec<&Path> = executable.ancestors().skip(1).collect();
    if let [out, _, _, build, profile, ..] = dirs[..]
        && out.ends_with("out")
        && build.ends_with("build")
    {
        return vec![profile.join(file)];
    }
    // The parent directory is for examples, and `lib/velo` is for packages.
    let beside = dirs.iter().take(2).map(|dir| dir.join(file));
    beside.chain(dirs.iter().take(2).next_back().map(|dir| dir.join("lib/velo").join(file))).collect()
}

/// Formats an error with all its sources.
fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        text += &format!(": {error}");
        source = error.source();
    }
    text
}

fn list(paths: &[PathBuf]) -> String {
    paths.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(", ")
}
