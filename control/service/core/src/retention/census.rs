//! Counts the copies of the current content of all names.
//!
//! One member, the *auditor*, counts for the whole cluster. It reports the names that lack copies to all members, and
//! each last copy to its holder, which then evicts it last. Reports expire, so a healthy cluster needs no broadcast.
//! A name is reported only if two counts in a row agree, because content moves and queries fail.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind};
use velo_order::CollectMap as _;
use velo_peers::messages::PeerRequest;
use velo_peers::refs::{RefName, Refs, is_internal};
use velo_peers::replication::CopyCount;
use velo_peers::replication::rollout::Targets;
use velo_peers::retention::{MAX_LISTED_FILES, RetentionRequest, Shortage};
use velo_runtime::now_ms;

use super::inventory::needed_parts;
use super::locator::Locator;
use crate::cluster::Cluster;
use crate::peers::CALL_TIMEOUT;
use crate::relay::{WRITE_TIMEOUT, relay};
use crate::replication::{Counter, Mode, Policies, Reach, Replication, Wanted};
use crate::transfers::origin::Origin;
use crate::velod::VelodError;

/// Interval at which a node checks whether a count is due.
const TICK: Duration = Duration::from_secs(2);
/// Interval between counts while nothing changes, and while names lack copies.
const INTERVAL: Duration = Duration::from_secs(30);
const SHORTAGE_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after a count is this multiple of its duration, but at most this time for each name. Most of the duration
/// may be the wait for a member that has just failed.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_PER_NAME: Duration = Duration::from_millis(10);
/// Time for which content that was found in the origin is assumed to stay there.
const ORIGIN_INTERVAL: Duration = Duration::from_hours(1);
const CONCURRENT_REPORTS: usize = 32;

/// The last copies on this node.
struct LastCopies {
    ids: Vec<ObjectId>,
    files: Vec<BlobId>,
    valid_until: Instant,
}

/// The state of the auditor between counts.
#[derive(Default)]
struct Audit {
    /// The members and the digest of the names at the last count.
    inputs: (Vec<NodeId>, [u8; 32]),
    ended: Option<Instant>,
    pause: Duration,
    /// The names that lacked copies, each with its content and whether it had none.
    suspects: HashSet<(RefName, ObjectId, bool)>,
    has_new_suspects: bool,
    in_origin: HashMap<ObjectId, Instant>,
}

/// The census of copies.
pub struct Census {
    cluster: Arc<Cluster>,
    refs: Arc<Mutex<Refs>>,
    replication: Arc<Replication>,
    policies: Policies,
    locator: Arc<Locator>,
    origin: Option<Arc<Origin>>,
    /// The last report, and the end of its validity. It also ends when the auditor changes.
    report: Mutex<Option<(Shortage, Instant)>>,
    last_copies: tokio::sync::Mutex<Option<LastCopies>>,
}

impl Census {
    pub(super) fn new(
        cluster: Arc<Cluster>,
        refs: Arc<Mutex<Refs>>,
        replication: Arc<Replication>,
        policies: Policies,
        locator: Arc<Locator>,
        origin: Option<Arc<Origin>>,
    ) -> Self {
        Self {
            cluster,
            refs,
            replication,
            policies,
            locator,
            origin,
            report: Mutex::default(),
            last_copies: Default::default(),
        }
    }

    /// Returns the names that lack copies.
    pub fn shortage(&self) -> Shortage {
        let report = self.report.lock().clone().filter(|(_, valid_until)| Instant::now() < *valid_until);
        report.map(|(shortage, _)| shortage).unwrap_or_default()
    }

    /// Returns the number of copies that policies ask for, or 0.
    pub fn required_copies(&self, name: &RefName, id: ObjectId) -> u16 {
        let followed =
            self.policies.in_force(name).into_iter().map(|policy| match policy.placement.targets {
                Targets::Copies(requirement) => requirement.copies,
                Targets::All | Targets::Listed { .. } => policy.placement.ack,
            });
        let of_id = self.replication.id_policies.requirement(id).map(|requirement| requirement.copies);
        followed.chain(of_id).max().unwrap_or(0)
    }

