//! A standalone transfer agent of Git LFS for `velo://NAME`. It exchanges one JSON object per line.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use velo_api::{RepositoryAction, routes};
use velo_context::control::Control;
use velo_git::{Git, LfsOid, LfsStore, RepositoryName};

use crate::remote_helper::parse_name;

fn git(arguments: &[&str]) -> anyhow::Result<String> {
    let output = Command::new("git").args(arguments).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8(output.stdout)?.trim_end().to_owned())
}

pub fn run(control: &Control) -> anyhow::Result<()> {
    let mut events = std::io::stdin().lines().map(|line| anyhow::Ok(serde_json::from_str::<Value>(&line?)?));
    let init = events.next().context("Git LFS sent nothing")??;
    let remote = init["remote"].as_str().unwrap_or("origin");
    let push_url =
        (init["operation"] == "upload").then(|| git(&["remote", "get-url", "--push", remote]).ok());
    let url = push_url.flatten().map_or_else(|| git(&["ls-remote", "--get-url", remote]), Ok)?;
    let name = parse_name(&url)?;
    // Git LFS renames a download, so it must be on the file system of the repository.
    let temporary_dir = std::path::absolute(git(&["rev-parse", "--git-common-dir"])?)?.join("lfs/tmp");
    println!("{{}}");
    for event in events {
        let event = event?;
        let Some(oid) = event["oid"].as_str().and_then(LfsOid::parse) else { break };
        let size_bytes = event["size"].as_u64().unwrap_or(0);
        let result = match event["path"].as_str().filter(|_| event["event"] == "upload") {
            Some(path) => upload(control, &name, oid, path).map(|()| json!({})),
            None => download(control, &name, oid, size_bytes, &temporary_dir),
        };
        let mut response =
            result.unwrap_or_else(|error| json!({ "error": { "code": 1, "message": format!("{error:#}") } }));
        response["event"] = "complete".into();
        response["oid"] = oid.to_string().into();
        println!("{response}");
    }
    Ok(())
}

fn download(
    control: &Control,
    name: &RepositoryName,
    oid: LfsOid,
    size_bytes: u64,
    dir: &Path,
) -> anyhow::Result<Value> {
    let reply = control.send_long(routes::RunRepositoryAction::request(
        name,
        &RepositoryAction::FetchLfs { oid: oid.to_string(), size_bytes },
    ))?;
    let git = Git::new(reply.path.context("velo-control returned no path")?);
    let mut stored = LfsStore::new(&git).open(oid)?.context("Velo does not have this file")?;
    fs::create_dir_all(dir)?;
    let mut copy = tempfile::Builder::new().permissions(PermissionsExt::from_mode(0o666)).tempfile_in(dir)?;
    std::io::copy(&mut stored.file, copy.as_file_mut())?;
    Ok(json!({ "path": copy.keep()?.1.to_string_lossy() }))
}

fn upload(control: &Control, name: &RepositoryName, oid: LfsOid, path: &str) -> anyhow::Result<()> {
    let view = control.send(routes::GetRepository::request(name))?;
    if let Some(forge) = view.follows {
        // The longest `insteadOf` wins, so this one cancels a rule that leads back to Velo.
        let rule = format!("url.{forge}.insteadOf={forge}");
        let lfs_url = format!("lfs.url={forge}/info/lfs");
        return git(&["-c", &rule, "-c", &lfs_url, "lfs", "push", "--object-id", &forge, &oid.to_string()])
            .map(drop);
    }
    let git = Git::new(view.path.context("this node has no copy of the repository")?);
    let file = File::open(path)?;
    LfsStore::new(&git).insert(oid, &file, 0, file.metadata()?.len())?;

    control.send_long(routes::RunRepositoryAction::request(
        name,
        &RepositoryAction::PushLfs { oid: oid.to_string() },
    ))?;
    Ok(())
}
