//! `velo replicate --follow`: policies that follow a name, and the versions on each node.

use serde_json::json;
use velo_api::{
    IdQuery, PeerState, RefsQuery, RolloutNode, RolloutPolicyView, RolloutState, RolloutTargets, RolloutView,
    ServerView, routes,
};
use velo_context::control::Control;
use velo_context::exit;
use velo_context::node::Node;
use velo_context::output;
use velo_peers::refs::RefName;
use velo_peers::retention::NamePattern;

pub fn list(control: &Control) -> anyhow::Result<Vec<RolloutPolicyView>> {
    control.send(routes::ListRollouts::request())
}

pub fn is_prefix(text: &str) -> bool {
    text.parse::<NamePattern>().is_ok_and(|names| names.prefix().is_some())
}

/// Returns whether a name has a policy of its own, or that of a prefix.
pub fn is_followed(control: &Control, name: &str) -> anyhow::Result<bool> {
    let Ok(name) = name.parse::<RefName>() else { return Ok(false) };
    let policies = list(control)?;
    let has_policy = |names: NamePattern| policies.iter().any(|policy| policy.name == names.to_string());
    // A text that is no name may be an id.
    Ok(has_policy(NamePattern::exactly(&name))
        || NamePattern::matching(&name).any(has_policy)
            && control.send(routes::GetRef::request(name.as_str())).is_ok())
}

/// Returns whether `velo replicate rm` concerns a policy that follows this name, and not the policy of one version.
pub fn owns_policy(control: &Control, name: &str) -> anyhow::Result<bool> {
    if list(control)?.iter().any(|policy| policy.name == name) {
        return Ok(true);
    }
    Ok(is_followed(control, name)?
        && control.send(routes::ListReplication::request(&IdQuery::only(name))).is_err())
}

/// Returns the existing names of a prefix that ends with `*`, or else the name itself.
pub fn names(control: &Control, pattern: &str) -> anyhow::Result<Vec<String>> {
    let Some(prefix) = pattern.strip_suffix('*') else { return Ok(vec![pattern.to_owned()]) };
    let refs = control.send(routes::ListRefs::request(&RefsQuery::prefix(prefix)))?;
    Ok(refs.into_iter().map(|view| view.name).filter(|name| !velo_peers::refs::is_internal(name)).collect())
}

pub fn set(
    node: &Node,
    control: &Control,
    name: &str,
    targets: &RolloutTargets,
) -> anyhow::Result<RolloutView> {
    let view = control.send(routes::SetRollout::request(name, targets))?;
    if view.id.is_none() && view.prefix.is_none() {
        node.output.warn(format!("there is no name {name} yet: the policy starts with its first version"));
    }
    if is_prefix(name) && names(control, &view.name)?.is_empty() {
        node.output.warn(format!("no name matches {} yet", view.name));
    }
    if view.nodes.iter().any(|node| node.state == RolloutState::Unsupported) {
        node.output.warn("nodes of earlier releases do not follow this policy: upgrade them");
    }
    warn_of_missing_targets(node, &view);
    describe_wider_policy(node, control, &view.name, targets);
    Ok(view)
}

/// Says what a new policy means for the copies that the policies of wider prefixes have promised.
fn describe_wider_policy(node: &Node, control: &Control, names: &str, own: &RolloutTargets) {
    // The policy is set, so a failure here is no failure of the command.
    let mut wider = control.send(routes::ListRollouts::request()).unwrap_or_default();
    wider.retain(|policy| {
        policy.name != names && policy.name.strip_suffix('*').is_some_and(|prefix| names.starts_with(prefix))
    });
    wider.sort_by_key(|policy| std::cmp::Reverse(policy.name.len()));
    for policy in wider {
        let has_number = policy.targets.nodes.is_empty();
        let name = &policy.name;
        if own.nodes.is_empty() {
            node.output.warn(format!("for {names}, this replaces the copies and the --ack of {name}"));
        } else if !has_number && policy.targets.ack.is_none() {
            node.output.warn(format!("for {names}, this replaces the nodes of {name}"));
        } else if has_earlier_release(control) {
            node.output.warn(format!(
                "nodes of 0.17.0 no longer keep the copies of {name} for {names}: upgrade them"
            ));
        } else if own.ack.is_some_and(|ack| ack > 0) && policy.targets.ack.is_some() {
            node.output.warn(format!("for {names}, this replaces the --ack of {name}, whose copies stay"));
        } else {
            node.output.note(format!("The policy of {name} stays in force for {names}."));
        }
        if has_number {
            break;
        }
    }
}

