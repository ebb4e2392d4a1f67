//! A peer that holds the keys of a path and breaks the protocol. Property tests and the fuzzer give it bytes,
//! which it reads as a sequence of operations on an endpoint. The guarantees of the endpoint are checked
//! after each operation.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use velo_fabric::packet::limits::{
    BASE_READS_PER_PATH, MAX_PENDING_EVENTS, READS_PER_PATH, SEGMENTS_PER_READ, WINDOW_MAX_BYTES,
};
use velo_fabric::packet::port::{Ecn, RxDatagram};
use velo_fabric::packet::protocol::frame::{CloseReason, Credit, Data, Message, ReadRequest};
use velo_fabric::packet::protocol::seal::{Cipher, Frame, PathKeys, PathName, PathSecret, Protection, Role};
use velo_fabric::packet::protocol::{Endpoint, EndpointOptions, Event, NewPath, Timestamp};
use velo_fabric::pool::{BUFFER_BYTES, Pool, PoolOptions};
use velo_fabric::source::{LoadRequest, LoadResponse, Loaded, LoadedBytes, RequestId};
use velo_fabric::{Completion, Read, ReadKind, Refusal};
use velo_object::{BlobId, NodeId};

const PATH: u64 = 9;
const DATAGRAM_BYTES: usize = 9_000;
const BLOB: BlobId = BlobId::from_bytes([7; 32]);

/// Decodes numbers from the fuzz input. Returns zeros once the input is exhausted.
struct Input<'a>(&'a [u8]);

impl Input<'_> {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        *first
    }

    fn below(&mut self, end: u32) -> u32 {
        u32::from_le_bytes([self.byte(), self.byte(), self.byte(), 0]) % end
    }

    fn word(&mut self) -> u64 {
        u64::from_le_bytes([(); 8].map(|()| self.byte()))
    }

    fn take(&mut self, len: usize) -> Vec<u8> {
        let (taken, rest) = self.0.split_at(len.min(self.0.len()));
        self.0 = rest;
        taken.to_vec()
    }
}

/// The endpoint under test, the hostile peer's keys, and what has passed between them.
struct Harness {
    endpoint: Endpoint,
    peer: PathKeys,
    pool: Pool,
    now: u64,
    /// The tags of accepted reads that have not ended.
    reads: HashSet<u64>,
    next_tag: u64,
    /// Load requests that have not been released.
    pending_loads: HashMap<RequestId, LoadRequest>,
    /// The endpoint's requests and grants, as the peer sees them.
    requests: HashMap<u16, ReadRequest>,
    credits: Vec<Credit>,
    nonces: Vec<(u64, usize)>,
    closed: bool,
    /// The buffer for the peer's next frame.
    frame: Vec<u8>,
    content: Bytes,
}

fn address(number: u8) -> SocketAddr {
    ([10, 0, 0, number], 7_440).into()
}

/// Performs the operations in `input` and checks every guarantee of the protocol that a peer could break.
///
/// # Panics
/// If a guarantee is broken.
pub fn run(input: &[u8]) {
    let mut input = Input(input);
    let protection = match input.byte() % 2 {
        0 => Protection::Trusted,
        _ => Protection::Sealed(Cipher::ChaCha20Poly1305),
    };
    let mut harness = Harness::new(protection);
    // Limit the number of operations, regardless of the input's length.
    for _ in 0..4_096 {
        if input.is_empty() {
            break;
        }
        harness.step(&mut input);
        harness.check();
    }
    harness.finish();
}

impl Harness {
    fn new(protection: Protection) -> Self {
        let options = EndpointOptions {
            stall_timeout: Duration::from_secs(1),
            line_rate_bytes_per_s: Some(1_000_000_000),
            datagram_max_bytes: DATAGRAM_BYTES,
            ..EndpointOptions::default()
        };
        let mut endpoint = Endpoint::new(options);
        let name = PathName { fabric: "hostile", dialler: 5, accepter: 6 };
        let secret = PathSecret([4; 32]);
        let path = NewPath {
            id: PATH,
            peer: NodeId::from_bytes([2; 32]),
            remote: address(1),
            keys: PathKeys::derive(&secret, &name, Role::Dialler, protection),
            datagram_max_bytes: DATAGRAM_BYTES,
        };
        endpoint.add_path(Timestamp(1), path).expect("the first path");
        Self {
            endpoint,
            peer: PathKeys::derive(&secret, &name, Role::Accepter, protection),
            // Few bytes arrive, and the kernel would clear a huge page for each of them.
            pool: Pool::with(PoolOptions {
                bytes: (READS_PER_PATH as u64 + 1) * BUFFER_BYTES as u64,
                huge_pages: false,
                populate: false,
            })
            .expect("address space"),
            now: 1,
            reads: HashSet::new(),
            next_tag: 0,
            pending_loads: HashMap::new(),
            requests: HashMap::new(),
            credits: Vec::new(),
            nonces: Vec::new(),
            closed: false,
            frame: vec![0; DATAGRAM_BYTES],
            content: vec![5; BUFFER_BYTES].into(),
        }
    }

