//! `velo replicate`: manages replication policies.

mod follow;
mod image;
mod wait;

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use serde_json::json;
use velo_api::{
    IdQuery, PeerState, PeerView, RefView, RefsQuery, ReplicationPut, ReplicationView, RolloutTargets, routes,
};
use velo_context::control::Control;
use velo_context::exit::{self, Failure};
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;
use velo_context::output;
use velo_context::progress::Progress;
use velo_peers::refs::is_internal;
use velo_peers::replication::rollout::Placement;

pub(super) use self::wait::Wait;

/// Keep a number of copies in the cluster, even when nodes fail
///
/// `velo replicate NAME --copies 3` keeps three copies and spreads them over the zones. `--zone eu=1 --zone
/// us=1` keeps one copy in each of these zones. Each node holds one copy at most. A policy applies to the
/// current version of the name. With --follow, it moves to each new version. A prefix such as `models/` covers all
/// its names, including future ones, and implies --follow.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct Replicate {
    #[command(subcommand)]
    action: Option<Action>,
    /// Content: an id, at least 8 digits of one, a name, a prefix of names, or an oci:// URL
    #[arg(value_name = "ID|NAME", required = true)]
    content: Option<String>,
    /// Number of copies in the cluster
    #[arg(long, value_name = "N", required_unless_present_any = ["zone", "follow", "nodes"])]
    copies: Option<u16>,
    /// Minimum number of copies in a zone; may be given for several zones
    #[arg(long, value_name = "ZONE=N", value_parser = zone)]
    zone: Vec<(String, u16)>,
    /// Keep each new version of the name, and release the previous one. Without --copies, --zone and --nodes,
    /// all nodes follow
    #[arg(long)]
    follow: bool,
    /// The nodes that follow: `all`, or zones and nodes separated by commas
    #[arg(long, value_name = "NODES", value_delimiter = ',', conflicts_with_all = ["copies", "zone"])]
    nodes: Vec<String>,
    /// Let puts and S3 uploads to the followed names succeed only when this many permanent nodes have pinned the content
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=i64::from(Placement::MAX_ACK)))]
    ack: Option<u16>,
    /// Return when the copies exist. Fail if they make no progress for this time
    #[arg(long, value_name = "TIME", num_args = 0..=1, default_missing_value = "30s", value_parser = humantime::parse_duration)]
    wait: Option<Duration>,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Show existing copies, copies in progress, and the reasons for missing copies
    Status {
        /// Show only this content
        #[arg(value_name = "ID|NAME")]
        content: Option<String>,
        /// Show the version of the name on each node and server. This is the default for a followed name
        #[arg(long, requires = "content")]
        versions: bool,
    },
    /// Remove a replication policy; existing copies become cached content
    Rm {
        /// Content: an id, at least 8 digits of one, or a name
        #[arg(value_name = "ID|NAME")]
        content: String,
    },
}

fn zone(text: &str) -> Result<(String, u16), String> {
    let (zone, copies) = text.rsplit_once('=').ok_or("give a zone and a number of copies, such as eu=2")?;
    let copies = copies.parse().map_err(|_| format!("{copies:?} is not a number of copies"))?;
    Ok((zone.to_owned(), copies))
}

