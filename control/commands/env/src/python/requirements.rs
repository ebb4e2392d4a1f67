//! Splits a `requirements.txt` into pinned packages and options. uv interprets the lines.

use std::collections::{HashMap, HashSet};

use anyhow::{Result, bail, ensure};

/// A package from an index, with an exact version and hashes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pinned {
    /// The normalised name (PEP 503).
    pub name: String,
    pub version: String,
    /// The hashes of all permitted files, sorted. The platform decides between these files.
    pub hashes: Vec<String>,
    /// Whether the package is known to have no wheels.
    pub is_source: bool,
    /// Its line in a `requirements.txt`, or its table in a `pylock.toml`.
    pub line: String,
}

impl Pinned {
    pub fn label(&self) -> String {
        format!("{}=={}", self.name, self.version)
    }
}

/// A `requirements.txt`, without its paths and URLs, which uv installs directly.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Requirements {
    pub(crate) pinned: Vec<Pinned>,
    /// Lines such as `--index-url URL`.
    pub(crate) options: Vec<String>,
}

impl Requirements {
    /// Parses the file. Fails if it does not determine each package from an index.
    pub fn parse(text: &str) -> Result<Self> {
        const REMEDY: &str = "(`uv pip compile --generate-hashes` writes a file that can be shared)";
        let mut requirements = Self::default();
        for line in logical_lines(text) {
            let starts_with = |prefixes: &[&str]| prefixes.iter().any(|prefix| line.starts_with(prefix));
            let specifier =
                line.split(';').next().and_then(|text| text.split(" --").next()).unwrap_or_default();
            if starts_with(&["-r", "--requirement", "-c", "--constraint"]) {
                bail!("requirements.txt includes another file {REMEDY}");
            } else if starts_with(&["-e", "--editable", "."]) {
                continue;
            } else if starts_with(&["-"]) {
                requirements.options.push(line);
            } else if !specifier.contains(['/', '@']) {
                let (name, version) = specifier.split_once("==").unwrap_or_default();
                let hashes = line.split(" --hash").skip(1).filter_map(|rest| rest.split([' ', '=']).nth(1));
                let mut hashes: Vec<String> = hashes.map(str::to_owned).collect();
                hashes.sort();
                let name = normalise(name.split('[').next().unwrap_or_default());
                let version = version.trim_matches([' ', '=']);
                ensure!(
                    !name.is_empty()
                        && !version.is_empty()
                        && !version.contains(['*', ','])
                        && !hashes.is_empty(),
                    "`{specifier}` in requirements.txt lacks an exact version or a hash {REMEDY}"
                );
                let version = version.to_owned();
                requirements.pinned.push(Pinned { name, version, hashes, is_source: false, line });
            }
        }
        remove_ambiguous(&mut requirements.pinned);
        Ok(requirements)
    }
}

/// Leaves a version to uv if markers choose between its hashes. uv's report does not show the choice, so
/// the key could have the hashes of another file.
pub(super) fn remove_ambiguous(pinned: &mut Vec<Pinned>) {
    let mut variants: HashMap<String, HashSet<Vec<String>>> = HashMap::new();
    for package in &*pinned {
        variants.entry(package.label()).or_default().insert(package.hashes.clone());
    }
    pinned.retain(|package| variants[&package.label()].len() == 1);
}

/// Removes comments, joins continued lines, and separates words by one space.
fn logical_lines(text: &str) -> Vec<String> {
    let mut lines = Vec::new();
    let mut words = Vec::new();
    for line in text.trim_start_matches('\u{feff}').lines().chain([""]) {
        let continued = line.strip_suffix('\\').filter(|_| !line.trim_start().starts_with('#'));
        words.extend(continued.unwrap_or(line).split_whitespace().take_while(|word| !word.starts_with('#')));
        if continued.is_none() && !words.is_empty() {
            lines.push(std::mem::take(&mut words).join(" "));
        }
    }
    lines
}

pub(super) fn normalise(name: &str) -> String {
    let words = name.trim().split(['-', '_', '.']).filter(|word| !word.is_empty());
    words.collect::<Vec<_>>().join("-").to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separates_packages_options_and_local_paths() {
        let text = "# a \\\n-i http://index/\n-e .\nb @ file:///b\nA_.b[x] == 1.0 ; os_name == 'posix' \\\r\n \
                    --hash=sha256:2 \\\n --hash sha256:1 # via c";
        let Requirements { pinned, options } = Requirements::parse(text).unwrap();
        assert_eq!(options, ["-i http://index/"]);
        assert_eq!(pinned.iter().map(Pinned::label).collect::<Vec<_>>(), ["a-b==1.0"]);
        assert_eq!(pinned[0].hashes, ["sha256:1", "sha256:2"]);
        for unpinned in ["a", "a==1", "a>=1 --hash=sha256:1", "a==1.* --hash=sha256:1", "-r other.txt"] {
            assert!(Requirements::parse(unpinned).is_err(), "{unpinned}");
        }
    }

    #[test]
    fn a_version_whose_hashes_depend_on_markers_gets_no_key() {
        let text = "a==1 ; os_name == 'posix' --hash=sha256:1\na==1 ; os_name == 'nt' --hash=sha256:2";
        assert!(Requirements::parse(text).unwrap().pinned.is_empty());
        assert_eq!(Requirements::parse(&text.replace(":2", ":1")).unwrap().pinned.len(), 2);
    }

    proptest::proptest! {
        #[test]
        fn the_line_of_a_package_parses_to_that_package(text in r"(a==1| --hash=x| \\\n|[ä;#\[= \n-]){0,12}") {
            for pinned in Requirements::parse(&text).unwrap_or_default().pinned {
                assert_eq!(Requirements::parse(&pinned.line).unwrap().pinned, [pinned]);
            }
        }
    }
}
