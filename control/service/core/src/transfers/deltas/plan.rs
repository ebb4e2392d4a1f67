//! Chooses the cheapest deltas for a version, from the published names and the holders of their blobs.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use velo_object::BlobId;
use velo_peers::messages::MAX_IDS;
use velo_peers::refs::{DELTAS, Refs};
use velo_peers::versions::{
    Chain, Link, RINGS, Recipe, by_target, cheapest, published, target_prefix, walk_links,
};
use velo_runtime::boxed;
use velo_socket::Attribute;

use super::graph::{Costs, Graph, local_costs};
use super::root;
use crate::directory::{Holders, Purpose};
use crate::peers::{CALL_TIMEOUT, QUERY_TIMEOUT};
use crate::transfers::origin::Origin;
use crate::velod::{Velod, VelodError, store_available_bytes};

/// Maximum duration of a search: a timeout each for two index holders, a listed holder and a broadcast.
const SEARCH_TIMEOUT: Duration = QUERY_TIMEOUT.saturating_add(CALL_TIMEOUT).saturating_mul(2);

/// A chain whose blobs are all available, for a caller that reads or pins it.
#[derive(Debug)]
pub struct Plan {
    /// The deltas to apply, and their base.
    pub chain: Chain,
    /// The blobs of the chain that are not local.
    pub missing: Vec<BlobId>,
    /// Bytes that this node lacks.
    pub missing_bytes: u64,
    /// A local ancestor of the target.
    pub seed: Option<BlobId>,
}

impl Plan {
    /// Returns the cheapest chain that does not start at one of the `avoided` versions.
    fn cheapest(target: BlobId, links: &[Link], costs: &Costs, avoided: &HashSet<BlobId>) -> Option<Self> {
        let chain =
            cheapest(target, links, |blob| costs.get(blob).copied().filter(|_| !avoided.contains(blob)))?;
        Some(Self {
            missing: chain.blobs().filter(|blob| costs[blob] > 0).collect(),
            missing_bytes: chain.blobs().map(|blob| costs[&blob]).fold(0, u64::saturating_add),
            seed: links.iter().map(|link| link.base).find(|base| costs.get(base) == Some(&0)),
            chain,
        })
    }
}

/// The decision to build a blob in the store.
#[derive(Debug)]
pub(super) struct Build {
    pub(super) target: BlobId,
    pub(super) recipe: Recipe,
    /// The blobs of the recipe that are not local.
    pub(super) missing: Vec<BlobId>,
    pub(super) missing_bytes: u64,
    /// The size of a complete copy on a member. Members are not queried if nothing is missing.
    pub(super) complete_bytes: Option<u64>,
}

impl Build {
    /// Returns `None` if a plain fetch is better or the only option.
    fn cheapest(target: BlobId, links: &[Link], costs: &Costs) -> Option<Self> {
        let recipe = Recipe::cheapest(target, links, |blob| costs.get(blob).copied())?;
        let complete_bytes = costs.get(&target).copied();
        // A base that must be fetched first saves nothing.
        let lacks_base = recipe.chains().iter().any(|chain| costs[&chain.start] > 0);
        if recipe.links().next().is_none() || (lacks_base && complete_bytes.is_some()) {
            return None;
        }
        let missing: Vec<BlobId> = recipe.blobs().into_iter().filter(|blob| costs[blob] > 0).collect();
        let missing_bytes = missing.iter().map(|blob| costs[blob]).fold(0, u64::saturating_add);
        Some(Self { target, recipe, missing, missing_bytes, complete_bytes })
    }
}

/// Looks up links by their target. The names of rings do not contain it, so they are indexed once.
struct LinkIndex<'a> {
    names: &'a Mutex<Refs>,
    indexed: HashMap<BlobId, Vec<Link>>,
}

impl LinkIndex<'_> {
    fn producing(&self, target: BlobId) -> Vec<Link> {
        let indexed = self.indexed.get(&target).into_iter().flatten().copied();
        published(&self.names.lock(), &target_prefix(target)).chain(indexed).collect()
    }

    /// Adds the chain of a pinned version, which must not depend on names that other nodes can delete.
    fn add(&mut self, recorded: Option<Chain>) {
        for link in recorded.into_iter().flat_map(|chain| chain.links) {
            let links = self.indexed.entry(link.target).or_default();
            if !links.contains(&link) {
                links.push(link);
            }
        }
    }
}

/// Returns whether `version` was put as a delta. A complete copy of it is then probably only a cache entry.
fn is_derived(version: BlobId, links: &[Link]) -> bool {
    links.iter().any(|link| link.target == version && !link.is_companion())
}

pub struct Planner {
    velod: Velod,
    names: Arc<Mutex<Refs>>,
    directory: Arc<dyn Holders>,
    origin: Option<Arc<Origin>>,
}

