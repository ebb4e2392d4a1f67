//! Tests the RDMA fabric on a real device or soft-RoCE (see `tests/guest/rdma`). Reports a skip if there is
//! none. `VELO_LIBFABRIC=PROVIDER` tests the plugin for libfabric instead.

use std::fs::File;
use std::io::Write as _;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use velo_fabric::pool::{BUFFER_BYTES, Buffer, Pool, PoolOptions};
use velo_fabric::rdma::device::{Address, Completions, Device, Plugin, PortOptions, PreparedPair, Purpose};
use velo_fabric::rdma::table::ConnectionInfo;
use velo_fabric::rdma::verbs::{LeaseMode, QueuePair, Span, Verbs as _, WorkError};
use velo_fabric::rdma::{NewPath, Rdma, RdmaOptions, verbs::Event};
use velo_fabric::source::{Sendable, ThreadedSource};
use velo_fabric::{
    Completion, Fabric, PathId, Read, ReadError, ReadKind, Refusal, Serve, Served, ServedContent,
};
use velo_object::{BlobId, Expected, NodeId, Verified};

const MIB: usize = 1 << 20;
const BLOB: BlobId = BlobId::from_bytes([7; 32]);
const SIZE: usize = 20 * MIB;
const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the provider of libfabric, which is empty for libibverbs.
fn provider() -> String {
    std::env::var("VELO_LIBFABRIC").unwrap_or_default()
}

/// Opens the loopback domain or else the first port, or reports a skip.
fn open(options: PortOptions) -> Option<Result<Device, String>> {
    let skip = |reason: String| {
        assert!(std::env::var_os("VELO_RDMA_REQUIRED").is_none(), "{reason}");
        velo_skip::skip(&format!("rdma: {reason}"));
    };
    let plugin = Plugin::open(&provider(), None).map_err(|error| skip(error.to_string())).ok()?;
    let Some(port) = plugin.ports().into_iter().min_by_key(|port| port.device != "lo") else {
        skip("this host has no RDMA device".to_owned());
        return None;
    };
    Some(Device::open(&plugin, &port, options).map_err(|error| error.to_string()))
}

/// Returns a device and its best address.
fn device() -> Option<(Device, Address)> {
    let device =
        open(PortOptions { relaxed_ordering: true, ..PortOptions::default() })?.expect("the device opens");
    let address = device.addresses().swap_remove(0);
    Some((device, address))
}

/// Connects two queue pairs of a device.
fn join(address: &Address, ours: &PreparedPair, theirs: &PreparedPair) {
    for (one, other) in [(ours, theirs), (theirs, ours)] {
        let end = ConnectionInfo { gid: address.gid, ..*other.connection_info() };
        one.connect(address.gid_index, &end).expect("it connects");
    }
}

fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut state = seed | 1;
    let mut noise = vec![0; len];
    for word in noise.as_chunks_mut::<8>().0 {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        word.copy_from_slice(&state.to_le_bytes());
    }
    noise
}

/// Serves one blob from a file.
struct Source {
    file: Arc<File>,
    sent: AtomicU64,
}

impl Source {
    fn new(content: &[u8]) -> Arc<Self> {
        let mut file = tempfile::tempfile().expect("a file can be made");
        file.write_all(content).expect("there is room");
        Arc::new(Self { file: Arc::new(file), sent: AtomicU64::new(0) })
    }
}

impl Serve for Source {
    fn serve(&self, _: NodeId, blob: &BlobId, _: ReadKind, range: Range<u64>) -> Result<Served, Refusal> {
        if *blob != BLOB || range.end > SIZE as u64 {
            return Err(Refusal::NotHere);
        }
        let content = ServedContent::File { file: self.file.clone(), offset_bytes: range.start };
        Ok(Served { content, len: (range.end - range.start) as u32, lease: Box::new(()) })
    }

