//! [`Swarm`]: finds sources for wanted blobs, and keeps the planner up to date with their have-maps.
//!
//! Peers exchange availability by subscription. `Interest` subscribes to a blob, `Have` or `HaveNot`
//! responds, `HaveMore` announces new pieces, and `Done` unsubscribes. `peer_table` has this node's
//! subscriptions, and `announcer` has those of its peers. Both end with the session.

mod announcer;
mod deferred;
mod outstanding;
mod peer_table;
mod quarantine;

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use velo_object::{BlobId, NodeId};
use velo_socket::{JobId, SourceOutcome};
use velo_swarm::{Failure, Have, Planner, SourceInfo, Tag};

use self::announcer::Announcer;
use self::deferred::{DeferredHaves, MAX_DELAY_US};
use self::outstanding::OutstandingReads;
pub(super) use self::outstanding::{OutstandingRead, ReadPurpose};
use self::peer_table::{Peer, PeerTable};
pub(super) use self::quarantine::Fault;
use self::quarantine::Quarantine;
use super::handle::Shared;
use super::job::Job;
use super::jobs::Jobs;
use super::peers::Peers;
use super::store_tasks::StoreTask;
use super::task_queue::TaskQueue;
use super::wants::{Stage, Wants};
use crate::metrics::QuarantinedPeer;
use crate::target::Target;

/// Maximum number of connected peers that are queried for a blob although they are not neighbours.
const MAX_OPPORTUNISTIC_PEERS: usize = 32;
/// Maximum number of sources in the status of a waiting job.
const MAX_LISTED_OUTCOMES: usize = 64;

pub(super) struct Swarm {
    pub(super) planner: Planner,
    pub(super) reads: OutstandingReads,
    pub(super) announcer: Announcer,
    peers: PeerTable,
    deferred: DeferredHaves,
    quarantine: Quarantine,
    /// The version of the member list at the last check of the routes.
    members_version: u64,
    sessions: Arc<dyn Peers>,
    shared: Arc<Shared>,
}

impl Swarm {
    pub(super) fn new(
        planner: Planner,
        sessions: Arc<dyn Peers>,
        tasks: Arc<TaskQueue<StoreTask>>,
        shared: Arc<Shared>,
    ) -> Self {
        Self {
            planner,
            reads: OutstandingReads::default(),
            announcer: Announcer::new(sessions.clone(), tasks),
            peers: PeerTable::default(),
            deferred: DeferredHaves::default(),
            quarantine: Quarantine::default(),
            members_version: 0,
            sessions,
            shared,
        }
    }

    pub(super) fn is_up(&self, node: &NodeId) -> bool {
        self.peers.get(node).is_some_and(Peer::is_up)
    }

    pub(super) fn is_in_other_zone(&self, node: &NodeId) -> bool {
        self.sessions.distance(node) > 1
    }

    pub(super) fn is_quarantined(&self, node: &NodeId) -> bool {
        self.quarantine.get(node).is_some()
    }

    /// Returns whether a response to a subscription or to a first dial is still expected.
    pub(super) fn may_respond(&self, now: u64, node: &NodeId) -> bool {
        self.peers.get(node).is_some_and(|peer| peer.may_respond(now))
    }

    pub(super) fn drained_peers(&self) -> Vec<NodeId> {
        self.peers.connected().filter(|node| self.sessions.is_drained(node)).collect()
    }

    pub(super) fn source_count(&self) -> usize {
        self.peers.iter().filter(|(_, peer)| peer.is_source).count()
    }

