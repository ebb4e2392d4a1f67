//! Starts purges, and collects what the members have done about them.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use velo_api::{PurgeNode, PurgeState, PurgeView};
use velo_object::{BlobId, Failure, NodeId, ObjectId, ObjectKind};
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::refs::{DELTAS, RefName, Value};
use velo_peers::retention::{
    MAX_LISTED_FILES, Outcome, Purge, PurgePart, RetentionRequest, RetentionResponse,
};
use velo_peers::versions::{Link, Name, dependents, published};
use velo_runtime::{boxed, now_ms};

use super::eraser::{CONFIRMATIONS, Eraser};
use super::history::History;
use super::locator::{Locator, as_blob};
use crate::cluster::Cluster;
use crate::peers::CALL_TIMEOUT;
use crate::table::{ReplicatedTable, TableError};
use crate::transfers::Transfers;
use crate::transfers::origin::Origin;
use crate::velod::VelodError;

/// A member with millions of files needs this long for a preview.
const PREVIEW_TIMEOUT: Duration = Duration::from_secs(120);
const CONCURRENT_QUERIES: usize = 32;
/// Maximum number of small files that a purge lists. Their packs are listed anyway, so this concerns only the loose copies
/// that uploads and their readers leave.
const MAX_PACKED_FILES: usize = 10_000;
/// Maximum number of roots of a purge, and of the purges in a listing.
const MAX_ROOTS: usize = 20_000;
const MAX_LISTED_PURGES: usize = 20;
/// The number of a purge is its time in milliseconds, followed by this many values that tell nodes apart.
const NUMBERS_PER_MS: u64 = 256;

/// A purge that has not started.
pub struct PurgePlan {
    purge: Purge,
    /// The names of the deltas that it erases.
    pub delta_names: Vec<RefName>,
    /// Whether the origin has some of the content, or cannot be checked.
    pub in_origin: bool,
}

/// The purges of the cluster.
pub struct Purges {
    cluster: Arc<Cluster>,
    history: Arc<History>,
    locator: Arc<Locator>,
    origin: Option<Arc<Origin>>,
    pub(crate) table: ReplicatedTable<PurgePart>,
    pub(super) eraser: Eraser,
}

impl Purges {
    pub(super) async fn open(
        cluster: Arc<Cluster>,
        history: Arc<History>,
        locator: Arc<Locator>,
        transfers: &Transfers,
    ) -> Result<Self, VelodError> {
        let table = ReplicatedTable::open(Arc::clone(&cluster)).await?;
        let eraser =
            Eraser::open(Arc::clone(&history), Arc::clone(&locator), transfers.cache.clone(), table.clone())
                .await?;
        Ok(Self { cluster, history, locator, origin: transfers.origin.clone(), table, eraser })
    }

    /// Finds the files and the deltas of some content. See [`Purge::versions`].
    ///
    /// # Errors
    /// The content exceeds the limits of a purge.
    #[boxed]
    pub async fn plan(
        &self,
        subject: &str,
        ids: &[ObjectId],
        versions: Option<(RefName, u64)>,
    ) -> Result<PurgePlan, Failure> {
        let (mut files, mut packed) = (BTreeSet::new(), BTreeSet::new());
        for id in ids.iter().filter(|id| id.kind == ObjectKind::Tree) {
            let parts = self.locator.parts(id.blob).await.unwrap_or_default();
            files.extend(parts.files);
            packed.extend(parts.packed.into_iter().take(MAX_PACKED_FILES));
        }
        let contents: HashSet<BlobId> = ids.iter().map(|id| id.blob).collect();
        let is_purged = |blob: &BlobId| contents.contains(blob) || files.contains(blob);
        let links: Vec<Link> = published(&self.history.refs.lock(), DELTAS).collect();
        // A delta reveals its base to anyone who has its target.
        let deltas = Vec::from_iter(links.iter().filter(|link| match link.is_companion() {
            true => is_purged(&link.target) || is_purged(&link.base),
            false => contents.contains(&link.target),
        }));
        let has_no_users = |link: &&&Link| {
            link.is_companion()
                || !matches!(link.name, Name::Ring { .. })
                    && dependents(&links, link.target).all(|user| contents.contains(&user))
        };
        let delta_names =
            deltas.iter().filter(has_no_users).filter_map(|link| link.name().parse().ok()).collect();
        let roots = Vec::from_iter(ids.iter().copied().chain(deltas.iter().map(|link| as_blob(link.delta))));
        if roots.len() > MAX_ROOTS {
            return Err(Failure::invalid(format!(
                "`{subject}` has more than {MAX_ROOTS} versions and deltas: run `velo prune --old-versions` first"
            )));
        }
        let in_origin = match &self.origin {
            Some(origin) => origin.presence(contents.iter().copied().collect()).await.absent != contents,
            None => false,
        };
        // Each member adds the files of the tables that it has.
        let files = files
            .into_iter()
            .chain(packed.into_iter().take(MAX_PACKED_FILES))
            .take(MAX_LISTED_FILES)
            .collect();
        Ok(PurgePlan {
            purge: Purge { subject: subject.to_owned(), cutoff_ms: 0, versions, roots, files },
            delta_names,
            in_origin,
        })
    }

