//! A target without tests may turn off its test harness, which saves compiling it twice. Tests that are added
//! later would then never run.

use std::fs;
use std::path::Path;

/// Returns the text of a file, or of all files in a folder.
fn text(path: &Path) -> String {
    match path.read_dir() {
        Ok(entries) => entries.map(|entry| text(&entry.unwrap().path())).collect(),
        Err(_) => String::from_utf8_lossy(&fs::read(path).unwrap()).into_owned(),
    }
}

fn has_tests(source: &str) -> bool {
    source.contains("#[test") || source.contains("::test]") || source.contains("#[cfg(test)]")
}

/// Returns whether a doc comment has a block of code that is not marked as text.
fn has_doctests(source: &str) -> bool {
    let fences = source.lines().map(str::trim_start);
    let fences = fences.filter_map(|line| line.strip_prefix("/// ```").or(line.strip_prefix("//! ```")));
    fences.step_by(2).any(|language| language != "text")
}

#[test]
fn targets_without_a_harness_have_no_tests() {
    let others = ["src", "fuzz/src", "guest/src", "skip/src", "timer/src"].map(Into::into);
    for sources in crate::source_folders().into_iter().chain(others) {
        for target in text(&sources.with_file_name("Cargo.toml")).split("\n[") {
            let file = target.lines().find_map(|line| line.strip_prefix("path = \"src/")?.strip_suffix('"'));
            if file.is_none() && !target.starts_with("lib]") {
                continue;
            }
            let path = file.map_or(sources.clone(), |file| sources.join(file));
            let source = text(&path);
            for (setting, is_needed) in [("test", has_tests(&source)), ("doctest", has_doctests(&source))] {
                let is_off = target.contains(&format!("\n{setting} = false"));
                assert!(!is_off || !is_needed, "{path:?} has tests, but {setting} = false");
            }
        }
    }
}
