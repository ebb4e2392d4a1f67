//! Services know only those below them: no circle of imports.

use std::path::{Path, PathBuf};

/// From the lowest to the highest.
const LAYERS: [&str; 29] = [
    "lib",
    "bounded",
    "keyed_lock",
    "metrics",
    "remote",
    "velod",
    "metadata",
    "peers",
    "cluster",
    "names",
    "directory",
    "resolve",
    "transfers",
    "endpoint",
    "hub",
    "imports",
    "s3",
    "git_http",
    "replication",
    "warming",
    "sync",
    "repositories",
    "observe",
    "services",
    "peer_requests",
    "http",
    "ports",
    "daemon",
    "main",
];

fn layer(name: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| *layer == name)
}

fn sources(folder: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        let name = path.file_name().expect("a name").to_string_lossy().into_owned();
        // Tests and what only they use may know everything.
        if path.is_dir() && name != "tests" {
            sources(&path, found);
        } else if name.ends_with(".rs") && !["tests.rs", "fake.rs", "mock.rs"].contains(&&*name) {
            found.push(path);
        }
    }
}

/// The modules of this crate that a source names: `crate::NAME` and `use crate::{NAME, …}`.
fn imported(source: &str) -> Vec<String> {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let code: String = code.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let word = |text: &str| text.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect::<String>();
    let mut names = Vec::new();
    for after in code.split("crate::").skip(1) {
        match after.strip_prefix('{').and_then(|group| group.split_once('}')) {
            Some((group, _)) => names.extend(group.split(',').map(|name| word(name.trim()))),
            None => names.push(word(after)),
        }
    }
    names
}

#[test]
fn every_file_imports_only_what_is_below_it() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = Vec::new();
    sources(&root, &mut files);
    assert!(files.len() > 80, "{}", files.len());
    let mut wrong = Vec::new();
    for path in files {
        let inside = path.strip_prefix(&root).expect("below it").to_string_lossy().into_owned();
        let own = inside.split(['/', '.']).next().expect("a name");
        let own_layer = layer(own).unwrap_or_else(|| panic!("{own} has no place in LAYERS"));
        let source = std::fs::read_to_string(&path).expect("it is read");
        let above = imported(&source).into_iter().filter(|name| layer(name).is_some_and(|at| at > own_layer));
        if own != "lib" {
            wrong.extend(above.map(|name| format!("{inside} imports {name}")));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
