//! The members of the cluster: their records, which of them are alive, which are revoked, and the gossip key.
//!
//! **Architecture invariant:** a revocation list and a gossip key are stored before they are acknowledged.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use futures_util::{StreamExt as _, stream};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use velo_authority::identity::Identity;
use velo_authority::{Authority, AuthorityError, Revocations};
use velo_config::Paths;
use velo_object::NodeId;
use velo_order::Order as _;
use velo_peers::membership::{
    Absences, CheckedMember, Departure, Keyring, Liveness, MemberRecord, Role, Roster, RosterEntry, Tenure,
};
use velo_peers::messages::{PeerRequest, PeerResponse, SignedRecord};
use velo_peers::refs::Refs;
use velo_peers::signed::Signed;
use velo_runtime::{boxed, now_ms};
use velo_socket::Member;

use super::address::{AddressResolver, Advertised};
use super::contacts::Contacts;
use super::duplicate::DuplicateMonitor;
use super::stamp;
use crate::cluster::gossip::Gossip;
use crate::metadata::{self, CLUSTER, MEMBERS, MacKey, StoredState};
use crate::metrics::Metrics;
use crate::peers::{CALL_TIMEOUT, PeerError, Peers, QUERY_TIMEOUT};
use crate::velod::{self, Velod, VelodError};

/// Key in [`CLUSTER`]: the signed gossip key.
pub(crate) const GOSSIP_KEY: &[u8] = b"gossip-key";
/// Key in [`CLUSTER`]: the id of the cluster that this node is leaving.
pub(super) const LEAVING: &[u8] = b"leaving";
/// Key in [`CLUSTER`]: [`Absences::departed`].
pub(super) const DEPARTED: &[u8] = b"departed";

/// Time after the start for which members of unknown liveness count as live.
pub const LIVENESS_GRACE: Duration = Duration::from_secs(60);
/// Maximum number of concurrent requests in a broadcast.
const MAX_CONCURRENT_REQUESTS: usize = 32;

/// A callback that adds the signers of a service's stored records.
type SignerSource = Box<dyn Fn(&mut HashSet<NodeId>) + Send + Sync>;

/// The advertised properties of this node, and its seeds.
#[derive(Debug, Clone)]
pub struct Profile {
    /// Whether a number of copies may count on it.
    pub is_target: bool,
    /// Whether it is short-lived.
    pub is_ephemeral: bool,
    /// Its display name.
    pub name: String,
    /// Its zone.
    pub zone: String,
    /// The addresses of its velod at the start.
    pub addresses: Vec<SocketAddr>,
    /// Follows changes of the addresses. `None` keeps them fixed.
    pub address_resolver: Option<Arc<AddressResolver>>,
    /// Its gossip address at the start.
    pub gossip: SocketAddr,
    /// The configured fabrics, best first.
    pub fabrics: Vec<String>,
    /// The members from the join response.
    pub seeds: Vec<Member>,
}

