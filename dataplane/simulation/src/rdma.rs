//! Simulated RDMA devices and their network, in virtual time and with random faults. [`Network::leased`]
//! lists the leased memory, so that tests can check that it is not reused.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use velo_fabric::pool::Buffer;
use velo_fabric::rdma::limits::{RECEIVES_PER_PATH, SENDS_PER_PATH};
use velo_fabric::rdma::verbs::{Event, LeaseMode, QueuePair, Span, Verbs, WorkError};

use crate::random::Random;

/// The faults of a device. Numbers are probabilities for each work request, unless the field says otherwise.
#[derive(Debug, Clone, Copy, Default)]
pub struct Faults {
    /// The queue pair fails.
    pub fail: f64,
    /// The completion of a READ is not reported before the queue pair is retired.
    pub lose_completion: f64,
    /// A revoked lease stays valid, and nothing is reported before the queue pair is retired.
    pub lose_revoked: f64,
    /// The completion of a message is never reported: its entry in the queue stays occupied.
    pub lose_sent: f64,
    /// The end of a lease or of a queue pair is reported up to [`LATE_NS`] later.
    pub late: f64,
    /// Memory that has been leased for longer than this is overwritten (ns, by the clock of its host).
    pub overwrite_after_ns: Option<u64>,
    /// The drift of the host's clock, in parts per million.
    pub drift_ppm: i64,
    /// A READ or message takes a hundred times longer.
    pub slow: f64,
    /// When the device is removed (ns).
    pub remove_at_ns: Option<u64>,
    /// When the device loses its connection to all others (ns).
    pub disconnect_at_ns: Option<u64>,
}

/// The longest delay of a late report.
pub const LATE_NS: u64 = 2_000_000_000;

/// A pending event of a queue pair.
enum PendingEvent {
    Message(Vec<u8>),
    Read {
        tag: u32,
        buffer: Buffer,
        result: Result<(), WorkError>,
    },
    Revoked {
        tag: u32,
    },
    Failed(WorkError),
    Destroyed,
    /// A send has completed, which frees its queue entry.
    Sent,
}

/// A work request.
enum Work {
    Send(Vec<u8>),
    Read { tag: u32, from: Span, buffer: Buffer },
    Revoke { tag: u32 },
}

struct Pair {
    /// The device and the queue pair at the other end.
    peer: Option<(usize, u32)>,
    queue: VecDeque<(u64, Work)>,
    failed: bool,
    /// Whether the queue pair awaits destruction. It accepts no work, but its leases stay readable.
    retired: bool,
    /// Work that has not been reported.
    outstanding: usize,
    /// READs whose completion was lost.
    lost: Vec<(u32, Buffer)>,
    /// When the last work request completes. Later ones complete after it.
    last_ns: u64,
}

struct Lease {
    qp: u32,
    tag: u32,
    /// Its address in this process.
    memory: usize,
    /// Its content when it was leased.
    bytes: Vec<u8>,
    since_ns: u64,
}

struct DeviceState {
    lease_mode: LeaseMode,
    faults: Faults,
    pairs: BTreeMap<u32, Pair>,
    leases: BTreeMap<u32, Lease>,
    events: BTreeMap<(u64, u64), (u32, PendingEvent)>,
    removed: bool,
    removal_reported: bool,
}

struct State {
    started: Instant,
    now_ns: u64,
    /// The typical duration of a message or READ.
    latency_ns: u64,
    random: Random,
    next: u64,
    devices: Vec<DeviceState>,
}

/// Devices and the network between them.
#[derive(Clone)]
pub struct Network(Arc<Mutex<State>>);

/// A simulated device, for one worker.
pub struct Device {
    network: Network,
    device: usize,
}

impl State {
    fn chance(&mut self, probability: f64) -> bool {
        // Always advances the generator, so that disabling one fault does not change when the others occur.
        self.random.fraction() < probability
    }