impl Replicate {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let control = node.control()?;
        match (self.action, self.content) {
            (Some(Action::Status { content: Some(prefix), .. }), _) if follow::is_prefix(&prefix) => {
                follow::prefix_status(node, &control, &prefix)
            }
            (Some(Action::Status { content: Some(name), versions }), _)
                if versions || follow::is_followed(&control, &name)? =>
            {
                follow::status(node, &control, &name)
            }
            (Some(Action::Rm { content }), _)
                if follow::is_prefix(&content) || follow::owns_policy(&control, &content)? =>
            {
                follow::remove(node, &control, &content)
            }
            (Some(Action::Status { content, .. }), _) => {
                let followed = if content.is_none() { follow::list(&control)? } else { Vec::new() };
                let id = content
                    .map(|content| image::resolve_replicated(node, &control, &content))
                    .transpose()?
                    .map(|id| id.to_string());
                let views = control.send(routes::ListReplication::request(&IdQuery { id }))?;
                let names = if node.output.json { HashMap::new() } else { display_names(&control)? };
                node.output.result(
                    &json!({ "ok": true, "policies": views, "followed": followed }),
                    || match (views.is_empty(), followed.is_empty()) {
                        (_, true) => format_policies(&views, &names),
                        (true, false) => follow::format_policies(&followed),
                        (false, false) => {
                            [format_policies(&views, &names), follow::format_policies(&followed)].join("\n")
                        }
                    },
                )
            }
            (Some(Action::Rm { content }), _) => {
                let (id, version) = resolve_policy_target(node, &control, &content)?;
                let view = control.send(routes::RemoveReplication::request(&id))?;
                note_older_policies(node, &control, &content);
                warn_of_other_names(node, &control, &id, &content);
                let result = json!({ "ok": true, "removed": view, "version": version });
                node.output.result(&result, || {
                    let subject = match version {
                        Some(version) => format!("version {version} of {content}"),
                        None => content.clone(),
                    };
                    format!("Removed the policy of {subject}.\nIts copies are cache now, except on nodes where it was put or pinned.")
                })
            }
            (None, Some(content)) => {
                let mut zones: BTreeMap<String, u16> = BTreeMap::new();
                for (zone, copies) in self.zone {
                    if zones.insert(zone.clone(), copies).is_some() {
                        return Err(Failure::usage(format!("--zone {zone} is given twice")));
                    }
                }
                if self.follow && image::is_image(&content) {
                    return Err(Failure::usage("--follow takes a name of the cluster, not an image"));
                }
                let follows = self.follow || follow::is_prefix(&content);
                if !follows && (self.ack.is_some() || !self.nodes.is_empty()) {
                    return Err(Failure::usage(
                        "--ack and --nodes require --follow, or a prefix of names; --copies sets a number of nodes",
                    ));
                }
                let wait = |for_copies: &dyn Fn(Wait<'_>) -> anyhow::Result<()>| {
                    let Some(timeout) = self.wait else { return Ok(()) };
                    let progress = &mut Progress::begin(&node.output, "copying", 0);
                    for_copies(Wait { control: &control, interrupt: &Interrupt::never(), progress, timeout })
                };
                if follows {
                    let is_default = self.nodes.is_empty() && self.copies.is_none() && zones.is_empty();
                    let nodes = if is_default { vec!["all".to_owned()] } else { self.nodes };
                    let targets = RolloutTargets {
                        nodes,
                        copies: self.copies.unwrap_or_default(),
                        zones,
                        ack: self.ack,
                    };
                    let view = follow::set(node, &control, &content, &targets)?;
                    for name in self
                        .wait
                        .map(|_| follow::names(&control, &view.name))
                        .transpose()?
                        .unwrap_or_default()
                    {
                        wait(&|wait| wait.for_name(&name))?;
                    }
                    return follow::report(node, &view);
                }
                let id = image::resolve_or_import(node, &content)?.to_string();
                let put = ReplicationPut { copies: self.copies.unwrap_or_default(), zones, ends_with: None };
                let view = control.send(routes::SetReplication::request(&id, &put))?;
                let peers = control.send(routes::ListPeers::request())?;
                if let Some(reason) = too_few_members(&view, &peers) {
                    node.output.warn(reason);
                }
                note_older_policies(node, &control, &content);
                wait(&|wait| wait.for_id(&id, &put))?;
                let view = match self.wait {
                    Some(_) => control
                        .send(routes::ListReplication::request(&IdQuery::only(&id)))?
                        .pop()
                        .unwrap_or(view),
                    None => view,
                };
                node.output.result(&json!({ "ok": true, "policy": view }), || {
                    let copies = view.present.filter(|_| self.wait.is_some()).unwrap_or(view.desired);
                    let copies = output::count(copies.into(), "copy");
                    if self.wait.is_some() {
                        return format!("The cluster has {copies} of {content}.");
                    }
                    format!(
                        "The policy asks for {copies} of {content}.\n`velo replicate status` shows the progress."
                    )
                })
            }
            (None, None) => Err(Failure::usage("name the content to replicate")),
        }
    }
}

/// Returns a warning if the policy needs more nodes than are up.
fn too_few_members(view: &ReplicationView, peers: &[PeerView]) -> Option<String> {
    if peers.iter().all(|peer| peer.ephemeral) {
        return Some("all nodes are short-lived, so the copies end with them".to_owned());
    }
    let members = |zone: Option<&str>| {
        let up = peers.iter().filter(|peer| peer.state == PeerState::Alive && !peer.ephemeral);
        up.filter(|peer| zone.is_none_or(|zone| peer.zone == zone)).count()
    };
    let required = view.zones.iter().map(|(zone, copies)| (Some(zone.as_str()), *copies));
    let (zone, copies) = required
        .chain([(None, view.desired)])
        .find(|(zone, copies)| usize::from(*copies) > members(*zone))?;
    let (available, scope) = match zone {
        Some(zone) => (members(Some(zone)), format!("zone {zone}")),
        None => (members(None), "the cluster".to_owned()),
    };
    let kind = if peers.iter().any(|peer| peer.ephemeral) { "permanent node" } else { "node" };
    let available = output::count(available as u64, kind);
    let copies = u64::from(copies);
    let need = output::agree(copies, "needs", "need");
    let nodes = output::count(copies, "node");
    let copies = output::count(copies, "copy");
    Some(format!(
        "{copies} {need} {nodes}, but {scope} has only {available}: Velo creates the others when more nodes join"
    ))
}

