//! This node's part of the overview.

use std::collections::HashMap;
use std::sync::Arc;

use velo_api::{
    LiveSnapshot, NodeList, NodeOverview, Overview, OverviewState, PolicyLag, RepositoryLag, RolloutProgress,
    SharedProblem, Straggler, ZoneTraffic,
};
use velo_core::cluster::Cluster;
use velo_core::replication::{Placer, Rollouts};
use velo_core::transfers::Transfers;
use velo_object::{NodeId, ObjectId};
use velo_repositories::Repositories;
use velo_runtime::now_ms;
use velo_socket::{JobState, JobStatus, Status};

use crate::observe::live::{LARGE_BYTES, Live};

/// Time for which a finished job counts towards its rollout.
const RETENTION_S: u64 = 3600;

/// The services from which the report is read.
pub(crate) struct Reporter {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) live: Arc<Live>,
    pub(crate) transfers: Arc<Transfers>,
    pub(crate) placer: Arc<Placer>,
    pub(crate) rollouts: Arc<Rollouts>,
    pub(crate) repositories: Arc<Repositories>,
}

/// Returns the time since a job has ended. Job ids are based on the start time.
fn idle_s(job: &JobStatus) -> u64 {
    if job.state.is_active() { 0 } else { now_ms().saturating_sub(job.job + job.elapsed_ms) / 1000 }
}

/// Rewords a message, which would otherwise seem to be about the node that displays it.
fn for_other_nodes(message: &str) -> String {
    message.replace("this node", "the node")
}

/// Selects the job that represents each content: a running one, or else the newest that had work to do.
fn representative_jobs(mut jobs: Vec<JobStatus>) -> HashMap<ObjectId, JobStatus> {
    // Small complete jobs are steps of a command, such as reading a file table.
    jobs.retain(|job| match job.state {
        JobState::Cancelled => false,
        JobState::Complete if job.total_bytes < LARGE_BYTES => false,
        _ => idle_s(job) < RETENTION_S,
    });
    jobs.sort_by_key(|job| (job.state.is_active(), job.job));
    let mut selected: HashMap<ObjectId, JobStatus> = HashMap::new();
    for job in jobs {
        let Some(&root) = job.roots.first() else { continue };
        let is_redundant = selected.get(&root).is_some_and(|earlier| {
            earlier.state == job.state && (job.received_bytes == 0 || job.total_bytes < earlier.total_bytes)
        });
        if !is_redundant {
            selected.insert(root, job);
        }
    }
    selected
}

impl Reporter {
    pub(super) async fn report(&self, samples: u16) -> Overview {
        let velod = self.cluster.peers().velod;
        let (jobs, status) =
            (velod.jobs().await.unwrap_or_default(), velod.status().await.unwrap_or_default());
        let snapshot = Arc::clone(&self.live.subscribe().borrow());
        let (profile, rates) = (&self.cluster.profile, &snapshot.rates);
        let node = NodeOverview {
            node: self.cluster.node.to_hex(),
            name: profile.name.clone(),
            zone: profile.zone.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            state: OverviewState::Alive,
            received: rates.received.values().sum::<u64>() + rates.cache + rates.origin,
            sent: rates.sent.values().sum(),
            store_used_bytes: snapshot.store_used_bytes,
            store_free_bytes: snapshot.store_free_bytes,
        };
        let problems = snapshot.problems.iter().map(|problem| SharedProblem {
            severity: problem.severity,
            text: for_other_nodes(&problem.text),
            nodes: NodeList::of(&profile.name),
        });
        let policies = self.placer.unmet_policies().into_iter().map(|(id, desired, report)| PolicyLag {
            id: id.to_string(),
            name: None,
            desired,
            present: report.present,
            moving: report.moving,
            deficit: report.deficit,
        });
        let repositories = self.repositories.known_copies().flat_map(|(name, copies)| {
            let behind = copies.into_iter().filter(|(_, copy)| copy.behind_updates > 0);
            behind.map(move |(node, copy)| RepositoryLag {
                name: name.clone(),
                behind_updates: copy.behind_updates,
                behind_ms: copy.behind_ms,
                nodes: NodeList::of(&self.cluster.name_of(&node)),
            })
        });
        Overview {
            throughput: self.live.throughput(samples.into()),
            nodes: vec![node],
            traffic: self.traffic(&snapshot, &status),
            rollouts: self.rollout_progress(jobs, &snapshot),
            policies: policies.collect(),
            repositories: repositories.collect(),
            problems: problems.collect(),
            ..Overview::default()
        }
    }

