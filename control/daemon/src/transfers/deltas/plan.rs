//! Chooses the cheapest chain of deltas to a version, from the published names and the holders of their
//! blobs.

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use velo_object::BlobId;
use velo_proto::messages::MAX_IDS;
use velo_proto::refs::{DELTAS, Refs};
use velo_proto::versions::{Chain, Link, Name, RINGS, cheapest, leading_to, published, target_prefix};
use velo_socket::Attribute;

use super::root;
use crate::directory::{Holders, Purpose};
use crate::peers::QUERY_TIMEOUT;
use crate::transfers::round::FIRST_HOLDER_TIMEOUT;
use crate::velod::{Velod, VelodError};

/// Maximum number of concurrent searches of [`Planner::buildable`].
const CONCURRENT_PLANS: usize = 32;

/// Bytes to fetch for each available blob; 0 for a local one.
type Costs = HashMap<BlobId, u64>;

/// A chain whose blobs are all available.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) chain: Chain,
    /// The blobs of the chain that are not local.
    pub(crate) missing: Vec<BlobId>,
    pub(crate) missing_bytes: u64,
    /// Whether a complete copy of the target was found. Members are not queried if the chain is local.
    pub(crate) has_complete_copy: bool,
    /// A local ancestor of the target.
    pub(crate) seed: Option<BlobId>,
}

impl Plan {
    /// Returns whether a build is better than a plain fetch. A base that must be fetched first saves nothing.
    pub(super) fn should_build(&self) -> bool {
        !(self.chain.links.is_empty() || (self.has_complete_copy && self.missing.contains(&self.chain.start)))
    }

    fn cheapest(target: BlobId, links: &[Link], costs: &Costs) -> Option<Self> {
        let chain = cheapest(target, links, |blob| costs.get(blob).copied())?;
        Some(Self {
            missing: chain.blobs().filter(|blob| costs[blob] > 0).collect(),
            missing_bytes: chain.bytes(costs),
            has_complete_copy: costs.contains_key(&target),
            seed: links.iter().map(|link| link.base).find(|base| costs.get(base) == Some(&0)),
            chain,
        })
    }
}

pub(crate) struct Planner {
    velod: Velod,
    names: Arc<Mutex<Refs>>,
    directory: Arc<dyn Holders>,
}

impl Planner {
    pub(crate) fn new(velod: Velod, names: Arc<Mutex<Refs>>, directory: Arc<dyn Holders>) -> Self {
        Self { velod, names, directory }
    }

    /// Returns whether the cluster has any delta.
    pub(super) fn has_deltas(&self) -> bool {
        published(&self.names.lock(), DELTAS).next().is_some()
    }

    fn published(&self, prefix: &str) -> Vec<Link> {
        published(&self.names.lock(), prefix).collect()
    }

    /// Returns all deltas on chains to `target`.
    pub(crate) async fn links_to(&self, target: BlobId) -> Result<Vec<Link>, VelodError> {
        let Ok(mut links) = leading_to(target, |prefix| Ok::<_, Infallible>(self.published(prefix)));
        // A pinned version does not depend on names, which other nodes can delete.
        links.extend(
            self.velod
                .recorded_chain(target)
                .await?
                .into_iter()
                .flat_map(|chain| chain.links.into_iter().rev()),
        );
        Ok(links)
    }

    /// Selects the missing blobs for which planning is worthwhile: those with a local ancestor, and those
    /// that may exist only as deltas. Sends no request to other nodes.
    pub(super) async fn candidates(&self, blobs: Vec<BlobId>) -> Result<Vec<BlobId>, VelodError> {
        let in_rings: HashSet<BlobId> = self.published(RINGS).iter().map(|link| link.target).collect();
        let mut candidates = Vec::new();
        for blob in blobs {
            let has_delta = in_rings.contains(&blob) || !self.published(&target_prefix(blob)).is_empty();
            if !has_delta || self.velod.has(blob).await? {
                continue;
            }
            let links = self.links_to(blob).await?;
            let bases: Vec<BlobId> = links.iter().map(|link| link.base).collect();
            if links.iter().any(|link| link.target == blob && link.name != Name::Beside)
                || !self.local_costs(&bases).await?.is_empty()
            {
                candidates.push(blob);
            }
        }
        Ok(candidates)
    }