    fn next_id(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    fn schedule_event(&mut self, at_ns: u64, device: usize, qp: u32, report: PendingEvent) {
        let number = self.next_id();
        self.devices[device].events.insert((at_ns, number), (qp, report));
    }

    fn is_disconnected(&self, device: usize) -> bool {
        let device = &self.devices[device];
        device.removed || device.faults.disconnect_at_ns.is_some_and(|at| at <= self.now_ns)
    }

    /// The delay of a report.
    fn delay(&mut self, device: usize) -> u64 {
        let late = self.devices[device].faults.late;
        if self.chance(late) { self.random.next_u64() % LATE_NS } else { 0 }
    }

    /// Returns the completion time of a new work request. Requests complete in order.
    fn completion_time(&mut self, device: usize, qp: u32) -> u64 {
        let slow = self.devices[device].faults.slow;
        let mut duration_ns = self.latency_ns / 2 + self.random.next_u64() % self.latency_ns.max(1);
        if self.chance(slow) {
            duration_ns *= 100;
        }
        let at = self.now_ns + duration_ns;
        let Some(pair) = self.devices[device].pairs.get_mut(&qp) else { return at };
        pair.last_ns = pair.last_ns.max(at);
        pair.last_ns
    }

    /// Executes all work that is due.
    fn advance(&mut self) {
        for device in 0..self.devices.len() {
            if self.devices[device].faults.remove_at_ns.is_some_and(|at| at <= self.now_ns)
                && !self.devices[device].removed
            {
                self.devices[device].removed = true;
                let pairs: Vec<u32> = self.devices[device].pairs.keys().copied().collect();
                for qp in pairs {
                    self.fail(device, qp, WorkError::Flushed);
                }
            }
        }
        // In order of time, across all devices.
        loop {
            let next = (0..self.devices.len())
                .flat_map(|device| {
                    let pairs = self.devices[device].pairs.iter();
                    pairs.filter_map(move |(qp, pair)| Some((pair.queue.front()?.0, device, *qp)))
                })
                .min();
            let Some((at, device, qp)) = next.filter(|(at, ..)| *at <= self.now_ns) else { return };
            let Some(pair) = self.devices[device].pairs.get_mut(&qp) else { return };
            let Some((_, work)) = pair.queue.pop_front() else { return };
            self.execute(at, device, qp, work);
        }
    }

    fn execute(&mut self, at: u64, device: usize, qp: u32, work: Work) {
        let faults = self.devices[device].faults;
        let Some(pair) = self.devices[device].pairs.get(&qp) else { return };
        let peer = pair.peer;
        let failed = pair.failed;
        if failed {
            return self.flush(device, qp, work);
        }
        if self.chance(faults.fail) {
            self.fail(device, qp, WorkError::Remote);
            return self.flush(device, qp, work);
        }
        if let Work::Revoke { tag } = work {
            if self.chance(faults.lose_revoked) {
                return;
            }
            self.devices[device].leases.retain(|_, lease| (lease.qp, lease.tag) != (qp, tag));
            let at = at + self.delay(device);
            return self.schedule_event(at, device, qp, PendingEvent::Revoked { tag });
        }
        let reachable = peer.filter(|(other, number)| {
            let alive = self.devices[*other].pairs.get(number).is_some_and(|pair| !pair.failed);
            alive && !self.is_disconnected(device) && !self.is_disconnected(*other)
        });
        let Some((other, number)) = reachable else {
            self.fail(device, qp, WorkError::Unreachable);
            return self.flush(device, qp, work);
        };
        match work {
            Work::Send(bytes) => {
                if !self.devices[other].pairs[&number].retired {
                    self.schedule_event(at, other, number, PendingEvent::Message(bytes));
                }
                if !self.chance(faults.lose_sent) {
                    self.schedule_event(at, device, qp, PendingEvent::Sent);
                }
            }
            Work::Read { tag, from, mut buffer } => {
                let lease = self.devices[other].leases.get(&from.rkey);
                let valid_lease = lease.filter(|lease| {
                    let bound = self.devices[other].lease_mode == LeaseMode::WholePool || lease.qp == number;
                    bound && lease.memory as u64 == from.address && lease.bytes.len() >= from.len as usize
                });
                let Some(lease) = valid_lease else {
                    self.fail(other, number, WorkError::RemoteAccess);
                    self.fail(device, qp, WorkError::RemoteAccess);
                    let result = Err(WorkError::RemoteAccess);
                    return self.schedule_event(at, device, qp, PendingEvent::Read { tag, buffer, result });
                };
                let len = from.len as usize;
                let to = buffer.as_mut();
                let owner = self.devices[other].faults;
                if owner.overwrite_after_ns.is_some_and(|after| {
                    apply_drift(owner.drift_ppm, at.saturating_sub(lease.since_ns)) >= after
                }) {
                    to[..len].fill(0xdb);
                } else {
                    to[..len].copy_from_slice(&lease.bytes[..len]);
                }
                if self.chance(faults.lose_completion) {
                    if let Some(pair) = self.devices[device].pairs.get_mut(&qp) {
                        pair.lost.push((tag, buffer));
                    }
                } else {
                    self.schedule_event(at, device, qp, PendingEvent::Read { tag, buffer, result: Ok(()) });
                }
            }
            Work::Revoke { .. } => {}
        }
    }

    /// Completes a work request without executing it.
    fn flush(&mut self, device: usize, qp: u32, work: Work) {
        let now = self.now_ns;
        match work {
            Work::Read { tag, buffer, .. } => {
                let result = Err(WorkError::Flushed);
                self.schedule_event(now, device, qp, PendingEvent::Read { tag, buffer, result });
            }
            Work::Send(_) => self.schedule_event(now, device, qp, PendingEvent::Sent),
            // The lease stays. It ends with the queue pair.
            Work::Revoke { .. } => {}
        }
    }

    fn fail(&mut self, device: usize, qp: u32, error: WorkError) {
        let now = self.now_ns;
        let Some(pair) = self.devices[device].pairs.get_mut(&qp) else { return };
        if !std::mem::replace(&mut pair.failed, true) && !pair.retired {
            self.schedule_event(now, device, qp, PendingEvent::Failed(error));
        }
    }

    fn retire(&mut self, device: usize, qp: u32) {
        let at = self.now_ns + self.random.next_u64() % (20 * self.latency_ns) + self.delay(device);
        let Some(pair) = self.devices[device].pairs.get_mut(&qp) else { return };
        if std::mem::replace(&mut pair.retired, true) {
            return;
        }
        let queue = std::mem::take(&mut pair.queue);
        let lost = std::mem::take(&mut pair.lost);
        for (tag, buffer) in lost {
            self.schedule_event(
                at,
                device,
                qp,
                PendingEvent::Read { tag, buffer, result: Err(WorkError::Flushed) },
            );
        }
        for (_, work) in queue {
            self.flush(device, qp, work);
        }
        // Schedule the destruction after all other events of this queue pair.
        let last = self.devices[device]
            .events
            .iter()
            .filter(|(_, (report_qp, _))| *report_qp == qp)
            .map(|((at, _), _)| *at);
        let at = last.max().unwrap_or(0).max(at);
        self.schedule_event(at, device, qp, PendingEvent::Destroyed);
    }
}

impl Network {
    /// A network without devices in which a message takes about `trip_ns`.
    pub fn new(seed: u64, trip_ns: u64) -> Self {
        let net = State {
            started: Instant::now(),
            now_ns: 0,
            latency_ns: trip_ns,
            random: Random::new(seed),
            next: 0,
            devices: Vec::new(),
        };
        Self(Arc::new(Mutex::new(net)))
    }

