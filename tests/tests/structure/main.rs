//! Checks the structure of the product's source code.

mod bindings;
mod harnesses;
mod imports;
mod methods;
mod modules;
mod tasks;

use std::path::{Path, PathBuf};

use modules::Crate;

/// Returns the `src` folders of the product's crates.
fn source_folders() -> Vec<PathBuf> {
    // Cargo and tests/run start a test in the folder of its crate.
    let root = Path::new("..");
    let children = |name| root.join(name).read_dir().unwrap().map(|entry| entry.unwrap().path());
    let groups = ["control", "control/protocol", "control/service", "control/commands", "dataplane"];
    let crates = groups.into_iter().flat_map(children).chain([root.join("config"), root.join("simd")]);
    let folders: Vec<_> = crates.map(|path| path.join("src")).filter(|path| path.is_dir()).collect();
    assert!(folders.len() > 30, "crates are missing: {folders:?}");
    folders
}

fn assert_no_violations(check: impl Fn(&Crate) -> Vec<String>) {
    let mut report = String::new();
    for folder in source_folders() {
        for violation in check(&Crate::read(&folder)) {
            report += &format!("\n{}: {violation}", folder.display());
        }
    }
    assert!(report.is_empty(), "{report}");
}

#[test]
fn sibling_modules_have_no_import_cycle() {
    assert_no_violations(imports::cycles);
}

#[test]
fn no_type_has_methods_in_more_than_four_files() {
    assert_no_violations(|code| methods::scattered_types(code, 4));
}

/// Rust cannot make an item visible to only one other crate, so this completes the compiler's check.
#[test]
fn only_the_collector_and_the_commands_for_removal_import_deletions() {
    const ALLOWED: [&str; 5] =
        ["core/src/retention/", "core/src/velod/retention.rs", "command/rm.rs", "vm/remove.rs", "/tests/"];
    let mut pending = source_folders();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if !ALLOWED.iter().any(|allowed| path.to_string_lossy().contains(allowed)) {
            let source = std::fs::read_to_string(&path).unwrap_or_default();
            let imports_deletions = |rest: &str| {
                rest.starts_with("collector")
                    || rest.starts_with('{') && rest.split(';').next().unwrap().contains("collector")
            };
            assert!(!source.split("velo_socket::").skip(1).any(imports_deletions), "{}", path.display());
        }
    }
}

fn example(files: &[(&str, &str)]) -> Crate {
    let folder = tempfile::tempdir().unwrap();
    for (name, source) in files {
        std::fs::write(folder.path().join(name), source).unwrap();
    }
    Crate::read(folder.path())
}

#[test]
fn cycles_are_found_in_each_form_of_import() {
    let cycles = |source| {
        imports::cycles(&example(&[
            ("lib.rs", "mod a; mod b; mod c; pub use a::A as Renamed; pub use b::*;"),
            ("a.rs", "use crate::B; pub struct A;"),
            ("b.rs", "pub struct B(super::c::C);"),
            ("c.rs", source),
        ]))
    };
    for source in [
        "use crate::a::A;",
        "use crate::{a::{self}, Other};",
        "use super::Renamed;",
        "use super::*; struct C(Renamed);",
        "mod inner { use super::super::a::*; }",
        "fn f() { println!(\"{:?}\", (crate::a::A, 1)); }",
    ] {
        assert_eq!(cycles(source).len(), 1, "{source}");
    }
    for source in ["use other::a::A;", "#[cfg(test)] mod tests { use crate::a::A; }"] {
        assert!(cycles(source).is_empty(), "{source}");
    }
}

#[test]
fn methods_are_counted_by_type_and_not_by_name() {
    let code = example(&[
        ("lib.rs", "mod a; mod b; struct T; impl T {}"),
        ("a.rs", "use crate::T; impl T {}"),
        ("b.rs", "struct T; impl T {}"),
    ]);
    assert_eq!(methods::scattered_types(&code, 1).len(), 1);
    assert!(methods::scattered_types(&code, 2).is_empty());
}