    /// Returns a peer's last known rate in bytes per second, or 0. It outlives the planner's entry for the
    /// peer.
    pub(super) fn rate_of(&mut self, node: &NodeId) -> u64 {
        let current = self.planner.rate_of(node);
        let Some(peer) = self.peers.get_mut(node) else { return current };
        if current > 0 {
            peer.rate = current;
        }
        peer.rate
    }

    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.deferred.next_deadline().into_iter().chain(self.planner.next_deadline()).min()
    }

    /// Sends queued subscription changes, and passes changed routes and due have-maps to the planner.
    pub(super) fn flush(&mut self, now: u64) {
        self.update_routes(now);
        self.peers.send_changes(self.shared.clock.now(), &*self.sessions);
        self.deferred.release(now, &self.peers, &mut self.planner);
    }

    /// Follows the member list, because a session can be up before the zones on its route are known.
    fn update_routes(&mut self, now: u64) {
        let version = self.sessions.members_version();
        if std::mem::replace(&mut self.members_version, version) == version {
            return;
        }
        let changed: Vec<NodeId> = self
            .peers
            .iter()
            .filter(|(node, peer)| peer.is_source && peer.route != self.sessions.zones_to(node))
            .map(|(node, _)| *node)
            .collect();
        for node in changed {
            self.add_source(now, node);
        }
    }

    /// Adds a source to the planner, or updates its distance and route.
    fn add_source(&mut self, now: u64, node: NodeId) {
        let peer = self.peers.get_or_insert(node);
        peer.route = self.sessions.zones_to(&node);
        let info = SourceInfo { distance: self.sessions.distance(&node) };
        peer.is_source = self.planner.add_source(now, node, info);
        for zone in peer.route.iter().filter(|zone| self.sessions.is_limited(zone)) {
            self.planner.limit_zone(zone);
        }
        self.planner.set_route(&node, peer.route.clone());
    }

    /// Replaces the download rates and the set of limited zones.
    pub(super) fn set_limits(&mut self, now: u64, rates: velo_swarm::Rates) {
        self.planner.reset_limits(now, rates);
        let zones = self.peers.iter().flat_map(|(_, peer)| &peer.route);
        for zone in zones.filter(|zone| self.sessions.is_limited(zone)) {
            self.planner.limit_zone(zone);
        }
    }

    /// Requests the credit that the planner is waiting for.
    pub(super) fn request_credit(&mut self) {
        for zone in self.planner.take_credit_requests() {
            self.sessions.request_credit(zone);
        }
    }

    /// Tells the planner whose share of the buffers a blob uses. All files in memory have one.
    pub(super) fn set_target(&mut self, target: &Target) {
        self.planner.set_device(&target.blob(), target.disk.unwrap_or(velo_swarm::DeviceId::MAX));
    }

    /// Ends a read without data, so that the planner retries it.
    pub(super) fn fail_read(&mut self, now: u64, tag: Tag, failure: Failure) {
        let planner_tag = self.reads.planner_tag(tag);
        self.reads.remove(tag);
        self.planner.handle_failed(now, planner_tag, failure);
    }

    /// Dials the neighbours of running jobs, subject to backoff.
    pub(super) fn dial(&mut self, now: u64, jobs: &Jobs) {
        let nodes: BTreeSet<_> = jobs.running().flat_map(Job::neighbours).copied().collect();
        for node in nodes {
            if self.peers.get_or_insert(node).start_dial(now) {
                self.sessions.connect(node);
            }
        }
    }

    /// Keeps the sessions that running jobs need from counting as idle.
    pub(super) fn keep_sessions(&self, jobs: &Jobs) {
        let subscribed = self.peers.iter().filter(|(_, peer)| peer.has_subscriptions()).map(|(node, _)| node);
        for node in jobs.running().flat_map(Job::neighbours).chain(subscribed) {
            self.sessions.mark_used(node);
        }
    }

    pub(super) fn handle_session_up(&mut self, node: NodeId, jobs: &Jobs, wants: &Wants) {
        // If this replaces a session, the peer may have restarted and lost all subscriptions.
        self.peers.get_or_insert(node).record_session_up();
        self.announcer.unsubscribe_all(node);
        self.resubscribe(node, jobs, wants);
    }

    /// Removes a peer as a source. `unposted` are its reads that no worker will report on.
    pub(super) fn handle_session_down(&mut self, now: u64, node: NodeId, reason: &str, unposted: Vec<Tag>) {
        let had_reads = self.reads.any_from(node);
        for tag in unposted {
            self.reads.remove(tag);
        }
        let Some(peer) = self.peers.get_mut(&node) else { return };
        peer.record_session_down(now, reason);
        self.deferred.remove_peer(node);
        self.planner.remove_source(now, &node);
        if had_reads {
            let reason = format!("it disconnected repeatedly during reads: {reason}");
            self.record_fault(now, node, Fault::Disconnected, reason);
        }
        self.announcer.unsubscribe_all(node);
    }

    /// Adds a peer's subscriptions, and subscribes in return to the blobs that both nodes are fetching.
    pub(super) fn handle_interest(&mut self, node: NodeId, blobs: Vec<BlobId>, wants: &Wants) {
        if self.is_up(&node) {
            for blob in self.announcer.subscribe(node, blobs, wants, &self.shared.metrics) {
                self.subscribe(node, blob, wants);
            }
        }
    }

    /// Returns whether the peer has pieces of a subscribed blob, so that paths to it are needed.
    pub(super) fn handle_have(&mut self, now: u64, node: NodeId, blob: BlobId, have: Have) -> bool {
        let peer = self.peers.get_or_insert(node);
        peer.record_have(&blob);
        if !peer.has_subscription(&blob) {
            return false;
        }
        if !peer.is_source {
            self.add_source(now, node);
        }
        let has_pieces = !have.have.is_empty();
        self.deferred.push(now, node, blob, have);
        self.deferred.release(now, &self.peers, &mut self.planner);
        has_pieces
    }

    /// Returns whether the blob is subscribed, so that paths to the peer are needed.
    pub(super) fn handle_have_more(
        &mut self,
        now: u64,
        node: NodeId,
        blob: BlobId,
        pieces: &[(u64, bool)],
    ) -> bool {
        let subscribed = self.peers.get_or_insert(node).has_subscription(&blob);
        if subscribed {
            self.planner.handle_have_more(now, &node, &blob, pieces);
        }
        subscribed
    }

    pub(super) fn handle_have_not(
        &mut self,
        now: u64,
        node: NodeId,
        blob: BlobId,
        jobs: &Jobs,
        wants: &Wants,
    ) {
        // If the job has just started, its neighbours are probably about to fetch the blob too, so a have-map
        // is still expected. Older jobs do not wait for one, because that would delay each of their blobs.
        let may_start_soon = jobs
            .get_many(wants.jobs_of(&blob))
            .any(|job| now < job.started_at + MAX_DELAY_US && job.neighbours().contains(&node));
        self.peers.get_or_insert(node).record_have_not(blob, may_start_soon);
        self.deferred.remove(node, blob);
        self.planner.handle_have_not(now, &node, &blob);
    }

    /// Subscribes to a blob at a peer. Does nothing until the blob is active, because the planner would
    /// ignore the response.
    pub(super) fn subscribe(&mut self, node: NodeId, blob: BlobId, wants: &Wants) {
        if wants.stage(&blob) == Some(Stage::Active) && !self.is_quarantined(&node) {
            self.peers.subscribe(node, blob);
        }
    }

    /// Subscribes at a peer to all active blobs that it may have.
    fn resubscribe(&mut self, node: NodeId, jobs: &Jobs, wants: &Wants) {
        let ask_for_all =
            self.peers.connected().count() <= MAX_OPPORTUNISTIC_PEERS && !self.sessions.is_drained(&node);
        for blob in wants.admitted() {
            if ask_for_all || jobs.get_many(wants.jobs_of(blob)).any(|job| job.neighbours().contains(&node)) {
                self.subscribe(node, *blob, wants);
            }
        }
    }

    /// Announces a newly active blob, and requests its have-map from the jobs' neighbours, from the peers
    /// that subscribed to it, and from some other connected peers.
    pub(super) fn start_fetching(&mut self, now: u64, blob: BlobId, jobs: &Jobs, wants: &Wants) {
        if let Some(job) = jobs.running().find(|job| job.missing.contains(&blob)) {
            self.planner.set_gateways(now, &blob, job.neighbourhood.gateways());
        }
        let neighbours = jobs.get_many(wants.jobs_of(&blob)).flat_map(Job::neighbours).copied();
        let connected = self
            .peers
            .connected()
            .filter(|node| !self.sessions.is_drained(node))
            .take(MAX_OPPORTUNISTIC_PEERS);
        let nodes: BTreeSet<_> =
            neighbours.chain(self.announcer.subscribers(&blob)).chain(connected).collect();
        for node in nodes {
            self.subscribe(node, blob, wants);
        }
        self.announcer.announce_wanted(blob, wants);
    }

    /// Stops fetching a blob, and ends this node's subscriptions to it.
    pub(super) fn stop_fetching(&mut self, now: u64, blob: &BlobId) {
        self.announcer.cancel_update(blob);
        self.planner.remove_blob(now, blob);
        self.peers.unsubscribe_blob(blob);
    }

    /// Selects a job's neighbours, and moves its subscriptions from the old ones to the new ones.
    pub(super) fn select_neighbours(&mut self, now: u64, id: JobId, jobs: &mut Jobs, wants: &Wants) {
        let Some(job) = jobs.get_mut(id).filter(|job| job.is_running()) else { return };
        let Some(topic) = job.roots.first().map(|root| root.blob) else { return };
        let distance = |node: &NodeId| self.sessions.distance(node);
        let is_available = |node: &NodeId| {
            !self.peers.get(node).is_some_and(|peer| peer.is_unreachable(now)) && !self.is_quarantined(node)
        };
        let change = job.neighbourhood.select(now, &self.shared.node, &topic, distance, is_available);
        let blobs: Vec<BlobId> =
            wants.admitted().filter(|blob| job.missing.contains(*blob)).copied().collect();
        if let Some(gateways) = change.gateways {
            blobs.iter().for_each(|blob| self.planner.set_gateways(now, blob, gateways));
        }
        for node in change.removed {
            self.drop_neighbour(now, node, &blobs, jobs);
        }
        for node in change.added {
            self.peers.get_or_insert(node).reset_backoff();
            blobs.iter().for_each(|blob| self.subscribe(node, *blob, wants));
        }
    }

    /// Ends this node's subscriptions to a former neighbour. Keeps those that another job needs, and those
    /// that are mutual.
    fn drop_neighbour(&mut self, now: u64, node: NodeId, blobs: &[BlobId], jobs: &Jobs) {
        let other_jobs = jobs.running().filter(|job| job.neighbours().contains(&node));
        let needed: HashSet<&BlobId> = other_jobs.flat_map(|job| &job.missing).collect();
        for blob in blobs {
            let keep = needed.contains(blob) || self.announcer.is_subscribed(&node, blob);
            if !keep && self.peers.unsubscribe(node, blob) {
                self.planner.handle_have_not(now, &node, blob);
            }
        }
    }

    /// Records a peer's fault, and stops reading from the peer if that starts a quarantine.
    pub(super) fn record_fault(&mut self, now: u64, node: NodeId, fault: Fault, reason: String) {
        if !self.quarantine.record_fault(now, node, fault, reason.clone()) {
            return;
        }
        tracing::warn!(peer = %node, reason, "a peer is temporarily quarantined");
        // The session stays up, so outstanding reads need explicit cancel actions.
        self.planner.cancel_reads_from(now, &node);
        self.planner.remove_source(now, &node);
        self.deferred.remove_peer(node);
        self.peers.get_or_insert(node).is_source = false;
        self.peers.unsubscribe_peer(node);
        self.publish_quarantine();
    }

    pub(super) fn release_quarantined(&mut self, now: u64, jobs: &Jobs, wants: &Wants) {
        let released = self.quarantine.release_expired(now);
        if !released.is_empty() {
            released.into_iter().for_each(|node| self.resubscribe(node, jobs, wants));
            self.publish_quarantine();
        }
    }

    fn publish_quarantine(&self) {
        let peers = self.quarantine.all().map(|(node, record)| QuarantinedPeer {
            node: *node,
            reason: record.reason.clone(),
            until: self.shared.clock.to_instant(record.until),
            quarantine_count: record.quarantine_count,
        });
        self.shared.metrics.set_quarantined(peers.collect());
    }

    /// Explains for each source of a waiting job why it delivers nothing.
    pub(super) fn source_outcomes(&self, job: &Job) -> Vec<SourceOutcome> {
        let nodes = job.neighbourhood.candidates().take(MAX_LISTED_OUTCOMES);
        nodes.map(|node| SourceOutcome { node: *node, outcome: self.source_outcome(job, node) }).collect()
    }

    fn source_outcome(&self, job: &Job, node: &NodeId) -> String {
        if let Some(record) = self.quarantine.get(node) {
            return format!("is temporarily quarantined: {}", record.reason);
        }
        let was_asked =
            |peer: &&Peer| job.neighbours().contains(node) || peer.is_up() || peer.has_failed_dials();
        let Some(peer) = self.peers.get(node).filter(was_asked) else {
            return "was not asked: other sources were chosen".to_owned();
        };
        job.drop_reasons.get(node).map_or_else(|| peer.describe_outcome(), |reason| (*reason).to_owned())
    }
}