    /// Adds a device.
    pub fn device(&self, lease_mode: LeaseMode, faults: Faults) -> Device {
        let mut net = self.0.lock();
        net.devices.push(DeviceState {
            lease_mode,
            faults,
            pairs: BTreeMap::new(),
            leases: BTreeMap::new(),
            events: BTreeMap::new(),
            removed: false,
            removal_reported: false,
        });
        Device { network: self.clone(), device: net.devices.len() - 1 }
    }

    /// Connects two devices by a pair of queue pairs.
    pub fn connect(&self, a: &Device, b: &Device) -> (QueuePair, QueuePair) {
        let mut net = self.0.lock();
        let qp_a = net.next_id() as u32;
        let qp_b = net.next_id() as u32;
        for (device, qp, peer) in [(a.device, qp_a, (b.device, qp_b)), (b.device, qp_b, (a.device, qp_a))] {
            let pair = Pair {
                peer: Some(peer),
                queue: VecDeque::new(),
                failed: false,
                retired: false,
                outstanding: 0,
                lost: Vec::new(),
                last_ns: 0,
            };
            net.devices[device].pairs.insert(qp, pair);
        }
        (QueuePair(qp_a), QueuePair(qp_b))
    }

    /// Advances the time.
    pub fn advance(&self, now_ns: u64) {
        let mut net = self.0.lock();
        net.now_ns = net.now_ns.max(now_ns);
        net.advance();
    }

