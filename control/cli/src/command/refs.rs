//! `velo ref`: names for ids.

use serde_json::json;
use velo_api::{RefPut, RefView};
use velo_proto::refs::is_internal;

use super::stat::short_node_id;
use crate::control::encode_path;
use crate::node::Node;
use crate::output;

/// Manage names: list them, change their targets, show their history
#[derive(Debug, clap::Subcommand)]
pub enum Refs {
    /// List all names
    Ls {
        /// List only names that begin with this prefix
        prefix: Option<String>,
    },
    /// Show the versions of a name
    Log {
        /// Name
        name: String,
    },
    /// Create a name, or point it to other content
    Set {
        /// Name
        name: String,
        /// Content: an id, at least 8 digits of one, or another name
        #[arg(value_name = "ID|NAME")]
        content: String,
        /// Change the name only if this is its current version; 0 creates the name only if it does not exist
        #[arg(long, value_name = "VERSION")]
        expect: Option<u64>,
    },
    /// Remove a name but not its content
    Rm {
        /// Name
        name: String,
        /// Remove the name only if this is its current version
        #[arg(long, value_name = "VERSION")]
        expect: Option<u64>,
    },
}

/// The path of a name in the HTTP API.
pub fn ref_path(name: &str) -> String {
    format!("/v1/refs/{}", encode_path(name))
}

impl Refs {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let control = node.control()?;
        match self {
            Self::Ls { prefix } => {
                let name_prefix = prefix.as_deref().unwrap_or_default();
                let mut refs: Vec<RefView> = control.get("/v1/refs", &[("prefix", name_prefix)])?;
                // Internal names are listed only with an explicit prefix.
                refs.retain(|view| prefix.is_some() || !is_internal(&view.name));
                node.output.result(&json!({ "ok": true, "refs": refs }), || format_refs(&refs))
            }
            Self::Log { name } => {
                let view: RefView = control.get(&ref_path(&name), &[])?;
                node.output.result(&json!({ "ok": true, "ref": view }), || format_history(&view))
            }
            Self::Set { name, content, expect } => {
                let id = node.resolve(&content)?.to_string();
                let view: RefView = control.put(&ref_path(&name), &RefPut { id, expect })?;
                node.output.result(&json!({ "ok": true, "ref": view }), || {
                    format!("{} now refers to {} (version {})", view.name, view.id, view.version)
                })
            }
            Self::Rm { name, expect } => {
                let expect = expect.map_or_else(String::new, |version| format!("?expect={version}"));
                let view: RefView = control.delete(&format!("{}{expect}", ref_path(&name)))?;
                node.output.result(&json!({ "ok": true, "removed": view }), || {
                    format!("Removed the name {}. Its content {} stays.", view.name, output::id(&view.id))
                })
            }
        }
    }
}

fn format_refs(refs: &[RefView]) -> String {
    if refs.is_empty() {
        return "There are no names yet: `velo put PATH --name NAME` and `velo ref set` create them.".into();
    }
    let row = |view: &RefView| {
        let (version, date) = (view.version.to_string(), output::date(view.updated_ms));
        vec![view.name.clone(), output::id(&view.id), version, date]
    };
    let rows: Vec<Vec<String>> = refs.iter().map(row).collect();
    output::table(&["name", "id", "version", "changed (UTC)"], &[2], &rows)
}

fn format_history(view: &RefView) -> String {
    let row = |past: &velo_api::RefVersionView| {
        vec![past.version.to_string(), output::date(past.updated_ms), output::id(&past.id)]
    };
    let rows: Vec<Vec<String>> = view.history.iter().map(row).collect();
    let mut text = output::table(&["version", "changed (UTC)", "id"], &[0], &rows);
    text.push_str(&format!(
        "Node {} is responsible for this name and makes its changes.\n",
        writer_display_name(view)
    ));
    if let Some(conflict) = &view.lost_to_this {
        let (writer, date, id) =
            (short_node_id(&conflict.writer), output::date(conflict.created_ms), output::id(&conflict.id));
        text.push_str(&format!(
            "Node {writer} also created this name, on {date} UTC, for {id}. The older name won.\n"
        ));
    }
    text
}

fn writer_display_name(view: &RefView) -> &str {
    if view.writer_name.is_empty() { short_node_id(&view.writer) } else { &view.writer_name }
}
