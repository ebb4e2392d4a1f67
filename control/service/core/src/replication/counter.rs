//! Finds the holders of content, and the state of their copies, by asking the members. The directory only suggests whom
//! to ask.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use velo_object::{BlobId, NodeId, ObjectId};
use velo_peers::messages::{MAX_POLICY_IDS, PeerRequest, PeerResponse};
use velo_peers::replication::{CopyCount, CopyReport, CopyRequest, CopyResponse};

use super::service::Replication;
use crate::peers::CALL_TIMEOUT;
use crate::relay::{MAX_DIRECT, WRITE_TIMEOUT, relay};
use crate::transfers::origin::Origin;

const CONCURRENT_QUERIES: usize = 32;
/// Number of listed holders with which a sample begins.
const SAMPLED_HOLDERS: usize = 4;
/// The time that a member gets for each id, because it may have to read a table.
const TIME_PER_ID: Duration = Duration::from_millis(50);

/// The members that a count asks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    /// The contacts.
    Contacts,
    /// Also those that the directory lists. In a small cluster, this equals [`Self::All`].
    Listed,
    /// Also all others, until it has found enough.
    All,
}

/// The use of a count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// No deletion or acknowledgement depends on it.
    Routine,
    /// The members check their files.
    Verified,
    /// Like [`Self::Verified`], but it begins with this node and a few listed holders, and ends as soon as it has found
    /// enough. It finds content that the directory lacks even with [`Reach::Listed`].
    Sample,
    /// Like [`Self::Verified`], but it omits this node, and ends as soon as it has found enough.
    Others,
}

/// The search for the copies of one id.
pub(crate) struct Wanted {
    pub id: ObjectId,
    pub contacts: Vec<NodeId>,
    pub reach: Reach,
}

/// Decides whether the search for an id may end.
pub(super) type IsEnough<'a> = &'a (dyn Fn(&ObjectId, &CopyCount) -> bool + Sync);

/// Counts copies.
#[derive(Clone)]
pub(crate) struct Counter {
    pub replication: Arc<Replication>,
    pub origin: Option<Arc<Origin>>,
}

impl Counter {
    /// Returns the copies of each id on members.
    pub async fn count(
        &self,
        wanted: &[Wanted],
        mode: Mode,
        is_enough: IsEnough<'_>,
    ) -> HashMap<ObjectId, CopyCount> {
        let mut counts = HashMap::new();
        // A member that does not answer costs one timeout, whatever the number of ids.
        let mut silent = BTreeSet::new();
        for batch in wanted.chunks(MAX_POLICY_IDS) {
            counts.extend(self.count_batch(batch, mode, is_enough, &mut silent).await);
        }
        counts
    }

    /// Asks all other members, until each id has enough copies.
    pub async fn count_others(
        &self,
        ids: &[ObjectId],
        is_enough: IsEnough<'_>,
    ) -> HashMap<ObjectId, CopyCount> {
        let wanted =
            Vec::from_iter(ids.iter().map(|&id| Wanted { id, contacts: Vec::new(), reach: Reach::All }));
        self.count(&wanted, Mode::Others, is_enough).await
    }

    /// Asks the origin for each blob of the ids that do not have enough copies.
    pub async fn add_origin(&self, counts: &mut HashMap<ObjectId, CopyCount>, is_enough: IsEnough<'_>) {
        let Some(origin) = &self.origin else { return };
        let ids = counts.iter().filter(|(id, count)| !is_enough(id, count)).map(|(id, _)| *id).collect();
        for (id, size_bytes) in origin.complete_copies(&self.replication.velod, ids).await {
            counts.entry(id).and_modify(|count| (count.in_origin, count.origin_bytes) = (true, size_bytes));
        }
        // A backup has an image as its chain.
        for (id, count) in counts.iter_mut().filter(|(id, count)| !count.in_origin && !is_enough(id, count)) {
            count.in_origin = origin.chain(id.blob, &self.replication.links_to(id.blob)).await.is_some();
        }
    }

