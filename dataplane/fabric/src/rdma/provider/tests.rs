//! Tests the provider against a device that records its calls.

use std::io;
use std::os::fd::BorrowedFd;

use velo_object::BlobId;

use super::super::limits::SENDS_PER_PATH;
use super::super::verbs::{Event, Span};
use super::*;
use crate::What;
use crate::pool::{Buffer, Pool};

/// A device that records its work. It completes the work when the test asks for the result.
struct Recorder {
    lending: Lending,
    messages: Vec<Vec<u8>>,
    revoked: Vec<u32>,
    loans: u32,
}

impl Recorder {
    fn has_room(&self) -> bool {
        self.messages.len() + self.revoked.len() < SENDS_PER_PATH
    }
}

impl Verbs for Recorder {
    fn name(&self) -> &str {
        "recorder"
    }

    fn lending(&self) -> Lending {
        self.lending
    }

    fn rate_bytes_per_s(&self) -> Option<u64> {
        None
    }

    fn takes(&self, _: &Buffer) -> bool {
        true
    }

    fn send(&mut self, _: QueuePair, message: &[u8]) -> bool {
        let room = self.has_room();
        if room {
            self.messages.push(message.to_vec());
        }
        room
    }

    fn read(&mut self, _: QueuePair, _: u32, _: Span, to: Buffer) -> Result<(), Buffer> {
        Err(to)
    }

    fn lend(&mut self, _: QueuePair, _: u32, memory: &Buffer, len: u32) -> Option<Span> {
        self.loans += 1;
        Some(Span { address: memory.as_ref().as_ptr().addr() as u64, rkey: self.loans, len })
    }

