//! A simulated node, which drives its planner like velod's engine but without threads.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use rand::RngExt as _;
use rand::rngs::StdRng;
use velo_object::{NodeId, PIECE_BYTES, PieceSet};
use velo_swarm::{
    Action, Announcements, Arrival, Blame, BlobSpec, Candidate, Have, Known, Pace, PieceRequest, Planner,
    SourceInfo, neighbours,
};

use super::network::{Links, OUTBOARD, Read, Response};
use super::scenario::Scenario;
use super::world::{Announcement, Event, World, index_of, node_id};
use crate::sim::heap::{self, Account};

#[derive(Debug)]
pub(super) struct Node {
    pub(super) planner: Planner,
    pub(super) links: Links,
    pub(super) have: PieceSet,
    pub(super) outboard: bool,
    /// Nodes with an open session.
    pub(super) peers: BTreeSet<u32>,
    /// Nodes that receive this node's announcements.
    pub(super) announcements: Announcements<u32>,
    is_announcement_scheduled: bool,
    /// Announcements that the planner has not processed yet, with their senders.
    unread: Vec<(u32, Announcement)>,
    /// Earliest time of the next announcement.
    pub(super) next_announce_ns: u64,
    pub(super) pulls: bool,
    pub(super) alive: bool,
    /// Whether the node crashed without resetting its connections.
    pub(super) silent: bool,
    /// Incremented by each crash and restart.
    pub(super) epoch: u16,
    pub(super) wakes_ns: u64,
    /// Offset of the node's clock.
    pub(super) clock_us: u64,
    pub(super) finished_ns: Option<u64>,
    /// Corrupt units.
    pub(super) damaged: BTreeSet<u64>,
    pub(super) lies: bool,
    /// Sources that the planner has dropped.
    pub(super) banned: BTreeSet<u32>,
}

impl Node {
    pub(super) fn new(scenario: &Scenario, node_index: usize, rng: &mut StdRng) -> Self {
        let full = scenario.nodes[node_index].full;
        let units = scenario.units();
        Self {
            planner: Planner::new(node_id(node_index), scenario.limits(), rng.random()),
            links: Links::default(),
            have: if full { PieceSet::full(units) } else { PieceSet::new(units) },
            outboard: full,
            peers: BTreeSet::new(),
            announcements: Announcements::default(),
            is_announcement_scheduled: false,
            unread: Vec::new(),
            next_announce_ns: 0,
            pulls: false,
            alive: true,
            silent: false,
            epoch: 0,
            wakes_ns: u64::MAX,
            clock_us: 0,
            finished_ns: full.then_some(0),
            damaged: BTreeSet::new(),
            lies: false,
            banned: BTreeSet::new(),
        }
    }

    /// Calls the planner, and counts the memory that it allocates.
    fn plan<R>(&mut self, call: impl FnOnce(&mut Planner) -> R) -> R {
        heap::charge(Account::Planner, || call(&mut self.planner))
    }
}

impl World {
    /// Returns the time on a node's own clock, in microseconds.
    pub(super) fn clock(&self, node_index: u32) -> u64 {
        self.now / 1000 + self.nodes[node_index as usize].clock_us
    }

    pub(super) fn handle_event(&mut self, event: Event) {
        match event {
            Event::Begin(node_index) => self.begin(node_index),
            Event::Session(a, b) => self.session(a, b),
            Event::Request(read) => self.handle_request(read),
            Event::Sent(server) => self.sent(server),
            Event::Crossed(read) => self.receive(read),
            Event::Arrived(read) => self.arrived(read),
            Event::Announcement { from, to, announcement } => {
                to.into_iter().for_each(|to| self.handle_announcement(from, to, &announcement))
            }
            Event::Announce(node_index) => self.announce(node_index),
            Event::Wake(node_index) => {
                if self.nodes[node_index as usize].wakes_ns <= self.now {
                    self.nodes[node_index as usize].wakes_ns = u64::MAX;
                    self.poll_planner(node_index);
                }
            }
            Event::Failed(read, failure) => {
                if self.nodes[read.reader as usize].epoch == read.epochs[0] {
                    let now = self.clock(read.reader);
                    self.nodes[read.reader as usize]
                        .plan(|planner| planner.handle_failed(now, read.tag, failure));
                    self.poll_planner(read.reader);
                }
            }
            Event::Lost { at: node_index, peer } => self.lost(node_index, peer),
            Event::Fault(number) => self.fault(number),
        }
    }

