//! Fuzzes RDMA messages. Accepted input must encode to the same bytes, and a malicious peer can only close
//! its own path.
#![no_main]

use std::time::Duration;

use velo_fabric::rdma::message::{Grant, Message, ReadRequest};
use velo_fabric::rdma::verbs::{Event, LeaseMode, QueuePair, Span, Verbs as _};
use velo_fabric::rdma::{NewPath, Rdma, RdmaOptions};
use velo_fabric::source::{DataSource, LoadRequest, LoadResponse, Loaded, LoadedBytes, RequestId};
use velo_fabric::{Completion, Fabric as _, PathId, Read, ReadKind, Refusal};
use velo_fuzz::{Input, pool};
use velo_object::{BlobId, NodeId};
use velo_simulation::rdma::{Device, Faults, Network};

const PATH: PathId = 1;
const BLOB: BlobId = BlobId::from_bytes([7; 32]);

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    if let Ok(message) = Message::decode(bytes) {
        assert_eq!(message.encode().as_ref(), bytes, "one message has two encodings");
    }
    hostile(Input(bytes));
});

/// A data source that serves every request in the next poll.
#[derive(Default)]
struct TestSource(Vec<LoadRequest>);

impl DataSource for TestSource {
    fn request(&mut self, request: LoadRequest) -> Result<(), LoadRequest> {
        assert!(self.0.iter().all(|other| other.id != request.id), "it is asked twice for {:?}", request.id);
        self.0.push(request);
        Ok(())
    }

    fn poll(&mut self, callback: &mut dyn FnMut(LoadResponse)) -> usize {
        let requests = std::mem::take(&mut self.0);
        requests.iter().for_each(|request| {
            let bytes = LoadedBytes::Buffer(pool().take().expect("what one peer can ask for is bounded"));
            callback(LoadResponse {
                id: request.id,
                result: Ok(Loaded { bytes, len: request.len, lease: Box::new(()) }),
            });
        });
        requests.len()
    }

    fn release(&mut self, id: RequestId) {
        self.0.retain(|request| request.id != id);
    }

    fn sent(&mut self, _: NodeId, _: u64) {}
}

struct Station {
    network: Network,
    at_ns: u64,
    ours: Rdma<Device>,
    /// Reads that have not ended.
    outstanding: u64,
    theirs: Device,
    qp: QueuePair,
    /// Values from the fabric's last messages, for plausible responses.
    requested: (u16, u32),
    leased: Span,
}

impl Station {
    fn step(&mut self) {
        self.at_ns += 1_000_000;
        self.network.advance(self.at_ns);
        let mut done = Vec::new();
        self.ours.poll(self.ours.verbs().clock(), &mut done);
        for done in done {
            if let Completion::Read { .. } = done {
                self.outstanding = self.outstanding.checked_sub(1).expect("a read ended twice");
            }
        }
        self.network.advance(self.at_ns);
        let requested = &mut self.requested;
        let leased = &mut self.leased;
        self.theirs.poll(&mut |_, event| {
            if let Event::Received { bytes, .. } = event {
                match Message::decode(bytes).expect("whatever it is told, it says what is right") {
                    Message::Request(request) => *requested = (request.slot, request.read),
                    Message::Grant(grant) => *leased = grant.span,
                    _ => {}
                }
            }
        });
    }

    fn send(&mut self, message: &Message) {
        self.theirs.send(self.qp, message.encode().as_ref());
    }
}

fn hostile(mut input: Input<'_>) {
    let network = Network::new(1, 1_000);
    let lease_mode = if input.byte() & 1 == 0 { LeaseMode::Windows } else { LeaseMode::WholePool };
    let ours = network.device(lease_mode, Faults::default());
    let theirs = network.device(lease_mode, Faults::default());
    let (to_peer, qp) = network.connect(&ours, &theirs);
    let options = RdmaOptions { lease: Duration::from_millis(20), ..RdmaOptions::default() };
    let mut ours = Rdma::new(ours, Box::<TestSource>::default(), options).expect("descriptors");
    let path = NewPath { id: PATH, peer: NodeId::from_bytes([2; 32]), qp: to_peer, is_initiator: true };
    ours.add_path(ours.verbs().clock(), path).expect("the first");
    let leased = Span { address: 0, rkey: 0, len: 1 };
    let mut station =
        Station { network, at_ns: 0, ours, outstanding: 0, theirs, qp, requested: (0, 0), leased };
    if input.byte() & 7 != 0 {
        station.send(&Message::Hello);
        station.send(&Message::Welcome);
    }
    while !input.is_empty() {
        let kind = input.byte();
        // Use either a real read or an arbitrary one.
        let (slot, read) = if kind & 0x80 == 0 {
            station.requested
        } else {
            (u16::from(input.byte()) % 32, input.byte().into())
        };
        let len = (input.number(3) as u32 % (1 << 20)).max(1);
        match kind % 12 {
            0 | 1 => {
                let read_kind = if kind & 0x40 == 0 { ReadKind::Blob } else { ReadKind::Outboard };
                let offset_bytes = input.number(4);
                let blob = BLOB;
                station.send(&Message::Request(ReadRequest {
                    slot,
                    read,
                    blob,
                    read_kind,
                    offset_bytes,
                    len,
                }));
            }
            2 | 3 => {
                // The memory may be invalid, and the lease may have expired.
                let memory = pool().take().expect("there is enough");
                let span = station.theirs.grant_lease(station.qp, slot.into(), &memory, len);
                let span = span.filter(|_| kind & 0x40 == 0).unwrap_or(Span { address: 0, rkey: 9, len });
                let lease_ms = input.byte().into();
                let held_us = input.number(4) as u32;
                station.send(&Message::Grant(Grant { slot, read, span, lease_ms, held_us, epoch: 1 }));
            }
            4 => station.send(&Message::Refuse { slot, read, reason: Refusal::NotHere }),
            5 => station.send(&Message::End { slot, read }),
            6 => {
                let len = usize::from(input.byte()) % 57;
                station.theirs.send(station.qp, input.bytes(len));
            }
            7 => {
                let mut to = pool().take().expect("there is enough");
                to.as_mut()[0] = 0;
                let _ = station.theirs.read(station.qp, slot.into(), station.leased, to);
            }
            8 => {
                let tag = input.byte().into();
                let buffer = pool().take().expect("there is enough");
                let read = Read { tag, blob: BLOB, read_kind: ReadKind::Blob, offset_bytes: 0, len, buffer };
                station.outstanding += u64::from(station.ours.post_read(PATH, read).is_ok());
            }
            9 => station.ours.cancel(PATH, input.byte().into()),
            _ => station.step(),
        }
    }
    station.ours.close(PATH);
    for _ in 0..1_000 {
        station.step();
    }
    assert_eq!((station.ours.paths(), station.outstanding), (0, 0), "something is left");
    drop(station);
    assert_eq!(pool().counters().in_use, 0, "buffers are lost");
}
