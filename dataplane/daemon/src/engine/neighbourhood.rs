//! Whom a job talks to. Of a few nodes that have or get the same content all; of many those that `velo_swarm::neighbours` names, and
//! others in the place of those that have gone.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use velo_object::{BlobId, NodeId};
use velo_socket::{JobId, Tried};
use velo_swarm::{Candidate, Front, neighbours};

use super::core::Engine;
use super::job::Job;
use super::peers::Peer;
use super::quarantine::Fault;
use crate::metrics::QuarantinedPeer;

/// Candidates that a job knows at most.
const CANDIDATES_MAX: usize = 4096;
/// After so many attempts in vain others take a node's place, until it is tried again.
const ATTEMPTS: u32 = 3;
const AGAIN_US: u64 = 60_000_000;
/// How often a job with more candidates than neighbours looks whether they still are the right ones.
const LOOK_US: u64 = 5_000_000;
/// How long nothing must have come until others are tried. At first many have nothing yet.
const OTHERS_US: u64 = 8_000_000;
/// Complete holders that a job talks to besides when nothing comes.
const HOLDERS: usize = 4;
/// Sources whose outcome a job tells at most.
const TRIED_LISTED: usize = 64;

/// Whom a job talks to, and of whom it knows.
#[derive(Debug, Default)]
pub(super) struct Neighbourhood {
    /// All that may have something, and whether they have all.
    candidates: BTreeMap<NodeId, bool>,
    pub(super) neighbours: BTreeSet<NodeId>,
    /// Who reads from complete holders.
    pub(super) front: Front,
    /// How often nothing came from the neighbours.
    turn: u64,
    turned_at: u64,
    look_at: u64,
}

impl Neighbourhood {
    /// Takes candidates in. Whether that is news.
    pub(super) fn add(&mut self, nodes: &[NodeId], complete: bool) -> bool {
        let mut news = false;
        for node in nodes {
            let room = self.candidates.len() < CANDIDATES_MAX;
            match self.candidates.get_mut(node) {
                Some(known) => news |= complete && !std::mem::replace(known, complete),
                None if room => news |= self.candidates.insert(*node, complete).is_none(),
                None => {}
            }
        }
        news
    }

    /// Nothing comes from the neighbours: others are tried, and some who have all.
    pub(super) fn try_others(&mut self, now: u64, progressed: u64) {
        let long = now >= progressed.max(self.turned_at) + OTHERS_US;
        if self.candidates.len() > self.neighbours.len() && long {
            self.turn += 1;
            (self.turned_at, self.look_at) = (now, now);
        }
    }

    /// Something comes: the next look is for the neighbours that it should have, so that not all end at the holders.
    pub(super) fn record_progress(&mut self) {
        self.turn = 0;
    }

    fn choose(
        &self,
        me: &NodeId,
        topic: &BlobId,
        mut candidates: Vec<Candidate>,
    ) -> (Front, BTreeSet<NodeId>) {
        let all = candidates.len();
        let (front, chosen) = neighbours(me, topic, &candidates, self.turn);
        if self.turn == 0 || chosen.len() == all {
            return (front, chosen.into_iter().collect());
        }
        candidates.retain(|candidate| candidate.full);
        let holders = candidates.iter().cycle().skip(HOLDERS * self.turn as usize % candidates.len().max(1));
        let holders = holders.take(HOLDERS).map(|holder| holder.node);
        (Front::ALL, chosen.into_iter().chain(holders).collect())
    }
}

impl Engine {
    /// Chooses anew whom a job talks to, and asks those who are new.
    pub(super) fn choose_neighbours(&mut self, now: u64, id: JobId) {
        let Some(job) = self.jobs.get_mut(&id).filter(|job| job.is_running()) else { return };
        job.neighbourhood.look_at = now + LOOK_US;
        let candidate = |(node, full): (&NodeId, &bool)| Candidate {
            node: *node,
            distance: self.sessions.distance(node),
            full: *full,
        };
        let mut candidates: Vec<Candidate> = job.neighbourhood.candidates.iter().map(candidate).collect();
        let Some(topic) = job.roots.first().map(|root| root.blob) else { return };
        let (mut front, mut chosen) = job.neighbourhood.choose(&self.shared.node, &topic, candidates.clone());
        if chosen.len() < candidates.len() {
            let gone = |peer: &Peer| {
                !peer.up && peer.failures >= ATTEMPTS && peer.dialled_at.is_none_or(|at| now < at + AGAIN_US)
            };
            candidates.retain(|candidate| {
                !self.peers.get(&candidate.node).is_some_and(gone)
                    && self.quarantine.get(&candidate.node).is_none()
            });
            (front, chosen) = job.neighbourhood.choose(&self.shared.node, &topic, candidates);
        }
        let before = std::mem::replace(&mut job.neighbourhood.neighbours, chosen.clone());
        let blobs: Vec<BlobId> =
            self.active.iter().filter(|blob| job.missing.contains(*blob)).copied().collect();
        if std::mem::replace(&mut job.neighbourhood.front, front) != front {
            blobs.iter().for_each(|blob| self.planner.set_front(now, blob, front));
        }
        for node in before.difference(&chosen) {
            self.leave(now, *node, &blobs);
        }
        for node in chosen.difference(&before) {
            self.peer(*node).failures = 0;
            blobs.iter().for_each(|blob| self.ask_about(*node, *blob));
        }
    }

