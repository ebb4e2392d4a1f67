//! The part of the graph of versions that lies between some targets and their nearest local ancestors.

use std::collections::{HashMap, HashSet};

use velo_object::BlobId;
use velo_peers::messages::MAX_IDS;
use velo_peers::versions::{Link, MAX_STEPS, walk_links};

use crate::velod::{Velod, VelodError};

/// Bytes to fetch for each available blob; 0 for a local one.
pub(super) type Costs = HashMap<BlobId, u64>;

#[derive(Default)]
pub(super) struct Graph {
    /// The links to each version that is not local.
    incoming: HashMap<BlobId, Vec<Link>>,
    /// Starts with the local blobs.
    pub(super) costs: Costs,
}

impl Graph {
    /// Walks back from all targets together, with one request to velod for each step.
    pub(super) async fn load(
        velod: &Velod,
        targets: &[BlobId],
        links_to: impl Fn(BlobId) -> Vec<Link>,
    ) -> Result<Self, VelodError> {
        let mut seen: HashSet<BlobId> = targets.iter().copied().collect();
        let mut graph = Self::default();
        let mut versions = targets.to_vec();
        let mut deltas = Vec::new();
        for _ in 0..=MAX_STEPS {
            deltas.extend(&versions);
            graph.costs.extend(local_costs(velod, &std::mem::take(&mut deltas)).await?);
            for version in std::mem::take(&mut versions) {
                if !graph.costs.contains_key(&version) {
                    let links = links_to(version);
                    deltas.extend(links.iter().map(|link| link.delta));
                    versions.extend(links.iter().map(|link| link.base).filter(|base| seen.insert(*base)));
                    graph.incoming.insert(version, links);
                }
            }
        }
        Ok(graph)
    }

    /// Returns the links on chains to `target`; none if it is local.
    pub(super) fn leading_to(&self, target: BlobId) -> Vec<Link> {
        walk_links(target, |version| self.incoming.get(&version).cloned().unwrap_or_default())
    }
}

/// Returns the cost 0 for each complete local blob among `ids`.
pub(super) async fn local_costs(velod: &Velod, ids: &[BlobId]) -> Result<Costs, VelodError> {
    let mut costs = Costs::new();
    for batch in ids.chunks(MAX_IDS) {
        let stats = velod.stat(batch.to_vec()).await?;
        costs.extend(batch.iter().zip(stats).filter_map(|(id, stat)| stat?.complete.then_some((*id, 0))));
    }
    Ok(costs)
}
