//! Git's remote helper for `velo://NAME`. It connects Git to `upload-pack` or `receive-pack` on the local
//! replica. Pushes to a mirror are left to Git's HTTP helper.

use std::io::{BufRead as _, Read as _, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::Context;
use velo_api::{RepositoryAction, routes};
use velo_context::exit::{Failure, Reported};
use velo_context::node::Node;
use velo_git::{HookNode, PARTIAL_CLONE_OPTIONS, RepositoryName, shell_quote};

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
    let mut line = Vec::new();
    let mut input = std::io::stdin().lock();
    let mut byte = [0];
    while input.read(&mut byte)? == 1 && byte[0] != b'\n' {
        line.push(byte[0]);
    }
    String::from_utf8(line).context("git sent text that is not UTF-8")
}

/// Registers the transfer agent in the client's repository, because Git LFS does not use remote helpers. It
/// takes `velo://NAME` for a path on the host `velo`, so the settings affect no other remote.
fn configure_lfs(node: &HookNode) {
    let data_dir = String::from_utf8_lossy(&shell_quote(&node.data_dir)).into_owned();
    let existing = Command::new("git").args(["config", "--get-regexp", r"^lfs\."]).output();
    let existing =
        existing.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
    for (key, value) in [
        ("lfs.customtransfer.velo.path", &*node.program.to_string_lossy()),
        ("lfs.customtransfer.velo.args", &format!("--data-dir {data_dir} repo lfs-agent")),
        ("lfs.https://velo.standalonetransferagent", "velo"),
        ("lfs.https://velo.locksverify", "false"),
    ] {
        if !existing.contains(&format!("{key} {value}\n")) {
            // `git ls-remote` may have no repository.
            let _ = Command::new("git").args(["config", "--local", key, value]).output();
        }
    }
}

/// Runs the protocol of gitremote-helpers(7).
pub fn serve(node: &Node, hook_node: &HookNode, remote: &str, url: &str) -> anyhow::Result<()> {
    let name = parse_name(url)?;
    let control = node.control()?;
    let fetched = control
        .send_long(routes::RunRepositoryAction::request(&name, &RepositoryAction::Fetch { force: false }))?;
    fetched.warnings.iter().for_each(|warning| node.output.warn(warning));
    let path = &fetched.path.context("velo-control returned no path")?;
    configure_lfs(hook_node);
    loop {
        let command = read_command()?;
        let reply = |text: &str| -> anyhow::Result<()> {
            let mut output = std::io::stdout().lock();
            Ok(output.write_all(text.as_bytes()).and_then(|()| output.flush())?)
        };
        match command.split_once(' ') {
            _ if command.is_empty() => return Ok(()),
            None if command == "capabilities" => reply("connect\npush\n\n")?,
            Some(("connect", "git-upload-pack")) => {
                reply("\n")?;
                return run("upload-pack", path);
            }
            Some(("connect", "git-receive-pack")) => {
                if let Some(forge) = control.send(routes::GetRepository::request(&name))?.follows {
                    reply("fallback\n")?;
                    return push_to_forge(remote, &forge);
                }
                reply("\n")?;
                return run("receive-pack", path);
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
    command
        .arg("-c")
        .arg(format!("safe.directory={}", path.display()))
        .args(PARTIAL_CLONE_OPTIONS)
        .arg(service)
        .arg(path);
    let status = command.status().context("cannot run git: install the package `git`")?;
    if status.success() { Ok(()) } else { Err(Reported(velo_context::exit::FAILED).into()) }
}

/// Relays the remaining commands to Git's HTTP helper. Git repeats `connect`, which that helper does not know.
fn push_to_forge(remote: &str, url: &str) -> anyhow::Result<()> {
    let mut helper = Command::new("git").args(["remote-http", remote, url]).stdin(Stdio::piped()).spawn()?;
    let mut input = helper.stdin.take().expect("a pipe");
    std::thread::spawn(move || {
        std::io::stdin().lock().split(b'\n').try_for_each(|line| match line? {
            line if line.starts_with(b"connect ") => writeln!(std::io::stdout(), "fallback"),
            line => input.write_all(&[&line[..], b"\n"].concat()),
        })
    });
    if helper.wait()?.success() { Ok(()) } else { Err(Reported(velo_context::exit::FAILED).into()) }
}
