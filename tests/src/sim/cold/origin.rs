//! The joint download from the origin, modelled on `velo_upstream::imports::joint`.

use std::ops::Range;
use std::time::Duration;

use rand::RngExt as _;
use velo_object::PIECE_BYTES;
use velo_peers::drafts::{Board, Capacity, Note, PieceRanges, RUN_PIECES, Reply, Report, Source};
use velo_peers::readers::{READER_TIMEOUT, rank_readers};

use super::world::{Event, LATENCY_NS, World};

/// One-way latency to the origin.
const ORIGIN_LATENCY_NS: u64 = 10_000_000;
/// The number of runs that all nodes together download at a time. A real node finds its share by measuring.
const RUNS: usize = 64;

impl World {
    /// Returns the first node in the order of hosts that this one considers alive.
    fn host(&self, node_index: u32) -> u32 {
        let gone = &self.nodes[node_index as usize].gone;
        self.hosts.iter().copied().find(|host| !gone.contains(host)).unwrap_or(node_index)
    }

    pub(super) fn rank_hosts(&mut self) {
        let ranked = rank_readers(self.draft.as_bytes(), self.nodes.iter().map(|node| node.id).collect());
        self.hosts = ranked.iter().map(|id| self.indexes[id]).collect();
    }

    fn capacity(&self, running: usize) -> Capacity {
        let window = RUNS.div_ceil(self.nodes.len());
        let units = |pieces: u16| (u64::from(pieces) * PIECE_BYTES).div_ceil(self.scenario.unit_bytes) as u16;
        let [min_pieces, max_pieces] = RUN_PIECES.map(units);
        Capacity {
            runs: window.saturating_sub(running) as u16,
            window: window as u16,
            min_pieces,
            max_pieces,
        }
    }

    pub(super) fn send_report(&mut self, node_index: u32) {
        let now = self.instant();
        let host = self.host(node_index);
        let all = 0..self.units;
        let capacity = self.capacity(self.nodes[node_index as usize].reading.len());
        let node = &mut self.nodes[node_index as usize];
        if !node.alive || node.report_due_ns.take_if(|due_ns| *due_ns <= self.now).is_none() {
            return;
        }
        node.reported_ns = self.now;
        let mut report = node.participant.report(std::slice::from_ref(&all), node.reading.clone(), capacity);
        let has_source = node
            .planner
            .progress(&self.draft)
            .is_some_and(|progress| progress.in_flight > 0 || progress.sources > 0);
        let source = match node.peers.is_empty() {
            true => Source::None,
            false if has_source => Source::Found,
            false => Source::Missing,
        };
        report.lost =
            node.participant.lost(now, &PieceRanges::from_iter([all]), (&node.have, node.from_peers), source);
        self.push(self.now + LATENCY_NS, Event::Report { node: node_index, host, report: Box::new(report) });
    }

    pub(super) fn handle_report(&mut self, node_index: u32, host_index: u32, report: Report<()>) {
        let now = self.instant();
        let id = self.nodes[node_index as usize].id;
        let host = &mut self.nodes[host_index as usize];
        if !host.alive {
            let after = if host.silent { READER_TIMEOUT.as_nanos() as u64 } else { LATENCY_NS };
            return self.push(self.now + after, Event::NoReply { node: node_index, host: host_index });
        }
        let board = host.board.get_or_insert_with(|| Board::new(self.rng.random()));
        board.subscribe(id);
        let reply = board.handle(now, id, report);
        if board.has_segment() && !std::mem::replace(&mut host.is_sending_segments, true) {
            self.push(self.now + 2 * LATENCY_NS, Event::Segments(host_index));
        }
        self.push(self.now + LATENCY_NS, Event::Reply { node: node_index, reply: Box::new(reply) });
    }

    pub(super) fn send_segments(&mut self, host_index: u32) {
        let host = &mut self.nodes[host_index as usize];
        let Some(board) = host.board.as_mut().filter(|_| host.alive) else { return };
        let segments: Vec<_> = std::iter::from_fn(|| board.take_segment()).collect();
        segments.iter().for_each(|(segment, _)| board.settle(segment));
        let next_ns = self.now + board.segment_interval().as_nanos() as u64;
        host.is_sending_segments = !segments.is_empty();
        if host.is_sending_segments {
            self.push(next_ns, Event::Segments(host_index));
        }
        for (segment, receivers) in segments {
            for receiver in receivers {
                let node_index = self.indexes[&receiver];
                let node = &mut self.nodes[node_index as usize];
                node.participant.add_segment(segment.clone());
                if node.alive && node.report_due_ns.is_some() {
                    self.apply_segments(node_index);
                    self.poll_planner(node_index);
                }
            }
        }
    }