fn has_earlier_release(control: &Control) -> bool {
    let members = control.send(routes::ListPeers::request()).unwrap_or_default();
    members.iter().any(|member| member.state == PeerState::Alive && member.version.starts_with("0.17."))
}

/// Prints a policy that has just been set.
pub fn report(node: &Node, view: &RolloutView) -> anyhow::Result<()> {
    node.output.result(&json!({ "ok": true, "rollout": view }), || {
        let name = &view.name;
        let targets = view.targets.clone().unwrap_or_default();
        let count = if targets.copies > 0 { target_count(view).min(targets.copies.into()) } else { target_count(view) };
        let nodes = output::count(count, "node");
        let what = name.strip_suffix('*').map(|prefix| format!("each name that begins with `{prefix}`"));
        let ack = targets.ack.map(|ack| format!(" A write succeeds when {ack} nodes have it.")).unwrap_or_default();
        let argument = if is_prefix(name) { format!("'{name}'") } else { name.clone() };
        format!("The policy keeps the current version of {} on {nodes}.{ack}\n`velo replicate status {argument}` shows their versions.", what.as_ref().unwrap_or(name))
    })
}

/// Shows each name of a followed prefix with its copies.
pub fn prefix_status(node: &Node, control: &Control, prefix: &str) -> anyhow::Result<()> {
    let policy = control.send(routes::GetRollout::request(prefix))?;
    let views = names(control, &policy.name)?
        .into_iter()
        .map(|name| control.send(routes::GetRollout::request(&name)));
    // A name may have been removed meanwhile.
    let views =
        views.filter(|view| !view.as_ref().is_err_and(|error| exit::status(error) == exit::NOT_FOUND));
    let views: Vec<RolloutView> = views.collect::<anyhow::Result<_>>()?;
    warn_of_missing_targets(node, &policy);
    let row = |view: &RolloutView| {
        let (done, behind): (Vec<_>, Vec<_>) = view
            .nodes
            .iter()
            .filter(|node| node.target)
            .partition(|node| node.state == RolloutState::Current);
        let behind = Vec::from_iter(behind.iter().map(|node| format!("{}: {}", node.name, node_state(node))));
        let state = if behind.is_empty() {
            "complete".to_owned()
        } else {
            output::name_list(behind.iter().map(String::as_str))
        };
        vec![
            view.name.clone(),
            view.version.unwrap_or_default().to_string(),
            format!("{} of {}", done.len(), target_count(view)),
            state,
        ]
    };
    node.output.result(&json!({ "ok": true, "rollout": policy, "names": views }), || match &views[..] {
        [] => format!("No name matches {} yet.", policy.name),
        views => output::table(
            &["name", "version", "copies", "state"],
            &[1, 2],
            &Vec::from_iter(views.iter().map(row)),
        ),
    })
}

pub fn remove(node: &Node, control: &Control, name: &str) -> anyhow::Result<()> {
    let view = control.send(routes::RemoveRollout::request(name))?;
    node.output.result(&json!({ "ok": true, "unfollowed": view }), || {
        format!("No policy follows {name} any more.\nIts copies are cache now, unless a pin or another policy keeps them.")
    })
}

pub fn status(node: &Node, control: &Control, name: &str) -> anyhow::Result<()> {
    let view = control.send(routes::GetRollout::request(name))?;
    let mut policies = control.send(routes::ListReplication::request(&IdQuery::default()))?;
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
    let row = |policy: &RolloutPolicyView| {
        let ack = policy.targets.ack.map(|ack| format!("; writes wait for {ack}")).unwrap_or_default();
        vec![policy.name.clone(), format_targets(&policy.targets) + &ack]
    };
    output::table(&["followed name", "nodes"], &[], &Vec::from_iter(policies.iter().map(row)))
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
