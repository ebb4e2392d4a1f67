//! Reports the state of content in each tier, for `GET /v1/tiers`.
//!
//! A job asks L2 for small content before it asks the members. `feed.rs` asks the members and the origin.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Instant;

use futures_util::{StreamExt as _, stream};
use velo_object::{BlobId, Named, NodeId, ObjectId, ObjectKind, Outboard, Tree};
use velo_proto::messages::TreeHolding;

use super::Transfers;
use crate::directory::Purpose;
use crate::metrics::Tier;
use crate::transfers::cache::{Cache, Looked, Value};
use crate::transfers::origin;
use velo_api::TierView;

/// Maximum numbers of packs and outboards of one tree that use the cache.
const MOST_PACKS: usize = 16;
const MOST_OUTBOARDS: usize = 64;
/// Concurrent reads or writes of outboards.
const AT_ONCE: usize = 16;
/// Maximum size of a table that is parsed to find its packs.
const TABLE_BYTES: u64 = 64 << 20;

/// The parts of a tree that a job fetches into the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Parts {
    Tables,
    /// Tables and packs. Large files go to the caller, and their outboards would reserve space in the store.
    Small,
    All,
}

/// Returns whether the cache holds the outboard of a blob of this size instead of the blob.
fn has_outboard(cache: &Cache, size_bytes: u64) -> bool {
    !cache.takes(size_bytes) && cache.takes(Outboard::encoded_bytes(size_bytes).max(1))
}

/// Describes a tree of which a node lacks parts.
fn partial(tree: &TreeHolding) -> Option<String> {
    (tree.complete < tree.total).then(|| format!("{} of {} parts", tree.complete, tree.total))
}

impl Transfers {
    /// Loads small blobs, tables, packs and the outboards of large files into the store. Each root comes with
    /// its size, if known.
    pub(crate) async fn from_cache(self: &Arc<Self>, roots: &[(ObjectId, Option<u64>)], parts: Parts) {
        let Some(cache) = &self.cache else { return };
        for (root, _) in roots.iter().filter(|(_, size)| size.is_none_or(|size| cache.takes(size))) {
            // Of concurrent requests for one id, only the first reads the cache.
            let _one = self.looking[usize::from(root.blob.as_bytes()[0]) % self.looking.len()].lock().await;
            if !self.look_in_cache(cache, root.blob).await
                || root.kind != ObjectKind::Tree
                || parts == Parts::Tables
            {
                continue;
            }
            let (packs, large) = self.parts_for_cache(cache, root.blob).await;
            for pack in packs {
                self.look_in_cache(cache, pack).await;
            }
            let large = large.into_iter().filter(|_| parts == Parts::All);
            stream::iter(large)
                .for_each_concurrent(AT_ONCE, |large| self.outboard_from_cache(cache, large))
                .await;
        }
    }

    /// Returns the cacheable packs of a local tree, and its files with cacheable outboards.
    async fn parts_for_cache(&self, cache: &Cache, tree: BlobId) -> (Vec<BlobId>, Vec<Named>) {
        let table = origin::read(&self.velod, tree, TABLE_BYTES).await;
        let Some(tree) = table.ok().and_then(|table| Tree::parse(table).ok()) else {
            return Default::default();
        };
        let small = tree.packs().filter(|pack| cache.takes(pack.size_bytes)).map(|pack| pack.blob);
        let large = tree.blobs().filter(|blob| has_outboard(cache, blob.size_bytes));
        (small.take(MOST_PACKS).collect(), large.take(MOST_OUTBOARDS).collect())
    }

    async fn is_here(&self, blob: BlobId) -> bool {
        let here = self.velod.stat(vec![blob]).await.unwrap_or_default();
        here.iter().flatten().any(|stat| stat.complete)
    }

    /// Reads an entry and records the metrics.
    async fn ask_cache(&self, cache: &Arc<Cache>, wanted: Value) -> Option<Vec<u8>> {
        let begun = Instant::now();
        let looked = cache.get(wanted).await;
        let found = match &looked {
            Looked::Found(content) => Some(content.len() as u64),
            Looked::Absent | Looked::Poisoned | Looked::Down => None,
        };
        self.metrics.looked(Tier::L2, found, begun.elapsed());
        match looked {
            Looked::Found(content) => return Some(content),
            Looked::Poisoned => {
                self.metrics.cache_poisoned.inc();
                tracing::warn!(?wanted, "a cache entry does not match its hash; deleting it");
            }
            Looked::Absent | Looked::Down => {}
        }
        None
    }

    /// Loads a blob unless it is local. Returns whether it is local afterwards.
    async fn look_in_cache(&self, cache: &Arc<Cache>, blob: BlobId) -> bool {
        if self.is_here(blob).await {
            return true;
        }
        let Some(content) = self.ask_cache(cache, Value::Content(blob)).await else { return false };
        let kept = self.velod.ingest_bytes(blob, content).await;
        if let Err(error) = &kept {
            tracing::debug!(%error, %blob, "cannot store content from the cache");
        }
        kept.is_ok()
    }

    /// Loads the outboard of a missing blob, which saves a request to a member.
    async fn outboard_from_cache(&self, cache: &Arc<Cache>, of: Named) {
        let known = self.velod.stat(vec![of.blob]).await.unwrap_or_default().iter().any(Option::is_some);
        if known || !has_outboard(cache, of.size_bytes) {
            return;
        }
        let wanted = Value::Outboard(of.blob, of.size_bytes);
        if let Some(outboard) = self.ask_cache(cache, wanted).await
            && let Err(error) = self.velod.take_outboard(of.blob, of.size_bytes, outboard).await
        {
            tracing::debug!(%error, blob = %of.blob, "rejected an outboard from the cache");
        }
    }

