//! `velo replicate --follow`: policies that follow a name, and the versions on each node.

use serde_json::json;
use velo_api::{RolloutNode, RolloutPolicyView, RolloutState, RolloutTargets, RolloutView, ServerView};
use velo_client::control::{Control, encode_path};
use velo_client::exit;
use velo_client::node::Node;
use velo_client::output;

fn rollout_path(name: &str) -> String {
    format!("/v1/rollouts/{}", encode_path(name))
}

pub fn list(control: &Control) -> anyhow::Result<Vec<RolloutPolicyView>> {
    match control.get("/v1/rollouts", &[]) {
        // During an upgrade, the daemon may still be of an earlier release.
        Err(error) if exit::status(&error) == exit::NOT_FOUND => Ok(Vec::new()),
        result => result,
    }
}

pub fn is_followed(control: &Control, name: &str) -> anyhow::Result<bool> {
    Ok(list(control)?.iter().any(|policy| policy.name == name))
}

pub fn set(node: &Node, control: &Control, name: &str, targets: &RolloutTargets) -> anyhow::Result<()> {
    let view: RolloutView = control.put(&rollout_path(name), targets)?;
    if view.id.is_none() {
        node.output.warn(format!("there is no name {name} yet: the policy starts with its first version"));
    }
    if view.nodes.iter().any(|node| node.state == RolloutState::Unsupported) {
        node.output.warn("nodes of earlier releases do not follow names: upgrade them");
    }
    warn_of_missing_targets(node, &view);
    node.output.result(&json!({ "ok": true, "rollout": view }), || {
        let nodes = output::count(target_count(&view), "node");
        format!("The policy keeps the current version of {name} on {nodes}.\n`velo replicate status {name}` shows their versions.")
    })
}

pub fn remove(node: &Node, control: &Control, name: &str) -> anyhow::Result<()> {
    let view: RolloutPolicyView = control.delete(&rollout_path(name))?;
    node.output.result(&json!({ "ok": true, "unfollowed": view }), || {
        format!("No policy follows {name} any more.\nIts copies are cache now, unless a pin or another policy keeps them.")
    })
}

pub fn status(node: &Node, control: &Control, name: &str) -> anyhow::Result<()> {
    let view: RolloutView = control.get(&rollout_path(name), &[])?;
    let mut policies: Vec<velo_api::ReplicationView> = control.get("/v1/replication", &[])?;
    policies.retain(|policy| Some(&policy.id) == view.id.as_ref());
    warn_of_missing_targets(node, &view);
    node.output
        .result(&json!({ "ok": true, "policies": policies, "rollout": view }), || format_rollout(&view))
}

fn target_count(view: &RolloutView) -> u64 {
    view.nodes.iter().filter(|node| node.target).count() as u64
}

fn warn_of_missing_targets(node: &Node, view: &RolloutView) {
    if let Some(targets) = &view.targets
        && target_count(view) < u64::from(targets.copies.max(1))
    {
        let nodes = output::count(target_count(view), "node");
        node.output.warn(format!(
            "the policy asks for {}, but finds only {nodes}: others follow when they join",
            format_targets(targets)
        ));
    }
}

fn format_targets(targets: &RolloutTargets) -> String {
    if !targets.nodes.is_empty() {
        return targets.nodes.join(", ");
    }
    let zones = targets.zones.iter().map(|(zone, copies)| format!("at least {copies} in {zone}"));
    [output::count(targets.copies.into(), "node")].into_iter().chain(zones).collect::<Vec<_>>().join(", ")
}

pub fn format_policies(policies: &[RolloutPolicyView]) -> String {
    let rows: Vec<_> =
        policies.iter().map(|policy| vec![policy.name.clone(), format_targets(&policy.targets)]).collect();
    output::table(&["followed name", "nodes"], &[], &rows)
}

fn format_rollout(view: &RolloutView) -> String {
    let summary = match (&view.id, view.version) {
        (Some(id), Some(version)) => format!("{} is at version {version} ({}).", view.name, output::id(id)),
        _ => format!("{} has no version.", view.name),
    };
    let version = |version: Option<u64>| version.map_or("-".to_owned(), |version| version.to_string());
    let mut rows = Vec::new();
    for node in &view.nodes {
        let follows = if node.target { "yes" } else { "no" }.to_owned();
        rows.push(vec![
            node.name.clone(),
            node.zone.clone(),
            follows,
            version(node.version),
            node_state(node),
        ]);
        for server in &node.servers {
            let label = format!("  {}", server.server);
            rows.push(vec![
                label,
                String::new(),
                String::new(),
                version(server.version),
                server_state(server),
            ]);
        }
    }
    format!("{summary}\n{}", output::table(&["node", "zone", "follows", "version", "state"], &[3], &rows))
}

fn node_state(node: &RolloutNode) -> String {
    match (node.state, &node.error) {
        (RolloutState::Failed, Some(error)) => format!("failed: {error}"),
        (RolloutState::Fetching, _) if node.total_bytes > 0 => {
            format!("fetching, {} of {}", output::bytes(node.done_bytes), output::bytes(node.total_bytes))
        }
        (RolloutState::Unsupported, _) => "runs an earlier release".to_owned(),
        (state, _) => state.to_string(),
    }
}

fn server_state(server: &ServerView) -> String {
    match (&server.error, server.pause_ms) {
        (Some(error), _) => format!("failed: {error}"),
        (None, Some(pause_ms)) => format!("serving, last pause {pause_ms} ms"),
        (None, None) if server.id.is_some() => "serving".to_owned(),
        (None, None) => "waiting for a version".to_owned(),
    }
}