    fn sent(&self, _: NodeId, bytes: u64) {
        self.sent.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// A reader and a server on one device, with a path between them.
struct Fixture {
    reader: Rdma<Completions>,
    server: Rdma<Completions>,
    pool: Pool,
    source: Arc<Source>,
    content: Vec<u8>,
    done: Vec<Completion>,
    theirs: Vec<Completion>,
}

const PATH: PathId = 5;

fn fixture((device, address): &(Device, Address), options: RdmaOptions) -> Fixture {
    let content = noise(1, SIZE);
    let source = Source::new(&content);
    let pool = Pool::new(24 << 20).expect("memory");
    let filled = device.register(&pool, Purpose::ReadTarget).expect("it registers");
    println!("registered {} MiB in {} regions in {:?}", filled.bytes >> 20, filled.regions, filled.duration);
    let leased = Pool::new(24 << 20).expect("memory");
    device.register(&leased, Purpose::Leased).expect("it registers");
    let data_source = |pool: &Pool| {
        ThreadedSource::sending(source.clone(), pool.clone(), 1, &Sendable::Mapped).expect("a thread")
    };
    let fabric = |pool: &Pool| {
        let completions = device.create_completion_queue(8).expect("a completion queue");
        Rdma::new(completions, Box::new(data_source(pool)), options).expect("descriptors")
    };
    let other = Pool::new(MIB as u64).expect("memory");
    device.register(&other, Purpose::Leased).expect("it registers");
    // A fabric only sees the regions that were registered before its creation.
    let mut reader = fabric(&other);
    let mut server = fabric(&leased);
    let prepare = |fabric: &Rdma<Completions>, sequence| {
        device.create_queue_pair(fabric.verbs().queue(), sequence).expect("a queue pair")
    };
    let ours = prepare(&reader, 0x12_3456);
    let theirs = prepare(&server, 0x65_4321);
    join(address, &ours, &theirs);
    for (fabric, prepared, peer) in [(&mut reader, ours, 2), (&mut server, theirs, 1)] {
        let Some(qp) = fabric.verbs_mut().adopt(prepared) else { panic!("its number is new") };
        let (peer, begins) = (NodeId::from_bytes([peer; 32]), peer == 1);
        let path = NewPath { id: PATH, peer, qp, is_initiator: begins };
        fabric.add_path(Instant::now(), path).expect("the first path");
    }
    Fixture { reader, server, pool, source, content, done: Vec::new(), theirs: Vec::new() }
}

impl Fixture {
    fn drive(&mut self, mut until: impl FnMut(&mut Self) -> bool) {
        let end = Instant::now() + TIMEOUT;
        while !until(self) {
            let now = Instant::now();
            assert!(
                now < end,
                "timed out: {:?} {:?}",
                self.reader.rdma_counters(),
                self.server.rdma_counters()
            );
            let did = self.reader.poll(now, &mut self.done) + self.server.poll(now, &mut self.theirs);
            if did == 0 {
                std::thread::sleep(Duration::from_micros(100));
            }
        }
    }

    fn post(&mut self, piece: u64) {
        let buffer = self.pool.take().expect("a buffer");
        let offset_bytes = piece * MIB as u64;
        let len = BUFFER_BYTES as u32;
        let read = Read { tag: piece, blob: BLOB, read_kind: ReadKind::Blob, offset_bytes, len, buffer };
        assert!(self.reader.post_read(PATH, read).is_ok());
    }

    fn closed(&mut self) -> bool {
        let closed =
            |done: &[Completion]| done.iter().any(|done| matches!(done, Completion::PathClosed { .. }));
        closed(&self.done)
    }
}

#[test]
fn pieces_are_read_from_leased_memory() {
    let Some(device) = device() else { return };
    let of = &device.0;
    let rate = device.0.rate_bytes_per_s();
    println!(
        "{}, lending by {:?}, {rate:?} B/s, room for {} pairs",
        of.port(),
        of.lease_mode(),
        of.pairs_max()
    );
    let mut fixture = fixture(&device, RdmaOptions::default());
    fixture.drive(|fixture| fixture.done.iter().any(|done| matches!(done, Completion::PathValidated { .. })));
    fixture.done.clear();
    let started = Instant::now();
    let pieces = (SIZE / MIB) as u64;
    let mut next = 0;
    let mut right = 0;
    while next < 16 {
        fixture.post(next);
        next += 1;
    }
    fixture.drive(|fixture| {
        for done in std::mem::take(&mut fixture.done) {
            let Completion::Read { tag, buffer, result, .. } = done else { panic!("{done:?}") };
            assert_eq!(
                result,
                Ok(BUFFER_BYTES as u32),
                "piece {tag}: {:?} {:?}",
                fixture.reader.rdma_counters(),
                fixture.server.rdma_counters()
            );
            let from = tag as usize * MIB;
            assert!(buffer.as_ref() == &fixture.content[from..from + MIB], "piece {tag}");
            drop(buffer);
            right += 1;
            if next < pieces {
                fixture.post(next);
                next += 1;
            }
        }
        right == pieces
    });
    let seconds = started.elapsed().as_secs_f64();
    println!("{} MiB in {seconds:.2} s: {:.1} MiB/s", SIZE / MIB, (SIZE / MIB) as f64 / seconds);
    // The last leases end shortly afterwards.
    fixture.drive(|fixture| fixture.server.rdma_counters().leases_revoked == pieces);
    let counters = fixture.server.rdma_counters();
    assert_eq!((counters.leases_granted, counters.leases_expired), (pieces, 0));
    assert_eq!(fixture.source.sent.load(Ordering::Relaxed), SIZE as u64);
}

#[test]
fn a_refused_read_does_not_affect_others() {
    let Some(device) = device() else { return };
    let mut fixture = fixture(&device, RdmaOptions::default());
    fixture.post(SIZE as u64);
    fixture.post(3);
    fixture.drive(|fixture| {
        fixture.done.iter().filter(|done| matches!(done, Completion::Read { .. })).count() == 2
    });
    let mut results: Vec<_> = fixture
        .done
        .drain(..)
        .filter_map(|done| match done {
            Completion::Read { tag, result, .. } => Some((tag, result)),
            _ => None,
        })
        .collect();
    results.sort_by_key(|(tag, _)| *tag);
    assert_eq!(results, [(3, Ok(BUFFER_BYTES as u32)), (SIZE as u64, Err(ReadError::NotHere))]);
}

/// Two ends of a connection, on completion queues of their own.
struct Ends {
    reader: Completions,
    of_reader: QueuePair,
    owner: Completions,
    of_owner: QueuePair,
}

impl Ends {
    fn new(device: &Device, address: &Address) -> Self {
        let queue = || device.create_completion_queue(2).expect("a queue");
        let mut reader = queue();
        let mut owner = queue();
        let (of_reader, of_owner) = Self::connect(device, address, &mut reader, &mut owner);
        Self { reader, of_reader, owner, of_owner }
    }

    fn connect(
        device: &Device,
        address: &Address,
        reader: &mut Completions,
        owner: &mut Completions,
    ) -> (QueuePair, QueuePair) {
        let ours = device.create_queue_pair(reader.queue(), 1).expect("a pair");
        let theirs = device.create_queue_pair(owner.queue(), 2).expect("a pair");
        join(address, &ours, &theirs);
        reader.adopt(ours).zip(owner.adopt(theirs)).expect("new numbers")
    }

    /// Replaces the connection, once the owner has destroyed its end.
    fn reconnect(&mut self, device: &Device, address: &Address) {
        self.reader.retire(self.of_reader);
        self.owner.retire(self.of_owner);
        let end = Instant::now() + TIMEOUT;
        let mut destroyed = 0;
        while destroyed < 2 {
            assert!(Instant::now() < end, "the pairs are not destroyed");
            for queue in [&mut self.reader, &mut self.owner] {
                queue.poll(&mut |_, event| {
                    destroyed += usize::from(matches!(event, Event::Destroyed { leaked: false, .. }))
                });
            }
        }
        (self.of_reader, self.of_owner) = Self::connect(device, address, &mut self.reader, &mut self.owner);
    }

    /// Leases all of a buffer.
    fn grant_lease(&mut self, memory: &Buffer) -> Span {
        let len = memory.len() as u32;
        let span = self.owner.grant_lease(self.of_owner, 0, memory, len).expect("there is room");
        self.owner.flush();
        span
    }

    fn revoke(&mut self) {
        assert!(self.owner.revoke(self.of_owner, 0));
        self.owner.flush();
        let end = Instant::now() + TIMEOUT;
        let mut revoked = false;
        while !revoked {
            assert!(Instant::now() < end, "it is not taken back");
            self.owner.poll(&mut |_, event| revoked |= matches!(event, Event::Revoked { tag: 0, .. }));
        }
    }

    /// Reads `span` into a buffer that is filled with 0xee.
    fn read(&mut self, pool: &Pool, span: Span) -> (Buffer, Result<(), WorkError>) {
        let mut buffer = pool.take().expect("a buffer");
        buffer.as_mut().fill(0xee);
        self.reader.read(self.of_reader, 0, span, buffer).expect("there is room");
        self.reader.flush();
        let end = Instant::now() + TIMEOUT;
        let mut ended = None;
        while ended.is_none() {
            assert!(Instant::now() < end, "the READ does not end");
            self.reader.poll(&mut |_, event| {
                if let Event::Read { buffer, result, .. } = event {
                    ended = Some((buffer, result));
                }
            });
            self.owner.poll(&mut |_, _| ());
        }
        ended.expect("it ended")
    }

    fn end(mut self) {
        self.reader.retire(self.of_reader);
        self.owner.retire(self.of_owner);
    }
}

/// Memory to read into, and memory that is leased.
fn two_pools(device: &Device) -> (Pool, Pool) {
    let pool = Pool::new(4 << 20).expect("memory");
    let leased = Pool::new(4 << 20).expect("memory");
    device.register(&pool, Purpose::ReadTarget).expect("it registers");
    device.register(&leased, Purpose::Leased).expect("it registers");
    (pool, leased)
}

#[test]
fn a_read_needs_a_valid_key_address_and_lease() {
    let Some((device, address)) = device() else { return };
    let (pool, leased) = two_pools(&device);
    for wrong in ["key", "address", "taken back", "earlier connection"] {
        // A whole pool stays readable during its connection. With libibverbs, its key is the same for all of them.
        let is_checked = match (wrong, provider().as_str()) {
            // This provider reads with the rights of the process, and without keys.
            (_, "shm") => false,
            ("taken back", _) => device.lease_mode() == LeaseMode::Windows,
            ("earlier connection", "") => device.lease_mode() == LeaseMode::Windows,
            _ => true,
        };
        if !is_checked {
            continue;
        }
        let mut ends = Ends::new(&device, &address);
        let mut secret = leased.take().expect("a buffer");
        secret.as_mut().fill(0x5a);
        secret.set_len(4096);
        let mut span = ends.grant_lease(&secret);
        let (right, result) = ends.read(&pool, span);
        assert_eq!(result, Ok(()), "{wrong}: before that it can be read");
        assert!(right.as_ref()[..4096].iter().all(|byte| *byte == 0x5a));
        match wrong {
            "key" => span.rkey ^= 0x55,
            // Use an address outside the region, because soft-RoCE does not check the bounds of a window.
            "address" => span.address = 1 << 30,
            "taken back" => ends.revoke(),
            _ => ends.reconnect(&device, &address),
        }
        let (buffer, result) = ends.read(&pool, span);
        // Some providers of libfabric just close their connection.
        let is_denied = result == Err(WorkError::RemoteAccess) || result.is_err() && !provider().is_empty();
        assert!(is_denied, "{wrong}: {result:?}");
        assert!(buffer.as_ref()[..4096].iter().all(|byte| *byte == 0xee), "{wrong}: something was read");
        ends.end();
    }
}

/// Memory that is free, in bytes.
fn available_bytes() -> u64 {
    let facts = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let line = facts.lines().find_map(|line| line.strip_prefix("MemAvailable:"));
    line.and_then(|kib| kib.trim().trim_end_matches(" kB").parse::<u64>().ok()).map_or(0, |kib| kib << 10)
}

/// Reserves huge pages, and restores the previous number on drop.
struct HugePages(String);

impl HugePages {
    const COUNT: &str = "/proc/sys/vm/nr_hugepages";

    fn for_bytes(bytes: u64) -> Self {
        let before = std::fs::read_to_string(Self::COUNT).unwrap_or_default();
        // This has no effect without root.
        let _ = std::fs::write(Self::COUNT, (bytes >> 21).to_string());
        Self(before)
    }
}

impl Drop for HugePages {
    fn drop(&mut self) {
        let _ = std::fs::write(Self::COUNT, self.0.trim());
    }
}

#[test]
fn half_of_the_memory_is_registered_in_slices_and_every_slice_can_be_read_into() {
    let Some((device, address)) = device() else { return };
    const GIB: u64 = 1 << 30;
    let bytes = (available_bytes() / 2)
        .clamp(64 << 20, if provider().is_empty() { 64 * GIB } else { GIB + (64 << 20) })
        & !((2 << 20) - 1);
    let _pages = provider().is_empty().then(|| HugePages::for_bytes(bytes));
    let pool =
        Pool::with(PoolOptions { bytes, huge_pages: true, populate: provider().is_empty() }).expect("memory");
    let registered = device.register(&pool, Purpose::ReadTarget).expect("it registers");
    let leased = Pool::new(4 << 20).expect("memory");
    device.register(&leased, Purpose::Leased).expect("it registers");
    println!(
        "{} MiB on {} pages in {} slices: {:.1} ms for each GiB",
        registered.bytes >> 20,
        if pool.is_huge() { "huge" } else { "small" },
        registered.regions,
        registered.duration.as_secs_f64() * 1e3 * GIB as f64 / registered.bytes as f64
    );
    assert_eq!((registered.bytes, registered.regions as u64), (bytes, bytes.div_ceil(GIB)));
    let mut ends = Ends::new(&device, &address);
    let mut source = leased.take().expect("a buffer");
    let content = noise(9, MIB);
    source.as_mut().copy_from_slice(&content);
    let span = ends.grant_lease(&source);
    // The pool is LIFO, so dropping a buffer selects it for the next read. Use the first of each slice, and
    // the very last.
    let mut all: Vec<_> = std::iter::from_fn(|| pool.take().map(Some)).collect();
    let last = all.len() - 1;
    for at in (0..last).step_by(1024).chain([last]) {
        drop(all[at].take());
        let (read, result) = ends.read(&pool, span);
        assert!(result.is_ok() && read.as_ref() == content, "buffer {at}: {result:?}");
        all[at] = Some(read);
    }
    ends.end();
}

#[test]
fn memory_that_changes_under_a_read_does_not_pass_its_check() {
    let Some((device, address)) = device() else { return };
    let (pool, leased) = two_pools(&device);
    let mut ends = Ends::new(&device, &address);
    let content = noise(3, MIB);
    let blob = BlobId::of(&content);
    let mut memory = leased.take().expect("a buffer");
    memory.as_mut().copy_from_slice(&content);
    let span = ends.grant_lease(&memory);
    let check = |bytes: &[u8]| Verified::check(bytes.to_vec(), MIB, Expected::Blob(blob)).is_ok();
    let (buffer, result) = ends.read(&pool, span);
    assert!(result.is_ok() && check(buffer.as_ref()), "as it was lent");
    drop(buffer);
    // The server modifies leased memory, which the device cannot detect.
    memory.as_mut()[MIB / 2] ^= 1;
    let (buffer, result) = ends.read(&pool, span);
    assert_eq!(result, Ok(()), "the device sees nothing wrong");
    assert!(
        buffer.as_ref()[..MIB / 2] == content[..MIB / 2] && !check(buffer.as_ref()),
        "a changed piece passed"
    );
    ends.end();
}

#[test]
fn a_closed_peer_ends_the_path_and_frees_all_buffers() {
    let Some(device) = device() else { return };
    let options = RdmaOptions { stall_timeout: Duration::from_secs(1), ..RdmaOptions::default() };
    let mut fixture = fixture(&device, options);
    fixture.drive(|fixture| fixture.done.iter().any(|done| matches!(done, Completion::PathValidated { .. })));
    fixture.server.close(PATH);
    for piece in 0..8 {
        fixture.post(piece);
    }
    fixture.drive(Fixture::closed);
    let failed =
        fixture.done.iter().filter(|done| matches!(done, Completion::Read { result: Err(_), .. })).count();
    assert_eq!(failed, 8);
    fixture.drive(|fixture| fixture.server.paths() == 0 && fixture.reader.paths() == 0);
    fixture.done.clear();
    assert_eq!(fixture.pool.counters().in_use, 0);
}

#[test]
fn an_overdue_lease_expires() {
    let Some(device) = device() else { return };
    let lending = device.0.lease_mode();
    let options = RdmaOptions { lease: Duration::from_millis(300), ..RdmaOptions::default() };
    let mut fixture = fixture(&device, options);
    fixture.drive(|fixture| fixture.done.iter().any(|done| matches!(done, Completion::PathValidated { .. })));
    fixture.post(1);
    let end = Instant::now() + TIMEOUT;
    while fixture.server.rdma_counters().leases_expired == 0 {
        assert!(Instant::now() < end, "nothing expires");
        // The reader stops polling once it has a lease.
        if fixture.server.rdma_counters().leases_granted == 0 {
            fixture.reader.poll(Instant::now(), &mut fixture.done);
        }
        fixture.server.poll(Instant::now(), &mut fixture.theirs);
        std::thread::sleep(Duration::from_micros(100));
    }
    if lending == LeaseMode::Windows {
        fixture.drive(|fixture| fixture.server.rdma_counters().leases_revoked > 0);
    }
    // The read completes in either case: after a retry, or because the path closes.
    fixture.drive(|fixture| fixture.done.iter().any(|done| matches!(done, Completion::Read { .. })));
}

#[test]
fn a_peer_that_freezes_during_a_read_costs_no_buffer() {
    let Some(device) = device() else { return };
    let options = RdmaOptions { stall_timeout: Duration::from_secs(1), ..RdmaOptions::default() };
    let mut fixture = fixture(&device, options);
    fixture.drive(|fixture| fixture.done.iter().any(|done| matches!(done, Completion::PathValidated { .. })));
    (0..19).for_each(|piece| fixture.post(piece));
    // The sides take turns, so that the READs are posted together. A software provider then sends what its socket
    // takes, and leaves one of them half done.
    let Fixture { reader, server, done, theirs, .. } = &mut fixture;
    for (turn, polls) in [50, 500, 50, 2].into_iter().enumerate() {
        let (side, done) =
            if turn % 2 == 0 { (&mut *reader, &mut *done) } else { (&mut *server, &mut *theirs) };
        for _ in 0..polls {
            side.poll(Instant::now(), done);
            std::thread::sleep(Duration::from_micros(200));
        }
    }
    fixture.post(19);
    let end = Instant::now() + TIMEOUT;
    while !fixture.closed() {
        assert!(Instant::now() < end, "the path stays open");
        fixture.reader.poll(Instant::now(), &mut fixture.done);
        std::thread::sleep(Duration::from_micros(100));
    }
    assert_eq!(fixture.done.drain(..).filter(|done| matches!(done, Completion::Read { .. })).count(), 20);
    assert_eq!(fixture.pool.counters().in_use, 0);
}

#[test]
fn the_partition_must_be_one_of_the_port() {
    if !provider().is_empty() {
        return;
    }
    let options =
        |partition| PortOptions { partition, traffic_class: 104, service_level: 3, ..PortOptions::default() };
    let Some(refused) = open(options(0x1234)) else { return };
    assert!(refused.is_err_and(|error| error.contains("not a member of partition 0x1234")));
    let device = open(options(0x7fff)).expect("a device").expect("the default partition");
    let (pool, leased) = two_pools(&device);
    let mut ends = Ends::new(&device, &device.addresses()[0]);
    let span = ends.grant_lease(&leased.take().expect("a buffer"));
    assert_eq!(ends.read(&pool, span).1, Ok(()));
    ends.end();
}