    pub(super) fn handle_shortage(&self, shortage: Shortage, valid_ms: u32) {
        *self.report.lock() = Some((shortage, Instant::now() + Duration::from_millis(valid_ms.into())));
    }

    /// Tells the store to evict the files of this content last. It is repeated, because velod forgets it in a restart.
    pub(super) async fn handle_last_copies(
        &self,
        ids: Vec<ObjectId>,
        valid_ms: u32,
    ) -> Result<(), VelodError> {
        let mut last_copies = self.last_copies.lock().await;
        let velod = self.cluster.peers().velod;
        let files = match last_copies.as_ref().filter(|known| known.ids == ids) {
            Some(known) => known.files.clone(),
            None => {
                let mut files = Vec::from_iter(ids.iter().map(|id| id.blob));
                for id in &ids {
                    if id.kind == ObjectKind::Tree {
                        files.extend(needed_parts(&velod, id.blob).await?);
                    } else {
                        files.extend(
                            self.replication
                                .links_to(id.blob)
                                .iter()
                                .flat_map(|link| [link.base, link.delta]),
                        );
                    }
                }
                files.truncate(2 * MAX_LISTED_FILES);
                files
            }
        };
        let valid_until = Instant::now() + Duration::from_millis(valid_ms.into());
        velod.evict_last(last_copies.insert(LastCopies { ids, files, valid_until }).files.clone()).await
    }

    fn auditor(&self) -> NodeId {
        let roster = self.cluster.roster();
        let eligible = roster.iter().filter(|entry| self.cluster.is_active(entry));
        let first = eligible.map(|entry| (entry.member.record.is_ephemeral(), entry.member.node())).min();
        first.map_or(self.cluster.node, |(_, node)| node)
    }

    /// Counts whenever this node is the auditor and a count is due. Never returns.
    pub(super) async fn census_loop(&self) {
        let mut audit = Audit::default();
        let mut auditor = self.auditor();
        loop {
            velo_runtime::tick(TICK).await;
            if self.last_copies.lock().await.take_if(|known| known.valid_until < Instant::now()).is_some() {
                let _ = self.cluster.peers().velod.evict_last(Vec::new()).await;
            }
            if std::mem::replace(&mut auditor, self.auditor()) != auditor {
                (audit, *self.report.lock()) = (Audit::default(), None);
            }
            if auditor != self.cluster.node {
                continue;
            }
            let digest = self.refs.lock().digest(now_ms());
            let inputs = (self.cluster.reachable_members(), digest);
            let interval = match audit.suspects.is_empty() {
                _ if inputs != audit.inputs || audit.has_new_suspects => Duration::ZERO,
                false => SHORTAGE_INTERVAL,
                true => INTERVAL,
            };
            // Without velod, this node would find no copy of anything.
            if audit.ended.is_none_or(|ended| ended.elapsed() >= interval.max(audit.pause))
                && self.cluster.peers().velod.status().await.is_ok()
            {
                audit.inputs = inputs;
                self.count(&mut audit).await;
                audit.ended = Some(Instant::now());
            }
        }
    }

