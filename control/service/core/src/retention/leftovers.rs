//! Removes the names of deltas, image formats and mount profiles whose content is erased everywhere.
//!
//! Such a name exists only for a version. It outlives the version's release, because a rollback needs it for as long as a
//! store or the backup has the delta.
//!
//! **Invariant:** a name is removed only after each member and each origin have answered that they lack its content. If a put
//! races with that, its node publishes the pinned chain again.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use velo_object::{BlobId, Failure, NodeId};
use velo_peers::messages::{MAX_POLICY_IDS, PeerRequest, PeerResponse};
use velo_peers::refs::{Change, DELTAS, PROFILES, RefName, is_internal};
use velo_peers::retention::{RetentionRequest, RetentionResponse};
use velo_peers::versions::{Name, by_target, formats, published, walk_links};
use velo_runtime::boxed;

use super::history::History;
use crate::cluster::Cluster;
use crate::names::Names;
use crate::peers::PUSH_TIMEOUT;
use crate::transfers::Transfers;

/// The interval at which one member looks for content that the stores have evicted.
const INTERVAL: Duration = Duration::from_mins(10);
/// The time for which a command waits.
const COMMAND_TIME: Duration = Duration::from_secs(5);
/// The number of members that are asked at a time. Later ones are not asked for what earlier ones have.
const MEMBERS_PER_ROUND: usize = 32;

/// A name that ends with its content.
struct Leftover {
    name: RefName,
    version: u64,
    /// The delta, the profile, or the image that has the format.
    blob: BlobId,
}

/// The removal of the names that Velo has made for a version.
pub struct Leftovers {
    cluster: Arc<Cluster>,
    names: Arc<Names>,
    history: Arc<History>,
    transfers: Arc<Transfers>,
    erased: Notify,
}

impl Leftovers {
    pub(super) fn new(
        cluster: Arc<Cluster>,
        names: Arc<Names>,
        history: Arc<History>,
        transfers: Arc<Transfers>,
    ) -> Self {
        Self { cluster, names, history, transfers, erased: Notify::new() }
    }

    /// Removes the names after a command has deleted content. If that takes long, it continues in the background.
    #[boxed]
    pub async fn after_deletion(&self) {
        if tokio::time::timeout(COMMAND_TIME, self.remove()).await.is_err() {
            self.erased.notify_one();
        }
    }

    /// Never returns.
    pub(super) async fn removal_loop(&self) {
        loop {
            let is_asked = tokio::time::timeout(INTERVAL, self.erased.notified()).await.is_ok();
            let is_first = self.cluster.reachable_members().iter().all(|node| *node > self.cluster.node);
            if is_asked || is_first {
                self.remove().await;
            }
        }
    }

    async fn remove(&self) {
        if let Err(error) = self.try_remove().await {
            tracing::debug!(%error, "the names of erased deltas stay for now");
        }
    }

    async fn try_remove(&self) -> Result<(), Failure> {
        for batch in self.candidates().chunks(MAX_POLICY_IDS) {
            let erased = self.erased_among(batch.iter().map(|leftover| leftover.blob).collect()).await?;
            for Leftover { name, version, .. } in
                batch.iter().filter(|leftover| erased.contains(&leftover.blob))
            {
                let change = Change { name: name.clone(), id: None, expect: Some(*version) };
                if let Err(error) = self.names.change_ref(change).await {
                    tracing::debug!(%name, %error, "cannot remove the name of erased content");
                }
            }
        }
        Ok(())
    }

    /// Leaves out the deltas of current and kept versions. If one of those is lost, its name lets a reader say so.
    fn candidates(&self) -> Vec<Leftover> {
        let links = Vec::from_iter(published(&self.names.refs(), DELTAS));
        let producing = by_target(links.iter().copied().filter(|link| !link.is_companion()));
        let mut needed = HashSet::new();
        for name in self.history.names().iter().filter(|name| !is_internal(name.as_str())) {
            let current = self.names.refs().get(name).and_then(|state| state.current.id());
            for id in self.history.retained(name).into_iter().chain(current) {
                let chain =
                    walk_links(id.blob, |version| producing.get(&version).cloned().unwrap_or_default());
                needed.extend(chain.iter().map(|link| link.delta).chain([id.blob]));
            }
        }
        // The writer of a ring uses its names again.
        let unneeded = links
            .iter()
            .filter(|link| !needed.contains(&link.delta) && !matches!(link.name, Name::Ring { .. }));
        let refs = self.names.refs();
        let of_deltas = unneeded.filter_map(|link| refs.get(&link.name().parse().ok()?));
        let of_profiles = refs.with_prefix(PROFILES).filter(|state| is_internal(state.name().as_str()));
        let leftovers = of_deltas.chain(of_profiles).filter_map(|state| {
            let value = state.current.value();
            Some(Leftover { name: state.name().clone(), version: value.version, blob: value.id?.blob })
        });
        let of_formats =
            refs.with_prefix(DELTAS).filter(|state| state.current.id().is_some()).filter_map(|state| {
                let (blob, _) = formats::parse(state.name().as_str())?;
                let is_unneeded = !needed.contains(&blob) && !producing.contains_key(&blob);
                is_unneeded.then(|| Leftover {
                    name: state.name().clone(),
                    version: state.current.value().version,
                    blob,
                })
            });
        leftovers.chain(of_formats).collect()
    }

