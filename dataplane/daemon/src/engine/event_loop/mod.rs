//! The engine's event loop. It routes events to the parts that own the state, and runs their timers.

mod reads;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use velo_fabric::ring::Sleeper;
use velo_object::NodeId;
use velo_swarm::{ANNOUNCE_INTERVAL_US, Failure, Have};

use super::handle::Shared;
use super::inbox::Input;
use super::overload::{Overload, TIMER_SLACK_US};
use super::store_tasks::StoreTask;
use super::swarm::Swarm;
use super::task_queue::TaskQueue;
use super::transfers::Transfers;
use super::transport::Transport;
use super::verifiers::Verifiers;
use crate::coding::{Encoder, RequestPolicy};
use crate::session::{PeerMessage, SessionEvent};
use crate::verify::Report;
use crate::wait_times::Wait;

/// Maximum number of inputs, and of verdicts per verifier, in one iteration.
const MAX_BATCH_SIZE: usize = 512;
/// Interval between periodic checks.
const TICK_US: u64 = 100_000;
/// Interval at which the sessions of running jobs are marked as used.
const KEEP_SESSIONS_US: u64 = 5_000_000;
/// Minimum sleep timeout while there are no transfers.
const IDLE_SLEEP_US: u64 = 10 * TICK_US;
/// A wake-up costs more than the work for a piece. So a busy engine sleeps until events have come for 1/n of
/// the pieces in flight. The others keep the workers and verifiers busy.
const COALESCED_SHARE: usize = 4;
/// Maximum delay of a coalesced event.
const MAX_COALESCE_US: u64 = 10_000;

pub(super) struct Engine {
    pub(super) transfers: Transfers,
    pub(super) swarm: Swarm,
    pub(super) transport: Transport,
    pub(super) verifiers: Verifiers,
    pub(super) tasks: Arc<TaskQueue<StoreTask>>,
    pub(super) shared: Arc<Shared>,
    pub(super) sleeper: Sleeper,
    pub(super) coding: RequestPolicy,
    pub(super) encoder: Arc<Encoder>,
    pub(super) timers: Timers,
    /// Limit for the TCP streams that are added under load.
    pub(super) max_streams_per_peer: usize,
}

#[derive(Debug, Default)]
pub(super) struct Timers {
    next_announcement: u64,
    next_tick: u64,
    next_keep_sessions: u64,
    overload: Overload,
    /// Events are coalesced until this time. Each verdict extends it.
    coalesce_until: u64,
    /// The cause of the current wait and its start, while any job runs.
    wait: Option<(Wait, u64)>,
}

impl Engine {
    /// Runs until [`Input::Stop`], and then stops the other threads.
    pub(super) fn run(mut self) {
        while self.step() {
            if self.sleep().is_err() {
                self.shared
                    .metrics
                    .note("the engine cannot wait for its descriptors: falling back to polling");
            }
        }
        self.shared.inbox.close();
        self.transfers.end_all_jobs(self.shared.clock.now(), &mut self.swarm);
        self.transport.stop_workers();
        self.verifiers.stop();
        self.tasks.close();

        self.transport.stop_device_tasks();
    }

    fn sleep(&mut self) -> std::io::Result<()> {
        let now = self.shared.clock.now();
        let announce_at = self.swarm.announcer.has_updates().then_some(self.timers.next_announcement);
        let publish_at = self.transfers.jobs().next_deadline();
        let deadlines = [announce_at, publish_at, self.swarm.next_deadline()];
        let mut until = deadlines.into_iter().flatten().fold(self.timers.next_tick, u64::min);
        let no_transfers = self.transfers.wants().is_empty() && self.swarm.reads.is_empty();
        if no_transfers && announce_at.is_none() && publish_at.is_none() {
            until = until.max(now + IDLE_SLEEP_US);
        }
        let in_flight = self.transport.posted_reads() + self.verifiers.pending();
        let batch = if now < self.timers.coalesce_until { in_flight / COALESCED_SHARE } else { 0 };
        if batch > 0 {
            // Announcements and statuses wait for the batch too.
            until = self.swarm.next_deadline().unwrap_or(u64::MAX).min(self.timers.coalesce_until);
        }
        until = until.max(now) + if self.swarm.planner.is_overloaded() { TIMER_SLACK_US } else { 0 };
        self.shared.inbox.set_saturated(self.swarm.planner.is_saturated());
        self.sleeper.coalesce(batch as u32);
        let timeout = Duration::from_micros(until.saturating_sub(now));
        let has_work =
            || !self.shared.inbox.is_empty() || self.transport.has_events() || self.verifiers.has_verdicts();
        let slept = self.sleeper.sleep_unless(has_work, &[], Some(timeout));
        if let Some(late_us) = self.shared.clock.now().checked_sub(until).filter(|_| !timeout.is_zero()) {
            self.swarm.planner.set_overloaded(self.timers.overload.record(late_us));
        }
        slept
    }

