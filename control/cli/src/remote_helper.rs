//! Git's remote helper for `velo://NAME`. It connects Git to `upload-pack` or `receive-pack` on the local
//! replica.

use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::Command;

use anyhow::Context;
use velo_api::RepositoryView;
use velo_git::RepositoryName;

use crate::exit::{Failure, Reported};

/// Variables that describe the client's repository. The server process must not inherit them.
const REPOSITORY_VARIABLES: [&str; 15] = [
    "GIT_ALTERNATE_OBJECT_DIRECTORIES",
    "GIT_COMMON_DIR",
    "GIT_CONFIG",
    "GIT_CONFIG_COUNT",
    "GIT_CONFIG_PARAMETERS",
    "GIT_DIR",
    "GIT_GRAFT_FILE",
    "GIT_IMPLICIT_WORK_TREE",
    "GIT_INDEX_FILE",
    "GIT_NO_REPLACE_OBJECTS",
    "GIT_OBJECT_DIRECTORY",
    "GIT_PREFIX",
    "GIT_REPLACE_REF_BASE",
    "GIT_SHALLOW_FILE",
    "GIT_WORK_TREE",
];

/// The name in `velo://NAME`.
pub fn parse_name(url: &str) -> anyhow::Result<RepositoryName> {
    let text = url.strip_prefix("velo://").unwrap_or(url);
    RepositoryName::from_url_path(text).map_err(|error| Failure::usage(format!("{url}: {error}")))
}

/// Reads one command line. The input after a `connect` command belongs to the server process.
fn read_command() -> anyhow::Result<String> {
    let (mut line, mut input) = (Vec::new(), std::io::stdin().lock());
    let mut byte = [0];
    while input.read(&mut byte)? == 1 && byte != [b'\n'] {
        line.push(byte[0]);
    }
    String::from_utf8(line).context("git sent text that is not UTF-8")
}

/// Runs the protocol of gitremote-helpers(7).
pub fn serve(path: &Path, view: &RepositoryView) -> anyhow::Result<()> {
    loop {
        let command = read_command()?;
        let reply = |text: &str| -> anyhow::Result<()> {
            let mut output = std::io::stdout().lock();
            Ok(output.write_all(text.as_bytes()).and_then(|()| output.flush())?)
        };
        match command.split_once(' ') {
            _ if command.is_empty() => return Ok(()),
            None if command == "capabilities" => reply("connect\n\n")?,
            Some(("connect", "git-upload-pack")) if path.is_dir() => {
                reply("\n")?;
                return run("upload-pack", path);
            }
            Some(("connect", "git-receive-pack")) if path.is_dir() => {
                reply("\n")?;
                return run("receive-pack", path);
            }
            Some(("connect", _)) if !path.is_dir() => {
                let names: Vec<&str> = view.copies.iter().map(|copy| copy.name.as_str()).collect();
                return Err(Failure::not_found(format!(
                    "`{}` is not on this node, but on {}: clone it there",
                    view.name,
                    names.join(", ")
                )));
            }
            // Git continues without unsupported services and options.
            Some(("connect", _)) => reply("fallback\n")?,
            _ => reply("unsupported\n")?,
        }
    }
}

fn run(service: &str, path: &Path) -> anyhow::Result<()> {
    let mut command = Command::new("git");
    REPOSITORY_VARIABLES.iter().for_each(|name| _ = command.env_remove(name));
    // The repository belongs to the node's user, but any user with read access may clone it.
    command.arg("-c").arg(format!("safe.directory={}", path.display())).arg(service).arg(path);
    let status = command.status().context("cannot run git: install the package `git`")?;
    if status.success() { Ok(()) } else { Err(Reported(crate::exit::FAILED).into()) }
}
