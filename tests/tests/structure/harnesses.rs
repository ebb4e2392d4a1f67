//! A target without tests may turn off its test harness, which saves compiling it twice. Tests that are added
//! later would then never run.

use std::fs;
use std::path::Path;

/// The settings that turn a harness off, each with the start of a test that needs it.
const MARKERS: [(&str, &str); 4] =
    [("test", "#[test"), ("test", "#[cfg(test)]"), ("doctest", "/// ```"), ("doctest", "//! ```")];

/// Returns the text of a file, or of all files in a folder.
fn text(path: &Path) -> String {
    match path.read_dir() {
        Ok(entries) => entries.map(|entry| text(&entry.unwrap().path())).collect(),
        Err(_) => String::from_utf8_lossy(&fs::read(path).unwrap()).into_owned(),
    }
}

#[test]
fn targets_without_a_harness_have_no_tests() {
    for sources in crate::source_folders().into_iter().chain(["guest/src".into()]) {
        for target in text(&sources.with_file_name("Cargo.toml")).split("\n[") {
            let file = target.lines().find_map(|line| line.strip_prefix("path = \"src/")?.strip_suffix('"'));
            let path = file.map_or(sources.clone(), |file| sources.join(file));
            for (setting, marker) in MARKERS {
                let is_off = target.contains(&format!("\n{setting} = false"));
                assert!(
                    !is_off || !text(&path).contains(marker),
                    "{path:?} has {marker}, but {setting} = false"
                );
            }
        }
    }
}