    /// Runs one iteration. Returns false if the engine must stop.
    fn step(&mut self) -> bool {
        let now = self.shared.clock.now();
        if let Some((wait, since)) = self.timers.wait {
            self.shared.metrics.wait_times.add(wait, now - since);
        }
        // The engine must handle a piece's arrival before its verdict. Verdicts are therefore dequeued before
        // the worker events, but handled after them.
        let verdicts = self.verifiers.take_verdicts(MAX_BATCH_SIZE);
        for event in self.transport.take_events() {
            self.handle_worker_event(now, event);
        }
        for report in verdicts {
            self.timers.coalesce_until = now + MAX_COALESCE_US;
            self.verifiers.check_finished();
            match report {
                Report::Verdict(verdict) => self.transfers.handle_verdict(now, &mut self.swarm, verdict),
                Report::Prepared(unposted) => self.post_prepared(now, *unposted),
            }
        }
        for _ in 0..MAX_BATCH_SIZE {
            let Some(input) = self.shared.inbox.pop() else { break };
            if !self.handle_input(now, input) {
                return false;
            }
        }

        self.transfers.admit_queued(now, &mut self.swarm);
        self.swarm.flush(now);
        while let Some(action) = self.swarm.planner.poll(now) {
            self.execute(now, action);
        }
        self.swarm.request_credit();
        self.post_queued_reads(now);

        if now >= self.timers.next_announcement {
            self.timers.next_announcement = now + ANNOUNCE_INTERVAL_US;
            self.swarm.announcer.send_updates(now, self.transfers.wants(), &self.swarm.planner);
        }
        if now >= self.timers.next_tick {
            self.timers.next_tick = now + TICK_US;
            self.tick(now);
        }
        self.transfers.publish_if_due(now);
        self.transport.flush();
        self.verifiers.flush();
        self.timers.wait = (self.shared.running_jobs.load(Relaxed) > 0).then(|| (self.current_wait(), now));
        true
    }

    /// Returns false if the engine must stop.
    fn handle_input(&mut self, now: u64, input: Input) -> bool {
        let Self { transfers, swarm, transport, .. } = self;
        match input {
            Input::Pull(job, request) => transfers.start_job(now, swarm, job, *request),
            Input::AddSources(job, nodes, complete) => {
                transfers.add_sources(now, swarm, job, &nodes, complete)
            }
            Input::End(job, state) => transfers.end_job(now, swarm, job, state),
            Input::Withhold(job, blobs) => transfers.narrow_withheld(now, swarm, job, blobs),
            Input::Demand(blob) => transfers.demand_withheld(now, swarm, blob),
            Input::Want(blob, pieces) => transfers.want_pieces(now, swarm, blob, pieces),
            Input::Prioritize(blob, pieces) => {
                transfers.want_pieces(now, swarm, blob, vec![pieces.clone()]);
                swarm.planner.prioritize(now, &blob, pieces);
            }
            Input::ForceFabric(node, fabric, port) => {
                transport.force_fabric(now, node, fabric, port.as_deref())
            }
            Input::Stored(blob, size_bytes) => transfers.handle_stored(now, swarm, blob, size_bytes),
            Input::Limits(rates) => swarm.set_limits(now, rates),
            Input::Awaited(answer) => {
                _ = answer.send((swarm.planner.counters().verified, swarm.planner.awaited(now).collect()))
            }
            Input::Target(blob, answer) => _ = answer.send(transfers.wants().target(&blob)),
            Input::Supplied(target, index) => transfers.handle_supplied(now, swarm, &target, index),
            Input::Draft(change) => transfers.handle_draft_change(now, swarm, *change),
            Input::Session(event) => self.handle_session_event(now, *event),
            Input::StoreResult(result) => transfers.handle_store_result(now, swarm, *result),
            Input::DeviceResult(result) => transport.handle_device_result(now, *result),
            Input::Stop => return false,
        }
        true
    }