    async fn count(&self, audit: &mut Audit) {
        let started = Instant::now();
        let names: Vec<(RefName, ObjectId)> = {
            let refs = self.refs.lock();
            let states = refs.iter_live().filter(|state| !is_internal(state.name().as_str()));
            states.filter_map(|state| Some((state.name().clone(), state.current.id()?))).collect()
        };
        let required =
            Vec::from_iter(names.iter().map(|(name, id)| usize::from(self.required_copies(name, *id))));
        let counts = self.find_copies(audit, &names, &required).await;
        let mut last_copies = HashMap::<NodeId, Vec<ObjectId>>::new();
        for (id, count) in &counts {
            for holder in count.complete().filter(|holder| !count.can_spare(holder)) {
                last_copies.entry(holder).or_default().push(*id);
            }
        }
        let mut shortage = Shortage::default();
        let previous = std::mem::take(&mut audit.suspects);
        for ((name, id), required) in names.iter().zip(required) {
            let is_lost = !counts[id].has_source();
            let suspect = (name.clone(), *id, is_lost);
            if !is_lost && counts[id].counted().count() >= required {
                continue;
            }
            if previous.contains(&suspect) {
                if is_lost { shortage.without_copy.push(name) } else { shortage.too_few.push(name) }
            }
            audit.suspects.insert(suspect);
        }
        audit.has_new_suspects = !audit.suspects.is_subset(&previous);
        audit.pause = (started.elapsed() * PAUSE_FACTOR).min(TICK + PAUSE_PER_NAME * names.len() as u32);
        let validity = (INTERVAL + audit.pause + started.elapsed()) * 3;
        self.send_reports(shortage, last_copies, u32::try_from(validity.as_millis()).unwrap_or(u32::MAX))
            .await;
    }

    async fn find_copies(
        &self,
        audit: &mut Audit,
        names: &[(RefName, ObjectId)],
        required: &[usize],
    ) -> BTreeMap<ObjectId, CopyCount> {
        let mut most = BTreeMap::<ObjectId, usize>::new();
        for ((_, id), required) in names.iter().zip(required) {
            let copies = most.entry(*id).or_default();
            *copies = *required.max(copies);
        }
        let reach = |copies| if copies > 0 { Reach::All } else { Reach::Listed };
        let wanted = Vec::from_iter(most.iter().map(|(&id, &copies)| Wanted {
            id,
            contacts: Vec::new(),
            reach: reach(copies),
        }));
        let is_enough = |id: &ObjectId, count: &CopyCount| {
            count.counted().count() >= most[id].max(1)
                || most[id] == 0
                    && count.has_source()
                    && count.complete().all(|holder| count.can_spare(&holder))
        };
        let counter = Counter { replication: Arc::clone(&self.replication), origin: self.origin.clone() };
        let mut counts = counter.count(&wanted, Mode::Sample, &is_enough).await;

        audit.in_origin.retain(|_, found| found.elapsed() < ORIGIN_INTERVAL);
        counter
            .add_origin(&mut counts, &|id, count| count.has_source() || audit.in_origin.contains_key(id))
            .await;
        for (id, count) in &mut counts {
            if count.in_origin {
                audit.in_origin.insert(*id, Instant::now());
            } else if !count.has_source() {
                count.in_origin = audit.in_origin.contains_key(id);
                count.is_spread = !count.in_origin && self.locator.is_spread(*id).await;
            }
        }
        counts.into_iter().collect_map()
    }

    async fn send_reports(
        &self,
        shortage: Shortage,
        last_copies: HashMap<NodeId, Vec<ObjectId>>,
        valid_ms: u32,
    ) {
        let members = Vec::from_iter(self.cluster.downloading_members().into_iter().map(|(node, _)| node));
        let mut reports = Vec::new();
        for (node, mut ids) in last_copies {
            ids.truncate(MAX_LISTED_FILES);
            if node == self.cluster.node {
                let _ = self.handle_last_copies(ids, valid_ms).await;
            } else if members.contains(&node) {
                reports.push((node, PeerRequest::Retention(RetentionRequest::LastCopies(ids, valid_ms))));
            }
        }
        if shortage != Shortage::default() || self.shortage() != Shortage::default() {
            self.handle_shortage(shortage.clone(), valid_ms);
            let request = PeerRequest::Retention(RetentionRequest::Shortage(shortage, valid_ms));
            let remaining = relay(&self.cluster, members, &request, WRITE_TIMEOUT).await;
            reports.extend(remaining.into_iter().map(|node| (node, request.clone())));
        }
        let peers = &self.cluster.peers();
        // The next count repeats a report that is lost.
        let send = |(node, request)| async move { drop(peers.request(node, &request, CALL_TIMEOUT).await) };
        stream::iter(reports).for_each_concurrent(CONCURRENT_REPORTS, send).await;
    }
}
