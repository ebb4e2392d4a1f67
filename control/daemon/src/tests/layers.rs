//! Checks that modules import only from lower layers, which rules out import cycles.

use std::path::{Path, PathBuf};

/// The top-level modules, from the lowest layer to the highest.
const LAYERS: &[&str] = &[
    "lib",
    "bounded",
    "buffer",
    "host",
    "keyed_lock",
    "metrics",
    "remote",
    "etcd",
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
    "mirror",
    "uploads",
    "oci",
    "s3",
    "packages",
    "replication",
    "warming",
    "sync",
    "repositories",
    "git_http",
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

fn collect_sources(folder: &Path, files: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        let name = path.file_name().expect("a name").to_string_lossy().into_owned();
        // Tests, fakes and mocks may import from any layer.
        if path.is_dir() && name != "tests" {
            collect_sources(&path, files);
        } else if name.ends_with(".rs") && !["tests.rs", "fake.rs", "mock.rs"].contains(&&*name) {
            files.push(path);
        }
    }
}

/// Returns the modules that a source file imports by `crate::NAME` or `use crate::{NAME, …}`.
fn imported_modules(source: &str) -> Vec<String> {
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
fn modules_import_only_from_lower_layers() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = Vec::new();
    collect_sources(&root, &mut files);
    assert!(files.len() > 80, "{}", files.len());
    let mut violations = Vec::new();
    for path in files {
        let relative_path =
            path.strip_prefix(&root).expect("a path under src").to_string_lossy().into_owned();
        let module = relative_path.split(['/', '.']).next().expect("a name");
        let own_layer = layer(module).unwrap_or_else(|| panic!("{module} is missing from LAYERS"));
        let source = std::fs::read_to_string(&path).expect("read succeeds");
        let upward_imports = imported_modules(&source)
            .into_iter()
            .filter(|name| layer(name).is_some_and(|index| index > own_layer));
        if module != "lib" {
            violations.extend(upward_imports.map(|name| format!("{relative_path} imports {name}")));
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}