    fn handle_session_event(&mut self, now: u64, event: SessionEvent) {
        match event {
            SessionEvent::Up { node, address, incoming, keying } => {
                self.transport.handle_session_up(node, address, incoming, keying);
                self.swarm.handle_session_up(node, self.transfers.jobs(), self.transfers.wants());
            }
            SessionEvent::Down { node, reason } => {
                let unposted = self.transport.handle_session_down(node);
                self.swarm.handle_session_down(now, node, &reason, unposted);
            }
            SessionEvent::Credit { zone, bytes } => self.swarm.planner.handle_credit(now, &zone, bytes),
            SessionEvent::VersionMismatch { message } => self.shared.metrics.note(message),
            SessionEvent::Message { node, message } => self.handle_message(now, node, message),
            SessionEvent::Stream { node, stream } => self.transport.add_stream(now, node, stream),
        }
    }

    fn handle_message(&mut self, now: u64, node: NodeId, message: PeerMessage) {
        let jobs = self.transfers.jobs();
        let wants = self.transfers.wants();
        match message {
            PeerMessage::Interest { blobs } => self.swarm.handle_interest(node, blobs, wants),
            PeerMessage::Done { blobs } => {
                blobs.iter().for_each(|blob| self.swarm.announcer.unsubscribe(node, blob));
            }
            PeerMessage::Have { blob, size_bytes, have, holes } => {
                if self.swarm.handle_have(now, node, blob, Have { size_bytes, have, holes }) {
                    self.transport.set_source_count(self.swarm.source_count());
                    self.transport.prepare_paths(now, node);
                }
            }
            PeerMessage::HaveMore { blob, pieces } => {
                if self.swarm.handle_have_more(now, node, blob, &pieces) {
                    self.transport.prepare_paths(now, node);
                }
            }
            PeerMessage::HaveNot { blob } => self.swarm.handle_have_not(now, node, blob, jobs, wants),
            PeerMessage::Paths(message) => self.transport.handle_path_message(now, node, message),
        }
    }

    fn tick(&mut self, now: u64) {
        self.shared.ticks.fetch_add(1, Relaxed);
        self.transfers.refresh_sources(now, &mut self.swarm);
        if now >= self.timers.next_keep_sessions {
            self.timers.next_keep_sessions = now + KEEP_SESSIONS_US;
            self.swarm.keep_sessions(self.transfers.jobs());
        }
        self.transport.set_source_count(self.swarm.source_count());
        self.transport.maintain_paths(now);
        if let Some(result) = self.transport.calibrate(now, !self.swarm.reads.is_empty()) {
            self.tasks.push(StoreTask::SaveCalibration(result));
        }
        for tag in self.transport.take_pathless_reads(now) {
            self.swarm.fail_read(now, tag, Failure::PathClosed);
        }
        self.transfers.tick(now, &mut self.swarm);
        self.transport.scale_streams(self.max_streams_per_peer);
        self.transport.release_idle_memory();
        self.encoder.expire();
        self.update_gauges();
    }

    fn update_gauges(&self) {
        let metrics = &self.shared.metrics;
        let wants = self.transfers.wants();
        *metrics.planner.lock() = self.swarm.planner.counters();
        metrics.set_degraded(self.transport.degraded_fabrics());
        metrics.gauges.blobs_missing.store(wants.len() as u64, Relaxed);
        metrics.gauges.blobs_active.store(wants.admitted().len() as u64, Relaxed);
        metrics.gauges.reads_in_flight.store(self.swarm.reads.len() as u64, Relaxed);
        metrics.gauges.sources.store(self.swarm.source_count() as u64, Relaxed);
    }

    fn current_wait(&self) -> Wait {
        if self.transport.posted_reads() > 0 {
            Wait::Wire
        } else if self.verifiers.pending() > 0 {
            Wait::Verify
        } else if self.transfers.is_waiting_for_store() {
            Wait::Disk
        } else {
            Wait::Peers
        }
    }
}