/// Resolves `content` to an id that has a policy. If the current target of a name has none, returns the
/// newest earlier target that does, with its version.
fn resolve_policy_target(
    node: &Node,
    control: &Control,
    content: &str,
) -> anyhow::Result<(String, Option<u64>)> {
    let id = image::resolve_replicated(node, control, content)?.to_string();
    let policies = control.send(routes::ListReplication::request(&IdQuery::default()))?;
    let has_policy = |id: &str| policies.iter().any(|policy| policy.id == id);
    if has_policy(&id) {
        return Ok((id, None));
    }
    let history = match control.send(routes::GetRef::request(content)) {
        Ok(view) => view.history,
        // The argument is an id, which has no history.
        Err(error) if matches!(exit::status(&error), exit::NOT_FOUND | exit::USAGE) => Vec::new(),
        Err(error) => return Err(error),
    };
    match history.into_iter().find(|past| has_policy(&past.id)) {
        Some(past) => Ok((past.id, Some(past.version))),
        None => Err(Failure::not_found(format!(
            "{content} has no replication policy: `velo replicate status` lists all policies"
        ))),
    }
}

/// Reports earlier versions of a name that still have a policy, because their copies take space.
fn note_older_policies(node: &Node, control: &Control, content: &str) {
    // Errors are ignored: the argument may be an id, and the command has already succeeded.
    let Ok(name) = control.send(routes::GetRef::request(content)) else { return };
    let Ok(policies) = control.send(routes::ListReplication::request(&IdQuery::default())) else { return };
    for policy in policies.iter().filter(|policy| policy.id != name.id) {
        if let Some(past) = name.history.iter().find(|past| past.id == policy.id) {
            node.output.note(format!(
                "Version {} of {content} still has a policy. To remove it, run:\n  velo replicate rm {}",
                past.version,
                output::id(&past.id)
            ));
        }
    }
}

/// Lists the other names of content whose policy was removed.
fn warn_of_other_names(node: &Node, control: &Control, id: &str, content: &str) {
    let Ok(refs) = control.send(routes::ListRefs::request(&RefsQuery::default())) else { return };
    let is_affected = |view: &&RefView| view.id == id && view.name != content && !is_internal(&view.name);
    let names = Vec::from_iter(refs.iter().filter(is_affected).map(|view| view.name.as_str()));
    if let Some(first) = names.first() {
        node.output.warn(format!(
            "the policy also covered {}, with the same content: `velo replicate {first} --copies N` sets it again",
            names.join(", ")
        ));
    }
}

/// Maps ids to display names: a current name, or else a former name with its version.
fn display_names(control: &Control) -> anyhow::Result<HashMap<String, String>> {
    let refs = control.send(routes::ListRefs::request(&RefsQuery::default().with_history()))?;
    let refs: Vec<RefView> = refs.into_iter().filter(|view| !is_internal(&view.name)).collect();
    let mut names = HashMap::new();
    for view in &refs {
        names.entry(view.id.clone()).or_insert_with(|| view.name.clone());
    }
    for (view, past) in refs.iter().flat_map(|view| view.history.iter().map(move |past| (view, past))) {
        names.entry(past.id.clone()).or_insert_with(|| format!("{}, version {}", view.name, past.version));
    }
    Ok(names)
}

fn format_policies(views: &[ReplicationView], names: &HashMap<String, String>) -> String {
    if views.is_empty() {
        return "There are no replication policies: `velo replicate NAME --copies N` sets one.".into();
    }
    let row = |view: &ReplicationView| {
        let zones = view.zones.iter().map(|(zone, copies)| format!("at least {copies} in {zone}"));
        let state = match (view.present, view.left_ms) {
            (None, _) => "not checked yet".to_owned(),
            (_, Some(remaining)) if view.moving > 0 => {
                let bytes = output::bytes(view.left_bytes);
                let remaining = output::duration(remaining.div_ceil(1000));
                format!("copying {}, {bytes} and about {remaining} left", view.moving)
            }
            _ if view.moving > 0 => {
                format!("copying {}, {} left", view.moving, output::bytes(view.left_bytes))
            }
            _ if view.deficit.is_empty() => "complete".to_owned(),
            _ => String::new(),
        };
        let parts = [state].into_iter().chain(view.deficit.iter().cloned()).chain(zones);
        let present = view.present.map_or("?".to_owned(), |present| present.to_string());
        vec![
            names.get(&view.id).cloned().unwrap_or_else(|| "-".to_owned()),
            output::id(&view.id),
            format!("{present} of {}", view.desired),
            parts.filter(|part| !part.is_empty()).collect::<Vec<_>>().join("; "),
        ]
    };
    let rows: Vec<Vec<String>> = views.iter().map(row).collect();
    output::table(&["name", "id", "copies", "state"], &[2], &rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_zone_arguments() {
        assert_eq!(zone("eu=2"), Ok(("eu".to_owned(), 2)));
        assert_eq!(zone("a=b=1"), Ok(("a=b".to_owned(), 1)));
        assert!(zone("eu").is_err() && zone("eu=x").is_err());
    }
}