    fn now(&self) -> Timestamp {
        Timestamp(self.now)
    }

    fn step(&mut self, input: &mut Input<'_>) {
        match input.byte() % 16 {
            0 | 1 => self.now += u64::from(input.below(1 << 24)) << (input.byte() % 8),
            2 | 3 => self.post(input),
            4 => {
                let tag = u64::from(input.byte());
                self.endpoint.cancel(self.now(), PATH, tag);
            }
            5 | 6 => self.respond(input),
            7 | 8 => self.send_control(input),
            9 => self.send_arbitrary_data(input),
            10 => self.send_granted_data(input),
            11 => self.probe(input),
            12 => {
                let len = input.below(200) as usize;
                let mut bytes = input.take(len);
                self.deliver(&mut bytes, input.byte());
            }
            13 => self.endpoint.handle_timeout(self.now()),
            14 => self.transmit(usize::from(input.byte())),
            _ => {
                // A frame that arrives twice, the second time damaged.
                let len = self.peer.sealer.control(&mut self.frame, |body| {
                    let _ = body.push(&Message::Pong { stamp: 1 });
                });
                let mut bytes = self.frame[..len.unwrap_or(0)].to_vec();
                let mut duplicate = bytes.clone();
                self.deliver(&mut bytes, 1);
                if let Some(byte) = duplicate.get_mut(usize::from(input.byte())) {
                    *byte ^= input.byte();
                }
                self.deliver(&mut duplicate, 1);
            }
        }
        self.drain_events();
    }

    fn post(&mut self, input: &mut Input<'_>) {
        let Some(buffer) = self.pool.take() else { return };
        let len = match input.byte() % 4 {
            0 => input.below(BUFFER_BYTES as u32 + 2),
            1 => input.below(4_000),
            _ => BUFFER_BYTES as u32,
        };
        let tag = self.next_tag;
        let read =
            Read { tag, blob: BLOB, read_kind: ReadKind::Blob, offset_bytes: input.word(), len, buffer };
        if self.endpoint.post_read(self.now(), PATH, read).is_ok() {
            self.next_tag += 1;
            assert!(self.reads.insert(tag) && !self.closed && len > 0 && len as usize <= BUFFER_BYTES);
        }
    }

    fn respond(&mut self, input: &mut Input<'_>) {
        let chosen = usize::from(input.byte());
        let mut ids: Vec<_> = self.pending_loads.keys().copied().collect();
        ids.sort_by_key(|id| (id.slot, id.read));
        let Some(id) = ids.get(chosen % ids.len().max(1)) else { return };
        let request = self.pending_loads[id];
        let result = match input.byte() % 4 {
            0 => Err(Refusal::Refused),
            1 => Ok(input.below(BUFFER_BYTES as u32 + 9)),
            _ => Ok(request.len),
        };
        let result = result.map(|len| {
            let bytes = LoadedBytes::Shared(self.content.clone());
            Loaded { bytes, len, lease: Box::new(()) }
        });
        self.endpoint.respond(self.now(), LoadResponse { id: *id, result });
    }

