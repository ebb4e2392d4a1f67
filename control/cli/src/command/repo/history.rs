//! `velo repo log`, `revert` and `purge`: the earlier states of a repository.

use serde_json::json;
use velo_api::{RefChangeView, RepositoryAction, RepositoryActionReply, RepositoryUpdateView, routes};
use velo_context::exit::{self, Failure};
use velo_context::node::Node;
use velo_context::output;
use velo_git::RepositoryName;

use crate::command::backup::warn_of_lost_pushes;
use crate::prompt;

/// Maximum number of the refs of one update in the table.
const MAX_LISTED_REFS: usize = 5;

#[derive(Debug, clap::Subcommand)]
pub enum History {
    /// List the last updates of a repository, newest first
    Log {
        /// Name of the repository
        #[arg(value_parser = RepositoryName::from_url_path)]
        name: RepositoryName,
        /// Maximum number of updates
        #[arg(short = 'n', long, value_name = "COUNT", default_value_t = 20)]
        limit: u32,
    },
    /// Return all refs of a repository to an earlier update
    ///
    /// The return is a new update, so it can be reverted too. It runs none of the repository's hooks.
    Revert {
        /// Name of the repository
        #[arg(value_parser = RepositoryName::from_url_path)]
        name: RepositoryName,
        /// Number of the last update that should stay, from `velo repo log`
        update: u64,
        /// Only show what would change
        #[arg(long)]
        dry_run: bool,
    },
    /// Erase the earlier states of a repository from every node
    ///
    /// All objects and Git LFS files that no ref needs are erased. Pushes are refused while the primary repacks. Nodes
    /// that are away erase theirs when they return. This cannot be undone.
    Purge {
        /// Name of the repository
        #[arg(value_parser = RepositoryName::from_url_path)]
        name: RepositoryName,
        /// Do not ask
        #[arg(short, long)]
        yes: bool,
    },
}

fn send(
    node: &Node,
    name: &RepositoryName,
    action: &RepositoryAction,
) -> anyhow::Result<RepositoryActionReply> {
    node.control()?.send_long(routes::RunRepositoryAction::request(name.as_str(), action))
}

impl History {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        match self {
            Self::Log { name, limit } => {
                let updates = send(node, &name, &RepositoryAction::Log { limit })?.updates;
                node.output.result(&json!({ "ok": true, "updates": updates }), || format_log(&updates))
            }
            Self::Revert { name, update, dry_run } => {
                let reply = send(node, &name, &RepositoryAction::Revert { update, dry_run })?;
                let [view] = &reply.updates[..] else {
                    anyhow::bail!("the node has not described the change")
                };
                let result = json!({ "ok": true, "dry_run": dry_run, "changed_refs": view.changed_refs, "changes": view.changes });
                node.output.result(&result, || {
                    let has = if dry_run { "would have" } else { "has" };
                    format!(
                        "{}\n`{name}` {has} the refs of update {update}.",
                        format_changes(view, usize::MAX).join("\n")
                    )
                })
            }
            Self::Purge { name, yes } => purge(node, &name, yes),
        }
    }
}

fn purge(node: &Node, name: &RepositoryName, is_confirmed: bool) -> anyhow::Result<()> {
    for conflict in node.control()?.send(routes::GetRepository::request(name.as_str()))?.conflicts {
        node.output.warn(format!("{conflict} keeps its commits: delete it first if they must go"));
    }
    warn_of_lost_pushes(node, &node.control()?, name)?;
    node.output.note("The purge also erases the Git LFS files of pushes that have not arrived yet.");
    if !is_confirmed && !prompt::has_terminal() {
        return Err(Failure::usage("a purge cannot be undone: add --yes"));
    }
    if !is_confirmed
        && !prompt::confirm(&format!(
            "Erase all earlier states of `{name}` from all nodes? This cannot be undone."
        ))?
    {
        anyhow::bail!("nothing was erased");
    }
    node.output.note("Repacking all copies. The purge continues if this command ends.");
    let unconfirmed = send(node, name, &RepositoryAction::Purge {})?.unconfirmed;
    let warning = (!unconfirmed.is_empty()).then(|| {
        let nodes = output::name_list(unconfirmed.iter().map(String::as_str));
        format!("the purge is not confirmed by {nodes}: each erases its copy when it has caught up. Repeat the command to check")
    });
    node.output.result_with_status(
        &json!({ "unconfirmed": unconfirmed }),
        warning.clone().map(|text| (exit::UNREACHABLE, text)),
        || {
            warning.map_or_else(
                || {
                    format!(
                        "The earlier states of `{name}` are erased from all nodes.\n\
                     The directories that `velo get repo://` has stored stay: `velo purge ID` erases one."
                    )
                },
                |text| format!("warning: {text}"),
            )
        },
    )
}

/// Returns at least one line.
fn format_changes(update: &RepositoryUpdateView, limit: usize) -> Vec<String> {
    let line = |RefChangeView { name, old, new }: &RefChangeView| match (old, new) {
        (Some(old), Some(new)) => format!("{name} {old:.10} -> {new:.10}"),
        (None, Some(new)) => format!("{name} created at {new:.10}"),
        (old, None) => format!("{name} deleted, was {:.10}", old.as_deref().unwrap_or_default()),
    };
    let mut lines = Vec::from_iter(update.changes.iter().take(limit).map(line));
    match update.changed_refs.saturating_sub(lines.len() as u64) {
        0 if lines.is_empty() => lines.push("no ref changes".to_owned()),
        0 => {}
        more => lines.push(format!("and {more} more")),
    }
    lines
}

fn format_log(updates: &[RepositoryUpdateView]) -> String {
    let mut rows = Vec::new();
    for update in updates {
        let mut start = [update.update.to_string(), output::date(update.written_ms)];
        for line in format_changes(update, MAX_LISTED_REFS) {
            rows.push(std::mem::take(&mut start).into_iter().chain([line]).collect());
        }
    }
    output::table(&["update", "time (UTC)", "change"], &[0], &rows)
}
