//! A drop-in for `registries.conf`, which podman, CRI-O, Buildah and skopeo read.
//!
//! A drop-in replaces the whole entry of a registry. So it repeats the entry that applied before, with the
//! mirror in front. Source: containers-registries.conf(5) and containers-registries.conf.d(5).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use toml::{Table, Value};
use velo_context::exit::Failure;
use velo_context::output::Output;

use super::change::{Change, Registry, list, parse_toml, read};

pub const DEFAULT_PATH: &str = "/etc/containers";
const HEADER: &str = "# Written by `velo oci setup`. It repeats the entries of the other files: run it again after they change.\n";

fn own_file(root: &Path) -> PathBuf {
    root.join("registries.conf.d/zz-velo.conf")
}

/// Returns the entries of all other files by their prefix.
fn existing_entries(root: &Path) -> anyhow::Result<BTreeMap<String, Table>> {
    // A user's directory without a main file extends the system's.
    let extends_system = root.ends_with(".config/containers") && !root.join("registries.conf").exists();
    let mut entries =
        if extends_system { existing_entries(Path::new(DEFAULT_PATH))? } else { BTreeMap::new() };
    let mut drop_ins = list(&root.join("registries.conf.d"))?;
    drop_ins.retain(|path| path.extension() == Some("conf".as_ref()) && *path != own_file(root));
    for path in [root.join("registries.conf")].into_iter().chain(drop_ins) {
        let file = parse_toml(&read(&path)?.unwrap_or_default(), &path)?;
        anyhow::ensure!(
            !file.contains_key("registries"),
            "{} has the format of version 1: convert it first",
            path.display()
        );
        for entry in
            file.get("registry").and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_table)
        {
            let prefix = ["prefix", "location"]
                .iter()
                .find_map(|key| entry.get(*key)?.as_str().filter(|text| !text.is_empty()));
            entries.insert(prefix.unwrap_or_default().trim_end_matches('/').to_owned(), entry.clone());
        }
    }
    Ok(entries)
}

/// Plans to put the mirror before the other mirrors of each registry.
pub fn add(root: &Path, mirror: &str, registries: &[Registry], output: &Output) -> anyhow::Result<Change> {
    let existing = existing_entries(root)?;
    let mut entries = Vec::new();
    let (scheme, address) = mirror.split_once("://").unwrap_or_default();
    // The address becomes part of an image's name. If that is invalid, a pull fails without a fallback.
    if address.starts_with('[') || !(address.contains(['.', ':']) || address == "localhost") {
        return Err(Failure::usage(format!(
            "podman and CRI-O cannot use {mirror}: give --mirror with a host name or IPv4 address, and a port"
        )));
    }
    for Registry { host, is_plain_http } in registries {
        let names = [host, host.split(':').next().unwrap_or_default()];
        let applies = |prefix: &str| {
            names
                .iter()
                .any(|name| prefix.strip_prefix('*').map_or(prefix == *name, |end| name.ends_with(end)))
        };
        let previous =
            existing.iter().filter(|(prefix, _)| applies(prefix)).max_by_key(|(prefix, _)| prefix.len());
        let mut whole = previous.map(|(_, entry)| entry.clone()).unwrap_or_default();
        whole.extend(is_plain_http.then(|| ("insecure".to_owned(), Value::from(true))));
        // Clients use only the entry with the longest prefix, so those of namespaces need the mirror too.
        let namespaces = existing.iter().filter_map(|(prefix, entry)| {
            let path = prefix.strip_prefix(host.as_str()).filter(|path| path.starts_with('/'))?;
            Some((path, entry.clone()))
        });
        for (path, mut entry) in [("", whole)].into_iter().chain(namespaces) {
            let prefix = format!("{host}{path}");
            let target =
                entry.get("location").and_then(Value::as_str).unwrap_or_default().trim_end_matches('/');
            let is_direct =
                target.is_empty() || target == prefix || (path.is_empty() && names.contains(&target));
            if !is_direct || entry.get("blocked") == Some(&Value::Boolean(true)) {
                output.warn(format_args!("skipped {prefix}, which registries.conf blocks or redirects"));
                continue;
            }
            let location = format!("{address}/{}{path}", host.replace(':', "__"));
            let own = [("location", Value::from(location)), ("insecure", Value::from(scheme == "http"))];
            let mut mirrors = vec![Value::from(BTreeMap::from(own))];
            mirrors.extend(entry.get("mirror").and_then(Value::as_array).into_iter().flatten().cloned());
            entry.insert("mirror".to_owned(), mirrors.into());
            entry.extend(["prefix", "location"].map(|key| (key.to_owned(), Value::from(prefix.as_str()))));
            entries.push(entry);
        }
    }
    let text = toml::to_string(&BTreeMap::from([("registry", entries)]))?;
    Ok(Change::new(own_file(root), Some(format!("{HEADER}{text}"))))
}

/// Plans to remove the drop-in.
pub fn undo(root: &Path) -> Option<Change> {
    Some(Change::new(own_file(root), None)).filter(|change| change.path.exists())
}
