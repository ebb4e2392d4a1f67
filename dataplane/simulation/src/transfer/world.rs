//! Hosts with an endpoint each, in a simulated network, driven in virtual time until all fetches are
//! complete.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use velo_fabric::packet::limits::{READS_PER_PATH, WINDOW_MAX_BYTES};
use velo_fabric::packet::port::{RxDatagram, ScatterTarget};
use velo_fabric::packet::protocol::seal::{PathKeys, PathName, PathSecret, Role};
use velo_fabric::packet::protocol::{Endpoint, EndpointOptions, Event, NewPath, Timestamp};
use velo_fabric::pool::{BUFFER_BYTES, Pool};
use velo_fabric::source::{LoadRequest, LoadResponse, Loaded, LoadedBytes, RequestId};
use velo_fabric::{Completion, PathId, Read, ReadKind, Refusal};
use velo_object::NodeId;

use super::content::{BLOB, piece};
use super::outcome::Outcome;
use super::reno::{Reno, RenoFlow, RenoOutcome};
use super::settings::Transfer;
use crate::network::{Host, LinkId, Network};

/// A number of bytes that one station fetches from another.
struct Fetch {
    station: usize,
    path: PathId,
    bytes: u64,
    reads: usize,
    next: u64,
    outstanding: usize,
    received_bytes: u64,
    /// When the path was validated and when the last byte came.
    started: Option<u64>,
    ended: Option<u64>,
}

/// A simulated data source with a limited number of buffers and a load delay. A read holds its buffer until
/// it is released.
struct SimulatedSource {
    buffers: usize,
    load_ns: u64,
    waiting: VecDeque<LoadRequest>,
    /// Reads that are being loaded, and when each is ready.
    loading: VecDeque<(u64, LoadRequest)>,
    held: Vec<RequestId>,
}

impl SimulatedSource {
    fn start_loading(&mut self, now: u64) {
        while self.held.len() < self.buffers
            && let Some(request) = self.waiting.pop_front()
        {
            self.held.push(request.id);
            self.loading.push_back((now + self.load_ns, request));
        }
    }

    fn release(&mut self, now: u64, id: RequestId) {
        self.waiting.retain(|request| request.id != id);
        self.held.retain(|held| *held != id);
        self.start_loading(now);
    }

    /// Returns the time at which the next response is ready.
    fn next_response(&self) -> u64 {
        self.loading.front().map_or(u64::MAX, |(at, _)| *at)
    }

    fn poll_response(&mut self, now: u64) -> Option<LoadResponse> {
        let (_, request) = if self.next_response() <= now { self.loading.pop_front()? } else { return None };
        let result = if request.blob == BLOB && request.offset_bytes.is_multiple_of(BUFFER_BYTES as u64) {
            let bytes = LoadedBytes::Shared(piece(request.offset_bytes / BUFFER_BYTES as u64).clone());
            Ok(Loaded { bytes, len: request.len, lease: Box::new(()) })
        } else {
            Err(Refusal::NotHere)
        };
        Some(LoadResponse { id: request.id, result })
    }
}

/// A host with an endpoint.
struct Station {
    host: Host,
    endpoint: Endpoint,
    content: SimulatedSource,
    /// Time of the next poll, unless a datagram arrives earlier.
    next_poll_ns: u64,
    /// Time at which the uplink has space again.
    writable_at: u64,
}

/// A network with stations.
pub struct World {
    /// The network.
    pub network: Network,
    seed: u64,
    datagram_max_bytes: usize,
    stations: Vec<Station>,
    /// The station of each host. Hosts of TCP flows have none.
    by_host: Vec<Option<usize>>,
    fetches: Vec<Fetch>,
    reno_flows: Vec<Reno>,
    pool: Pool,
    now: u64,
    error: Option<String>,
    violation: Option<String>,
    /// Unfinished fetches.
    unfinished_fetches: usize,
}

impl World {
    /// A network without stations.
    ///
    /// # Panics
    /// If there is no memory for the buffers.
    pub fn new(seed: u64, datagram_max_bytes: usize) -> Self {
        Self {
            network: Network::new(seed, datagram_max_bytes),
            seed,
            datagram_max_bytes,
            stations: Vec::new(),
            by_host: Vec::new(),
            fetches: Vec::new(),
            reno_flows: Vec::new(),
            pool: Pool::new(512 << 20).expect("address space"),
            now: 0,
            error: None,
            violation: None,
            unfinished_fetches: 0,
        }
    }

