//! `velo purge`: erases content from all nodes.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::json;
use velo_api::{PurgeNode, PurgeReply, PurgeRequest, PurgeState, PurgeView, routes};
use velo_context::control::Control;
use velo_context::exit::{self, Failure};
use velo_context::node::Node;
use velo_context::output;
use velo_order::Order as _;

use super::du::{Success, short_table};
use crate::prompt;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Erase content from every node and from the datacentre caches
///
/// A name is removed, and all its versions are erased, except those that other names keep. It needs a majority of
/// the voters. Nodes that are away erase their copies when they return. Files that other content needs stay, and
/// so does content that is put again later. This cannot be undone.
#[derive(Debug, clap::Args)]
pub struct Purge {
    /// A name, one version as NAME@7, or an id
    #[arg(value_name = "NAME|ID", required_unless_present = "status")]
    what: Option<String>,
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
    /// Only show what would be erased
    #[arg(long)]
    dry_run: bool,
    /// Erase nothing while a node is cut off or has crashed, because it may have given the content a name
    #[arg(long)]
    wait_for_absent: bool,
    /// Also erase the objects in the origin that nothing else needs
    #[arg(long)]
    origin: bool,
    /// Maximum time to wait for the nodes that are up. They continue afterwards
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = humantime::parse_duration)]
    wait: Duration,
    /// Show the last purges, and the nodes that have not confirmed them
    #[arg(long, conflicts_with_all = ["what", "yes", "dry_run", "wait_for_absent", "origin"])]
    status: bool,
}

impl Purge {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let control = node.control()?;
        let Some(what) = &self.what else {
            let purges = control.send_long(routes::ListPurges::request())?;
            return node.output.result(&json!({ "ok": true, "purges": purges }), || format_list(&purges));
        };
        let post = |dry_run| {
            control.send_long(routes::StartPurge::request(&PurgeRequest {
                what: what.clone(),
                dry_run,
                wait_for_absent: self.wait_for_absent,
                origin: self.origin,
            }))
        };
        if self.dry_run {
            let plan = post(true)?;
            self.warn_of_limits(node, &plan);
            return node.output.result(&Success::of(&plan), || format_reply(&plan));
        }
        if !self.yes {
            if !prompt::has_terminal() {
                return Err(Failure::usage(
                    "a purge cannot be undone: add --yes, or --dry-run to see what it would erase",
                ));
            }
            let plan = post(true)?;
            self.warn_of_limits(node, &plan);
            confirm(&plan)?;
        }
        let mut reply = post(false)?;
        if self.yes {
            self.warn_of_limits(node, &reply);
        }
        node.output.note("The purge has started. It continues if this command ends.");
        self.wait_for_nodes(node, &control, &mut reply.purge)?;
        let unconfirmed = unconfirmed(&reply.purge).map(|nodes| {
            format!("the purge is not confirmed by {nodes}: `velo purge --status` shows when it is")
        });
        let text = || {
            [
                format_reply(&reply),
                unconfirmed.clone().map(|text| format!("warning: {text}")).unwrap_or_default(),
            ]
            .concat()
        };
        node.output.result_with_status(
            &reply,
            unconfirmed.clone().map(|text| (exit::UNREACHABLE, text)),
            text,
        )
    }

    fn warn_of_limits(&self, node: &Node, reply: &PurgeReply) {
        if !reply.unlisted.is_empty() {
            node.output.warn(format!(
                "no reachable node has the file list of {}, so cached files of that may remain: `velo prune` on each \
                 node deletes them",
                output::name_list(Vec::from_iter(reply.unlisted.iter().map(output::id)).iter().map(String::as_str))
            ));
        }
        if reply.backup_unread {
            node.output.warn(
                "the origin has not listed the backup, so old versions that only the backup knows may remain on the nodes: \
                 repeat the purge when `velo backup status` works",
            );
        }
        let absent = reply.purge.nodes.iter().filter(|member| member.state == PurgeState::Unreachable);
        let names = output::name_list(absent.map(|member| member.name.as_str()));
        if !names.is_empty() && !self.wait_for_absent {
            node.output.warn(format!(
                "the purge cannot see the names that were set on {names} without contact, and they can lose this content: \
                 --wait-for-absent protects them"
            ));
        }
        if !names.is_empty() && reply.has_uploads {
            node.output.warn(format!(
                "a node that runs without contact can publish the purged uploads in a new version: after the return of \
                 {names}, look for them in the versions of `velo ref log {}`, and purge those that have them",
                reply.purge.what
            ));
        }
    }

    fn wait_for_nodes(&self, node: &Node, control: &Control, purge: &mut PurgeView) -> anyhow::Result<()> {
        let started = Instant::now();
        let number = purge.number.unwrap_or_default();
        let mut noted = BTreeSet::new();
        while started.elapsed() < self.wait
            && purge.nodes.iter().any(|node| node.state == PurgeState::Pending)
        {
            std::thread::sleep(POLL_INTERVAL.max(started.elapsed() / 20));
            *purge = control.send_long(routes::GetPurge::request(number))?;
            for member in purge.nodes.iter().filter(|_| started.elapsed() > 8 * POLL_INTERVAL) {
                if let Some(obstacle) =
                    member.obstacle.as_ref().filter(|obstacle| noted.insert((*obstacle).clone()))
                {
                    node.output.note(format!("Waiting for {}: {obstacle}.", member.name));
                }
            }
        }
        Ok(())
    }
}