    /// Starts a node's transfer. All other nodes are candidate sources.
    fn begin(&mut self, node_index: u32) {
        let now = self.clock(node_index);
        let node = &mut self.nodes[node_index as usize];
        if !node.alive {
            return;
        }
        let known = if node.outboard { Known::Outboard(self.size) } else { Known::Size(self.size) };
        let spec = BlobSpec { blob: self.blob, known, have: Some(node.have.clone()), priority: 0 };
        node.pulls = true;
        assert!(node.plan(|planner| planner.add_blob(now, spec)), "one blob");
        let others = (0..self.nodes.len() as u32).filter(|other| *other != node_index);
        let candidates: Vec<Candidate> = others
            .map(|other| Candidate {
                node: node_id(other as usize),
                distance: self.distance(node_index, other),
                full: self.scenario.nodes[other as usize].full,
            })
            .collect();
        let (gateways, chosen) = neighbours(&node_id(node_index as usize), &self.blob, &candidates, 0);
        self.nodes[node_index as usize].planner.set_gateways(now, &self.blob, gateways);
        for node in chosen {
            let other = index_of(&node) as u32;
            let latency = 3 * self.latency(node_index, other);
            self.push(self.now + latency, Event::Session(node_index, other));
        }
        self.poll_planner(node_index);
    }

    /// Opens a session. Both nodes exchange have-maps and subscribe to announcements.
    fn session(&mut self, a: u32, b: u32) {
        let exists = self.nodes[a as usize].peers.contains(&b) && self.nodes[b as usize].peers.contains(&a);
        if exists || !self.can_connect(a, b) {
            return;
        }
        self.nodes[a as usize].peers.insert(b);
        self.nodes[b as usize].peers.insert(a);
        for (from, to) in [(a, b), (b, a)] {
            if self.nodes[from as usize].finished_ns.is_none() {
                self.nodes[from as usize].announcements.subscribe(to);
            }
            if self.nodes[to as usize].finished_ns.is_some() {
                continue;
            }
            let info = SourceInfo { distance: self.distance(from, to) };
            let (have, holes) = self.advertised(from);
            let have = Have { size_bytes: Some(self.size), have, holes };
            let node = node_id(from as usize);
            let blob = self.blob;
            let now = self.clock(to);
            self.nodes[to as usize].plan(|planner| {
                planner.add_source(now, node, info);
                planner.handle_have(now, &node, &blob, have);
            });
            self.poll_planner(to);
        }
    }

    pub(super) fn distance(&self, a: u32, b: u32) -> u8 {
        if self.scenario.nodes[a as usize].zone == self.scenario.nodes[b as usize].zone { 1 } else { 2 }
    }

    fn latency(&self, a: u32, b: u32) -> u64 {
        let far = self.distance(a, b) > 1;
        1000 * if far { self.scenario.wan.latency_us } else { self.scenario.latency_us }
    }

    /// Returns the transmission time in nanoseconds. `bytes` is scaled from pieces to units first.
    fn transmission_ns(&self, bytes: u32, rate: f64) -> u64 {
        let real = f64::from(bytes) * (self.scenario.unit_bytes as f64 / PIECE_BYTES as f64);
        (real / rate * 1e9) as u64
    }

    /// Executes the actions of a node's planner.
    pub(super) fn poll_planner(&mut self, node_index: u32) {
        let now = self.clock(node_index);
        let node = &mut self.nodes[node_index as usize];
        for (from, announcement) in node.unread.drain(..) {
            let from = node_id(from as usize);
            heap::charge(Account::Planner, || {
                node.planner.handle_have_more(now, &from, &self.blob, &announcement)
            });
        }
        while let Some(action) = self.nodes[node_index as usize].plan(|planner| planner.poll(now)) {
            match action {
                Action::ReadOutboard { tag, node, bytes, .. } => {
                    self.send_request(node_index, &node, tag, OUTBOARD, bytes as u32)
                }
                Action::ReadPiece { tag, node, index, len, .. } => {
                    self.send_request(node_index, &node, tag, index as u32, len)
                }
                Action::CheckHole { tag, .. } => {
                    // The content has no holes.
                    let blame = self.nodes[node_index as usize].planner.handle_bad_piece(now, tag);
                    self.blame(blame);
                }
                Action::BlobReady { .. } => {
                    let node = &mut self.nodes[node_index as usize];
                    assert!(node.have.is_full(), "ready without all pieces");
                    node.finished_ns = Some(self.now);
                    self.unfinished -= 1;
                    self.update_trace(u64::from(node_index));
                }
                Action::Cancel { tag, node } => {
                    let links = &mut self.nodes[index_of(&node)].links;
                    if let Some(response) = links.uplink.cancel(node_index, tag) {
                        links.end(self.now, &response);
                    }
                }
                Action::Drop { node, .. } => {
                    self.nodes[node_index as usize].banned.insert(index_of(&node) as u32);
                }
                other => panic!("not expected of a blob whose size is known: {other:?}"),
            }
        }
        let node = &mut self.nodes[node_index as usize];
        if self.scenario.content.is_some() {
            let peak = &mut self.peak_usage;
            let usage = node.planner.usage();
            peak.bytes_in_flight = peak.bytes_in_flight.max(usage.bytes_in_flight);
            peak.reads_per_source = peak.reads_per_source.max(usage.reads_per_source);
            peak.sources = peak.sources.max(usage.sources);
            peak.map_words_per_source = peak.map_words_per_source.max(usage.map_words_per_source);
        }
        let Some(due) = node.planner.next_deadline() else { return };
        let due = 1000 * (due.saturating_sub(node.clock_us) + self.scenario.delay_us);
        if due < node.wakes_ns {
            node.wakes_ns = due;
            self.push(due.max(self.now), Event::Wake(node_index));
        }
    }