/// A failure to start the control service.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The node's identity cannot be read.
    #[error(transparent)]
    Identity(#[from] AuthorityError),
    /// velod does not answer.
    #[error(transparent)]
    Velod(#[from] VelodError),
    /// The system has no randomness.
    #[error("cannot generate random bytes: {0}")]
    Randomness(getrandom::Error),
    /// This node is revoked.
    #[error("this node ({0}) is revoked: remove its data directory and join again with a new token")]
    Revoked(NodeId),
}

/// The cluster, as this node knows it.
pub struct Cluster {
    /// The id of this node.
    pub node: NodeId,
    /// The cluster's id.
    pub id: [u8; 32],
    /// The properties that this node publishes.
    pub profile: Profile,
    /// The layout of the data directory.
    pub paths: Paths,
    /// This node's key and current certificate.
    pub identity: ArcSwap<Identity>,
    /// Whether this node holds a copy of the cluster's authority.
    pub(super) has_authority: AtomicBool,
    /// The size of the removed names that give way to a write. Other members count it as available.
    pub(crate) yielding_bytes: std::sync::atomic::AtomicU64,
    /// Whether this node has signed the result of a download.
    has_signed_downloads: AtomicBool,
    /// Notified when this node's record is out of date.
    pub(super) record_changed: Notify,
    pub(super) velod: Velod,
    pub(super) peers: Peers,
    /// Authenticates verified values in the metadata database.
    pub(crate) mac_key: MacKey,
    /// The start of this process.
    pub started: Instant,
    /// The start time, raised if necessary to exceed all earlier starts.
    pub started_ms: u64,
    /// Whether this node is drained for shutdown: it starts no transfers, and peers avoid it as a source.
    pub drained: AtomicBool,
    /// Whether this node may be removed at any moment, so that it acknowledges only writes that another node has.
    pub writes_through: AtomicBool,
    /// Whether this node leaves only as a precaution, so that it still takes the writes that no other node can.
    pub may_stay: AtomicBool,
    /// Signals such a write, after which the node has not finished leaving.
    pub kept_write: Notify,
    pub(super) is_leaving: AtomicBool,
    pub(super) has_finished_leaving: AtomicBool,
    /// It is locked after the roster.
    pub(super) absences: Mutex<Absences>,
    /// The detection of other processes with this identity.
    pub duplicates: DuplicateMonitor,
    /// Cursor for sending member records in rotation.
    member_cursor: AtomicUsize,
    /// The gossip task, after it has started.
    pub gossip: OnceLock<Gossip>,
    /// The keys for gossip.
    pub keyring: Arc<Mutex<Keyring>>,
    /// Serialises changes of the revocation list and the gossip key.
    pub(super) revocation_lock: tokio::sync::Mutex<()>,
    /// Notified when revocation lists have diverged.
    pub(super) revocations_diverged: Notify,
    /// Notified when velod needs a new member list.
    pub members_changed: Notify,
    /// Notified when a peer has newer state.
    pub(crate) sync_wanted: Notify,
    /// The claimed sender of the last datagram whose gossip key was unknown.
    pub(crate) sender_with_other_key: Mutex<Option<NodeId>>,
    signers: Mutex<Vec<SignerSource>>,
    revocations: Mutex<Revocations>,
    /// This node's own record, after it was published.
    pub local_member: Mutex<Option<CheckedMember>>,
    pub(super) advertised: ArcSwap<Advertised>,
    /// The members at the join addresses.
    pub contacts: Contacts,
}

/// The guard of the lock that protects the revocation list and the gossip key.
pub(crate) type RevocationGuard<'a> = tokio::sync::MutexGuard<'a, ()>;

impl Cluster {
    /// Loads the identity and the stored state. Also returns the names, which the same pass reads.
    ///
    /// # Errors
    /// [`StartError`].
    #[boxed]
    pub async fn open(
        files: Paths,
        profile: Profile,
        repair_after: Duration,
        authority: Option<&Authority>,
        velod: Velod,
        metrics: Arc<Metrics>,
    ) -> Result<(Arc<Self>, Refs), StartError> {
        let identity = Identity::load(files.data_dir())?;
        let node = identity.node;
        let id = identity.cluster;
        let authority_key = identity.authority;
        let revocations = Revocations::load(&files, id, authority_key)?;
        if revocations.contains(&node) {
            return Err(StartError::Revoked(node));
        }
        let mac_key = MacKey::new(&identity.signer);
        let is_revoked = |node: &NodeId| revocations.contains(node);
        let StoredState { refs, roster } = metadata::load(&velod, &mac_key, &id, is_revoked).await?;
        let last_ms = roster.get(&node).map_or(0, |local_member| local_member.member.record.version);
        let last_role = roster.get(&node).map(|local_member| local_member.member.record.role());
        let started_ms = stamp::next(&velod, last_ms).await?;
        let mut keyring = Keyring::default();
        if let Some(value) = velod.metadata_get(CLUSTER, GOSSIP_KEY).await?
            && let Ok(signed) = postcard::from_bytes(&value)
        {
            keyring.merge(&signed, &id, authority_key, revocations.serial(), now_ms());
        }
        if let Some(authority) = authority
            && keyring.epoch().is_none()
        {
            let epoch = velo_authority::next_epoch(None, now_ms());
            let key = authority.gossip_key(epoch, &revocations.nodes(), revocations.serial());
            let key = authority.signer().sign(&key);
            velod.metadata_put(CLUSTER, GOSSIP_KEY, Some(postcard::to_vec(&key).unwrap_or_default())).await?;
            keyring.merge(&key, &id, authority_key, revocations.serial(), now_ms());
        }
        let is_leaving = velod.metadata_get(CLUSTER, LEAVING).await?.is_some_and(|cluster| cluster == id);
        let departed = velod.metadata_get(CLUSTER, DEPARTED).await?.unwrap_or_default();
        let absences = Absences::new(repair_after, &postcard::from_bytes(&departed).unwrap_or_default());
        let identity = ArcSwap::from_pointee(identity);
        let expires_ms = Arc::new(AtomicU64::new(identity.load().expires_ms));
        let roster = Arc::new(Mutex::new(roster));
        let advertised =
            Advertised { addresses: profile.addresses.clone(), gossip: profile.gossip, joined: None };
        let peers = Peers { node, expires_ms, roster, velod: velod.clone(), metrics };
        let duplicates = DuplicateMonitor::new(velod.clone());
        let cluster = Self {
            node,
            id,
            advertised: ArcSwap::from_pointee(advertised),
            contacts: Contacts::default(),
            profile,
            paths: files,
            identity,
            yielding_bytes: 0.into(),
            has_authority: AtomicBool::new(authority.is_some()),
            has_signed_downloads: AtomicBool::new(last_role.is_some_and(|role| role != Role::Ephemeral)),
            record_changed: Notify::new(),
            velod,
            peers,
            mac_key,
            started: Instant::now(),
            started_ms,
            drained: AtomicBool::new(false),
            writes_through: AtomicBool::new(false),
            may_stay: AtomicBool::new(false),
            kept_write: Notify::new(),
            is_leaving: AtomicBool::new(is_leaving),
            has_finished_leaving: AtomicBool::new(false),
            absences: Mutex::new(absences),
            duplicates,
            member_cursor: AtomicUsize::new(0),
            gossip: OnceLock::new(),
            keyring: Arc::new(Mutex::new(keyring)),
            revocation_lock: tokio::sync::Mutex::new(()),
            revocations_diverged: Notify::new(),
            members_changed: Notify::new(),
            sync_wanted: Notify::new(),
            sender_with_other_key: Mutex::default(),
            signers: Mutex::default(),
            revocations: Mutex::new(revocations),
            local_member: Mutex::new(None),
        };
        Ok((Arc::new(cluster), refs))
    }

    /// Switches to a renewed certificate.
    pub(super) fn set_identity(&self, identity: Identity) {
        self.peers.expires_ms.store(identity.expires_ms, Ordering::Relaxed);
        self.identity.store(Arc::new(identity));
    }

    /// Returns a client for the control services of other members.
    pub fn peers(&self) -> Peers {
        self.peers.clone()
    }

    /// Registers a callback that lists the signers of a service's records. These members stay in the roster,
    /// because new nodes accept only signatures of known members.
    pub fn keep_signers(&self, signers: impl Fn(&mut HashSet<NodeId>) + Send + Sync + 'static) {
        self.signers.lock().push(Box::new(signers));
    }

    /// Makes the cluster keep this node's record, because it signs the result of a download. Only a few members
    /// store that result, but all must be able to accept it.
    pub fn note_signed_download(&self) {
        if !self.has_signed_downloads.swap(true, Ordering::Relaxed) && self.profile.is_ephemeral {
            self.record_changed.notify_one();
        }
    }

    fn role(&self) -> Role {
        match (self.profile.is_ephemeral, self.has_signed_downloads.load(Ordering::Relaxed)) {
            (false, _) => Role::Permanent,
            (true, false) => Role::Ephemeral,
            (true, true) => Role::EphemeralSigner,
        }
    }

    /// Returns the signers of all stored records.
    pub(super) fn signers(&self) -> HashSet<NodeId> {
        let mut nodes = HashSet::new();
        self.signers.lock().iter().for_each(|signers| signers(&mut nodes));
        nodes
    }

    /// Locks the list of members.
    pub fn roster(&self) -> MutexGuard<'_, Roster> {
        self.peers.roster.lock()
    }

    /// Locks the list of revoked nodes.
    pub fn revocations(&self) -> MutexGuard<'_, Revocations> {
        self.revocations.lock()
    }

    /// Returns whether `node` is revoked.
    pub fn is_revoked(&self, node: &NodeId) -> bool {
        self.revocations().contains(node)
    }

    /// Whether a node is a member or was one, as far as this node knows.
    pub fn was_member(&self, node: &NodeId) -> bool {
        *node == self.node
            || self.roster().get(node).is_some()
            || self.is_revoked(node)
            || self.profile.seeds.iter().any(|seed| seed.node == *node)
    }

    /// Returns whether a member is active. Gossip never reports members that died before this node started,
    /// so unknown liveness eventually counts as dead.
    pub fn is_active(&self, entry: &RosterEntry) -> bool {
        entry.member.node() == self.node
            || !entry.member.record.left
                && match entry.liveness {
                    Liveness::Alive => true,
                    Liveness::Unknown => self.started.elapsed() < LIVENESS_GRACE,
                    Liveness::Down => false,
                }
    }

    /// Returns whether a member is expected to stay or to return.
    pub fn tenure(&self, entry: &RosterEntry) -> Tenure {
        if entry.member.node() == self.node {
            return self.tenure_of(&self.node);
        }
        let now = tokio::time::Instant::now().into_std();
        self.absences.lock().observe(now, now_ms(), entry, self.is_active(entry))
    }

    /// Like [`Self::tenure`], for any node. It locks the roster, except for this node.
    pub fn tenure_of(&self, node: &NodeId) -> Tenure {
        if *node != self.node {
            self.roster().get(node).map_or(Tenure::Departed, |entry| self.tenure(entry))
        } else if self.is_leaving() {
            Tenure::Leaving
        } else if self.profile.is_ephemeral {
            Tenure::ShortLived
        } else {
            Tenure::Permanent
        }
    }

    /// Returns whether this node hands over its content and roles, or has done so.
    pub fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::SeqCst)
    }

    pub(crate) fn members_where(&self, condition: impl Fn(&RosterEntry) -> bool) -> Vec<NodeId> {
        let roster = self.roster();
        let others = roster.iter().filter(|entry| entry.member.node() != self.node && condition(entry));
        others.map(|entry| entry.member.node()).collect()
    }

    /// Returns the members that are not active, and have not said that they leave.
    pub(crate) fn down_members(&self) -> Vec<NodeId> {
        self.members_where(|entry| !self.is_active(entry) && !entry.member.record.left)
    }

    /// Like [`Self::reachable_members`], but returns `None` if `is_obstacle` holds for the record of another member and
    /// whether it is active. The check and the list come from one reading of the roster, so no member escapes both.
    pub(crate) fn reachable_unless(
        &self,
        is_obstacle: impl Fn(&MemberRecord, bool) -> bool,
    ) -> Option<Vec<NodeId>> {
        // The seeds come first, because their records may arrive in between.
        let mut nodes = self.unknown_seeds();
        for entry in self.roster().iter().filter(|entry| entry.member.node() != self.node) {
            let is_active = self.is_active(entry);
            if is_obstacle(&entry.member.record, is_active) {
                return None;
            }
            nodes.extend(is_active.then(|| entry.member.node()));
        }
        Some(nodes)
    }

    /// Returns the other members that may respond, including seeds without a record.
    pub fn reachable_members(&self) -> Vec<NodeId> {
        let mut nodes = self.members_where(|entry| self.is_active(entry));
        nodes.extend(self.unknown_seeds());
        nodes
    }

    /// Returns the members from the join response whose records have not arrived. If they are still missing long
    /// after the start, the cluster has forgotten these members.
    pub(crate) fn unknown_seeds(&self) -> Vec<NodeId> {
        if self.started.elapsed() >= LIVENESS_GRACE && self.roster().len() > 1 {
            return Vec::new();
        }
        let seeds = self.profile.seeds.iter().map(|seed| seed.node).filter(|node| *node != self.node);
        seeds.filter(|node| self.roster().get(node).is_none() && !self.is_revoked(node)).collect()
    }

    /// Returns the other reachable members, each with its zone.
    pub fn downloading_members(&self) -> Vec<(NodeId, String)> {
        let nodes = self.reachable_members();
        let roster = self.roster();
        let records = nodes.into_iter().filter_map(|node| Some((node, &roster.get(&node)?.member.record)));
        records.map(|(node, record)| (node, record.zone.clone())).collect()
    }

    /// Returns whether the cluster may have a node fetch content.
    pub fn takes_content(&self, node: &NodeId) -> bool {
        self.roster().get(node).is_none_or(|entry| entry.member.record.takes_content())
    }

    /// Returns a node's display name, or an empty string.
    pub fn name_of(&self, node: &NodeId) -> String {
        self.roster().get(node).map(|entry| entry.member.record.name.clone()).unwrap_or_default()
    }

    /// Whether a member's record shows a release that this node refuses.
    pub fn is_outdated(&self, node: &NodeId) -> bool {
        self.roster().get(node).is_some_and(|entry| entry.member.record.is_outdated())
    }

    /// Returns a node's name, id and address for a message.
    pub fn describe(&self, node: &NodeId) -> String {
        self.roster().describe(node)
    }

    /// Returns the member list for velod, including seeds without a record. Members that are down or have
    /// left stay in it, because their velod may still run.
    pub fn members(&self) -> Vec<Member> {
        let roster = self.roster();
        let member = |entry: &RosterEntry| {
            let record = &entry.member.record;
            Member {
                node: entry.member.node(),
                name: record.name.clone(),
                addresses: record.addresses.clone(),
                zone: record.zone.clone(),
            }
        };
        let mut members: Vec<Member> = roster.iter().map(member).collect();
        let seeds_without_record = self.profile.seeds.iter().filter(|seed| roster.get(&seed.node).is_none());
        members.extend(seeds_without_record.cloned());
        drop(roster);
        if let Some(network) = self.advertised.load().joined {
            for member in &mut members {
                member.addresses.order_by_key(|address| !network.contains(address.ip()));
            }
        }
        self.contacts.add_to(&mut members);
        members.retain(|member| !self.is_revoked(&member.node));
        members
    }

    /// Signs, stores and gossips this node's record if it has changed, is old, or `force` is set.
    #[boxed]
    pub async fn publish_own_record(&self, left: bool, force: bool) {
        let status = self.velod.status().await.unwrap_or_default();
        let free_bytes = velod::store_free_bytes(&status);
        let drained = self.drained.load(Ordering::Relaxed);
        let is_leaving = self.is_leaving();
        let departure = match (is_leaving, self.has_finished_leaving.load(Ordering::SeqCst)) {
            (false, _) => Departure::None,
            (true, false) => Departure::Moving,
            (true, true) => Departure::Finished,
        };
        let available_bytes = match velod::store_available_bytes(&status)
            .saturating_add(self.yielding_bytes.load(Ordering::Relaxed))
        {
            _ if !self.profile.is_target || is_leaving => MemberRecord::NO_TARGET,
            bytes if drained || bytes == MemberRecord::NO_TARGET => 0,
            bytes => bytes,
        };
        let member_count = self.roster().len();
        let member = {
            let mut local_member = self.local_member.lock();
            let previous = local_member.as_ref().map(|local_member| &local_member.record);
            let last_version = self.roster().get(&self.node).map_or(0, |entry| entry.member.record.version);
            let record = MemberRecord {
                cluster: self.id,
                version: now_ms().max(last_version + 1),
                name: self.profile.name.chars().filter(|c| !c.is_control()).take(32).collect(),
                addresses: self.addresses(),
                gossip: self.advertised.load().gossip,
                zone: self.profile.zone.clone(),
                free_bytes,
                fabrics: self.profile.fabrics.clone(),
                software: MemberRecord::software_text(env!("CARGO_PKG_VERSION"), self.role(), departure),
                authority: self.has_authority.load(Ordering::Relaxed),
                started_ms: self.started_ms,
                available_bytes,
                left,
            };
            let unchanged = previous.is_some_and(|previous| {
                previous.left == left
                    && previous.software == record.software
                    && !previous.needs_refresh(record.version)
                    && !previous.space_differs(&record, &self.node, member_count)
            });
            if unchanged && !force {
                return;
            }
            let signed = self.identity.load().signer.sign(&record);
            let member = CheckedMember { record, signed };
            *local_member = Some(member.clone());
            member
        };
        self.roster().set_liveness(self.node, velo_peers::membership::Liveness::Alive);
        self.roster().merge(&member);
        self.roster().set_liveness(self.node, velo_peers::membership::Liveness::Alive);
        self.store_member(&member).await;
        if let Some(gossip) = self.gossip.get() {
            gossip.broadcast_record(&member.signed).await;
        }
        self.members_changed.notify_one();
    }

    /// Returns the advertised addresses of velod.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.advertised.load().addresses.clone()
    }

    /// This node's record.
    pub fn own_record(&self) -> Option<Signed> {
        self.local_member.lock().as_ref().map(|local_member| local_member.signed.clone())
    }

    pub(crate) async fn store_member(&self, member: &CheckedMember) {
        let value = self.mac_key.append(MEMBERS, postcard::to_vec(&member.signed).unwrap_or_default());
        // A failure is harmless: stored records only seed the next start.
        if let Err(error) = self.velod.metadata_put(MEMBERS, member.node().as_bytes(), Some(value)).await {
            tracing::debug!(%error, "cannot save a member's record");
        }
    }

    /// Sends the member list to velod whenever it changes.
    pub(crate) async fn push_members_loop(self: Arc<Self>) {
        // A run that panicked may have taken the last notification.
        self.members_changed.notify_one();
        loop {
            self.members_changed.notified().await;
            // Batch bursts of changes.
            tokio::time::sleep(Duration::from_millis(20)).await;
            if let Err(error) = self.velod.set_members(self.members()).await {
                tracing::debug!(%error, "cannot send the member list to velod; retrying when it reconnects");
            }
        }
    }

    /// Returns the timeout of a query that is not repeated. Silence then counts as absent content, so a member
    /// that gossip regards as alive gets time to recover from a pause.
    pub fn query_timeout(&self, node: &NodeId) -> Duration {
        let is_active = self.roster().get(node).is_some_and(|entry| self.is_active(entry));
        if is_active { CALL_TIMEOUT } else { QUERY_TIMEOUT }
    }

    /// Returns the members that count as active only because gossip has not reported on them yet, and do not respond.
    #[boxed]
    pub async fn silent_members(&self) -> HashSet<NodeId> {
        let unknown =
            self.members_where(|entry| entry.liveness == Liveness::Unknown && self.tenure(entry).is_up());
        let replies = self.request_each(unknown, &PeerRequest::Down).await;
        let silent =
            replies.into_iter().filter(|(_, reply)| reply.as_ref().is_err_and(|error| !error.is_busy()));
        silent.map(|(node, _)| node).collect()
    }

    /// Sends one request to each of these members. The replies are in the order of their arrival.
    pub(crate) async fn request_each(
        &self,
        members: Vec<NodeId>,
        request: &PeerRequest,
    ) -> Vec<(NodeId, Result<PeerResponse, PeerError>)> {
        let requests = members.into_iter().map(|node| async move {
            (node, self.peers.request(node, request, self.query_timeout(&node)).await)
        });
        stream::iter(requests).buffer_unordered(MAX_CONCURRENT_REQUESTS).collect().await
    }

    /// Returns the next `max` member records at most. Successive calls cycle through the roster, because a
    /// peer does not report which records it lacks.
    pub(crate) fn next_member_records(&self, max: usize) -> Vec<Signed> {
        let roster = self.roster();
        let first = self.member_cursor.fetch_add(max, Ordering::Relaxed) % roster.forwarded().count().max(1);
        let rotated = roster.forwarded().skip(first).chain(roster.forwarded().take(first));
        rotated.take(max).map(|entry| entry.member.signed.clone()).collect()
    }

    /// Returns all other members that have not left, regardless of liveness.
    pub(crate) fn other_members(&self) -> Vec<NodeId> {
        self.members_where(|entry| !entry.has_left())
    }

    /// Pushes records to all reachable members. Returns those that confirmed all records, and the others.
    #[boxed]
    pub async fn broadcast(&self, records: Vec<SignedRecord>) -> (Vec<NodeId>, Vec<NodeId>) {
        let request = PeerRequest::Push(records);
        let confirmed = self.reachable_members().into_iter().map(|node| {
            let request = &request;
            async move {
                let reply = self.peers.request(node, request, CALL_TIMEOUT).await;
                if let Ok(PeerResponse::Refused(records)) = &reply {
                    tracing::warn!(node = %node.short(), ?records, "a member rejected an update from this node");
                }
                (node, matches!(reply, Ok(PeerResponse::Done)))
            }
        });
        let confirmed: Vec<_> =
            stream::iter(confirmed).buffer_unordered(MAX_CONCURRENT_REQUESTS).collect().await;
        let (confirmed, unconfirmed): (Vec<_>, Vec<_>) =
            confirmed.into_iter().partition(|(_, confirmed)| *confirmed);
        let nodes = |list: Vec<(NodeId, bool)>| list.into_iter().map(|(node, _)| node).collect();
        (nodes(confirmed), nodes(unconfirmed))
    }
}
