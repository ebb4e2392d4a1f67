//! Runs uv for a project, independent of the caller's active environment.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::tool;

/// Returns the path of the project's venv.
pub fn venv_of(project: &Path) -> PathBuf {
    let configured = std::env::var_os("UV_PROJECT_ENVIRONMENT").filter(|path| !path.is_empty());
    project.join(configured.unwrap_or_else(|| ".venv".into()))
}

/// Returns uv's choice if a venv exists, which is that venv's interpreter while it suits the project.
pub fn current_interpreter(project: &Path) -> Option<String> {
    let venv = venv_of(project);
    if !venv.join("pyvenv.cfg").exists() || std::env::var_os("UV_PYTHON").is_some() {
        return None;
    }
    tool::text(command(project, &venv).env("VIRTUAL_ENV", &venv).args(["python", "find"])).ok()
}

pub fn command(project: &Path, venv: &Path) -> Command {
    let mut uv = Command::new("uv");
    uv.current_dir(project).arg("--color=never").env("UV_PROJECT_ENVIRONMENT", venv);
    for name in ["VIRTUAL_ENV", "UV_SYSTEM_PYTHON", "UV_VENV_SEED", "UV_LOCKED", "UV_COMPILE_BYTECODE"] {
        uv.env_remove(name);
    }
    uv
}

pub fn create_venv(project: &Path, venv: &Path, interpreter: Option<&OsStr>) -> Result<()> {
    let mut uv = command(project, venv);
    let prompt = format!("--prompt={}", project.file_name().unwrap_or_default().display());
    uv.args(["venv", "--relocatable", &prompt]).arg(venv);
    tool::run(uv.envs(interpreter.map(|interpreter| ("UV_PYTHON", interpreter)))).map(drop)
}