    /// Removes the candidates that have no usable chain. Those that cannot be planned in time remain.
    pub(crate) async fn buildable(&self, mut candidates: Vec<BlobId>) -> Vec<BlobId> {
        let unusable = Mutex::new(HashSet::new());
        let check = |blob| {
            let unusable = &unusable;
            async move {
                if let Ok(links) = self.links_to(blob).await
                    && let Ok(plan) = self.plan(blob, &links, None).await
                    && !plan.is_some_and(|plan| plan.should_build())
                {
                    unusable.lock().insert(blob);
                }
            }
        };
        let checks = stream::iter(candidates.clone()).for_each_concurrent(CONCURRENT_PLANS, check);
        let _ = tokio::time::timeout(2 * QUERY_TIMEOUT, checks).await;
        candidates.retain(|blob| !unusable.lock().contains(blob));
        candidates
    }

    /// Returns the cheapest available chain over `links`. `have` is a version that the caller has in a file.
    pub(crate) async fn plan(
        &self,
        target: BlobId,
        links: &[Link],
        have: Option<BlobId>,
    ) -> Result<Option<Plan>, VelodError> {
        let mut ids: Vec<BlobId> =
            links.iter().flat_map(|link| [link.base, link.delta]).chain([target]).collect();
        ids.sort_unstable();
        ids.dedup();
        let mut costs = self.local_costs(&ids).await?;
        costs.extend(have.map(|version| (version, 0)));
        // Later versions must extend the pinned chain, not an image that was built from it for a reader.
        if have.is_none()
            && let Some(recorded) = self.velod.recorded_chain(target).await?
            && recorded.blobs().all(|blob| costs.contains_key(&blob))
        {
            for link in &recorded.links {
                if costs.contains_key(&link.target)
                    && self.velod.has_attribute(Attribute::Built, root(link.target)).await?
                {
                    costs.remove(&link.target);
                }
            }
        }
        if let Some(plan) = Plan::cheapest(target, links, &costs) {
            return Ok(Some(plan));
        }
        ids.retain(|id| !costs.contains_key(id));
        for batch in ids.chunks(MAX_IDS) {
            let mut responses = self.directory.search(batch, Purpose::List);
            while let Some((_, holdings)) = responses.recv().await {
                for (id, holding) in batch.iter().zip(holdings.unwrap_or_default()) {
                    if let Some(bytes) =
                        holding.filter(|holding| holding.complete).and_then(|holding| holding.size_bytes)
                    {
                        let cost = costs.entry(*id).or_insert(u64::MAX);
                        *cost = bytes.clamp(1, *cost);
                    }
                }
            }
        }
        Ok(Plan::cheapest(target, links, &costs))
    }

    /// Plans the chain that a pin or a policy keeps. Returns `None` if the blob itself should be kept, which
    /// is preferred because it can be read without a build.
    pub(crate) async fn chain_to_keep(&self, target: BlobId) -> Result<Option<Plan>, VelodError> {
        let mut links = self.links_to(target).await?;
        links.retain(|link| link.name != Name::Beside);
        if links.is_empty()
            || (self.velod.recorded_chain(target).await?.is_none()
                && self.complete_size(target).await?.is_some())
        {
            return Ok(None);
        }
        self.plan(target, &links, None).await
    }

    /// Returns the size of the first complete copy found on any member.
    pub(crate) async fn complete_size(&self, blob: BlobId) -> Result<Option<u64>, VelodError> {
        if let Some(stat) = self.velod.stat(vec![blob]).await?.pop().flatten().filter(|stat| stat.complete) {
            return Ok(stat.size_bytes);
        }
        let mut responses = self.directory.search(&[blob], Purpose::List);
        let first = async {
            loop {
                let (_, holdings) = responses.recv().await?;
                if let Some(holding) =
                    holdings.into_iter().flatten().flatten().find(|holding| holding.complete)
                {
                    return holding.size_bytes;
                }
            }
        };
        Ok(tokio::time::timeout(FIRST_HOLDER_TIMEOUT, first).await.ok().flatten())
    }

    async fn local_costs(&self, ids: &[BlobId]) -> Result<Costs, VelodError> {
        let stats = self.velod.stat(ids.to_vec()).await?;
        Ok(ids.iter().zip(stats).filter_map(|(id, stat)| stat?.complete.then_some((*id, 0))).collect())
    }
}
