//! Adapts the packaged units to `node.data_dir`. They look for the identity in the default directory, and may write
//! nowhere else.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use velo_config::Config;
use velo_context::exit::Failure;
use velo_context::node::Node;

const DEFAULT_DIR: &str = "/var/lib/velo";
const CONFIG_FILE: &str = "/etc/velo/velo.toml";
/// It sorts before the file of `systemctl edit`, which can therefore override it.
const DROP_IN: &str = "10-velo-data-dir.conf";

/// Whether the services' configuration file names this data directory.
pub(super) fn is_configured(dir: &Path) -> bool {
    Config::load(Some(Path::new(CONFIG_FILE)), [], &[]).is_ok_and(|config| config.node.data_dir == dir)
}

/// Creates the data directory, and writes or removes the drop-in of each unit. Does nothing without the package, or if
/// the command names another directory than the services' file.
pub(super) fn prepare(node: &Node, units: &[&str]) -> anyhow::Result<()> {
    let dir = node.data_dir();
    let Ok(default) = fs::metadata(DEFAULT_DIR) else { return Ok(()) };
    if !is_configured(dir) {
        return Ok(());
    }
    let wanted = drop_in(dir)?;
    if !dir.exists() {
        fs::create_dir_all(dir)
            .and_then(|()| chown(dir, Some(default.uid()), Some(default.gid())))
            .and_then(|()| fs::set_permissions(dir, default.permissions()))
            .with_context(|| format!("cannot create {}", dir.display()))?;
    } else if fs::metadata(dir)?.uid() != default.uid() {
        node.output.warn(format!("the services need to own {0}: run `chown -R velo: {0}`", dir.display()));
    }
    let mut has_changed = false;
    for unit in units {
        let folder = Path::new("/etc/systemd/system").join(format!("{unit}.d"));
        let file = folder.join(DROP_IN);
        if fs::read_to_string(&file).ok() == wanted {
            continue;
        }
        let changed = match &wanted {
            Some(text) => fs::create_dir_all(folder).and_then(|()| fs::write(&file, text)),
            None => fs::remove_file(&file),
        };
        changed.with_context(|| format!("cannot change {}", file.display()))?;
        has_changed = true;
    }
    if has_changed {
        let status = Command::new("systemctl").arg("daemon-reload").status();
        ensure!(status.is_ok_and(|status| status.success()), "`systemctl daemon-reload` has failed");
    }
    Ok(())
}

/// Returns the drop-in for a data directory. The default one needs none.
fn drop_in(dir: &Path) -> anyhow::Result<Option<String>> {
    if dir == Path::new(DEFAULT_DIR) {
        return Ok(None);
    }
    let path = dir.to_string_lossy().replace('%', "%%");
    if dir.is_relative() || path.contains(|c: char| c.is_control() || "\"\\".contains(c)) {
        return Err(Failure::usage(
            "--service needs an absolute `node.data_dir` without double quotes, backslashes and control characters",
        ));
    }
    Ok(Some(format!(
        "# `velo up --service` writes this file from `node.data_dir`.\n\
         [Unit]\nConditionPathExists=\nConditionPathExists={path}/identity/node.crt\nRequiresMountsFor=\"{path}\"\n\n\
         [Service]\nReadWritePaths=\"{path}\"\n"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_stays_text_in_the_drop_in() {
        let of = |dir: &str| drop_in(Path::new(dir));
        assert_eq!(of("/var/lib/velo/").unwrap(), None);
        assert!(of("/mnt/my disk/%h").unwrap().unwrap().contains("ReadWritePaths=\"/mnt/my disk/%%h\"\n"));
        assert!(["data", "/a\nUser=root", "/a\" /etc"].into_iter().all(|dir| of(dir).is_err()));
    }
}