fn confirm(plan: &PurgeReply) -> anyhow::Result<()> {
    let question =
        format!("{}Erase {} from all nodes? This cannot be undone.", format_reply(plan), plan.purge.what);
    if !prompt::confirm(&question)? {
        anyhow::bail!("nothing was erased");
    }
    Ok(())
}

/// Lists the nodes that have not erased the content, if there are any.
fn unconfirmed(purge: &PurgeView) -> Option<String> {
    let names =
        purge.nodes.iter().filter(|node| node.state != PurgeState::Erased).map(|node| node.name.as_str());
    Some(output::name_list(names)).filter(|names| !names.is_empty())
}

fn node_state(node: &PurgeNode, has_sizes: bool) -> String {
    let state = match (node.state, &node.obstacle) {
        (PurgeState::Planned | PurgeState::Erased, _) if has_sizes && node.bytes == 0 => {
            "nothing to erase".to_owned()
        }
        (PurgeState::Planned, _) => "would erase".to_owned(),
        (PurgeState::Erased, _) => "erased".to_owned(),
        (PurgeState::Pending, Some(obstacle)) => format!("waiting: {obstacle}"),
        (PurgeState::Pending, None) => "waiting".to_owned(),
        (PurgeState::Unreachable, _) => "does not respond: erases its copy when it returns".to_owned(),
        (PurgeState::Unsupported, _) => {
            "runs an earlier release: erases its copy after an upgrade".to_owned()
        }
    };
    if node.kept_files == 0 {
        return state;
    }
    let users = output::name_list(node.kept_for.iter().map(String::as_str));
    format!("{state}; keeps {} for {users}", output::count(node.kept_files, "file"))
}

fn format_reply(reply: &PurgeReply) -> String {
    let PurgeReply { ids, removed_name, spared_for, equal_versions, in_origin, origin, purge, .. } = reply;
    let mut text = format!(
        "{}: {}\n",
        purge.what,
        output::name_list(Vec::from_iter(ids.iter().map(output::id)).iter().map(String::as_str))
    );
    let mut nodes = Vec::from_iter(&purge.nodes);
    nodes.order_by_key(|node| {
        (
            matches!(node.state, PurgeState::Planned | PurgeState::Erased),
            node.kept_files == 0,
            node.bytes == 0,
        )
    });
    text += &short_table(&["node", "size", "state"], &[1], &nodes, |node| {
        let size = if purge.restricted { "-".to_owned() } else { output::bytes(node.bytes) };
        vec![node.name.clone(), size, node_state(node, !purge.restricted)]
    });
    if let Some(name) = removed_name {
        text += &format!(
            "The name {name} {} removed.\n",
            if purge.number.is_some() { "was" } else { "would be" }
        );
    }
    if !spared_for.is_empty() {
        let names = output::name_list(spared_for.iter().map(String::as_str));
        text += &format!("The versions that other names keep are not erased: {names}.\n");
    }
    if !equal_versions.is_empty() {
        let versions = output::name_list(equal_versions.iter().map(String::as_str));
        text += &format!("Other versions have the same content, and lose it too: {versions}.\n");
    }
    let has_nothing =
        |node: &PurgeNode| node.bytes == 0 && node.kept_files == 0 && node.user_files.is_empty();
    if purge.restricted {
        text += "Files that others have stored or named too stay for them.\n";
    } else if nodes.iter().all(|node| node.state != PurgeState::Pending && has_nothing(node)) {
        text += "No node that has responded has any of this content.\n";
    }
    if let Some(removal) = origin {
        text += &super::backup::format_removal(removal, purge.number.is_none());
        if removal.objects > 0 {
            text += "A bucket with versioning keeps its own copies, which you must delete there.\n";
        }
    } else if *in_origin {
        text += "The origin has the content, or cannot be checked. Nodes could fetch it from there again: \
                 --origin erases it there too.\n";
    }
    for (node, path) in nodes.iter().flat_map(|node| node.user_files.iter().map(move |path| (node, path))) {
        text += &format!("Velo does not delete your file {path} on {}.\n", node.name);
    }
    text
}

fn format_list(purges: &[PurgeView]) -> String {
    if purges.is_empty() {
        return "Nothing was purged in the last 90 days.".to_owned();
    }
    let row = |purge: &PurgeView| {
        let kept_for =
            BTreeSet::from_iter(purge.nodes.iter().flat_map(|node| &node.kept_for).map(String::as_str));
        let or_dash = |text: String| if text.is_empty() { "-".to_owned() } else { text };
        let started = purge.started_ms.map(output::date).unwrap_or_default();
        vec![
            purge.what.clone(),
            started,
            or_dash(unconfirmed(purge).unwrap_or_default()),
            or_dash(output::name_list(kept_for)),
        ]
    };
    output::table(
        &["content", "purged (UTC)", "not confirmed by", "files kept for"],
        &[],
        &Vec::from_iter(purges.iter().map(row)),
    )
}
