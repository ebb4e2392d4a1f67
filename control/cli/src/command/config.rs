//! `velo config`: shows the settings of this node, and checks a configuration file.

use std::path::{Path, PathBuf};

use serde_json::json;
use velo_context::exit::Failure;
use velo_context::node::Node;
use velo_context::output;

use crate::settings::{Setting, Settings};

/// Show each setting with its value and source, or check a configuration file
///
/// The values are those of the running node. If no node runs, they are those with which `velo up` would start it.
/// Credentials are hidden. Edits of `net.limits`, of the limits of `origin` and of `log.level` take effect within
/// two seconds. All others need a restart.
#[derive(Debug, clap::Args)]
pub struct Config {
    /// Show only this key or section, such as net.limits. With --quiet, a key prints only its value
    #[arg(value_name = "KEY|SECTION")]
    selected: Option<String>,
    /// Omit the keys that are not set
    #[arg(long)]
    changed: bool,
    /// Check a file instead, and exit with status 2 if a node would reject it [default: the configuration file]
    #[arg(long, value_name = "FILE", conflicts_with_all = ["selected", "changed"])]
    #[allow(clippy::option_option, reason = "clap's type for a flag with an optional value")]
    check: Option<Option<PathBuf>>,
    /// Print a configuration file with all keys, their defaults and their descriptions
    #[arg(long, conflicts_with_all = ["selected", "changed", "check"])]
    template: bool,
}

impl Config {
    /// Returns the file that replaces the configuration file for this command.
    pub fn checked_file(&self) -> Option<&Path> {
        self.check.as_ref()?.as_deref()
    }

    pub fn is_check(&self) -> bool {
        self.check.is_some()
    }

    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        if self.is_check() {
            return report_valid(node);
        }
        if self.template {
            let text = template();
            return node.output.result(&json!({ "ok": true, "template": text }), || text.clone());
        }
        let mut settings = Settings::of(node);
        if let Some(warning) = settings.warning() {
            node.output.warn(warning);
        }
        if let Some(selected) = &self.selected {
            select(&mut settings, selected)?;
        }
        let is_edited = |setting: &Setting| settings.after_restart.iter().any(|edit| edit.key == setting.key);
        settings
            .effective
            .retain(|setting| !self.changed || setting.source != Setting::DEFAULT || is_edited(setting));
        let whose =
            if settings.running { "Settings of the running node" } else { "Settings for the next start" };
        node.output.note(match &settings.file {
            Some(file) => format!("{whose}. The file is {}.", file.display()),
            None => format!("{whose}. There is no ~/.config/velo/velo.toml or /etc/velo/velo.toml."),
        });
        let mut result = serde_json::to_value(&settings)?;
        result["ok"] = json!(true);
        node.output.result(&result, || match &settings.effective[..] {
            [Setting { value, .. }] if node.output.quiet && self.selected.is_some() => {
                value.as_str().map_or_else(|| value.to_string(), str::to_owned)
            }
            _ => format_settings(&settings),
        })
    }
}

fn select(settings: &mut Settings, selected: &str) -> anyhow::Result<()> {
    let selected = selected.trim_matches(['[', ']', '.']).to_ascii_lowercase();
    if ["show", "list", "get", "set", "edit"].contains(&selected.as_str()) {
        return Err(Failure::usage(
            "`velo config` has no subcommands: it shows all settings or one key. Edit the file to change them",
        ));
    }
    let is_selected = |setting: &Setting| format!(".{}.", setting.key).contains(&format!(".{selected}."));
    if !settings.effective.iter().any(is_selected) {
        let keys = settings.effective.iter().map(|setting| setting.key.as_str());
        let names = keys.flat_map(|key| [key, key.rsplit_once('.').map_or(key, |(section, _)| section)]);
        let nearest = names.min_by_key(|name| strsim::osa_distance(&selected, name)).unwrap_or_default();
        return Err(Failure::usage(format!("unknown key `{selected}`; did you mean `{nearest}`?")));
    }
    settings.effective.retain(is_selected);
    settings.after_restart.retain(is_selected);
    Ok(())
}

fn format_settings(settings: &Settings) -> String {
    let row = |setting: &Setting| {
        let source = match settings.after_restart.iter().find(|edit| edit.key == setting.key) {
            Some(edit) => format!("{}; {} after a restart", setting.source, edit.value),
            None => setting.source.clone(),
        };
        vec![setting.key.clone(), setting.value.to_string(), source]
    };
    let rows: Vec<Vec<String>> = settings.effective.iter().map(row).collect();
    output::table(&["key", "value", "source"], &[], &rows)
}

/// Reports a configuration that has loaded. Missing paths are only warnings, because it may be meant for another host.
fn report_valid(node: &Node) -> anyhow::Result<()> {
    let file = node
        .sources
        .file()
        .ok_or_else(|| Failure::usage("there is no configuration file: give --check FILE"))?;
    let warnings: Vec<String> = node
        .config
        .entries()
        .iter()
        .filter(|entry| entry.key != "node.data_dir")
        .flat_map(|entry| entry.paths().into_iter().map(move |path| (&entry.key, path)))
        .filter(|(_, path)| path.try_exists().is_ok_and(|exists| !exists))
        .map(|(key, path)| format!("`{key}`: {} does not exist on this host", path.display()))
        .chain(crate::service::check_readable(node, &file))
        .collect();
    warnings.iter().for_each(|warning| node.output.warn(warning));
    let result = json!({ "ok": true, "file": file, "warnings": warnings });
    node.output.result(&result, || format!("{} is valid.", file.display()))
}

/// Returns the default file with each key commented out. A key that is set is no longer fitted to the host.
fn template() -> String {
    let line = |line: &str| {
        let is_key = line.starts_with(|letter: char| letter.is_ascii_lowercase());
        format!("{}{line}\n", if is_key { "#" } else { "" })
    };
    velo_config::DEFAULT_FILE.lines().map(line).collect()
}