    fn blame(&mut self, blame: Option<Blame>) {
        let Some(blame) = blame else { return };
        let charged = &self.nodes[index_of(&blame.node)];
        self.false_accusations += u64::from(charged.damaged.is_empty() && !charged.lies);
    }

    fn send_request(&mut self, reader: u32, node: &NodeId, tag: u64, index: u32, bytes: u32) {
        let server = index_of(node) as u32;
        let epochs = [self.nodes[reader as usize].epoch, self.nodes[server as usize].epoch];
        let read = Read { tag, index, bytes, reader, server, epochs };
        let latency = self.latency(reader, server) + self.delay(reader, server);
        self.push(self.now + latency, Event::Request(read));
    }

    fn handle_request(&mut self, read: Read) {
        let server = &mut self.nodes[read.server as usize];
        if server.epoch != read.epochs[1] || !server.alive {
            // After a crash that is not silent, the end of the session fails the read.
            if server.silent {
                self.stall(read);
            }
            return;
        }
        let exists = if read.index == OUTBOARD {
            server.outboard
        } else {
            server.have.contains(u64::from(read.index))
        };
        if !exists {
            let latency = self.latency(read.server, read.reader);
            self.push(self.now + latency, Event::Failed(read, velo_swarm::Failure::NotHere));
        } else if self.is_cut(read.reader, read.server) {
            self.stall(read);
        } else {
            self.send(read);
        }
    }

    fn send(&mut self, read: Read) {
        let duration_ns = self.transmission_ns(read.bytes, self.scenario.nodes[read.server as usize].up);
        let is_remote = self.distance(read.server, read.reader) > 1;
        let server = &mut self.nodes[read.server as usize];
        let mut sending = None;
        let is_piece = self.scenario.unit_bytes == PIECE_BYTES;
        if is_piece && read.index != OUTBOARD {
            let peer = node_id(read.reader as usize);
            let is_complete = server.finished_ns.is_some();
            let request = PieceRequest { peer, blob: self.blob, index: read.index.into(), is_complete };
            sending = server.links.sends.begin(self.now / 1000, request, || is_remote);
            if sending.is_none() {
                let latency = self.latency(read.server, read.reader);
                return self.push(self.now + latency, Event::Failed(read, velo_swarm::Failure::Busy));
            }
        }
        let flow = if is_piece { read.reader } else { 0 };
        server.links.uplink.push(self.now, flow, Response { read, sending, duration_ns });
        self.schedule_uplink(read.server);
    }

    fn schedule_uplink(&mut self, server: u32) {
        let links = &mut self.nodes[server as usize].links;
        if let Some(due) = links.uplink.next_end_ns().map(|due| due.max(self.now))
            && links.sent_at_ns.is_none_or(|scheduled| due < scheduled)
        {
            links.sent_at_ns = Some(due);
            self.push(due, Event::Sent(server));
        }
    }

    fn sent(&mut self, server: u32) {
        if self.nodes[server as usize].links.sent_at_ns.take_if(|due| *due <= self.now).is_none() {
            return;
        }
        while let Some(response) = self.nodes[server as usize].links.uplink.pop(self.now) {
            let links = &mut self.nodes[server as usize].links;
            links.sent_bytes += u64::from(response.read.bytes);
            links.end(self.now, &response);
            self.forward(response.read);
        }
        self.schedule_uplink(server);
    }

    fn forward(&mut self, read: Read) {
        if self.distance(read.server, read.reader) > 1 {
            let latency = self.latency(read.server, read.reader);
            let duration_ns = self.transmission_ns(read.bytes, self.scenario.wan.rate);
            let zone = |node_index: u32| self.scenario.nodes[node_index as usize].zone;
            let from = zone(read.server);
            let to = zone(read.reader);
            let across = self.wan_links.cross(self.now, from, to, u64::from(read.bytes), duration_ns);
            self.push(across + latency, Event::Crossed(read));
        } else {
            self.receive(read);
        }
    }

