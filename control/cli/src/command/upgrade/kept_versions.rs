//! Estimates the space for the copies of the earlier versions that rules keep.

use std::collections::HashMap;
use std::time::UNIX_EPOCH;

use velo_api::{CatalogEntry, PeerState, PeerView, RefsQuery, RolloutTargets, routes};
use velo_context::control::Control;
use velo_context::output;
use velo_peers::refs::{RefName, Value};
use velo_peers::retention::{NamePattern, Rule};

use crate::doctor::{Finding, Verdict};

/// Number of names whose versions are looked up. The others are assumed to be like them.
const SAMPLED_NAMES: usize = 200;

/// Returns the value of the most specific pattern that matches a name.
fn matching<'a, T>(values: &'a HashMap<String, T>, name: &RefName) -> Option<&'a T> {
    NamePattern::matching(name).find_map(|pattern| values.get(&pattern.to_string()))
}

fn copies(targets: &RolloutTargets, peers: &[PeerView]) -> u64 {
    let is_listed = |peer: &&PeerView| {
        targets.nodes.iter().any(|text| text == "all" || *text == peer.zone || peer.node.starts_with(text))
    };
    peers.iter().filter(is_listed).count().max(targets.copies.into()).min(peers.len()) as u64
}

/// Returns the size of one copy of each kept version but the current one.
fn kept_bytes(control: &Control, name: &RefName, rule: Rule) -> anyhow::Result<u64> {
    let catalog = control.send(routes::GetCatalogVersions::request(name.as_str()))?;
    let value = |entry: &CatalogEntry| Value {
        id: entry.id.parse().ok(),
        version: entry.version,
        written_ms: entry.updated_ms,
    };
    let values = Vec::from_iter(catalog.entries.iter().map(value));
    let mut kept = rule.retained(&values, UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64);
    // The catalog lists only the newest versions.
    let keeps_more = values.last().and_then(|oldest| oldest.id).is_some_and(|id| kept.contains(&id));
    let most = if rule.age_ms > 0 { catalog.total } else { catalog.total.min(rule.versions.into()) };
    let entries =
        catalog.entries.iter().zip(&values).filter(|(_, value)| value.id.is_some_and(|id| kept.remove(&id)));
    let bytes: u64 = entries.skip(1).filter_map(|(entry, _)| entry.size_bytes).sum();
    let listed = values.len() as u64;
    Ok(if keeps_more && most > listed { bytes / listed * most } else { bytes })
}

pub(super) fn check(control: &Control) -> anyhow::Result<Option<Finding>> {
    let rules = control.send(routes::ListRules::request())?.into_iter();
    let rules = HashMap::from_iter(
        rules.map(|view| (view.names, Rule { versions: view.keep.versions, age_ms: view.keep.age_ms })),
    );
    let mut peers = control.send(routes::ListPeers::request())?;
    peers.retain(|peer| !peer.ephemeral && peer.state != PeerState::Revoked);
    let policies = control.send(routes::ListRollouts::request())?.into_iter();
    let policies = HashMap::from_iter(policies.map(|view| (view.name, copies(&view.targets, &peers))));
    let names = control.send(routes::ListRefs::request(&RefsQuery::default()))?.into_iter();
    let names = Vec::from_iter(names.filter_map(|view| {
        let name = view.name.parse().ok()?;
        Some((*matching(&rules, &name)?, *matching(&policies, &name)?, name))
    }));
    let mut bytes = 0;
    for group in names.chunks(names.len().div_ceil(SAMPLED_NAMES).max(1)) {
        let (rule, copies, name) = &group[0];
        bytes += kept_bytes(control, name, *rule)? * copies * group.len() as u64;
    }
    let message = format!(
        "policies will also copy the versions that rules keep: up to {} for {}, on all nodes together",
        output::bytes(bytes),
        output::count(names.len() as u64, "name"),
    );
    let remedy = "they take only spare space; `replication.kept_versions = false` turns this off";
    Ok((bytes > 0).then(|| Finding::new(Verdict::Hint, "kept versions", message, remedy)))
}
