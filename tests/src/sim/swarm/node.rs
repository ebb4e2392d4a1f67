//! A simulated node, which drives its planner like velod's engine but without threads.

use std::collections::BTreeSet;
use std::rc::Rc;

use rand::RngExt as _;
use rand::rngs::StdRng;
use velo_object::{NodeId, PIECE_BYTES, PieceSet};
use velo_swarm::{Action, Arrival, Blame, BlobSpec, Candidate, Have, Known, Planner, SourceInfo, neighbours};

use super::network::{Links, OUTBOARD, Read};
use super::setting::Setting;
use super::world::{Event, Hearers, News, World, node_id, place_of};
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
    pub(super) listeners: Vec<u32>,
    pub(super) news: Vec<(u64, bool)>,
    /// Announcements that the planner has not processed yet, with their senders.
    unread: Vec<(u32, News)>,
    /// Earliest time of the next announcement.
    pub(super) tells_ns: u64,
    pub(super) pulls: bool,
    pub(super) alive: bool,
    /// Whether the node crashed without resetting its connections.
    pub(super) silent: bool,
    /// Incremented by each crash and restart.
    pub(super) life: u16,
    pub(super) wakes_ns: u64,
    /// Offset of the node's clock.
    pub(super) clock_us: u64,
    pub(super) finished_ns: Option<u64>,
    /// Corrupt units.
    pub(super) damaged: BTreeSet<u64>,
    pub(super) lies: bool,
    /// Sources that the planner has dropped.
    pub(super) barred: BTreeSet<u32>,
}

impl Node {
    pub(super) fn new(setting: &Setting, at: usize, rng: &mut StdRng) -> Self {
        let full = setting.nodes[at].full;
        let units = setting.units();
        Self {
            planner: Planner::new(node_id(at), setting.limits(), rng.random()),
            links: Links::default(),
            have: if full { PieceSet::full(units) } else { PieceSet::new(units) },
            outboard: full,
            peers: BTreeSet::new(),
            listeners: Vec::new(),
            news: Vec::new(),
            unread: Vec::new(),
            tells_ns: 0,
            pulls: false,
            alive: true,
            silent: false,
            life: 0,
            wakes_ns: u64::MAX,
            clock_us: 0,
            finished_ns: full.then_some(0),
            damaged: BTreeSet::new(),
            lies: false,
            barred: BTreeSet::new(),
        }
    }

    /// Calls the planner, and counts the memory that it allocates.
    fn plan<R>(&mut self, call: impl FnOnce(&mut Planner) -> R) -> R {
        heap::charge(Account::Planner, || call(&mut self.planner))
    }
}

impl World {
    /// Returns the time on a node's own clock, in microseconds.
    pub(super) fn clock(&self, at: u32) -> u64 {
        self.now / 1000 + self.nodes[at as usize].clock_us
    }

    pub(super) fn happen(&mut self, event: Event) {
        match event {
            Event::Begin(at) => self.begin(at),
            Event::Session(a, b) => self.session(a, b),
            Event::Asked(read) => self.asked(read),
            Event::Sent(read) => self.sent(read),
            Event::Crossed(read) => self.receive(read),
            Event::Arrived(read) => self.arrived(read),
            Event::News { from, to: Hearers::One(to), news } => self.hear(from, to, &news),
            Event::News { from, to: Hearers::Zone(zone), news } => {
                for at in 0..self.nodes[from as usize].listeners.len() {
                    let to = self.nodes[from as usize].listeners[at];
                    if self.setting.nodes[to as usize].zone == zone {
                        self.hear(from, to, &news);
                    }
                }
            }
            Event::Tell(at) => self.tell(at),
            Event::Wake(at) => {
                if self.nodes[at as usize].wakes_ns <= self.now {
                    self.nodes[at as usize].wakes_ns = u64::MAX;
                    self.act(at);
                }
            }
            Event::Failed(read, failure) => {
                if self.nodes[read.reader as usize].life == read.lives[0] {
                    let now = self.clock(read.reader);
                    self.nodes[read.reader as usize]
                        .plan(|planner| planner.handle_failed(now, read.tag, failure));
                    self.act(read.reader);
                }
            }
            Event::Lost { at, peer } => self.lost(at, peer),
            Event::Fault(number) => self.fault(number),
        }
    }