    /// Queues a read on the reader's downlink. An idle downlink receives while the uplink sends, so it adds
    /// no time.
    fn receive(&mut self, read: Read) {
        if self.is_cut(read.reader, read.server) {
            return self.stall(read);
        }
        let duration_ns = self.transmission_ns(read.bytes, self.scenario.nodes[read.reader as usize].down);
        let engine_ns = self.transmission_ns(read.bytes, 1e9 / self.scenario.engine_s_per_gb);
        let near = self.distance(read.server, read.reader) <= 1;
        let latency = if near { 1000 * self.scenario.latency_us } else { 0 };
        let delay = self.delay(read.server, read.reader);
        let links = &mut self.nodes[read.reader as usize].links;
        links.down_free_ns = (links.down_free_ns + duration_ns).max(self.now + latency);
        links.engine_free_ns = links.engine_free_ns.max(links.down_free_ns) + engine_ns;
        let arrival_ns = links.engine_free_ns + delay;
        self.push(arrival_ns, Event::Arrived(read));
    }

    fn arrived(&mut self, read: Read) {
        let blob = self.blob;
        let now = self.clock(read.reader);
        self.update_trace(read.tag ^ u64::from(read.index) << 40 ^ u64::from(read.reader) << 20);
        let node = &mut self.nodes[read.reader as usize];
        if node.epoch != read.epochs[0] || !node.alive {
            return;
        }
        let index = u64::from(read.index);
        if read.index == OUTBOARD {
            node.outboard = true;
            node.plan(|planner| planner.handle_outboard(now, read.tag));
        } else if node.plan(|planner| planner.handle_piece_read(now, read.tag, read.bytes)) == Arrival::Check
        {
            if self.is_good(read.server, index) {
                self.store(read.reader, index, read.tag);
                self.nodes[read.reader as usize].plan(|planner| planner.handle_verified(now, &blob, index));
            } else {
                let blame = self.nodes[read.reader as usize].planner.handle_bad_piece(now, read.tag);
                self.blame(blame);
            }
        }
        self.poll_planner(read.reader);
    }

    fn is_good(&mut self, server: u32, index: u64) -> bool {
        let Some(content) = self.scenario.content.clone() else { return true };
        let damaged = self.nodes[server as usize].damaged.contains(&index);
        let (accepted, correct) = content.check(index, damaged);
        self.bad_pieces += u64::from(accepted && !correct);
        accepted
    }

    fn store(&mut self, node_index: u32, index: u64, tag: u64) {
        let node = &mut self.nodes[node_index as usize];
        assert!(node.have.insert(index), "verified twice");
        node.announcements.push((index, false), node.planner.is_first_copy(tag));
        self.schedule_announcement(node_index);
    }

    fn schedule_announcement(&mut self, node_index: u32) {
        let node = &mut self.nodes[node_index as usize];
        if node.announcements.is_pending() && !std::mem::replace(&mut node.is_announcement_scheduled, true) {
            let due = node.next_announce_ns.max(self.now);
            node.next_announce_ns = due + 1000 * self.scenario.announce_interval_us;
            self.push(due, Event::Announce(node_index));
        }
    }

    pub(super) fn announce(&mut self, from: u32) {
        let Node { planner, announcements, is_announcement_scheduled, .. } = &mut self.nodes[from as usize];
        *is_announcement_scheduled = false;
        // A larger unit has enough pieces to give every subscriber its turn.
        let pace = if self.scenario.unit_bytes == PIECE_BYTES { planner.pace() } else { Pace::IMMEDIATE };
        let has = |to: u32, index| planner.source_has(&node_id(to as usize), &self.blob, index);
        // Messages of one length are equal.
        let mut messages: BTreeMap<usize, (Announcement, Vec<u32>)> = BTreeMap::new();
        announcements.send(self.now / 1000, pace, has, |to, pieces| {
            messages.entry(pieces.len()).or_insert_with(|| (Rc::new(pieces.to_vec()), Vec::new())).1.push(to);
        });
        for (announcement, recipients) in messages.into_values() {
            self.announcements += recipients.len() as u64;
            let mut by_latency: BTreeMap<u64, Vec<u32>> = BTreeMap::new();
            for to in recipients {
                by_latency.entry(self.latency(from, to) + self.delay(from, to)).or_default().push(to);
            }
            for (latency, to) in by_latency {
                self.push(
                    self.now + latency,
                    Event::Announcement { from, to, announcement: Rc::clone(&announcement) },
                );
            }
        }
        self.schedule_announcement(from);
    }

    fn handle_announcement(&mut self, from: u32, to: u32, announcement: &Announcement) {
        let cut = self.is_cut(from, to);
        let node = &mut self.nodes[to as usize];
        if node.finished_ns.is_none() && node.alive && !cut {
            node.unread.push((from, Rc::clone(announcement)));
            if self.scenario.delay_us == 0 {
                self.poll_planner(to);
            }
        }
    }
}