impl Planner {
    pub(crate) fn new(
        velod: Velod,
        names: Arc<Mutex<Refs>>,
        directory: Arc<dyn Holders>,
        origin: Option<Arc<Origin>>,
    ) -> Self {
        Self { velod, names, directory, origin }
    }

    /// Returns whether the cluster has any delta.
    pub(super) fn has_deltas(&self) -> bool {
        published(&self.names.lock(), DELTAS).next().is_some()
    }

    fn index(&self) -> LinkIndex<'_> {
        LinkIndex { names: &self.names, indexed: by_target(published(&self.names.lock(), RINGS)) }
    }

    /// Selects the versions that were put as deltas.
    pub(super) fn derived(&self, versions: &[BlobId]) -> Vec<BlobId> {
        let index = self.index();
        versions.iter().copied().filter(|version| is_derived(*version, &index.producing(*version))).collect()
    }

    /// Returns the deltas that a [`Plan`] for `target` can use.
    #[boxed]
    pub async fn links_to(&self, target: BlobId) -> Result<Vec<Link>, VelodError> {
        let mut index = self.index();
        index.add(self.velod.recorded_chain(target).await?);
        Ok(walk_links(target, |version| {
            index.producing(version).into_iter().filter(Link::can_be_pinned).collect()
        }))
    }

    /// Selects the missing blobs for which planning is worthwhile: those with a local ancestor, and those
    /// that may exist only as deltas. Sends no request to other nodes.
    pub(super) async fn candidates(&self, mut blobs: Vec<BlobId>) -> Result<Vec<BlobId>, VelodError> {
        let index = self.index();
        let mut seen = HashSet::new();
        blobs.retain(|blob| !index.producing(*blob).is_empty() && seen.insert(*blob));
        let graph = Graph::load(&self.velod, &blobs, |version| index.producing(version)).await?;
        blobs.retain(|blob| {
            let links = graph.leading_to(*blob);
            is_derived(*blob, &links) || links.iter().any(|link| graph.costs.contains_key(&link.base))
        });
        Ok(blobs)
    }

    /// Plans all targets with one search, and returns those that should be built.
    pub(super) async fn builds(
        &self,
        targets: &[BlobId],
        is_usable: impl Fn(&Link) -> bool,
    ) -> Result<Vec<Build>, VelodError> {
        let mut index = self.index();
        for target in targets {
            index.add(self.velod.recorded_chain(*target).await?);
        }
        let usable_links = |version| index.producing(version).into_iter().filter(&is_usable).collect();
        let mut graph = Graph::load(&self.velod, targets, usable_links).await?;
        let mut builds = Vec::new();
        let mut remote = Vec::new();
        let mut awaited = HashSet::new();
        let mut bases = HashSet::new();
        for &target in targets {
            let links = graph.leading_to(target);
            if let Some(build) = Build::cheapest(target, &links, &graph.costs) {
                builds.push(build);
            } else if !links.is_empty() {
                awaited.extend(links.iter().map(|link| link.delta).chain([target]));
                bases.extend(links.iter().map(|link| link.base));
                remote.push((target, links));
            }
        }
        // Remote bases matter only for a target without a complete copy, whose search runs to its end.
        self.search(awaited, bases, &mut graph.costs).await;
        for (target, links) in &remote {
            self.search_origin(*target, links, &mut graph.costs).await;
        }
        builds.extend(
            remote.iter().filter_map(|(target, links)| Build::cheapest(*target, links, &graph.costs)),
        );
        Ok(builds)
    }

    /// Selects the candidates for which a caller with files of its own should wait for a build.
    #[boxed]
    pub async fn buildable(&self, candidates: &[BlobId]) -> Result<Vec<BlobId>, VelodError> {
        if candidates.is_empty() {
            return Ok(Vec::new());
        }
        let mut builds = self.builds(candidates, |_| true).await?;
        // A file that does not fit in the store can still go directly to its destination.
        let mut available_bytes = store_available_bytes(&self.velod.status().await?);
        builds.retain(|build| {
            let remaining = available_bytes.checked_sub(build.complete_bytes.unwrap_or(0));
            available_bytes = remaining.unwrap_or(available_bytes);
            remaining.is_some()
        });
        Ok(builds.iter().map(|build| build.target).collect())
    }

    /// Returns the cheapest available chain over `links`. `have` is a version that the caller has in a file.
    #[boxed]
    pub async fn plan(
        &self,
        target: BlobId,
        links: &[Link],
        have: Option<BlobId>,
    ) -> Result<Option<Plan>, VelodError> {
        let mut costs = local_costs(&self.velod, &Vec::from_iter(blobs_of(target, links))).await?;
        // Deltas are read from the store, so a file with the bytes of one saves nothing.
        let have = have.filter(|version| links.iter().all(|link| link.delta != *version));
        costs.extend(have.map(|version| (version, 0)));
        Ok(self.plan_avoiding(target, links, costs, &[HashSet::new()]).await)
    }

    /// Returns the chain to pin. It starts at an image that was put, if possible. Otherwise each image that
    /// some node has built for a reader would become a complete copy on all nodes that pin its version.
    #[boxed]
    pub async fn plan_pin(&self, target: BlobId, links: &[Link]) -> Result<Option<Plan>, VelodError> {
        let costs = local_costs(&self.velod, &Vec::from_iter(blobs_of(target, links))).await?;
        let pinned_start = self.velod.recorded_chain(target).await?.map(|chain| chain.start);
        let mut built = HashSet::new();
        for link in links {
            if !link.is_companion()
                && Some(link.target) != pinned_start
                && (!costs.contains_key(&link.target) || self.is_built(link.target).await?)
            {
                built.insert(link.target);
            }
        }
        let only_target = built.get(&target).copied().into_iter().collect();
        Ok(self.plan_avoiding(target, links, costs, &[built, only_target, HashSet::new()]).await)
    }

    /// Tries each set of avoided starts in turn. `costs` are those of the local blobs.
    async fn plan_avoiding(
        &self,
        target: BlobId,
        links: &[Link],
        mut costs: Costs,
        avoided: &[HashSet<BlobId>],
    ) -> Option<Plan> {
        if let Some(plan) = Plan::cheapest(target, links, &costs, avoided.first()?) {
            return Some(plan);
        }
        self.search(blobs_of(target, links), HashSet::new(), &mut costs).await;
        self.search_origin(target, links, &mut costs).await;
        avoided.iter().find_map(|avoided| Plan::cheapest(target, links, &costs, avoided))
    }

    /// Adds the sizes of the origin's blobs to `costs`, if the members cannot supply a version.
    async fn search_origin(&self, target: BlobId, links: &[Link], costs: &mut Costs) {
        if let Some(origin) = &self.origin
            && Recipe::cheapest(target, links, |blob| costs.get(blob).copied()).is_none()
        {
            let missing = blobs_of(target, links).into_iter().filter(|blob| !costs.contains_key(blob));
            let present = origin.presence(missing.collect()).await.present;
            costs.extend(present.into_iter().map(|(blob, bytes)| (blob, bytes.unwrap_or(1).max(1))));
        }
    }

    async fn is_built(&self, version: BlobId) -> Result<bool, VelodError> {
        self.velod.has_attribute(Attribute::Built, root(version)).await
    }

    /// Returns whether a pin of `target` keeps a chain. The answer does not depend on any node's cache.
    #[boxed]
    pub async fn is_kept_as_delta(&self, target: BlobId, links: &[Link]) -> Result<bool, VelodError> {
        Ok(is_derived(target, links) && (!self.velod.has(target).await? || self.is_built(target).await?))
    }

    /// Plans the chain that a pin or a policy keeps. Returns `None` if the blob itself should be kept.
    pub(crate) async fn chain_to_keep(&self, target: BlobId) -> Result<Option<Plan>, VelodError> {
        let mut links = self.links_to(target).await?;
        links.retain(|link| !link.is_companion());
        if self.velod.recorded_chain(target).await?.is_none()
            && !self.is_kept_as_delta(target, &links).await?
        {
            return Ok(None);
        }
        self.plan_pin(target, &links).await
    }

    /// Adds the sizes of complete copies on members to `costs`. Returns as soon as all `awaited` blobs have a
    /// cost, so that an unresponsive member delays only searches for blobs that no other member has.
    pub(super) async fn search(
        &self,
        mut awaited: HashSet<BlobId>,
        others: HashSet<BlobId>,
        costs: &mut Costs,
    ) {
        awaited.retain(|id| !costs.contains_key(id));
        let ids: Vec<BlobId> = awaited.union(&others).copied().filter(|id| !costs.contains_key(id)).collect();
        let mut searches = Vec::new();
        for (number, batch) in ids.chunks(MAX_IDS).enumerate() {
            let mut responses = self.directory.search(batch, Purpose::List);
            let responses = stream::poll_fn(move |context| responses.poll_recv(context));
            searches.push(responses.map(move |(_, holdings)| (number * MAX_IDS, holdings)).boxed());
        }
        let mut responses = stream::select_all(searches);
        let collect = async {
            while !awaited.is_empty()
                && let Some((first, holdings)) = responses.next().await
            {
                for (id, holding) in ids[first..].iter().zip(holdings.unwrap_or_default()) {
                    if let Some(bytes) =
                        holding.filter(|holding| holding.complete).and_then(|holding| holding.size_bytes)
                    {
                        let cost = costs.entry(*id).or_insert(u64::MAX);
                        *cost = bytes.clamp(1, *cost);
                        awaited.remove(id);
                    }
                }
            }
        };
        let _ = tokio::time::timeout(SEARCH_TIMEOUT, collect).await;
    }
}

fn blobs_of(target: BlobId, links: &[Link]) -> HashSet<BlobId> {
    links.iter().flat_map(|link| [link.base, link.delta]).chain([target]).collect()
}