    /// Sends well-formed messages with arbitrary values.
    fn send_control(&mut self, input: &mut Input<'_>) {
        let mut messages = Vec::new();
        for _ in 0..1 + input.byte() % 24 {
            let slot = slot_of(input.byte());
            let read = input.below(8);
            messages.push(match input.byte() % 13 {
                0..=3 => Message::Read(ReadRequest {
                    slot,
                    read,
                    blob: BlobId::from_bytes([1; 32]),
                    read_kind: ReadKind::Outboard,
                    offset_bytes: u64::from(input.below(1 << 20)),
                    len: 1 + input.below(BUFFER_BYTES as u32),
                    segment_bytes: 1_024 + input.below(7_900) as u16,
                    omit_checksum: input.below(2) == 1,
                }),
                4..=7 => {
                    let first = input.below(SEGMENTS_PER_READ as u32);
                    let max_bits = (SEGMENTS_PER_READ as u32 - first).min(64);
                    let mask = input.word() & (u64::MAX >> (64 - max_bits)) | 1;
                    let number = input.below(1 << 12);
                    let stamp = input.below(1 << 20);
                    Message::Credit(Credit { slot, read, number, stamp, first: first as u16, mask })
                }
                8 => Message::End { slot, read },
                9 => {
                    let read = self.requests.get(&slot).map_or(read, |request| request.read);
                    Message::Refuse { slot, read, reason: Refusal::NotHere }
                }
                10 => Message::Ping { stamp: read },
                11 => {
                    let read = self.requests.get(&slot).map_or(read, |request| request.read);
                    Message::Ready { slot, read }
                }
                _ if input.byte() == 0 => Message::Close { reason: CloseReason::Done },
                _ => Message::Pong { stamp: read },
            });
        }
        let len = self.peer.sealer.control(&mut self.frame, |body| {
            for message in &messages {
                if !body.push(message) {
                    break;
                }
            }
        });
        self.send(len, 1 + u8::from(input.byte() == 3));
    }

    fn send_arbitrary_data(&mut self, input: &mut Input<'_>) {
        let slot: u16 = slot_of(input.byte());
        let request = self.requests.get(&slot);
        let data = Data {
            slot,
            segment: input.below(SEGMENTS_PER_READ as u32) as u16,
            read: request.map_or(0, |request| request.read) + u32::from(input.byte().is_multiple_of(8)),
            len: 1 + input.below(BUFFER_BYTES as u32),
            credit: input.below(1 << 10),
            echo: input.below(1 << 24),
            held: input.below(1 << 24),
        };
        let len = 1 + input.below(8_000) as usize;
        let len = self.peer.sealer.data(&mut self.frame, &data, &self.content[..len]);
        self.send(len, 1);
    }

    /// Sends valid DATA frames for granted segments, in arbitrary order.
    fn send_granted_data(&mut self, input: &mut Input<'_>) {
        for _ in 0..1 + input.byte() % 32 {
            if self.credits.is_empty() {
                return;
            }
            let chosen = usize::from(input.byte()) % self.credits.len();
            let credit = &mut self.credits[chosen];
            let segment = u32::from(credit.first) + credit.mask.trailing_zeros();
            credit.mask &= credit.mask.wrapping_sub(1);
            let credit = *credit;
            if credit.mask == 0 {
                self.credits.swap_remove(chosen);
            }
            let Some(request) = self.requests.get(&credit.slot) else { continue };
            let from = segment * u32::from(request.segment_bytes);
            if from >= request.len {
                continue;
            }
            let len = u32::from(request.segment_bytes).min(request.len - from);
            let data = Data {
                slot: credit.slot,
                segment: segment as u16,
                read: credit.read,
                len: request.len,
                credit: credit.number,
                echo: credit.stamp,
                held: 0,
            };
            let len = self.peer.sealer.data(&mut self.frame, &data, &self.content[..len as usize]);
            self.send(len, 1);
        }
    }

    fn probe(&mut self, input: &mut Input<'_>) {
        let from = 1 + input.byte() % 3;
        let len = if input.byte().is_multiple_of(2) {
            self.peer.sealer.probe(&mut self.frame, input.word(), 100 + input.below(8_900) as usize)
        } else {
            let chosen = usize::from(input.byte()) % self.nonces.len().max(1);
            let (nonce, bytes) = self.nonces.get(chosen).copied().unwrap_or((input.word(), 1_232));
            self.peer.sealer.probed(&mut self.frame, nonce, bytes)
        };
        self.send(len, from);
    }

    fn send(&mut self, len: Option<usize>, from: u8) {
        let Some(len) = len else { return };
        let mut bytes = std::mem::take(&mut self.frame);
        self.deliver(&mut bytes[..len], from);
        self.frame = bytes;
    }

    fn deliver(&mut self, bytes: &mut [u8], from: u8) {
        let rx_datagram = RxDatagram { from: address(from), datagram: bytes, ecn: Ecn::Congested };
        self.endpoint.handle_datagram(self.now(), rx_datagram);
    }