    fn apply_segments(&mut self, node_index: u32) {
        while let Some(reply) = self.nodes[node_index as usize].participant.next_relayed() {
            self.apply_notes(node_index, &reply);
        }
    }

    fn apply_notes(&mut self, node_index: u32, reply: &Reply<()>) {
        let node = &mut self.nodes[node_index as usize];
        node.participant.handle_reply(reply);
        for note in &reply.notes {
            match note {
                Note::Joined(peer) => node.peers.add(*peer),
                Note::Values(ranges, ()) => {
                    node.planner.expect(self.now / 1000, &self.draft, ranges.iter().cloned().flatten());
                }
                Note::Attestation(..) => {}
            }
        }
        for source in node.peers.take_sources() {
            self.connect(node_index, self.indexes[&source]);
        }
    }

    pub(super) fn replace_host(&mut self, node_index: u32, host: u32) {
        self.nodes[node_index as usize].gone.insert(host);
        self.schedule_report(node_index, self.now);
    }

    fn schedule_report(&mut self, node_index: u32, due_ns: u64) {
        self.nodes[node_index as usize].report_due_ns = Some(due_ns);
        self.push(due_ns.max(self.now), Event::ReportDue(node_index));
    }

    pub(super) fn handle_reply(&mut self, node_index: u32, reply: &Reply<()>) {
        if !self.nodes[node_index as usize].alive {
            return;
        }
        self.apply_notes(node_index, reply);
        self.apply_segments(node_index);
        let node = &mut self.nodes[node_index as usize];
        let missing: Vec<_> =
            reply.granted.iter().filter(|run| !node.have.contains_all((*run).clone())).collect();
        let due_ns = node.reported_ns + node.participant.intervals()[1].as_nanos() as u64;
        let goes_on = node.finished_ns.is_none() || node.participant.is_behind();
        missing.into_iter().for_each(|run| self.start_run(node_index, run.clone()));
        self.poll_planner(node_index);
        if goes_on {
            self.schedule_report(node_index, due_ns);
        }
    }

    /// Requests a run, and the pieces of it that a second node checks.
    fn start_run(&mut self, node_index: u32, run: Range<u64>) {
        let unit_bytes = self.scenario.unit_bytes;
        let bytes = self.scenario.size_bytes.min(run.end * unit_bytes) - run.start * unit_bytes;
        let node = &mut self.nodes[node_index as usize];
        node.reading.push(run.clone());
        let checked = node.spot_check.choose(bytes.div_ceil(PIECE_BYTES), || self.rng.random()).len() as u64;
        let bytes = bytes + checked * PIECE_BYTES;
        (self.reads, self.origin_bytes) = (self.reads + 1, self.origin_bytes + bytes);
        let duration_ns = (bytes as f64 / self.scenario.origin_rate * 1e9) as u64;
        self.origin_free_ns = self.origin_free_ns.max(self.now + ORIGIN_LATENCY_NS) + duration_ns;
        let arrival_ns = self.origin_free_ns + ORIGIN_LATENCY_NS * (1 + 2 * checked.min(1));
        self.push(arrival_ns, Event::Run { node: node_index, run, started_ns: self.now });
    }

    pub(super) fn handle_run(&mut self, node_index: u32, run: Range<u64>, started_ns: u64) {
        let node = &mut self.nodes[node_index as usize];
        if !node.alive {
            return;
        }
        node.reading.retain(|other| *other != run);
        node.participant.record_run(run.end - run.start, Duration::from_nanos(self.now - started_ns));
        node.participant.publish(Note::Values(vec![run.clone()], ()));
        let soonest_ns = node.reported_ns + node.participant.intervals()[0].as_nanos() as u64;
        if node.report_due_ns.is_some_and(|due_ns| soonest_ns < due_ns) {
            self.schedule_report(node_index, soonest_ns);
        }
        run.for_each(|index| self.add_piece(node_index, index));
        self.poll_planner(node_index);
    }
}
