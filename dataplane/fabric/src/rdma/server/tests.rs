//! Tests the server against a device that records its calls.

use std::io;
use std::os::fd::BorrowedFd;

use velo_object::BlobId;

use super::super::limits::SENDS_PER_PATH;
use super::super::verbs::{Event, Span};
use super::*;
use crate::ReadKind;
use crate::pool::{Buffer, Pool};

/// A device that records its work. It completes the work when the test asks for the result.
struct Recorder {
    lease_mode: LeaseMode,
    messages: Vec<Vec<u8>>,
    revoked: Vec<u32>,
    leases: u32,
}

impl Recorder {
    fn has_space(&self) -> bool {
        self.messages.len() + self.revoked.len() < SENDS_PER_PATH
    }
}

impl Verbs for Recorder {
    fn name(&self) -> &str {
        "recorder"
    }

    fn lease_mode(&self) -> LeaseMode {
        self.lease_mode
    }

    fn rate_bytes_per_s(&self) -> Option<u64> {
        None
    }

    fn is_registered(&self, _: &Buffer) -> bool {
        true
    }

    fn send(&mut self, _: QueuePair, message: &[u8]) -> bool {
        let accepted = self.has_space();
        if accepted {
            self.messages.push(message.to_vec());
        }
        accepted
    }

    fn read(&mut self, _: QueuePair, _: u32, _: Span, to: Buffer) -> Result<(), Buffer> {
        Err(to)
    }

    fn grant_lease(&mut self, _: QueuePair, _: u32, memory: &Buffer, len: u32) -> Option<Span> {
        self.leases += 1;
        Some(Span { address: memory.as_ref().as_ptr().addr() as u64, rkey: self.leases, len })
    }

    fn revoke(&mut self, _: QueuePair, tag: u32) -> bool {
        let accepted = self.has_space();
        if accepted {
            self.revoked.push(tag);
        }
        accepted
    }

    fn flush(&mut self) {}

    fn retire(&mut self, _: QueuePair) {}