    /// The time of the next event, if any.
    pub fn next_event(&self) -> Option<u64> {
        let net = self.0.lock();
        let reports = net.devices.iter().filter_map(|device| device.events.keys().next().map(|(at, _)| *at));
        let work = net.devices.iter().flat_map(|device| device.pairs.values());
        let work = work.filter_map(|pair| pair.queue.front().map(|(at, _)| *at));
        let gone = net
            .devices
            .iter()
            .filter(|device| !device.removed)
            .filter_map(|device| device.faults.remove_at_ns);
        reports.chain(work).chain(gone).min()
    }

    /// The addresses of all leased memory.
    pub fn leased(&self) -> BTreeSet<usize> {
        let net = self.0.lock();
        net.devices.iter().flat_map(|device| device.leases.values()).map(|lease| lease.memory).collect()
    }
}

/// Returns the reading of a clock with this drift after `ns`.
fn apply_drift(drift_ppm: i64, ns: u64) -> u64 {
    ns.saturating_add_signed(ns as i64 * drift_ppm / 1_000_000)
}

impl State {
    /// The clock of a device's host.
    fn clock(&self, device: usize) -> Instant {
        self.started + Duration::from_nanos(apply_drift(self.devices[device].faults.drift_ppm, self.now_ns))
    }
}

impl Device {
    /// The clock of its host.
    pub fn clock(&self) -> Instant {
        self.network.0.lock().clock(self.device)
    }

    /// Converts `moment` from the host's clock to network time in nanoseconds.
    pub fn network_time(&self, moment: Instant) -> u64 {
        let net = self.network.0.lock();
        let elapsed = moment.saturating_duration_since(net.started).as_nanos() as i128;
        let drift = i128::from(net.devices[self.device].faults.drift_ppm);
        (elapsed * 1_000_000 / (1_000_000 + drift)) as u64 + 1
    }

    /// Returns the number of active leases.
    pub fn leases(&self) -> usize {
        self.network.0.lock().devices[self.device].leases.len()
    }

    fn post(&mut self, qp: QueuePair, work: Work) -> Result<(), Work> {
        let mut net = self.network.0.lock();
        let at = net.completion_time(self.device, qp.0);
        let Some(pair) = net.devices[self.device].pairs.get_mut(&qp.0) else { return Err(work) };
        if pair.outstanding >= SENDS_PER_PATH || pair.retired {
            return Err(work);
        }
        pair.outstanding += 1;
        pair.queue.push_back((at, work));
        Ok(())
    }
}

impl Verbs for Device {
    fn name(&self) -> &'static str {
        "simulated"
    }