    /// Returns the traffic that this node receives, so that no byte is counted at both ends.
    fn traffic(&self, snapshot: &LiveSnapshot, status: &Status) -> Vec<ZoneTraffic> {
        let (roster, zone) = (self.cluster.roster(), &self.cluster.profile.zone);
        let links = snapshot.links.iter().filter_map(|link| {
            Some(ZoneTraffic {
                from: roster.get(&NodeId::from_hex(&link.node).ok()?)?.member.record.zone.clone(),
                to: zone.clone(),
                bytes_per_s: self.live.average_rate_from(&link.node),
                limit_bytes_per_s: None,
                rtt_us: link.rtt_us,
            })
        });
        let gauges = status.gauges.iter().filter_map(|(series, value)| {
            let (name, label) = series.strip_suffix('}')?.split_once("{zone=")?;
            Some(ZoneTraffic {
                // The escapes of a label are a subset of those of JSON.
                from: serde_json::from_str(label).ok()?,
                to: zone.clone(),
                bytes_per_s: 0,
                limit_bytes_per_s: (name == "zone_limit_bytes_per_second").then_some(*value),
                rtt_us: (name == "zone_round_trip_microseconds" && *value > 0).then_some(*value),
            })
        });
        links.chain(gauges).collect()
    }

    fn rollout_progress(&self, jobs: Vec<JobStatus>, snapshot: &LiveSnapshot) -> Vec<RolloutProgress> {
        let jobs = representative_jobs(jobs);
        let mut rollouts: HashMap<_, _> =
            jobs.iter().map(|(id, job)| (*id, self.job_progress(*id, job, snapshot))).collect();
        for goal in self.rollouts.goals() {
            let rollout = rollouts.entry(goal.id).or_default();
            (rollout.id, rollout.name) = (goal.id.to_string(), Some(goal.name.to_string()));
            (rollout.followed, rollout.nodes) = (true, 1);
            if goal.is_reached {
                self.set_state(rollout, State::Complete);
            } else if !jobs.get(&goal.id).is_some_and(|job| job.state.is_active()) {
                let pending = State::Waiting("fetching deltas or an earlier version, or about to start");
                self.set_state(rollout, goal.error.as_deref().map_or(pending, State::Failed));
            }
        }
        rollouts.into_values().collect()
    }

    fn job_progress(&self, id: ObjectId, job: &JobStatus, snapshot: &LiveSnapshot) -> RolloutProgress {
        let sampled = snapshot.transfers.iter().find(|transfer| transfer.job == job.job);
        let running = sampled.filter(|_| job.state == JobState::Running);
        let efficiency = self.live.efficiency.lock();
        let mut rollout = RolloutProgress {
            id: id.to_string(),
            name: sampled.map(|transfer| transfer.what.clone()).filter(|name| *name != id.to_string()),
            nodes: 1,
            size_bytes: job.total_bytes,
            done_permille: job.done_bytes.saturating_mul(1000).checked_div(job.total_bytes).unwrap_or(0),
            bytes_per_s: running.map_or(0, |transfer| transfer.bytes_per_s),
            left_s: running.and_then(|transfer| transfer.left_s),
            idle_s: Some(idle_s(job)),
            received_bytes: job.received_bytes,
            saved_by_deltas_bytes: self.transfers.saved_by_deltas_bytes(job.job),
            saved_by_coding_bytes: efficiency.saved_by_coding_bytes(job.job),
            sources: job.sources.iter().map(|(node, bytes)| (node.short(), *bytes)).collect(),
            receivers: (job.received_bytes > 0).then(|| self.cluster.node.short()).into_iter().collect(),
            ..RolloutProgress::default()
        };
        let state = match &job.state {
            JobState::Complete => State::Complete,
            JobState::Failed(error) => State::Failed(&error.message),
            _ if self.transfers.is_building(job.job) => State::Waiting("fetching and applying deltas"),
            _ if snapshot.rates.origin > snapshot.rates.received.values().sum::<u64>() => {
                State::Waiting("waiting for the origin")
            }
            JobState::Waiting => State::Waiting("waiting for a node that has the rest"),
            _ => State::Waiting(efficiency.bottleneck.unwrap_or("starting")),
        };
        self.set_state(&mut rollout, state);
        rollout
    }

    fn set_state(&self, rollout: &mut RolloutProgress, state: State<'_>) {
        let failed = matches!(state, State::Failed(_));
        (rollout.complete, rollout.failed) = (0, failed.into());
        rollout.slowest.clear();
        match state {
            State::Complete => (rollout.complete, rollout.done_permille) = (1, 1000),
            State::Waiting(reason) | State::Failed(reason) => rollout.slowest.push(Straggler {
                name: self.cluster.profile.name.clone(),
                zone: self.cluster.profile.zone.clone(),
                done_permille: rollout.done_permille,
                bytes_per_s: rollout.bytes_per_s,
                failed,
                reason: for_other_nodes(reason),
            }),
        }
    }
}

/// The state of a rollout on this node, with the reason if it is unfinished.
enum State<'a> {
    Complete,
    Waiting(&'a str),
    Failed(&'a str),
}