    fn poll(&mut self, _: &mut dyn FnMut(Instant, Event<'_>)) -> usize {
        0
    }

    fn arm(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}

/// A data source that records its requests. The tests provide the responses.
#[derive(Default)]
struct RecordingSource(Vec<LoadRequest>);

impl DataSource for RecordingSource {
    fn request(&mut self, request: LoadRequest) -> Result<(), LoadRequest> {
        self.0.push(request);
        Ok(())
    }
    fn poll(&mut self, _: &mut dyn FnMut(LoadResponse)) -> usize {
        0
    }
    fn release(&mut self, id: RequestId) {
        self.0.retain(|request| request.id != id);
    }
    fn sent(&mut self, _: NodeId, _: u64) {}
}

const QP: QueuePair = QueuePair(1);
const OPTIONS: RdmaOptions = RdmaOptions {
    stall_timeout: Duration::from_millis(500),
    lease: Duration::from_millis(100),
    max_leased_bytes: 32 << 20,
};

/// A server and its device.
struct Fixture {
    server: Server,
    data_source: RecordingSource,
    counters: RdmaCounters,
    epoch: u64,
    acquire_lease: LeaseCounts,
    pool: Pool,
    now: Instant,
    device: Recorder,
}

impl Fixture {
    fn new(lease_mode: LeaseMode) -> Self {
        let now = Instant::now();
        Self {
            server: Server::new(now, lease_mode, &OPTIONS),
            data_source: RecordingSource::default(),
            counters: RdmaCounters::default(),
            epoch: 0,
            acquire_lease: LeaseCounts::new(),
            pool: Pool::new(4 << 20).expect("the pool can be allocated"),
            now,
            device: Recorder { lease_mode, messages: Vec::new(), revoked: Vec::new(), leases: 0 },
        }
    }

    fn with_server<T>(&mut self, action: impl FnOnce(&mut Server, Instant, &mut Context<'_>) -> T) -> T {
        let Self { server, data_source, counters, epoch, acquire_lease: leased, now, .. } = self;
        let mut context =
            Context { path: 1, peer: NodeId::from_bytes([2; 32]), data_source, counters, epoch, leased };
        action(server, *now, &mut context)
    }

    fn request(&mut self, read: u32) -> Result<(), ProtocolError> {
        let blob = BlobId::from_bytes([1; 32]);
        let read_kind = ReadKind::Blob;
        let request = ReadRequest { slot: 0, read, blob, read_kind, offset_bytes: 0, len: 4096 };
        self.with_server(|server, now, context| server.handle_request(now, &request, context))
    }

    fn end(&mut self, read: u32) {
        self.with_server(|server, now, context| server.handle_end(now, 0, read, context));
    }

    /// Responds to the last request with a buffer.
    fn complete_load(&mut self) {
        let id = self.data_source.0.last().expect("a load was requested").id;
        let bytes = LoadedBytes::Buffer(self.pool.take().expect("a buffer"));
        let result = Ok(Loaded { bytes, len: 4096, lease: Box::new(()) });
        self.server.handle_load_response(LoadResponse { id, result }, &mut self.counters);
    }

    fn transmit(&mut self) {
        let Self { server, data_source, counters, epoch, acquire_lease: leased, now, device, .. } = self;
        let mut context =
            Context { path: 1, peer: NodeId::from_bytes([2; 32]), data_source, counters, epoch, leased };
        server.transmit(*now, QP, device, &mut context);
        server.grant_pending_leases(*now, QP, device, &mut context);
    }

    /// Returns the reads that were granted since the last call.
    fn take_grants(&mut self) -> Vec<u32> {
        let messages = std::mem::take(&mut self.device.messages);
        let read = |bytes: &Vec<u8>| match Message::decode(bytes) {
            Ok(Message::Grant(grant)) => Some(grant.read),
            _ => None,
        };
        messages.iter().filter_map(read).collect()
    }

    /// Confirms all pending revocations.
    fn confirm_revocations(&mut self) {
        for tag in std::mem::take(&mut self.device.revoked) {
            self.with_server(|server, now, context| server.handle_revoked(now, tag, context));
        }
    }

    fn acquire_lease(&mut self, read: u32) {
        self.request(read).expect("the slot is free");
        self.complete_load();
        self.transmit();
        assert_eq!(self.take_grants(), [read]);
    }
}

#[test]
fn an_end_cancels_a_request_that_waits_for_its_slot() {
    let mut fixture = Fixture::new(LeaseMode::Windows);
    fixture.acquire_lease(1);
    // The second request is cancelled before the slot is free, and a third one follows.
    fixture.end(1);
    fixture.request(2).expect("the request is queued");
    fixture.end(2);
    fixture.request(3).expect("the queued request was cancelled");
    fixture.transmit();
    fixture.confirm_revocations();
    assert_eq!(fixture.data_source.0.iter().map(|request| request.id.read).collect::<Vec<_>>(), [3]);
    fixture.complete_load();
    fixture.transmit();
    assert_eq!(fixture.take_grants(), [3]);
    fixture.end(3);
    fixture.request(4).expect("the request is queued");
    fixture.end(4);
    fixture.transmit();
    fixture.confirm_revocations();
    assert!(fixture.data_source.0.is_empty(), "unexpected pending loads: {:?}", fixture.data_source.0);
    assert_eq!(fixture.pool.counters().in_use, 0);
}

#[test]
fn a_late_revocation_closes_the_path_and_keeps_the_buffer() {
    let mut fixture = Fixture::new(LeaseMode::Windows);
    fixture.acquire_lease(1);
    fixture.now += OPTIONS.lease;
    assert_eq!(fixture.server.next_timeout(), Some(fixture.now));
    assert_eq!(fixture.server.handle_timeout(fixture.now, &mut fixture.counters), Ok(()));
    // The device accepts the revocation and never reports it.
    fixture.transmit();
    let end = fixture.now + OPTIONS.stall_timeout;
    assert_eq!(fixture.server.next_timeout(), Some(end));
    let just_before = end - Duration::from_nanos(1);
    assert_eq!(fixture.server.handle_timeout(just_before, &mut fixture.counters), Ok(()));
    fixture.now = end;
    assert!(fixture.server.handle_timeout(end, &mut fixture.counters).is_err());
    assert_eq!((fixture.counters.leases_expired, fixture.counters.revocations_late), (1, 1));
    // The memory stays leased after the path closes, until the queue pair is destroyed.
    fixture.with_server(|server, now, context| server.close(now, context));
    assert_eq!(fixture.pool.counters().in_use, 1);
    fixture.with_server(|server, now, context| server.release_all(now, false, context));
    assert_eq!(fixture.pool.counters().in_use, 0);
}

#[test]
fn leased_buffers_are_leaked_if_a_queue_pair_cannot_be_destroyed() {
    for is_revoking in [false, true] {
        let mut fixture = Fixture::new(LeaseMode::Windows);
        fixture.acquire_lease(1);
        if is_revoking {
            fixture.end(1);
            fixture.transmit();
        }
        fixture.with_server(|server, now, context| server.close(now, context));
        fixture.with_server(|server, now, context| server.release_all(now, true, context));
        assert_eq!(fixture.pool.counters().in_use, 1);
        assert_eq!(std::iter::from_fn(|| fixture.pool.take()).collect::<Vec<_>>().len(), 3);
    }
}

#[test]
fn a_revocation_times_out_if_the_send_queue_is_full() {
    let mut fixture = Fixture::new(LeaseMode::Windows);
    fixture.acquire_lease(1);
    while fixture.device.send(QP, &[0]) {}
    fixture.end(1);
    fixture.transmit();
    fixture.now += OPTIONS.stall_timeout;
    assert!(fixture.server.handle_timeout(fixture.now, &mut fixture.counters).is_err());
    assert_eq!(fixture.counters.revocations_late, 1);
}