    async fn count_batch(
        &self,
        wanted: &[Wanted],
        mode: Mode,
        is_enough: IsEnough<'_>,
        silent: &mut BTreeSet<NodeId>,
    ) -> HashMap<ObjectId, CopyCount> {
        let own = self.replication.node;
        let members = &self.replication.members();
        let up = members.iter().filter(|member| member.tenure.is_up()).map(|member| member.node);
        let up = BTreeSet::from_iter(up.filter(|node| mode != Mode::Others || *node != own));
        let searched = wanted.iter().filter(|wanted| wanted.reach != Reach::Contacts);
        let searched = Vec::from_iter(searched.map(|wanted| wanted.id));
        let listed = self.replication.listed_holders(&searched).await;
        let mut likely: HashMap<_, _> = searched.into_iter().zip(listed).collect();
        let mut counts = HashMap::new();
        for Wanted { id, contacts, .. } in wanted {
            likely.entry(*id).or_default().extend(contacts.iter().chain([&own]));
            counts.insert(*id, CopyCount { members: Arc::clone(members), ..CopyCount::default() });
        }
        let ends_early = matches!(mode, Mode::Sample | Mode::Others);
        let sampled = if mode == Mode::Sample { SAMPLED_HOLDERS } else { usize::MAX };
        for wave in 0..3 {
            let is_unfound =
                |wanted: &&Wanted| wanted.reach == Reach::Listed && !counts[&wanted.id].has_source();
            let unfound = Vec::from_iter(wanted.iter().filter(is_unfound).map(|wanted| wanted.id.blob));
            let mut swept = BTreeSet::new();
            if wave == 2 && mode == Mode::Sample && up.len() > MAX_DIRECT && !unfound.is_empty() {
                swept = &self.sweep(unfound).await & &up;
            }
            let mut queries = BTreeMap::<NodeId, Vec<ObjectId>>::new();
            let mut open = BTreeSet::new();
            for Wanted { id, reach, .. } in wanted {
                let asks_all = *reach == Reach::All || *reach == Reach::Listed && up.len() <= MAX_DIRECT;
                let listed = likely[id].iter().filter(|node| **node != own && up.contains(node)).copied();
                let nodes = match wave {
                    0 => listed.take(sampled).chain(up.get(&own).copied()).collect(),
                    _ if is_enough(id, &counts[id]) => continue,
                    1 => listed.skip(sampled).collect(),
                    _ if asks_all => &up - &likely[id],
                    _ if *reach == Reach::Listed && !counts[id].has_source() => &swept - &likely[id],
                    _ => continue,
                };
                open.insert(*id);
                nodes.into_iter().for_each(|node| queries.entry(node).or_default().push(*id));
            }
            let skipped = &silent.clone();
            let query = |(node, ids): (NodeId, Vec<ObjectId>)| async move {
                let reports = if skipped.contains(&node) { None } else { self.query(node, &ids, mode).await };
                (node, reports.filter(|reports| reports.len() == ids.len()), ids)
            };
            // A search that ends early must not miss this node's own copy.
            let mut awaits_own = queries.contains_key(&own);
            let queries = queries.remove_entry(&own).into_iter().chain(queries);
            let mut replies = stream::iter(queries).map(query).buffer_unordered(CONCURRENT_QUERIES);
            while let Some((node, reports, ids)) = replies.next().await {
                silent.extend(reports.is_none().then_some(node));
                for (index, id) in ids.iter().enumerate() {
                    let count = counts.entry(*id).or_default();
                    match &reports {
                        Some(reports) => count.reports.extend(reports[index].map(|report| (node, report))),
                        None => _ = count.unanswered.insert(node),
                    }
                    if is_enough(id, count) {
                        open.remove(id);
                    }
                }
                awaits_own &= node != own;
                if open.is_empty() && !awaits_own && (ends_early || wave > 0) {
                    break;
                }
            }
        }
        counts
    }

    /// Returns the members that have a part of these blobs. The directory lacks new content and the files in packs.
    async fn sweep(&self, ids: Vec<BlobId>) -> BTreeSet<NodeId> {
        let cluster = &self.replication.cluster;
        let mut members = cluster.reachable_members();
        members.sort_unstable();
        let request = PeerRequest::Have { ids, pulling: false };
        relay(cluster, members, &request, WRITE_TIMEOUT).await.into_iter().collect()
    }

    async fn query(&self, node: NodeId, ids: &[ObjectId], mode: Mode) -> Option<Vec<Option<CopyReport>>> {
        let is_routine = mode == Mode::Routine;
        if node == self.replication.node {
            return self.replication.reports(ids, is_routine).await.ok();
        }
        let request = PeerRequest::Copy(CopyRequest::Count { ids: ids.to_vec(), is_routine });
        let timeout = CALL_TIMEOUT + TIME_PER_ID * ids.len() as u32;
        match self.replication.peers.request(node, &request, timeout).await.ok()? {
            PeerResponse::Copy(CopyResponse::Reports(reports)) => Some(reports),
            _ => None,
        }
    }
}