    /// Starts a node's transfer. All other nodes are candidate sources.
    fn begin(&mut self, at: u32) {
        let now = self.clock(at);
        let node = &mut self.nodes[at as usize];
        if !node.alive {
            return;
        }
        let known = if node.outboard { Known::Outboard(self.size) } else { Known::Size(self.size) };
        let spec = BlobSpec { blob: self.blob, known, have: Some(node.have.clone()), priority: 0 };
        node.pulls = true;
        assert!(node.plan(|planner| planner.add_blob(now, spec)), "one blob");
        let others = (0..self.nodes.len() as u32).filter(|other| *other != at);
        let candidates: Vec<Candidate> = others
            .map(|other| Candidate {
                node: node_id(other as usize),
                distance: self.distance(at, other),
                full: self.setting.nodes[other as usize].full,
            })
            .collect();
        let (front, chosen) = neighbours(&node_id(at as usize), &self.blob, &candidates, 0);
        self.nodes[at as usize].planner.set_front(now, &self.blob, front);
        for node in chosen {
            let other = place_of(&node) as u32;
            let latency = 3 * self.latency(at, other);
            self.push(self.now + latency, Event::Session(at, other));
        }
        self.act(at);
    }

    /// Opens a session. Both nodes exchange have-maps and subscribe to announcements.
    fn session(&mut self, a: u32, b: u32) {
        let there = self.nodes[a as usize].peers.contains(&b) && self.nodes[b as usize].peers.contains(&a);
        if there || !self.can_meet(a, b) {
            return;
        }
        self.nodes[a as usize].peers.insert(b);
        self.nodes[b as usize].peers.insert(a);
        for (from, to) in [(a, b), (b, a)] {
            if self.nodes[from as usize].finished_ns.is_none() {
                self.nodes[from as usize].listeners.push(to);
            }
            if self.nodes[to as usize].finished_ns.is_some() {
                continue;
            }
            let info = SourceInfo { distance: self.distance(from, to) };
            let (have, holes) = self.said(from);
            let have = Have { size_bytes: Some(self.size), have, holes };
            let (node, blob, now) = (node_id(from as usize), self.blob, self.clock(to));
            self.nodes[to as usize].plan(|planner| {
                planner.add_source(now, node, info);
                planner.handle_have(now, &node, &blob, have);
            });
            self.act(to);
        }
    }

    pub(super) fn distance(&self, a: u32, b: u32) -> u8 {
        if self.setting.nodes[a as usize].zone == self.setting.nodes[b as usize].zone { 1 } else { 2 }
    }

    fn latency(&self, a: u32, b: u32) -> u64 {
        let far = self.distance(a, b) > 1;
        1000 * if far { self.setting.wan.latency_us } else { self.setting.latency_us }
    }

    /// Returns the transmission time in nanoseconds. `bytes` is scaled from pieces to units first.
    fn takes(&self, bytes: u32, rate: f64) -> u64 {
        let real = f64::from(bytes) * (self.setting.unit_bytes as f64 / PIECE_BYTES as f64);
        (real / rate * 1e9) as u64
    }

