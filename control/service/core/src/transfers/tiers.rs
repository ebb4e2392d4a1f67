//! Reports the state of content in each tier, for `GET /v1/tiers`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Instant;

use velo_api::{TierState, TierView};
use velo_object::plural;
use velo_object::{NodeId, ObjectId, ObjectKind};
use velo_peers::membership::PeerState;
use velo_peers::messages::TreeHolding;
use velo_runtime::boxed;

use super::Transfers;
use super::cache::CacheKey;
use crate::directory::Purpose;

/// Describes a tree of which a node lacks parts.
fn describe_partial(tree: &TreeHolding) -> Option<String> {
    (tree.complete < tree.total)
        .then(|| format!("{} of {}", tree.complete, plural::count(tree.total, "part")))
}

impl Transfers {
    /// Queries each tier for `id`, and measures its latency. `chain_holders` can supply it, if necessary from deltas.
    /// Also returns the other members that may have all of it.
    #[boxed]
    pub async fn tiers(
        self: &Arc<Self>,
        id: ObjectId,
        chain_holders: &[NodeId],
    ) -> (Vec<TierView>, Vec<NodeId>) {
        let view = |tier: &str, started: Instant, state: TierState, detail: String| TierView {
            tier: tier.to_owned(),
            state,
            micros: u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX),
            detail,
        };
        let mut tiers = Vec::with_capacity(4);
        let started = Instant::now();
        let local = self.velod.stat(vec![id.blob]).await;
        let is_tree = id.kind == ObjectKind::Tree;
        let tree = if is_tree { self.tree_holding(id.blob).await } else { None };
        tiers.push(match local.as_ref().map(|stats| stats[0].as_ref()) {
            Ok(Some(stat)) if stat.complete => match tree.as_ref().and_then(describe_partial) {
                Some(detail) => view("L1", started, TierState::Part, detail),
                None => view("L1", started, TierState::Has, "this host".to_owned()),
            },
            Ok(_) if chain_holders.contains(&self.node) => {
                view("L1", started, TierState::Has, "this host, as deltas".to_owned())
            }
            Ok(Some(stat)) => view(
                "L1",
                started,
                TierState::Part,
                format!("{} of {}", stat.have.count(), plural::count(stat.have.len(), "piece")),
            ),
            Ok(None) => view("L1", started, TierState::Lacks, "this host".to_owned()),
            Err(error) => view("L1", started, TierState::Down, error.to_string()),
        });
        let started = Instant::now();
        tiers.push(match &self.cache {
            None => {
                view("L2", started, TierState::None, "no cache is configured (the key cache.url)".to_owned())
            }
            Some(cache) => match cache.size(CacheKey::Content(id.blob)).await {
                Some(0) => view("L2", started, TierState::Lacks, "the cache".to_owned()),
                Some(_) => view("L2", started, TierState::Has, "the cache".to_owned()),
                None => view("L2", started, TierState::Down, "the cache does not answer".to_owned()),
            },
        });
        let started = Instant::now();
        let mut responses = self.directory.search(&[id.blob], Purpose::List);
        let mut holders = BTreeSet::new();
        let mut unresponsive = 0;
        let mut first = None;
        let mut partial = BTreeMap::new();
        while let Some((node, holdings)) = responses.recv().await {
            unresponsive += usize::from(holdings.is_none());
            for holding in holdings.iter().flatten().flatten() {
                if holding.complete {
                    first.get_or_insert_with(Instant::now);
                    holders.insert(node);
                } else if holding.pieces > 0 {
                    partial.insert(node, holding.pieces);
                }
            }
        }
        holders.extend(chain_holders.iter().filter(|node| **node != self.node));
        // The holders have the table of a tree, but maybe not its files.
        let trees = if is_tree { self.query_trees(&[id.blob], &holders).await } else { HashMap::new() };
        let shortfall = |node: &NodeId| match trees.get(&(*node, id.blob)) {
            Some(tree) => describe_partial(tree),
            None => is_tree.then(|| "files not counted".to_owned()),
        };
        let describe = |node: &NodeId, detail: Option<String>| {
            let name = self.cluster.name_of(node);
            let name = if name.is_empty() { node.short() } else { name };
            detail.map(|detail| format!("{name} ({detail})")).unwrap_or(name)
        };
        let state = if holders.iter().any(|node| shortfall(node).is_none()) {
            TierState::Has
        } else {
            TierState::Part
        };
        let mut peers = match (holders.is_empty(), unresponsive) {
            (false, _) => {
                let names = Vec::from_iter(holders.iter().map(|node| describe(node, shortfall(node))));
                view("L3", started, state, names.join(", "))
            }
            (true, 0) => view("L3", started, TierState::Lacks, self.describe_no_holder()),
            (true, unresponsive) => view(
                "L3",
                started,
                TierState::Lacks,
                format!("no reachable member has it; {unresponsive} did not answer"),
            ),
        };
        if holders.is_empty() && !partial.is_empty() {
            let names =
                partial.iter().map(|(node, pieces)| describe(node, Some(plural::count(*pieces, "piece"))));
            peers.detail += &format!("; incomplete on {}", Vec::from_iter(names).join(", "));
        }
        // A transfer would start with the first holder.
        if let Some(first) = first {
            peers.micros = u64::try_from((first - started).as_micros()).unwrap_or(u64::MAX);
        }
        tiers.push(peers);
        let started = Instant::now();
        tiers.push(match &self.origin {
            None => view(
                "L4",
                started,
                TierState::None,
                "no origin is configured (the key origin.url)".to_owned(),
            ),
            Some(origin) => match origin.has(&id.blob).await {
                Ok(true) if !origin.has_all(&self.velod, id).await => {
                    let detail = format!("{}: a file is missing, archived or not confirmed", origin.url());
                    view("L4", started, TierState::Part, detail)
                }
                Ok(true) => view("L4", started, TierState::Has, origin.url().to_owned()),
                Ok(false) => view("L4", started, TierState::Lacks, origin.url().to_owned()),
                Err(error) => view("L4", started, TierState::Down, error.to_string()),
            },
        });
        (tiers, holders.into_iter().collect())
    }

    /// Names the stopped members, because one of them may be the only holder.
    fn describe_no_holder(&self) -> String {
        const MAX_NAMES: usize = 5;
        let roster = self.cluster.roster();
        let stopped =
            roster.iter().filter(|entry| matches!(entry.state(), PeerState::Down | PeerState::Left));
        let names: Vec<&str> =
            stopped.map(|entry| entry.member.record.name.as_str()).take(MAX_NAMES + 1).collect();
        match names.len() {
            0 => "no other member has it".to_owned(),
            1..=MAX_NAMES => format!("no running member has it; not running: {}", names.join(", ")),
            _ => "no running member has it; `velo peers` lists those that are not running".to_owned(),
        }
    }

    /// Checks the origin at startup, because a misconfigured bucket looks empty, and aborts stale uploads.
    #[boxed]
    pub async fn check_origin(self: Arc<Self>) {
        let Some(origin) = &self.origin else { return };
        if let Some(error) = origin.check().await {
            tracing::warn!(%error, "the origin cannot be read");
        }
        origin.abort_stale_uploads(&self.velod).await;
        self.folder.watch_start().await;
    }
}
