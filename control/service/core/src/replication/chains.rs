//! Versions that are stored as deltas: keeps the chains of pinned versions
//! published, and converts the pins of releases that recorded no chains.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use velo_object::{BlobId, NodeId, ObjectId, ObjectKind};
use velo_peers::directory::Key;
use velo_peers::messages::MAX_IDS;
use velo_peers::refs::{Change, DELTAS, is_internal};
use velo_peers::versions::{CHAINS, Chain, Link, cheapest, leading_to, published, target_prefix};
use velo_runtime::now_ms;
use velo_socket::ChainPin;

use super::Replication;
use crate::velod::VelodError;

/// The interval at which changed names are compared with the recorded chains.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(2);

fn blob_object(blob: BlobId) -> ObjectId {
    ObjectId { kind: ObjectKind::Blob, blob }
}

impl Replication {
    /// Returns the published deltas with this prefix, except those of files that are also stored in full.
    fn links(&self, prefix: &str) -> Vec<Link> {
        published(&self.names.refs(), prefix).filter(|link| !link.is_companion()).collect()
    }

    /// Returns the published deltas on chains to an image.
    pub fn links_to(&self, target: BlobId) -> Vec<Link> {
        leading_to(target, |prefix| self.links(prefix))
    }

    /// Returns the directory keys of each id and of the deltas that produce it.
    fn directory_keys(&self, ids: &[ObjectId]) -> Vec<Vec<Key>> {
        let mut deltas: HashMap<BlobId, Vec<BlobId>> = HashMap::new();
        for link in self.links(DELTAS) {
            deltas.entry(link.target).or_default().push(link.delta);
        }
        ids.iter()
            .map(|id| deltas.get(&id.blob).into_iter().flatten().chain([&id.blob]).map(Key::of).collect())
            .collect()
    }

    /// Returns the members that the directory lists for each id, or for the deltas that produce it.
    pub(crate) async fn listed_holders(&self, ids: &[ObjectId]) -> Vec<BTreeSet<NodeId>> {
        let keys = self.directory_keys(ids);
        let listed = self.directory.lookup_all(&keys.concat()).await;
        keys.iter()
            .map(|keys| keys.iter().filter_map(|key| listed.get(key)).flatten().copied().collect())
            .collect()
    }

    /// Returns the recorded delta chain of a pinned version.
    pub(super) async fn recorded_chain(&self, id: ObjectId) -> Result<Option<Chain>, VelodError> {
        if id.kind != ObjectKind::Blob {
            return Ok(None);
        }
        self.velod.recorded_chain(id.blob).await
    }

    /// Gives permanent names to the links that have none. A loop retries those of pinned versions.
    #[velo_runtime::boxed]
    pub async fn publish_links(&self, links: Vec<Link>) {
        for link in links {
            let Some(link) = link.to_publish(&self.links(&target_prefix(link.target))) else { continue };
            let name = link.name().parse().expect("the name of a delta is valid");
            let change = Change { name, id: Some(blob_object(link.delta)), expect: Some(0) };
            if let Err(error) = self.names.change_ref(change).await {
                tracing::debug!(%error, delta = %link.delta, "cannot publish a delta; retrying later");
            }
        }
    }

    /// Republishes the deltas of pinned versions when their names are deleted. The member that deletes a name
    /// does not know which versions other members have pinned.
    pub(crate) async fn publish_loop(self: Arc<Self>) {
        let mut last_digest = None;
        let mut missing_before = HashMap::new();
        loop {
            velo_runtime::tick(PUBLISH_INTERVAL).await;
            let digest = Some(self.names.refs().digest(now_ms()));
            if digest == last_digest && missing_before.is_empty() {
                continue;
            }
            let published: HashSet<BlobId> = self.links(DELTAS).iter().map(|link| link.delta).collect();
            let Ok(records) = self.velod.metadata_scan(CHAINS).await else { continue };
            let missing: HashMap<BlobId, Link> = records
                .iter()
                .filter_map(|(_, record)| Chain::decode(record))
                .flat_map(|chain| chain.links)
                .filter(|link| !published.contains(&link.delta))
                .map(|link| (link.delta, link))
                .collect();
            // A command that has just pinned a version gets one interval to publish it.
            let due =
                missing.values().filter(|link| missing_before.contains_key(&link.delta)).copied().collect();
            self.publish_links(due).await;
            (last_digest, missing_before) = (digest, missing);
        }
    }

    /// Releases up to 0.14.0 pinned each delta. Replaces those pins by pins of the versions with their
    /// chains. Pins that cannot be converted stay until the next start.
    pub(crate) async fn convert_delta_pins(&self) {
        if let Err(error) = self.try_convert_delta_pins().await {
            tracing::warn!(%error, "cannot record the chains of image versions; retrying at the next start");
        }
    }

    async fn try_convert_delta_pins(&self) -> Result<(), VelodError> {
        let mut links = self.links(DELTAS);
        if links.is_empty() {
            return Ok(());
        }
        let pins: HashSet<BlobId> = self.velod.pins().await?.iter().map(|id| id.blob).collect();
        links.retain(|link| pins.contains(&link.delta));
        let named_versions: HashSet<BlobId> = self
            .names
            .refs()
            .iter_live()
            .filter(|state| !is_internal(state.current.record.name.as_str()))
            .filter_map(|state| Some(state.current.id()?.blob))
            .collect();
        let mut converted = HashSet::new();
        let mut unconverted = HashSet::new();
        for link in links {
            converted.insert(link.delta);
            // Unnamed versions from a watch are only cached, so they need no pin.
            if !link.is_permanent() && !named_versions.contains(&link.target) {
                continue;
            }
            let candidates = self.links_to(link.target);
            match self.local_chain(link.target, &candidates, &pins).await? {
                Some(chain) => {
                    let pin = if link.is_permanent() { ChainPin::Caller } else { ChainPin::Watch };
                    self.velod.pin_chain(&chain, pin).await?;
                }
                None => unconverted.extend(candidates.iter().map(|link| link.delta)),
            }
        }
        for delta in converted.difference(&unconverted) {
            self.velod.pin(blob_object(*delta), false).await?;
        }
        Ok(())
    }

    /// Lets a new pin protect the cached chain of an image that this node has only as deltas.
    pub(crate) async fn pin_cached_chain(&self, id: ObjectId) -> Result<(), VelodError> {
        if !self.is_complete(id).await?
            && let Some(chain) = self.local_chain(id.blob, &self.links_to(id.blob), &HashSet::new()).await?
        {
            self.velod.pin_chain(&chain, ChainPin::Existing).await?;
        }
        Ok(())
    }

    /// Finds a non-empty delta chain whose blobs are local. Missing blobs qualify too if they are pinned,
    /// because their disk may be only temporarily unavailable.
    pub(super) async fn local_chain(
        &self,
        target: BlobId,
        links: &[Link],
        pins: &HashSet<BlobId>,
    ) -> Result<Option<Chain>, VelodError> {
        let ids: Vec<BlobId> =
            links.iter().flat_map(|link| [link.base, link.delta]).filter(|id| *id != target).collect();
        let mut costs = HashMap::new();
        for batch in ids.chunks(MAX_IDS) {
            for (id, stat) in batch.iter().zip(self.velod.stat_present(batch.to_vec()).await?) {
                if stat.is_some_and(|stat| stat.complete) {
                    costs.insert(*id, 0);
                } else if pins.contains(id) && self.recorded_chain(blob_object(*id)).await?.is_none() {
                    costs.insert(*id, 1);
                }
            }
        }
        Ok(cheapest(target, links, |blob| costs.get(blob).copied()))
    }
}