    /// Executes the actions of a node's planner.
    pub(super) fn act(&mut self, at: u32) {
        let now = self.clock(at);
        let node = &mut self.nodes[at as usize];
        for (from, news) in node.unread.drain(..) {
            let from = node_id(from as usize);
            heap::charge(Account::Planner, || node.planner.handle_have_more(now, &from, &self.blob, &news));
        }
        while let Some(action) = self.nodes[at as usize].plan(|planner| planner.poll(now)) {
            match action {
                Action::ReadOutboard { tag, node, bytes, .. } => {
                    self.ask(at, &node, tag, OUTBOARD, bytes as u32)
                }
                Action::ReadPiece { tag, node, index, len, .. } => {
                    self.ask(at, &node, tag, index as u32, len)
                }
                Action::TryHole { tag, .. } => {
                    // The content has no holes.
                    let blame = self.nodes[at as usize].planner.handle_bad_piece(now, tag);
                    self.blame(blame);
                }
                Action::BlobReady { .. } => {
                    let node = &mut self.nodes[at as usize];
                    assert!(node.have.is_full(), "ready without all pieces");
                    node.finished_ns = Some(self.now);
                    self.unfinished -= 1;
                    self.note(u64::from(at));
                }
                Action::Cancel { tag, node } => {
                    let server = &mut self.nodes[place_of(&node)];
                    server.links.queue.retain(|read| read.reader != at || read.tag != tag);
                }
                Action::Drop { node, .. } => {
                    self.nodes[at as usize].barred.insert(place_of(&node) as u32);
                }
                other => panic!("not expected of a blob whose size is known: {other:?}"),
            }
        }
        let node = &mut self.nodes[at as usize];
        if self.setting.content.is_some() {
            let (most, held) = (&mut self.held, node.planner.held());
            most.bytes_in_flight = most.bytes_in_flight.max(held.bytes_in_flight);
            most.reads_per_source = most.reads_per_source.max(held.reads_per_source);
            most.sources = most.sources.max(held.sources);
            most.map_words_per_source = most.map_words_per_source.max(held.map_words_per_source);
        }
        let Some(due) = node.planner.next_deadline() else { return };
        let due = 1000 * (due.saturating_sub(node.clock_us) + self.setting.late_us);
        if due < node.wakes_ns {
            node.wakes_ns = due;
            self.push(due.max(self.now), Event::Wake(at));
        }
    }

    fn blame(&mut self, blame: Option<Blame>) {
        let Some(blame) = blame else { return };
        let charged = &self.nodes[place_of(&blame.node)];
        self.false_charges += u64::from(charged.damaged.is_empty() && !charged.lies);
    }

    fn ask(&mut self, reader: u32, node: &NodeId, tag: u64, index: u32, bytes: u32) {
        let server = place_of(node) as u32;
        let lives = [self.nodes[reader as usize].life, self.nodes[server as usize].life];
        let read = Read { tag, index, bytes, reader, server, lives };
        let latency = self.latency(reader, server) + self.delay(reader, server);
        self.push(self.now + latency, Event::Asked(read));
    }

    fn asked(&mut self, read: Read) {
        let server = &mut self.nodes[read.server as usize];
        if server.life != read.lives[1] || !server.alive {
            // After a crash that is not silent, the end of the session fails the read.
            if server.silent {
                self.stall(read);
            }
            return;
        }
        let there = if read.index == OUTBOARD {
            server.outboard
        } else {
            server.have.contains(u64::from(read.index))
        };
        if !there {
            let latency = self.latency(read.server, read.reader);
            self.push(self.now + latency, Event::Failed(read, velo_swarm::Failure::NotHere));
        } else if self.is_cut(read.reader, read.server) {
            self.stall(read);
        } else if self.nodes[read.server as usize].links.sending.is_some() {
            self.nodes[read.server as usize].links.queue.push_back(read);
        } else {
            self.send(read);
        }
    }

    fn send(&mut self, read: Read) {
        let takes = self.takes(read.bytes, self.setting.nodes[read.server as usize].up);
        let links = &mut self.nodes[read.server as usize].links;
        links.sending = Some(read);
        links.sent_bytes += u64::from(read.bytes);
        self.push(self.now + takes, Event::Sent(read));
    }