    /// Asks all members what a purge would do. That also shows the times of the last puts, so no wrong clock can make one
    /// look like a put after the purge.
    #[boxed]
    pub async fn preview(&self, plan: &mut PurgePlan) -> PurgeView {
        let own = self.eraser.preview(plan.purge.clone()).await.ok();
        let request = RetentionRequest::Preview(plan.purge.clone());
        let outcomes = self.query(request, PREVIEW_TIMEOUT, vec![own]).await;
        let newest_ms = outcomes.values().flatten().flatten().map(|outcome| outcome.pinned_ms).max();
        plan.purge.cutoff_ms = newest_ms.unwrap_or_default().max(now_ms());
        let mut view = self.view(None, &plan.purge, &outcomes, 0).await;
        for node in &mut view.nodes {
            node.state = if node.state == PurgeState::Erased { PurgeState::Planned } else { node.state };
        }
        view
    }

    /// Orders all members to carry out a purge that has had its preview. Returns its number.
    ///
    /// # Errors
    /// [`TableError`].
    #[boxed]
    pub async fn start(&self, mut plan: PurgePlan) -> Result<u64, TableError> {
        plan.purge.cutoff_ms = plan.purge.cutoff_ms.max(now_ms());
        let number = now_ms() * NUMBERS_PER_MS + u64::from(self.cluster.node.as_bytes()[0]);
        for (key, part) in plan.purge.split(number) {
            self.table.set(key, Some(part)).await?;
        }
        Ok(number)
    }

    /// Returns the state of one purge, or of the last ones. The newest is first.
    #[boxed]
    pub async fn status(&self, only: Option<u64>) -> Vec<PurgeView> {
        let purges = Purge::assemble(&self.table.lock(), |number| only.is_none_or(|only| only == number));
        let purges = Vec::from_iter(purges.into_iter().rev().take(MAX_LISTED_PURGES));
        let numbers = Vec::from_iter(purges.iter().map(|(number, _)| *number));
        let own = self.eraser.outcomes(&numbers);
        let (outcomes, mut views) =
            (self.query(RetentionRequest::Outcomes(numbers), CALL_TIMEOUT, own).await, Vec::new());
        for (index, (number, purge)) in purges.iter().enumerate() {
            views.push(self.view(Some(*number), purge, &outcomes, index).await);
        }
        views
    }

    /// Returns the outcomes of the members that respond.
    async fn query(
        &self,
        request: RetentionRequest,
        timeout: Duration,
        own: Vec<Option<Outcome>>,
    ) -> HashMap<NodeId, Vec<Option<Outcome>>> {
        let (peers, request) = (&self.cluster.peers(), &PeerRequest::Retention(request));
        let query = |(node, _)| async move {
            match peers.request(node, request, timeout).await {
                Ok(PeerResponse::Retention(RetentionResponse::Outcomes(outcomes))) => Some((node, outcomes)),
                _ => None,
            }
        };
        let replies =
            stream::iter(self.cluster.downloading_members()).map(query).buffer_unordered(CONCURRENT_QUERIES);
        replies.collect::<Vec<_>>().await.into_iter().flatten().chain([(self.cluster.node, own)]).collect()
    }