    /// Decodes the endpoint's outgoing datagrams on behalf of the peer.
    fn transmit(&mut self, max: usize) {
        for _ in 0..=max {
            let mut buffer = vec![0; DATAGRAM_BYTES];
            let Some(tx_datagram) = self.endpoint.poll_transmit(self.now(), &mut buffer) else { return };
            assert!((1..=DATAGRAM_BYTES).contains(&tx_datagram.len));
            let opened = self.peer.opener.open(&mut buffer[..tx_datagram.len]);
            match opened.expect("the endpoint sends authentic frames").frame {
                Frame::Data(data, payload) => {
                    let requested =
                        self.pending_loads.keys().any(|id| id.slot == data.slot && id.read == data.read);
                    assert!(requested, "DATA for an unknown read");
                    assert!(payload.len() <= DATAGRAM_BYTES);
                }
                Frame::Control(messages) => {
                    for message in messages {
                        match message {
                            Message::Read(request) => {
                                self.requests.insert(request.slot, request);
                            }
                            Message::Credit(credit) => self.credits.push(credit),
                            _ => {}
                        }
                    }
                    self.credits.drain(..self.credits.len().saturating_sub(1_000));
                }
                Frame::Probe { nonce } => self.nonces.push((nonce, tx_datagram.len)),
                Frame::Probed { .. } => {}
            }
            self.nonces.drain(..self.nonces.len().saturating_sub(20));
        }
    }

    fn drain_events(&mut self) {
        let mut count = 0;
        while let Some(event) = self.endpoint.poll_event() {
            count += 1;
            match event {
                Event::Request(request) => {
                    assert!(
                        self.pending_loads.insert(request.id, request).is_none(),
                        "duplicate load request"
                    )
                }
                Event::Release { id, .. } => {
                    assert!(self.pending_loads.remove(&id).is_some(), "release of an unknown request")
                }
                Event::Completion(Completion::Read { tag, result, buffer, .. }) => {
                    assert!(self.reads.remove(&tag), "read {tag} ended twice");
                    assert!(result.is_err() || result == Ok(buffer.len() as u32));
                }
                Event::Completion(Completion::PathClosed { .. }) => {
                    assert!(!std::mem::replace(&mut self.closed, true), "closed twice");
                    assert!(self.reads.is_empty() && self.pending_loads.is_empty());
                }
                Event::Completion(Completion::PathValidated { .. }) | Event::Proven { .. } => {}
            }
        }
        assert!(count <= 2 * MAX_PENDING_EVENTS, "{count} events of one step");
    }

    fn check(&self) {
        assert!(self.reads.len() <= READS_PER_PATH && self.pending_loads.len() <= READS_PER_PATH);
        assert_eq!(self.endpoint.paths(), usize::from(!self.closed));
        if let Some(info) = self.endpoint.path_info(PATH) {
            assert!(info.inflight_bytes <= WINDOW_MAX_BYTES + DATAGRAM_BYTES as u64);
            assert!(info.inflight_bytes <= self.reads.len() as u64 * BUFFER_BYTES as u64);
            assert!((1_232..=DATAGRAM_BYTES).contains(&info.datagram_bytes) || !info.proven);
        }
        assert!(self.endpoint.poll_timeout().is_some() || self.closed || self.endpoint.paths() == 1);
    }

    /// Closes the path. Then every read must have ended and nothing may be left to do.
    fn finish(mut self) {
        self.endpoint.close(self.now(), PATH);
        self.drain_events();
        assert!(self.closed && self.reads.is_empty() && self.pending_loads.is_empty());
        for _ in 0..16 {
            self.transmit(64);
            if let Some(at) = self.endpoint.poll_timeout() {
                self.now = self.now.max(at.0);
                self.endpoint.handle_timeout(self.now());
            }
        }
        assert_eq!(self.endpoint.poll_timeout(), None, "a closed path still has a timer");
        assert_eq!(self.pool.counters().in_use, 0, "a buffer leaked");
    }
}

/// Maps a byte to a slot. Most are low ones, so that messages often meet in a slot.
fn slot_of(byte: u8) -> u16 {
    match usize::from(byte) {
        low @ ..240 => (low % BASE_READS_PER_PATH) as u16,
        high => ((high - 239) * READS_PER_PATH / 16 - 1) as u16,
    }
}
