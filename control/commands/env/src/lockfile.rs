//! `velo.lock`: the tree of each package, for each lock file, platform and selection of a project.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use velo_order::Order as _;

use crate::tool::read_optional;

const FILE_NAME: &str = "velo.lock";
const VERSION: u32 = 1;

/// The inputs that determine an environment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Inputs {
    /// The name of the project's lock file.
    pub source: String,
    pub source_blake3: String,
    pub platform: String,
    /// The flags that select packages, sorted.
    pub selection: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Environment {
    #[serde(flatten)]
    inputs: Inputs,
    packages: BTreeMap<String, String>,
}

/// The content of `velo.lock`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Lockfile {
    version: u32,
    #[serde(default, rename = "environment")]
    environments: Vec<Environment>,
}

impl Default for Lockfile {
    fn default() -> Self {
        Self { version: VERSION, environments: Vec::new() }
    }
}

impl Lockfile {
    pub fn read(project: &Path) -> Result<Option<Self>> {
        let Some(text) = read_optional(&project.join(FILE_NAME))? else { return Ok(None) };
        let file: Self =
            toml::from_str(&text).context("velo.lock is invalid: delete it, and run `velo env lock`")?;
        ensure!(file.version == VERSION, "velo.lock has version {}: upgrade Velo", file.version);
        Ok(Some(file))
    }

    pub fn write(&self, project: &Path) -> Result<()> {
        let temporary = project.join(".velo.lock.new");
        std::fs::write(&temporary, format!("# Written by `velo env lock`.\n{}", toml::to_string(self)?))
            .and_then(|()| std::fs::rename(&temporary, project.join(FILE_NAME)))
            .context("cannot write velo.lock")
    }

    /// Returns the trees by label. Fails if the file does not cover these inputs.
    pub fn packages(&self, inputs: &Inputs) -> Result<&BTreeMap<String, String>> {
        let Inputs { source, platform, selection, .. } = inputs;
        let found = self.environments.iter().find(|environment| environment.inputs == *inputs);
        found.map(|environment| &environment.packages).with_context(|| {
            let remedy = "run `velo env lock` here with the same options";
            if self.environments.iter().any(|environment| environment.is_outdated_by(inputs)) {
                return format!("{source} has changed since velo.lock was written: {remedy}");
            }
            format!(
                "velo.lock has no entry for {source} on {platform} with the options {selection:?}: {remedy}"
            )
        })
    }

    /// Sets an environment, and drops those of other versions of its lock file.
    pub fn insert(&mut self, inputs: Inputs, packages: BTreeMap<String, String>) {
        self.environments.retain(|other| other.inputs != inputs && !other.is_outdated_by(&inputs));
        self.environments.push(Environment { inputs, packages });
        self.environments.order_by(|a, b| a.inputs.cmp(&b.inputs));
    }
}

impl Environment {
    fn is_outdated_by(&self, inputs: &Inputs) -> bool {
        self.inputs.source == inputs.source && self.inputs.source_blake3 != inputs.source_blake3
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = r#"version = 1

[[environment]]
source = "uv.lock"
source-blake3 = "01"
platform = "arm"
selection = []

[environment.packages]
"six==1.17.0" = "tree:02"
"#;

    #[test]
    fn keeps_other_platforms_until_the_source_changes() {
        let mut file: Lockfile = toml::from_str(GOLDEN).unwrap();
        assert_eq!(toml::to_string(&file).unwrap(), GOLDEN);
        let arm = file.environments[0].inputs.clone();
        let x86 = Inputs { platform: "x86".into(), ..arm.clone() };
        assert!(file.packages(&x86).unwrap_err().to_string().contains("no entry"));
        file.insert(x86.clone(), BTreeMap::new());
        assert_eq!(file.packages(&arm).unwrap().len(), 1);
        file.insert(Inputs { source_blake3: "03".into(), ..x86 }, BTreeMap::new());
        assert!(file.packages(&arm).unwrap_err().to_string().contains("has changed"));
    }
}