    /// Writes the cacheable parts of a root that the cache lacks.
    pub(crate) async fn fill_cache(&self, root: ObjectId) {
        let Some(cache) = &self.cache else { return };
        let (mut small, mut large) = (vec![root.blob], Vec::new());
        if root.kind == ObjectKind::Tree {
            let parts = self.parts_for_cache(cache, root.blob).await;
            small.extend(parts.0);
            large = parts.1;
        }
        for blob in small {
            let size = self.velod.stat(vec![blob]).await.ok().and_then(|stats| stats[0].as_ref()?.size_bytes);
            if size.is_some_and(|size| cache.takes(size))
                && cache.size(Value::Content(blob)).await == Some(0)
                && let Ok(content) = origin::read(&self.velod, blob, size.unwrap_or(0)).await
            {
                cache.put(Value::Content(blob), &content).await;
            }
        }
        let outboards = large.into_iter().map(|large| async move {
            let value = Value::Outboard(large.blob, large.size_bytes);
            if cache.size(value).await == Some(0)
                && let Ok(Some(outboard)) = self.velod.outboard(large.blob).await
            {
                cache.put(value, &outboard).await;
            }
        });
        stream::iter(outboards).buffer_unordered(AT_ONCE).collect::<()>().await;
    }

    /// Queries each tier for `id`, and measures its latency.
    pub(crate) async fn tiers(self: &Arc<Self>, id: ObjectId) -> Vec<TierView> {
        let view = |tier: &str, begun: Instant, state: &str, detail: String| TierView {
            tier: tier.to_owned(),
            state: state.to_owned(),
            micros: u64::try_from(begun.elapsed().as_micros()).unwrap_or(u64::MAX),
            detail,
        };
        let mut tiers = Vec::with_capacity(4);
        let begun = Instant::now();
        let here = self.velod.stat(vec![id.blob]).await;
        let is_tree = id.kind == ObjectKind::Tree;
        let tree = if is_tree { self.tree_holding(id.blob).await } else { None };
        tiers.push(match here.as_ref().map(|stats| stats[0].as_ref()) {
            Ok(Some(stat)) if stat.complete => match tree.as_ref().and_then(partial) {
                Some(detail) => view("L1", begun, "part", detail),
                None => view("L1", begun, "has", "this host".to_owned()),
            },
            Ok(Some(stat)) => {
                view("L1", begun, "part", format!("{} of {} pieces", stat.have.count(), stat.have.len()))
            }
            Ok(None) => view("L1", begun, "lacks", "this host".to_owned()),
            Err(error) => view("L1", begun, "down", error.to_string()),
        });
        let begun = Instant::now();
        tiers.push(match &self.cache {
            None => view("L2", begun, "none", "no cache is configured (the key cache.url)".to_owned()),
            Some(cache) => match cache.size(Value::Content(id.blob)).await {
                Some(0) => view("L2", begun, "lacks", "the cache".to_owned()),
                Some(_) => view("L2", begun, "has", "the cache".to_owned()),
                None => view("L2", begun, "down", "the cache does not answer".to_owned()),
            },
        });
        let begun = Instant::now();
        let (mut answers, mut holders, mut silent) =
            (self.directory.search(&[id.blob], Purpose::Show), BTreeSet::new(), 0);
        let mut first = None;
        while let Some((node, holdings)) = answers.recv().await {
            silent += usize::from(holdings.is_none());
            if holdings.iter().flatten().flatten().any(|holding| holding.complete) {
                first.get_or_insert_with(Instant::now);
                holders.insert(node);
            }
        }
        // The holders have the table of a tree, but maybe not its files.
        let trees = if is_tree { self.ask_trees(&[id.blob], &holders).await } else { HashMap::new() };
        let lacks = |node: &NodeId| match trees.get(&(*node, id.blob)) {
            Some(tree) => partial(tree),
            None => is_tree.then(|| "files not counted".to_owned()),
        };
        let describe = |node: &NodeId| {
            let name = self.cluster.name_of(node);
            let name = if name.is_empty() { node.short() } else { name };
            lacks(node).map(|detail| format!("{name} ({detail})")).unwrap_or(name)
        };
        let state = if holders.iter().any(|node| lacks(node).is_none()) { "has" } else { "part" };
        let mut peers = match (holders.is_empty(), silent) {
            (false, _) => {
                view("L3", begun, state, holders.iter().map(describe).collect::<Vec<_>>().join(", "))
            }
            (true, 0) => view("L3", begun, "lacks", "no other member".to_owned()),
            (true, silent) => {
                view("L3", begun, "lacks", format!("no reachable member has it; {silent} did not answer"))
            }
        };
        // A transfer would start with the first holder.
        if let Some(first) = first {
            peers.micros = u64::try_from((first - begun).as_micros()).unwrap_or(u64::MAX);
        }
        tiers.push(peers);
        let begun = Instant::now();
        tiers.push(match &self.origin {
            None => view("L4", begun, "none", "no origin is configured (the key origin.url)".to_owned()),
            Some(origin) => match origin.has(&id.blob).await {
                Ok(true) => view("L4", begun, "has", origin.url().to_owned()),
                Ok(false) => view("L4", begun, "lacks", origin.url().to_owned()),
                Err(error) => view("L4", begun, "down", error.to_string()),
            },
        });
        tiers
    }
}

impl Transfers {
    /// Checks the origin at startup, because a misconfigured bucket looks empty, and aborts stale uploads.
    pub(crate) async fn try_origin(self: Arc<Self>) {
        let Some(origin) = &self.origin else { return };
        if let Some(error) = origin.trouble().await {
            tracing::warn!(%error, "the origin cannot be read");
        }
        origin.abort_left(&self.velod).await;
    }
}
