//! The files `REGISTRY/hosts.toml` of containerd, which tries their hosts in order, and then the registry.
//!
//! All added text is between two marker lines, so an undo keeps everything else, also later edits.

use std::path::{Path, PathBuf};

use toml::Value;

use super::change::{Change, Registry, list, parse_toml, read};

pub const DEFAULT_PATH: &str = "/etc/containerd/certs.d";
/// The directory in which containerd looks next by default.
const DOCKER_PATH: &str = "/etc/docker/certs.d";
const FILE: &str = "hosts.toml";
const BEGIN: &str = "# Added by `velo oci setup`. Its option --undo removes this block.\n";
const END: &str = "# End of the block of Velo.\n";

/// Returns a file without the block, or `None` if it has no block.
fn without_block(text: &str) -> Option<String> {
    let (before, rest) = text.split_once(BEGIN)?;
    Some([before, rest.split_once(END)?.1].concat())
}

/// Inserts tables after the keys of the root table, and before all other tables.
fn insert_first(text: &str, tables: &str) -> String {
    let mut starts = [0].into_iter().chain(text.match_indices('\n').map(|(index, _)| index + 1));
    // A line of a nested array also starts with a bracket, but the text before it is incomplete.
    let is_header = |start: &usize| {
        text[*start..].trim_start().starts_with('[') && text[..*start].parse::<toml::Table>().is_ok()
    };
    let (before, after) = text.split_at(starts.find(is_header).unwrap_or(text.len()));
    let separator = if before.is_empty() || before.ends_with('\n') { "" } else { "\n" };
    [before, separator, tables, after].concat()
}

fn quoted(path: &Path) -> String {
    Value::from(&*path.to_string_lossy()).to_string()
}

/// Returns the settings that containerd uses without a file in `dir`, which a new file would hide, and the
/// file that has them.
fn implied_settings(
    root: &Path,
    dir: &Path,
    registry: &Registry,
) -> anyhow::Result<(String, Option<PathBuf>)> {
    let mut files = list(dir)?;
    files.retain(|file| !file.ends_with(FILE));
    let docker = (root == Path::new(DEFAULT_PATH)).then(|| Path::new(DOCKER_PATH).join(&registry.host));
    for fallback in [root.join("_default")].into_iter().chain(docker) {
        if files.is_empty() {
            files = list(&fallback)?;
        }
    }
    if let Some(path) = files.iter().find(|file| file.ends_with(FILE)) {
        let mut text = read(path)?.unwrap_or_default();
        // The names of certificates are relative to that file.
        for file in &files {
            let name = file.file_name().unwrap_or_default().display();
            let moved = quoted(&Path::new("..").join(file.strip_prefix(root).unwrap_or(file)));
            text = text.replace(&format!("\"{name}\""), &moved).replace(&format!("'{name}'"), &moved);
        }
        return Ok((text + "\n", Some(path.clone())));
    }
    let with_extension =
        |wanted: &'static str| files.iter().filter(move |file| file.extension() == Some(wanted.as_ref()));
    // Relative names stay valid if the directory is mounted elsewhere.
    let name = |file: &PathBuf| quoted(file.strip_prefix(dir).unwrap_or(file));
    let authorities: Vec<_> = with_extension("crt").map(name).collect();
    let pair = |file: &PathBuf| format!("[{}, {}]", name(file), name(&file.with_extension("key")));
    let mut text = if registry.is_plain_http {
        format!("server = \"http://{}\"\n", registry.host)
    } else {
        String::new()
    };
    for (key, values) in [("ca", authorities), ("client", with_extension("cert").map(pair).collect())] {
        if !values.is_empty() {
            text += &format!("{key} = [{}]\n", values.join(", "));
        }
    }
    Ok((text, None))
}

/// Plans to put the mirror before the other hosts of a registry.
pub fn add(root: &Path, mirror: &str, registry: &Registry) -> anyhow::Result<Change> {
    // containerd prefers `HOST_PORT_` to `HOST:PORT`.
    let escaped = registry.host.rsplit_once(':').map(|(host, port)| root.join(format!("{host}_{port}_")));
    let dir = escaped.filter(|dir| dir.is_dir()).unwrap_or_else(|| root.join(&registry.host));
    let path = dir.join(FILE);
    let existing = read(&path)?.unwrap_or_default();
    let existing = without_block(&existing).unwrap_or(existing);
    let (base, template) =
        if existing.is_empty() { implied_settings(root, &dir, registry)? } else { (existing.clone(), None) };
    let is_listed = parse_toml(&base, &path)?.get("host").is_some_and(|hosts| hosts.get(mirror).is_some());
    let table = if is_listed {
        String::new()
    } else {
        format!("[host.\"{mirror}\"]\n  capabilities = [\"pull\", \"resolve\"]\n")
    };
    let content = if existing.is_empty() {
        [BEGIN, &insert_first(&base, &table), END].concat()
    } else {
        insert_first(&base, &[BEGIN, &table, END].concat())
    };
    parse_toml(&content, &path)?;
    Ok(Change { path, content: Some(content), template })
}

/// Plans to remove the mirror from all registries.
pub fn undo(root: &Path) -> anyhow::Result<Vec<Change>> {
    let mut changes = Vec::new();
    for path in list(root)?.into_iter().map(|dir| dir.join(FILE)) {
        if let Some(rest) = read(&path)?.as_deref().and_then(without_block) {
            changes.push(Change::new(path, Some(rest).filter(|rest| !rest.is_empty())));
        }
    }
    Ok(changes)
}