    /// Returns the members whose last response to this node was a confirmation, so that it counts while they are away.
    async fn record_confirmations(
        &self,
        number: Option<u64>,
        outcomes: &HashMap<NodeId, Vec<Option<Outcome>>>,
        index: usize,
    ) -> BTreeSet<NodeId> {
        let (Some(key), velod) = (number.map(u64::to_be_bytes), &self.history.velod) else {
            return BTreeSet::new();
        };
        let stored = velod.metadata_get(CONFIRMATIONS, &key).await.unwrap_or_default();
        let known: BTreeSet<NodeId> =
            stored.and_then(|bytes| postcard::from_bytes(&bytes).ok()).unwrap_or_default();
        let mut confirmed = known.clone();
        for (node, outcomes) in outcomes {
            match outcomes.get(index) {
                Some(Some(Outcome { obstacle: None, .. })) => confirmed.insert(*node),
                _ => confirmed.remove(node),
            };
        }
        if confirmed != known {
            // After a failure, a member is only listed as unconfirmed while it is away.
            let _ = velod.metadata_put(CONFIRMATIONS, &key, postcard::to_stdvec(&confirmed).ok()).await;
        }
        confirmed
    }

    /// Returns the numbers of those versions of a name that were purged. They are ordered from the newest.
    pub fn purged_versions(&self, name: &RefName, versions: &[Value]) -> HashSet<u64> {
        let (mut cutoffs, mut last_version) = (HashMap::new(), 0);
        for part in self.table.lock().iter().map(|(_, part, _)| &part.part) {
            cutoffs.extend(part.roots.iter().map(|root| (*root, part.cutoff_ms)));
            if let Some((_, last)) = part.versions.as_ref().filter(|(purged, _)| purged == name) {
                // The numbers begin again after the cluster has forgotten a removed name.
                let earlier = versions
                    .iter()
                    .find(|value| value.version <= *last && value.written_ms <= part.cutoff_ms);
                last_version = earlier.map_or(last_version, |value| value.version.max(last_version));
            }
        }
        // The newest version with some content shows whether that was put again.
        let mut written_ms = HashMap::new();
        let purged = versions.iter().filter(|value| {
            let Some(id) = value.id else { return false };
            let newest_ms = *written_ms.entry(id).or_insert(value.written_ms);
            value.version <= last_version || cutoffs.get(&id).is_some_and(|cutoff_ms| newest_ms <= *cutoff_ms)
        });
        purged.map(|value| value.version).collect()
    }

    async fn view(
        &self,
        number: Option<u64>,
        purge: &Purge,
        outcomes: &HashMap<NodeId, Vec<Option<Outcome>>>,
        index: usize,
    ) -> PurgeView {
        let confirmed = self.record_confirmations(number, outcomes, index).await;
        let roster = self.cluster.roster();
        let members = roster
            .iter()
            .filter(|entry| self.cluster.is_active(entry) || !entry.member.record.is_ephemeral());
        let nodes = members.map(|entry| {
            let reply =
                outcomes.get(&entry.member.node()).map(|outcomes| outcomes.get(index).cloned().flatten());
            let state = match &reply {
                None if entry.member.record.is_outdated() => PurgeState::Unsupported,
                None if confirmed.contains(&entry.member.node()) => PurgeState::Erased,
                None => PurgeState::Unreachable,
                Some(Some(Outcome { obstacle: None, .. })) => PurgeState::Erased,
                Some(_) => PurgeState::Pending,
            };
            let Outcome { bytes, obstacle, kept_files, kept_for, user_files, .. } =
                reply.flatten().unwrap_or_default();
            let (node, name) = (entry.member.node().to_hex(), entry.member.record.name.clone());
            PurgeNode { node, name, state, obstacle, bytes, kept_files, kept_for, user_files }
        });
        let mut nodes: Vec<PurgeNode> = nodes.collect();
        nodes.sort_by(|a, b| (&a.name, &a.node).cmp(&(&b.name, &b.node)));
        PurgeView {
            number,
            what: purge.subject.clone(),
            started_ms: number.map(|number| number / NUMBERS_PER_MS),
            nodes,
        }
    }
}