    fn lease_mode(&self) -> LeaseMode {
        self.network.0.lock().devices[self.device].lease_mode
    }

    fn rate_bytes_per_s(&self) -> Option<u64> {
        None
    }

    fn is_registered(&self, _: &Buffer) -> bool {
        true
    }

    fn send(&mut self, qp: QueuePair, message: &[u8]) -> bool {
        self.post(qp, Work::Send(message.to_vec())).is_ok()
    }

    fn read(&mut self, qp: QueuePair, tag: u32, from: Span, to: Buffer) -> Result<(), Buffer> {
        match self.post(qp, Work::Read { tag, from, buffer: to }) {
            Err(Work::Read { buffer, .. }) => Err(buffer),
            _ => Ok(()),
        }
    }

    fn grant_lease(&mut self, qp: QueuePair, tag: u32, memory: &Buffer, len: u32) -> Option<Span> {
        let mut net = self.network.0.lock();
        let rkey = net.next_id() as u32;
        let since_ns = net.now_ns;
        let device = &mut net.devices[self.device];
        if device.pairs.get(&qp.0).is_none_or(|pair| pair.retired) {
            return None;
        }
        let bytes = memory.as_ref()[..len as usize].to_vec();
        let address = memory.as_ref().as_ptr() as usize;
        device.leases.insert(rkey, Lease { qp: qp.0, tag, memory: address, bytes, since_ns });
        Some(Span { address: address as u64, rkey, len })
    }

    fn revoke(&mut self, qp: QueuePair, tag: u32) -> bool {
        self.post(qp, Work::Revoke { tag }).is_ok()
    }

    fn flush(&mut self) {}

    fn retire(&mut self, qp: QueuePair) {
        self.network.0.lock().retire(self.device, qp.0);
    }

    fn poll(&mut self, callback: &mut dyn FnMut(Instant, Event<'_>)) -> usize {
        let mut count = 0;
        let clock = self.clock();
        let mut callback = |event: Event<'_>| callback(clock, event);
        while count < RECEIVES_PER_PATH {
            let mut net = self.network.0.lock();
            let now = net.now_ns;
            let device = &mut net.devices[self.device];
            if device.removed && !std::mem::replace(&mut device.removal_reported, true) {
                drop(net);
                callback(Event::DeviceFailed { error: io::Error::other("device removed") });
                count += 1;
                continue;
            }
            let Some(first) = device.events.first_entry().filter(|first| first.key().0 <= now) else {
                break;
            };
            let (number, report) = first.remove();
            let qp = QueuePair(number);
            if let Some(pair) = device.pairs.get_mut(&number)
                && matches!(
                    report,
                    PendingEvent::Sent | PendingEvent::Read { .. } | PendingEvent::Revoked { .. }
                )
            {
                pair.outstanding = pair.outstanding.saturating_sub(1);
            }
            if matches!(report, PendingEvent::Destroyed) {
                device.pairs.remove(&number);
                device.leases.retain(|_, lease| lease.qp != number);
            }
            drop(net);
            count += 1;
            match report {
                PendingEvent::Message(bytes) => callback(Event::Received { qp, bytes: &bytes }),
                PendingEvent::Read { tag, buffer, result } => {
                    callback(Event::Read { qp, tag, buffer, result })
                }
                PendingEvent::Revoked { tag } => callback(Event::Revoked { qp, tag }),
                PendingEvent::Failed(error) => callback(Event::Failed { qp, error }),
                PendingEvent::Destroyed => callback(Event::Destroyed { qp, leaked: false }),
                PendingEvent::Sent => {}
            }
        }
        count
    }

    fn arm(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}

/// As with a real device, dropping it destroys its queue pairs and ends its leases.
impl Drop for Device {
    fn drop(&mut self) {
        let mut net = self.network.0.lock();
        let device = &mut net.devices[self.device];
        device.leases.clear();
        device.pairs.clear();
        device.events.clear();
        device.removed = true;
    }
}