    fn revoke(&mut self, _: QueuePair, tag: u32) -> bool {
        let room = self.has_room();
        if room {
            self.revoked.push(tag);
        }
        room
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
struct Asked(Vec<Ask>);

impl Supply for Asked {
    fn ask(&mut self, ask: Ask) -> Result<(), Ask> {
        self.0.push(ask);
        Ok(())
    }
    fn poll(&mut self, _: &mut dyn FnMut(Answer)) -> usize {
        0
    }
    fn release(&mut self, id: ServeId) {
        self.0.retain(|ask| ask.id != id);
    }
    fn sent(&mut self, _: NodeId, _: u64) {}
}

const QP: QueuePair = QueuePair(1);
const OPTIONS: RdmaOptions = RdmaOptions {
    stall_timeout: Duration::from_millis(500),
    lease: Duration::from_millis(100),
    lent_max_bytes: 32 << 20,
};

/// A provider and its device.
struct Bench {
    provider: Provider,
    supply: Asked,
    counters: RdmaCounters,
    epoch: u64,
    lent: Lent,
    pool: Pool,
    now: Instant,
    device: Recorder,
}

impl Bench {
    fn new(lending: Lending) -> Self {
        let now = Instant::now();
        Self {
            provider: Provider::new(now, lending, &OPTIONS),
            supply: Asked::default(),
            counters: RdmaCounters::default(),
            epoch: 0,
            lent: Lent::new(),
            pool: Pool::new(4 << 20).expect("memory"),
            now,
            device: Recorder { lending, messages: Vec::new(), revoked: Vec::new(), loans: 0 },
        }
    }

    fn with<T>(&mut self, act: impl FnOnce(&mut Provider, Instant, &mut Desk<'_>) -> T) -> T {
        let Self { provider, supply, counters, epoch, lent, now, .. } = self;
        let mut desk = Desk { path: 1, peer: NodeId::from_bytes([2; 32]), supply, counters, epoch, lent };
        act(provider, *now, &mut desk)
    }

    fn ask(&mut self, read: u32) -> Result<(), ProtocolError> {
        let (blob, what) = (BlobId::from_bytes([1; 32]), What::Blob);
        let ask = AskMessage { slot: 0, read, blob, what, offset_bytes: 0, len: 4096 };
        self.with(|provider, now, desk| provider.ask(now, &ask, desk))
    }

    fn end(&mut self, read: u32) {
        self.with(|provider, now, desk| provider.end(now, 0, read, desk));
    }

    /// Responds to the last request with a buffer.
    fn load(&mut self) {
        let id = self.supply.0.last().expect("it was asked").id;
        let bytes = LoadedBytes::Buffer(self.pool.take().expect("a buffer"));
        let result = Ok(Loaded { bytes, len: 4096, lease: Box::new(()) });
        self.provider.answer(Answer { id, result }, &mut self.counters);
    }

    fn transmit(&mut self) {
        let Self { provider, supply, counters, epoch, lent, now, device, .. } = self;
        let mut desk = Desk { path: 1, peer: NodeId::from_bytes([2; 32]), supply, counters, epoch, lent };
        provider.transmit(*now, QP, device, &mut desk);
        provider.lend(*now, QP, device, &mut desk);
    }

    /// Returns the reads that were granted since the last call.
    fn grants(&mut self) -> Vec<u32> {
        let messages = std::mem::take(&mut self.device.messages);
        let read = |bytes: &Vec<u8>| match Message::decode(bytes) {
            Ok(Message::Grant(grant)) => Some(grant.read),
            _ => None,
        };
        messages.iter().filter_map(read).collect()
    }

    /// Confirms all pending revocations.
    fn take_back(&mut self) {
        for tag in std::mem::take(&mut self.device.revoked) {
            self.with(|provider, now, desk| provider.revoked(now, tag, desk));
        }
    }

    fn lent(&mut self, read: u32) {
        self.ask(read).expect("there is room");
        self.load();
        self.transmit();
        assert_eq!(self.grants(), [read]);
    }
}

#[test]
fn an_end_takes_back_an_ask_that_waits_for_its_slot() {
    let mut bench = Bench::new(Lending::Windows);
    bench.lent(1);
    // The second request is cancelled before the slot is free, and a third one follows.
    bench.end(1);
    bench.ask(2).expect("it waits");
    bench.end(2);
    bench.ask(3).expect("nothing waits any more");
    bench.transmit();
    bench.take_back();
    assert_eq!(bench.supply.0.iter().map(|ask| ask.id.read).collect::<Vec<_>>(), [3]);
    bench.load();
    bench.transmit();
    assert_eq!(bench.grants(), [3]);
    bench.end(3);
    bench.ask(4).expect("it waits");
    bench.end(4);
    bench.transmit();
    bench.take_back();
    assert!(bench.supply.0.is_empty(), "nobody wants anything: {:?}", bench.supply.0);
    assert_eq!(bench.pool.counters().in_use, 0);
}

#[test]
fn what_the_device_does_not_take_back_in_time_ends_the_path_and_is_kept() {
    let mut bench = Bench::new(Lending::Windows);
    bench.lent(1);
    bench.now += OPTIONS.lease;
    assert_eq!(bench.provider.next_timeout(), Some(bench.now));
    assert_eq!(bench.provider.handle_timeout(bench.now, &mut bench.counters), Ok(()));
    // The device accepts the revocation and never reports it.
    bench.transmit();
    let end = bench.now + OPTIONS.stall_timeout;
    assert_eq!(bench.provider.next_timeout(), Some(end));
    let just_before = end - Duration::from_nanos(1);
    assert_eq!(bench.provider.handle_timeout(just_before, &mut bench.counters), Ok(()));
    bench.now = end;
    assert!(bench.provider.handle_timeout(end, &mut bench.counters).is_err());
    assert_eq!((bench.counters.leases_expired, bench.counters.revocations_late), (1, 1));
    // The memory stays leased after the path closes, until the queue pair is destroyed.
    bench.with(|provider, now, desk| provider.close(now, desk));
    assert_eq!(bench.pool.counters().in_use, 1);
    bench.with(|provider, now, desk| provider.gone(now, false, desk));
    assert_eq!(bench.pool.counters().in_use, 0);
}

#[test]
fn what_a_queue_pair_that_is_not_destroyed_has_lent_is_never_used_again() {
    for being_taken_back in [false, true] {
        let mut bench = Bench::new(Lending::Windows);
        bench.lent(1);
        if being_taken_back {
            bench.end(1);
            bench.transmit();
        }
        bench.with(|provider, now, desk| provider.close(now, desk));
        bench.with(|provider, now, desk| provider.gone(now, true, desk));
        assert_eq!(bench.pool.counters().in_use, 1);
        assert_eq!(std::iter::from_fn(|| bench.pool.take()).collect::<Vec<_>>().len(), 3);
    }
}

#[test]
fn a_queue_pair_without_room_to_take_something_back_is_late_too() {
    let mut bench = Bench::new(Lending::Windows);
    bench.lent(1);
    while bench.device.send(QP, &[0]) {}
    bench.end(1);
    bench.transmit();
    bench.now += OPTIONS.stall_timeout;
    assert!(bench.provider.handle_timeout(bench.now, &mut bench.counters).is_err());
    assert_eq!(bench.counters.revocations_late, 1);
}