    /// Returns the blobs that no member and no origin has.
    async fn erased_among(&self, blobs: Vec<BlobId>) -> Result<BTreeSet<BlobId>, Failure> {
        // A later purge finds the deltas on that member only by their names. It does not wait for a short-lived one.
        let reachable = self.cluster.reachable_unless(|record, is_active| {
            let is_gone_for_good = record.left && record.has_finished_leaving();
            !(is_active || record.is_ephemeral() || is_gone_for_good)
        });
        let reachable = reachable.ok_or_else(|| Failure::unavailable("a member is down or stopped"))?;
        let mut blobs = self.lacked_here(blobs, false).await?;
        let mut origins = BTreeMap::new();
        for members in reachable.chunks(MEMBERS_PER_ROUND) {
            if blobs.is_empty() {
                break;
            }
            let request =
                PeerRequest::Retention(RetentionRequest::Lacks { blobs: blobs.clone(), asks_origin: false });
            for (node, reply) in self.cluster.request_each(members.to_vec(), &request).await {
                let (lacked, origin) = self.lacked_of(node, reply.ok())?;
                blobs.retain(|blob| lacked.contains(blob));
                origins.extend(
                    origin.filter(|origin| Some(*origin) != self.origin()).map(|origin| (origin, node)),
                );
            }
        }
        blobs = self.lacked_here(blobs, true).await?;
        for node in origins.into_values().filter(|_| !blobs.is_empty()).collect::<Vec<_>>() {
            let request =
                PeerRequest::Retention(RetentionRequest::Lacks { blobs: blobs.clone(), asks_origin: true });
            let (lacked, _) =
                self.lacked_of(node, self.cluster.peers().request(node, &request, PUSH_TIMEOUT).await.ok())?;
            blobs.retain(|blob| lacked.contains(blob));
        }
        Ok(blobs.into_iter().collect())
    }

    fn origin(&self) -> Option<BlobId> {
        self.transfers.origin.as_ref().map(|origin| BlobId::of(origin.url().as_bytes()))
    }

    fn lacked_of(
        &self,
        node: NodeId,
        reply: Option<PeerResponse>,
    ) -> Result<(BTreeSet<BlobId>, Option<BlobId>), Failure> {
        let Some(PeerResponse::Retention(RetentionResponse::Lacked { blobs, origin })) = reply else {
            return Err(Failure::unavailable(format!(
                "node {} does not say what it lacks",
                self.cluster.describe(&node)
            )));
        };
        Ok((blobs.into_iter().collect(), origin))
    }

    async fn lacked_here(&self, mut blobs: Vec<BlobId>, asks_origin: bool) -> Result<Vec<BlobId>, Failure> {
        let mut stats = self.history.velod.stat(blobs.clone()).await?.into_iter();
        blobs.retain(|_| stats.next().is_some_and(|stat| stat.is_none()));
        if self.history.velod.has_failed_disk().await? {
            return Err(Failure::unavailable("a disk of this node is out of use"));
        }
        if let Some(origin) = self.transfers.origin.as_ref().filter(|_| asks_origin && !blobs.is_empty()) {
            self.transfers.folder.confirm().await?;
            let absent = origin.presence(blobs.clone()).await.absent;
            blobs.retain(|blob| absent.contains(blob));
        }
        Ok(blobs)
    }

    /// Handles [`RetentionRequest::Lacks`].
    pub(super) async fn handle_query(
        &self,
        blobs: Vec<BlobId>,
        asks_origin: bool,
    ) -> Result<RetentionResponse, Failure> {
        let blobs = self.lacked_here(blobs, asks_origin).await?;
        Ok(RetentionResponse::Lacked { blobs, origin: self.origin() })
    }
}

#[cfg(test)]
mod tests {
    use velo_object::BlobId;
    use velo_peers::membership::{Departure, Liveness, MemberRecord, Role};

    use crate::services::Core;
    use crate::testing::{Node, cluster};

    /// Returns whether a node regards a delta that no store lists as erased.
    async fn is_erased(node: &Node<Core>) -> bool {
        let delta = BlobId::of(b"delta");
        let erased = node.services.retention.leftovers.erased_among(vec![delta]).await;
        erased.is_ok_and(|erased| erased.contains(&delta))
    }

    #[tokio::test]
    async fn an_absent_permanent_member_may_have_a_delta_until_it_has_left_for_good() {
        let (nodes, net) = cluster::<Core>(2, None).await;
        net.cut(nodes[1].id(), true);
        nodes[0].set_liveness(&nodes[1], Liveness::Down);
        for (role, departure, left, expected) in [
            (Role::Permanent, Departure::None, false, false),
            (Role::Permanent, Departure::None, true, false),
            (Role::Permanent, Departure::Moving, true, false),
            (Role::Permanent, Departure::Finished, true, true),
            (Role::Ephemeral, Departure::None, false, true),
        ] {
            let software = MemberRecord::software_text(env!("CARGO_PKG_VERSION"), role, departure);
            nodes[0].learn_record(&nodes[1], software, left).await;
            assert_eq!(is_erased(&nodes[0]).await, expected, "{role:?}, {departure:?}, left: {left}");
        }
    }

    #[tokio::test]
    async fn a_failed_disk_of_either_node_may_have_a_delta() {
        let (nodes, _net) = cluster::<Core>(2, None).await;
        nodes[0].set_liveness(&nodes[1], Liveness::Alive);
        for node in &nodes {
            for has_failed in [true, false] {
                node.velod.state.lock().set_disk_failed(has_failed);
                assert_eq!(is_erased(&nodes[0]).await, !has_failed);
            }
        }
    }
}