    fn sent(&mut self, read: Read) {
        let server = &mut self.nodes[read.server as usize];
        if server.life != read.lives[1] {
            return;
        }
        server.links.sending = None;
        if let Some(next) = server.links.queue.pop_front() {
            self.send(next);
        }
        if self.distance(read.server, read.reader) > 1 {
            let latency = self.latency(read.server, read.reader);
            let takes = self.takes(read.bytes, self.setting.wan.rate);
            let zone = |at: u32| self.setting.nodes[at as usize].zone;
            let (from, to) = (zone(read.server), zone(read.reader));
            let across = self.between.cross(self.now, from, to, u64::from(read.bytes), takes);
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
        let takes = self.takes(read.bytes, self.setting.nodes[read.reader as usize].down);
        let near = self.distance(read.server, read.reader) <= 1;
        let latency = if near { 1000 * self.setting.latency_us } else { 0 };
        let delay = self.delay(read.server, read.reader);
        let links = &mut self.nodes[read.reader as usize].links;
        links.down_free_ns = (links.down_free_ns + takes).max(self.now + latency);
        let at = links.down_free_ns + delay;
        self.push(at, Event::Arrived(read));
    }

    fn arrived(&mut self, read: Read) {
        let (blob, now) = (self.blob, self.clock(read.reader));
        self.note(read.tag ^ u64::from(read.index) << 40 ^ u64::from(read.reader) << 20);
        let node = &mut self.nodes[read.reader as usize];
        if node.life != read.lives[0] || !node.alive {
            return;
        }
        let index = u64::from(read.index);
        if read.index == OUTBOARD {
            node.outboard = true;
            node.plan(|planner| planner.handle_outboard(now, read.tag));
        } else if node.plan(|planner| planner.handle_piece_read(now, read.tag, read.bytes)) == Arrival::Check
        {
            if self.is_good(read.server, index) {
                self.store(read.reader, index);
                self.nodes[read.reader as usize].plan(|planner| planner.handle_verified(now, &blob, index));
            } else {
                let blame = self.nodes[read.reader as usize].planner.handle_bad_piece(now, read.tag);
                self.blame(blame);
            }
        }
        self.act(read.reader);
    }

    fn is_good(&mut self, server: u32, index: u64) -> bool {
        let Some(content) = self.setting.content.clone() else { return true };
        let damaged = self.nodes[server as usize].damaged.contains(&index);
        let (taken, right) = content.check(index, damaged);
        self.bad_pieces += u64::from(taken && !right);
        taken
    }

    fn store(&mut self, at: u32, index: u64) {
        let node = &mut self.nodes[at as usize];
        assert!(node.have.insert(index), "verified twice");
        node.news.push((index, false));
        if node.news.len() == 1 {
            let due = node.tells_ns.max(self.now);
            node.tells_ns = due + 1000 * self.setting.news_us;
            self.push(due, Event::Tell(at));
        }
    }

    pub(super) fn tell(&mut self, from: u32) {
        let news = Rc::new(std::mem::take(&mut self.nodes[from as usize].news));
        if !self.lossy.is_empty() {
            for to in self.nodes[from as usize].listeners.clone() {
                let latency = self.latency(from, to) + self.delay(from, to);
                let to = Hearers::One(to);
                self.push(self.now + latency, Event::News { from, to, news: Rc::clone(&news) });
            }
            return;
        }
        let listeners = &self.nodes[from as usize].listeners;
        let zones: BTreeSet<u8> = listeners.iter().map(|to| self.setting.nodes[*to as usize].zone).collect();
        for zone in zones {
            let near = zone == self.setting.nodes[from as usize].zone;
            let latency = 1000 * if near { self.setting.latency_us } else { self.setting.wan.latency_us };
            let to = Hearers::Zone(zone);
            self.push(self.now + latency, Event::News { from, to, news: Rc::clone(&news) });
        }
    }

    fn hear(&mut self, from: u32, to: u32, news: &News) {
        let cut = self.is_cut(from, to);
        let node = &mut self.nodes[to as usize];
        if node.finished_ns.is_none() && node.alive && !cut {
            node.unread.push((from, Rc::clone(news)));
            if self.setting.late_us == 0 {
                self.act(to);
            }
        }
    }
}