    /// Somebody else has taken a node's place. Who chose this one stays.
    fn leave(&mut self, now: u64, node: NodeId, blobs: &[BlobId]) {
        let others = |job: &&Job| job.is_running() && job.neighbourhood.neighbours.contains(&node);
        let needed: HashSet<BlobId> =
            self.jobs.values().filter(others).flat_map(|job| job.missing.iter().copied()).collect();
        let Some(peer) = self.peers.get_mut(&node) else { return };
        for blob in blobs.iter().filter(|blob| !needed.contains(*blob) && !peer.interested.contains(*blob)) {
            peer.to_ask.remove(blob);
            peer.unanswered.remove(blob);
            peer.expected.remove(blob);
            if peer.told.remove(blob) {
                peer.to_end.insert(*blob);
                self.to_tell.insert(node);
                self.planner.handle_have_not(now, &node, blob);
            }
        }
    }

    /// Looks whether jobs with many candidates talk to the right ones.
    pub(super) fn look_after_crowds(&mut self, now: u64) {
        let due = |job: &&Job| {
            let crowd = &job.neighbourhood;
            job.is_running() && now >= crowd.look_at && crowd.candidates.len() > crowd.neighbours.len()
        };
        let due: Vec<JobId> = self.jobs.values().filter(due).map(|job| job.id).collect();
        due.into_iter().for_each(|id| self.choose_neighbours(now, id));
    }

    /// A node did something that may put it out for a while.
    pub(super) fn suspect(&mut self, now: u64, node: NodeId, fault: Fault, reason: String) {
        if !self.quarantine.record_fault(now, node, fault, reason) {
            return;
        }
        let reason = self.quarantine.get(&node).map(|record| record.reason.clone()).unwrap_or_default();
        tracing::warn!(peer = %node, reason, "a peer is temporarily quarantined");
        // What is on its way is cancelled by actions.
        self.planner.recall_source(now, &node);
        self.planner.remove_source(now, &node);
        self.held.retain(|held| held.node != node);
        let peer = self.peer(node);
        peer.source = false;
        peer.to_ask.clear();
        peer.unanswered.clear();
        peer.expected.clear();
        let told = std::mem::take(&mut peer.told);
        peer.to_end.extend(told);
        self.to_tell.insert(node);
        self.publish_quarantine();
    }

    /// Asks those again whose time is over.
    pub(super) fn let_back(&mut self, now: u64) {
        let back = self.quarantine.release_expired(now);
        if back.is_empty() {
            return;
        }
        for node in back {
            self.ask_about_all(node);
        }
        self.publish_quarantine();
    }

    fn publish_quarantine(&self) {
        let out = self.quarantine.all().map(|(node, record)| QuarantinedPeer {
            node: *node,
            reason: record.reason.clone(),
            until: self.epoch + Duration::from_micros(record.until),
            times: record.times,
        });
        self.shared.metrics.set_quarantined(out.collect());
    }

    /// What has come of the sources of a job that gets nothing.
    pub(super) fn outcomes(&self, job: &Job) -> Vec<Tried> {
        let others =
            job.neighbourhood.candidates.keys().filter(|node| !job.neighbourhood.neighbours.contains(*node));
        let all = job.neighbourhood.neighbours.iter().chain(others).take(TRIED_LISTED);
        all.map(|node| Tried { node: *node, outcome: self.outcome(job, node) }).collect()
    }

    fn outcome(&self, job: &Job, node: &NodeId) -> String {
        if let Some(record) = self.quarantine.get(node) {
            return format!("is temporarily quarantined: {}", record.reason);
        }
        let Some(peer) = self.peers.get(node) else {
            return "was not asked: other sources were chosen".to_owned();
        };
        if let Some(reason) = job.drop_reasons.get(node) {
            return (*reason).to_owned();
        }
        match &peer.lost {
            _ if peer.up && !peer.unanswered.is_empty() => "has not reported its content".to_owned(),
            _ if peer.up => "has none of the missing content".to_owned(),
            Some(reason) => format!("cannot be reached, tried {} times: {reason}", peer.failures.max(1)),
            None => "has not answered yet".to_owned(),
        }
    }
}
