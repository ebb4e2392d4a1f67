//! The `package.json` files of a project.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::{Map, Value};

use super::lock::Lock;
use crate::tool;

pub const FILE: &str = "package.json";
/// The scripts that `npm ci` runs.
const LIFECYCLE: [&str; 8] = [
    "preinstall",
    "install",
    "postinstall",
    "prepublish",
    "preprepare",
    "prepare",
    "postprepare",
    "dependencies",
];

struct Manifest {
    /// All fields but the scripts, which need the project's sources.
    fields: Value,
    has_scripts: bool,
}

/// The manifests of the project, its workspaces and its linked packages, by directory.
pub struct Manifests(BTreeMap<String, Manifest>);

impl Manifests {
    pub fn read(project: &Path, lock: &Lock) -> Result<Self> {
        let mut manifests = BTreeMap::new();
        for dir in lock.local_dirs().chain([""]) {
            let path = project.join(dir).join(FILE);
            // Lock files keep the entries of deleted workspaces.
            let Some(text) = tool::read_optional(&path)? else { continue };
            let mut fields: Map<_, _> = serde_json::from_str(text.trim_start_matches('\u{feff}'))
                .with_context(|| format!("Velo cannot read {}", path.display()))?;
            let scripts = fields.remove("scripts").unwrap_or_default();
            let has_scripts = LIFECYCLE.iter().any(|event| scripts.get(event).is_some())
                || path.with_file_name("binding.gyp").exists();
            manifests.insert(dir.to_owned(), Manifest { fields: fields.into(), has_scripts });
        }
        manifests.get("").context("the project has no package.json")?;
        Ok(Self(manifests))
    }

    pub fn dirs(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Returns the text of all manifests, without their scripts.
    pub fn describe(&self) -> String {
        self.0.iter().map(|(dir, manifest)| format!("{dir} {}\n", manifest.fields)).collect()
    }

    /// Writes the manifests, without their scripts.
    pub fn write(&self, root: &Path) -> Result<()> {
        for (dir, manifest) in &self.0 {
            fs::create_dir_all(root.join(dir))?;
            fs::write(root.join(dir).join(FILE), manifest.fields.to_string())?;
        }
        Ok(())
    }

    pub fn has_scripts(&self) -> bool {
        self.0.values().any(|manifest| manifest.has_scripts)
    }

    /// Whether npm links programs of the project's own packages, whose files only the project has.
    pub fn has_programs(&self) -> bool {
        let has_programs = |fields: &Value| fields.get("bin").or(fields["directories"].get("bin")).is_some();
        self.0.iter().any(|(dir, manifest)| !dir.is_empty() && has_programs(&manifest.fields))
    }

    /// Whether the lock file certainly has all workspaces. Only npm can tell for patterns other than `DIR` and `DIR/*`.
    pub fn has_all_workspaces(&self, project: &Path) -> bool {
        let field = &self.0[""].fields["workspaces"];
        let is_known = |dir: &str| self.0.contains_key(dir) || !project.join(dir).join(FILE).exists();
        field.get("packages").unwrap_or(field).as_array().into_iter().flatten().all(|pattern| {
            let pattern = pattern.as_str().unwrap_or("?").trim_start_matches("./").trim_end_matches('/');
            match pattern.strip_suffix("/*") {
                parent if parent.unwrap_or(pattern).contains(['*', '?', '{', '[', '(', '!', '\\']) => false,
                None => is_known(pattern),
                Some(parent) => {
                    let mut entries = project.join(parent).read_dir().into_iter().flatten().flatten();
                    entries.all(|entry| is_known(&format!("{parent}/{}", entry.file_name().display())))
                }
            }
        })
    }
}