    fn next_address(&self) -> SocketAddr {
        let index = self.by_host.len() as u32;
        SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::from(0x0a00_0001 + index), 7_440))
    }

    /// Adds a station that sends through `up` and receives through `down`. Returns its number.
    pub fn add_station(
        &mut self,
        up: LinkId,
        down: LinkId,
        transfer: &Transfer,
        line_rate: Option<u64>,
    ) -> usize {
        let host = self.network.add_host(self.next_address(), up, down);
        let options = EndpointOptions {
            line_shares: 1,
            stall_timeout: transfer.stall_timeout,
            line_rate_bytes_per_s: line_rate,
            lossless: false,
            checksums: false,
            datagram_max_bytes: transfer.datagram_max_bytes,
            window_max_bytes: transfer.window_max_bytes,
            queue_target: transfer.queue_target,
            seed: self.seed.wrapping_mul(31).wrapping_add(host.index() as u64),
        };
        self.by_host.push(Some(self.stations.len()));
        let content = SimulatedSource {
            buffers: transfer.buffers,
            load_ns: transfer.load_time.as_nanos() as u64,
            waiting: VecDeque::new(),
            loading: VecDeque::new(),
            held: Vec::new(),
        };
        self.stations.push(Station {
            host,
            endpoint: Endpoint::new(options),
            content,
            next_poll_ns: 0,
            writable_at: 0,
        });
        self.stations.len() - 1
    }

    /// Opens a path between two stations and returns its number.
    ///
    /// # Panics
    /// If a station already has the largest number of paths.
    pub fn connect(&mut self, a: usize, b: usize, transfer: &Transfer) -> PathId {
        let id = self.fetches.len() as PathId + 1_000 * a as PathId;
        let number = |station: usize| (id as u32) << 8 | station as u32 & 0xff;
        let name = PathName { fabric: "sim", dialler: number(a), accepter: number(b) };
        let secret = PathSecret([id as u8; 32]);
        for (local, other, role) in [(a, b, Role::Dialler), (b, a, Role::Accepter)] {
            let path = NewPath {
                id,
                peer: NodeId::from_bytes([other as u8 + 1; 32]),
                remote: self.network.address(self.stations[other].host),
                keys: PathKeys::derive(&secret, &name, role, transfer.protection),
                datagram_max_bytes: transfer.datagram_max_bytes,
            };
            let added = self.stations[local].endpoint.add_path(Timestamp(self.now), path);
            added.expect("the path limit is not reached");
        }
        id
    }

    /// Makes station `a` fetch `bytes` from `b` over the path that was added last.
    pub fn fetch(&mut self, a: usize, b: usize, bytes: u64, reads: usize) {
        let path = self.fetches.len() as PathId + 1_000 * a as PathId;
        debug_assert!(self.stations[b].endpoint.path_info(path).is_some());
        self.unfinished_fetches += 1;
        self.fetches.push(Fetch {
            station: a,
            path,
            bytes,
            reads: reads.min(READS_PER_PATH),
            next: 0,
            outstanding: 0,
            received_bytes: 0,
            started: None,
            ended: None,
        });
    }

    /// Sets whether a station's reads on a path yield to other traffic.
    pub fn set_background(&mut self, station: usize, path: PathId, is_background: bool) {
        self.stations[station].endpoint.set_background(path, is_background);
    }

    /// Adds two hosts and a flow of TCP Reno between them. Returns the flow's number.
    pub fn add_reno(&mut self, from: (LinkId, LinkId), to: (LinkId, LinkId), flow: RenoFlow) -> usize {
        let sender = self.network.add_host(self.next_address(), from.0, from.1);
        self.by_host.push(None);
        let receiver = self.network.add_host(self.next_address(), to.0, to.1);
        self.by_host.push(None);
        self.reno_flows.push(Reno::new(sender, receiver, flow));
        self.reno_flows.len() - 1
    }

    /// The result of a TCP flow so far.
    pub fn reno_outcome(&self, number: usize) -> RenoOutcome {
        self.reno_flows[number].outcome(self.now)
    }

    /// The time in nanoseconds.
    pub fn now(&self) -> u64 {
        self.now
    }

    /// A station's endpoint.
    pub fn endpoint(&self, station: usize) -> &Endpoint {
        &self.stations[station].endpoint
    }

    /// All links.
    pub fn links(&self) -> Vec<LinkId> {
        self.network.links().collect()
    }

    /// The host of a station.
    pub fn host(&self, station: usize) -> Host {
        self.stations[station].host
    }

    /// The bytes that each fetch has received, in the order of the calls of [`fetch`](Self::fetch).
    pub fn fetched(&self) -> Vec<u64> {
        self.fetches.iter().map(|fetch| fetch.received_bytes).collect()
    }

    /// Runs until all fetches are complete, one has failed, or the time is `limit`.
    pub fn run(&mut self, limit: Duration) {
        let limit = limit.as_nanos() as u64;
        for station in 0..self.stations.len() {
            self.poll_station(station);
        }
        while self.unfinished_fetches > 0 && self.error.is_none() && self.violation.is_none() {
            if !self.step(limit) {
                self.error = Some(format!("not done after {limit} ns"));
            }
        }
    }

    /// Runs until the time is `until` nanoseconds, whether or not the fetches are complete.
    pub fn run_until(&mut self, until: u64) {
        for station in 0..self.stations.len() {
            self.poll_station(station);
        }
        while self.step(until) {}
        self.now = self.now.max(until);
    }

    /// Processes the next event. Returns false if there is none before `limit`.
    fn step(&mut self, limit: u64) -> bool {
        let wakes = self.stations.iter().map(|station| station.next_poll_ns);
        let wake = wakes
            .chain(self.reno_flows.iter().map(Reno::next_timeout))
            .min()
            .unwrap_or(u64::MAX)
            .max(self.now);
        let event = self.network.next_event().map_or(u64::MAX, |at| at.0);
        let at = wake.min(event);
        if at > limit {
            return false;
        }
        if event <= wake {
            if let Some(delivery) = self.network.poll(Timestamp(event)) {
                self.now = delivery.at.0;
                let index = delivery.to.index();
                match self.by_host[index] {
                    Some(station) => {
                        receive(&mut self.stations[station].endpoint, Timestamp(self.now), delivery.arrival);
                        self.poll_station(station);
                    }
                    None => {
                        let now = self.now;
                        let to = delivery.to;
                        let bytes = delivery.arrival.datagram.to_vec();
                        for reno in &mut self.reno_flows {
                            reno.handle_arrival(now, to, &bytes, &mut self.network);
                        }
                    }
                }
            }
            self.now = self.now.max(event);
            return true;
        }
        self.now = wake;
        for station in 0..self.stations.len() {
            if self.stations[station].next_poll_ns <= wake {
                self.poll_station(station);
            }
        }
        for reno in &mut self.reno_flows {
            reno.handle_timeout(wake, &mut self.network);
        }
        true
    }

    /// Runs a station's timers, handles its events and sends its datagrams.
    fn poll_station(&mut self, index: usize) {
        let now = Timestamp(self.now);
        let station = &mut self.stations[index];
        if station.endpoint.poll_timeout().is_some_and(|at| at <= now) {
            station.endpoint.handle_timeout(now);
        }
        loop {
            let station = &mut self.stations[index];
            if let Some(event) = station.endpoint.poll_event() {
                self.handle_event(index, event);
            } else if let Some(response) = station.content.poll_response(now.0) {
                station.endpoint.respond(now, response);
            } else {
                break;
            }
        }
        let station = &mut self.stations[index];
        station.next_poll_ns = u64::MAX;
        loop {
            station.writable_at = self.network.writable_at(station.host).0;
            if station.writable_at > now.0 {
                station.next_poll_ns = station.writable_at;
                break;
            }
            let endpoint = &mut station.endpoint;
            if !self.network.send(now, station.host, |buffer| endpoint.poll_transmit(now, buffer)) {
                break;
            }
        }
        let timeout = station.endpoint.poll_timeout().map_or(u64::MAX, |at| at.0.max(now.0 + 1));
        station.next_poll_ns = station.next_poll_ns.min(timeout).min(station.content.next_response());
    }

    fn handle_event(&mut self, index: usize, event: Event) {
        let now = Timestamp(self.now);
        match event {
            Event::Request(request) => {
                let content = &mut self.stations[index].content;
                content.waiting.push_back(request);
                content.start_loading(now.0);
            }
            Event::Release { id, .. } => self.stations[index].content.release(now.0, id),
            Event::Proven { path } => {
                let Some(number) = self.fetch_of(index, path) else { return };
                self.fetches[number].started = Some(now.0);
                self.post_reads(number);
            }
            Event::Completion(Completion::Read { path, tag, buffer, result }) => {
                let Some(number) = self.fetch_of(index, path) else { return };
                let fetch = &mut self.fetches[number];
                fetch.outstanding -= 1;
                match result {
                    Ok(len) => {
                        let expected =
                            (fetch.bytes - tag * BUFFER_BYTES as u64).min(BUFFER_BYTES as u64) as usize;
                        if buffer.as_ref() != &piece(tag)[..expected] || len as usize != expected {
                            self.violation = Some(format!("piece {tag} of fetch {number} is corrupted"));
                            return;
                        }
                        fetch.received_bytes += u64::from(len);
                        if fetch.received_bytes == fetch.bytes {
                            fetch.ended = Some(now.0);
                            self.unfinished_fetches -= 1;
                        }
                    }
                    Err(error) => self.error = Some(format!("read {tag} of fetch {number}: {error}")),
                }
                drop(buffer);
                self.post_reads(number);
                self.check_bounds(index, path);
            }
            Event::Completion(Completion::PathClosed { path, error, .. }) => {
                self.error = Some(format!("path {path}: {error}"));
            }
            Event::Completion(Completion::PathValidated { .. }) => {}
        }
    }

    fn fetch_of(&self, station: usize, path: PathId) -> Option<usize> {
        self.fetches.iter().position(|fetch| fetch.station == station && fetch.path == path)
    }

    fn post_reads(&mut self, number: usize) {
        let fetch = &mut self.fetches[number];
        while fetch.outstanding < fetch.reads && fetch.next * (BUFFER_BYTES as u64) < fetch.bytes {
            let offset_bytes = fetch.next * BUFFER_BYTES as u64;
            let len = (fetch.bytes - offset_bytes).min(BUFFER_BYTES as u64) as u32;
            let Some(buffer) = self.pool.take() else { return };
            let read =
                Read { tag: fetch.next, blob: BLOB, read_kind: ReadKind::Blob, offset_bytes, len, buffer };
            let endpoint = &mut self.stations[fetch.station].endpoint;
            if endpoint.post_read(Timestamp(self.now), fetch.path, read).is_err() {
                return;
            }
            fetch.next += 1;
            fetch.outstanding += 1;
        }
    }

    fn check_bounds(&mut self, station: usize, path: PathId) {
        let Some(info) = self.stations[station].endpoint.path_info(path) else { return };
        let largest = self.datagram_max_bytes as u64;
        if info.window_bytes > WINDOW_MAX_BYTES || info.inflight_bytes > WINDOW_MAX_BYTES + largest {
            self.violation = Some(format!(
                "window limit exceeded: window {}, in flight {}",
                info.window_bytes, info.inflight_bytes
            ));
        }
    }

    /// The result of the fetches of a station. `link` is the link to it.
    pub fn outcome(&self, station: usize, link: LinkId) -> Outcome {
        let fetches = || self.fetches.iter().filter(|fetch| fetch.station == station);
        let started = fetches().filter_map(|fetch| fetch.started).min().unwrap_or(0);
        let ended = fetches().map(|fetch| fetch.ended.unwrap_or(self.now)).max().unwrap_or(self.now);
        let rates = fetches().map(|fetch| {
            let elapsed = fetch.ended.unwrap_or(self.now).saturating_sub(started).max(1);
            fetch.received_bytes as f64 * 1e9 / elapsed as f64
        });
        let counters = self.network.counters(link);
        let others = (0..self.stations.len()).filter(|other| *other != station);
        Outcome {
            complete: self.unfinished_fetches == 0 && self.violation.is_none() && self.error.is_none(),
            error: self.error.clone(),
            violation: self.violation.clone(),
            bytes: fetches().map(|fetch| fetch.received_bytes).sum(),
            elapsed: Duration::from_nanos(ended.saturating_sub(started)),
            rates: rates.collect(),
            receiver: self.stations[station].endpoint.counters(),
            payload_bytes_sent: others
                .map(|other| self.endpoint(other).counters().fabric.payload_bytes_out)
                .sum(),
            queue_max_bytes: counters.queue_max_bytes,
            overflowed: counters.overflowed,
            lost: counters.lost,
        }
    }
}

/// Emulates scatter receive: writes every payload to the predicted destination, even an unexpected one, and
/// clobbers the last byte of the remaining buffer.
fn receive(endpoint: &mut Endpoint, now: Timestamp, rx_datagram: RxDatagram<'_>) {
    let RxDatagram { from, datagram, ecn } = rx_datagram;
    if let Some(ScatterTarget { head_bytes, payload_bytes, buffer }) = endpoint.scatter_target()
        && let Some((head, payload)) = datagram.split_at_mut_checked(head_bytes)
    {
        let scattered = payload.len().min(buffer.len());
        let fits = payload.len() <= payload_bytes.min(buffer.len());
        buffer[..scattered].copy_from_slice(&payload[..scattered]);
        if scattered < buffer.len()
            && let Some(last) = buffer.last_mut()
        {
            *last = 0xee;
        }
        if fits && scattered > 0 && endpoint.is_expected(0, head) {
            payload.fill(0);
            return endpoint.handle_batch(now, RxDatagram { from, datagram, ecn }, head_bytes + scattered, 1);
        }
    }
    endpoint.handle_datagram(now, RxDatagram { from, datagram, ecn });
}
