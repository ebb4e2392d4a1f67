//! Implements [`Verbs`] for a real device: one worker's completion queue and its queue pairs.
#![allow(unsafe_code)]

use std::collections::{HashMap, VecDeque};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::ptr::{NonNull, null_mut};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::event::epoll;

use super::Device;
use super::error::RdmaError;
use super::pair::{PreparedPair, RECEIVE_FLAG};
use super::queue::{COMPLETIONS_PER_PAIR, Queue};
use super::regions::{self, Purpose, Region};
use super::requests::{Kind, Pair};
use crate::pool::Buffer;
use crate::rdma::table::{
    ASYNC_ADDRESSES, ASYNC_DEVICE, ASYNC_PAIR, ASYNC_PORT_DOWN, AsyncEvent, BATCH, WORK_BIND,
    WORK_INVALIDATE, WORK_READ, WORK_SEND, WorkCompletion, WorkRequest,
};
use crate::rdma::verbs::{Event, LeaseMode, QueuePair, Span, Verbs, WorkError};

/// Interval at which even a busy worker checks for asynchronous events and for the removal of the device.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Approximate maximum of completions in one poll, so that other work is not starved.
const MAX_COMPLETIONS_PER_POLL: usize = 8 * BATCH;

/// An event that does not come from the completion queue.
enum Deferred {
    Read { qp: u32, tag: u32, buffer: Buffer },
    Revoked { qp: u32, tag: u32 },
    Failed { qp: u32, error: WorkError },
    Destroyed { qp: u32, leaked: bool },
    DeviceFailed(io::Error),
}

/// A queue pair to be destroyed, and whether the worker waits for it.
type DestroyRequest = (PreparedPair, bool);

/// The number of a queue pair, and whether its destruction failed.
type Destroyed = (u32, bool);

/// One worker's completion queue and queue pairs. Dropping it destroys the queue pairs.
pub struct Completions {
    name: String,
    pairs: HashMap<u32, Pair>,
    deferred: VecDeque<Deferred>,
    /// Completions for queue pairs that are not adopted yet.
    unadopted_completions: Vec<WorkCompletion>,
    /// Queue pairs with work requests that are not flushed yet.
    dirty: Vec<u32>,
    /// The thread that destroys queue pairs, and its results.
    reaper: Option<(Sender<DestroyRequest>, JoinHandle<()>)>,
    destroyed: Receiver<Destroyed>,
    /// Destroyed queue pairs that may still have queued completions, each with the number of completions
    /// polled before its destruction.
    draining: VecDeque<(Destroyed, u64)>,
    /// Number of completions polled so far, and the capacity of the queue.
    total_polled: u64,
    capacity: u64,
    /// Readable when a queue pair has been destroyed.
    wake: Arc<OwnedFd>,
    epoll: OwnedFd,
    device_failed: bool,
    /// Time of the last device check.
    last_check: Instant,
    // Drop order: queue pairs use both fields, and regions must be deregistered while the device is open.
    regions: Vec<Arc<Region>>,
    queue: Arc<Queue>,
}

impl Drop for Completions {
    fn drop(&mut self) {
        // Destroy all queue pairs before freeing the buffers that they could write to.
        if let Some((send, thread)) = self.reaper.take() {
            drop(send);
            let _ = thread.join();
        }
        for pair in self.pairs.values_mut() {
            if pair.prepared.take().is_some_and(|prepared| !prepared.destroy()) {
                pair.leak_read_buffers();
            }
        }
        let destroyed =
            self.draining.iter().map(|(destroyed, _)| *destroyed).chain(self.destroyed.try_iter());
        for (qp, _) in destroyed.filter(|(_, leaked)| *leaked) {
            if let Some(pair) = self.pairs.get_mut(&qp) {
                pair.leak_read_buffers();
            }
        }
    }
}

impl Device {
    /// Creates a completion queue for `pairs` queue pairs. All pools that it uses must already be registered.
    ///
    /// # Errors
    /// [`RdmaError`].
    pub fn create_completion_queue(&self, pairs: usize) -> Result<Completions, RdmaError> {
        let shared = &*self.shared;
        let capacity = (pairs * COMPLETIONS_PER_PAIR) as u32;
        let mut error = 0;
        // SAFETY: the device is open, and the output pointer is valid.
        let handle = unsafe { (shared.table.queue)(shared.handle.as_ptr(), capacity, &mut error) };
        let stage = "creating a completion queue";
        let handle = NonNull::new(handle).ok_or_else(|| RdmaError::device(self.port(), stage, error))?;
        let queue = Arc::new(Queue::new(self.clone(), handle));
        let (send, requests) = channel::<DestroyRequest>();
        let (results, destroyed) = channel();
        let device_error = |reason: io::Error| {
            RdmaError::device(self.port(), stage, -reason.raw_os_error().unwrap_or(libc::EIO))
        };
        let flags = eventfd_flags();
        let wake = Arc::new(rustix::event::eventfd(0, flags).map_err(|error| device_error(error.into()))?);
        let reaper_wake = wake.clone();
        let reaper = move || {
            for (prepared, awaited) in requests {
                let number = prepared.queue_pair().0;
                let leaked = !prepared.destroy();
                if awaited {
                    // This only fails if the worker has exited.
                    let _ = results.send((number, leaked));
                    let _ = rustix::io::write(&reaper_wake, &1u64.to_ne_bytes());
                }
            }
        };
        let thread =
            thread::Builder::new().name("velo-rdma-end".to_owned()).spawn(reaper).map_err(device_error)?;
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC).map_err(|error| device_error(error.into()))?;
        // SAFETY: both descriptors live as long as the queue and the device, which the result holds.
        let (queue_fd, device_fd) = unsafe {
            (
                BorrowedFd::borrow_raw((shared.table.queue_descriptor)(handle.as_ptr())),
                BorrowedFd::borrow_raw((shared.table.async_descriptor)(shared.handle.as_ptr())),
            )
        };
        for (number, descriptor) in [(0, queue_fd), (1, device_fd), (2, wake.as_fd())] {
            let data = epoll::EventData::new_u64(number);
            epoll::add(&epoll, descriptor, data, epoll::EventFlags::IN)
                .map_err(|error| device_error(error.into()))?;
        }
        Ok(Completions {
            name: self.port().to_string(),
            pairs: HashMap::new(),
            deferred: VecDeque::new(),
            unadopted_completions: Vec::new(),
            dirty: Vec::new(),
            reaper: Some((send, thread)),
            destroyed,
            draining: VecDeque::new(),
            total_polled: 0,
            capacity: capacity.into(),
            wake,
            epoll,
            device_failed: false,
            last_check: Instant::now(),
            regions: self.regions(),
            queue,
        })
    }
}

impl Completions {
    /// Returns the queue to pass to [`Device::create_queue_pair`].
    pub fn queue(&self) -> &Arc<Queue> {
        &self.queue
    }

    /// Takes ownership of a connected queue pair. Returns `None` if its number is still in use or it belongs
    /// to another completion queue. The caller must then create a new one.
    pub fn adopt(&mut self, prepared: PreparedPair) -> Option<QueuePair> {
        let qp = prepared.queue_pair();
        if self.pairs.contains_key(&qp.0) || !Arc::ptr_eq(&prepared.queue, &self.queue) {
            if let Some((reaper, _)) = &self.reaper {
                let _ = reaper.send((prepared, false));
            }
            return None;
        }
        self.queue.unadopted_pairs().remove(&qp.0);
        self.pairs.insert(qp.0, Pair::new(prepared));
        Some(qp)
    }

    /// Reports the completions that arrived before their queue pair was adopted.
    fn report_unadopted(&mut self, callback: &mut dyn FnMut(Instant, Event<'_>)) -> usize {
        let early = std::mem::take(&mut self.unadopted_completions);
        let count = early.len();
        let now = Instant::now();
        // A completion is queued again if its queue pair still awaits adoption, and dropped if that no longer
        // exists.
        early
            .iter()
            .for_each(|completion| self.handle_completion(completion, &mut |event| callback(now, event)));
        count - self.unadopted_completions.len()
    }

    /// Calls `enqueue` if the queue pair is usable and has space for `needed` work requests.
    fn post(
        &mut self,
        qp: QueuePair,
        needed: usize,
        enqueue: impl FnOnce(&mut Pair, &[Arc<Region>]) -> bool,
    ) -> bool {
        let Some(pair) = self.pairs.get_mut(&qp.0) else { return false };
        if pair.free_entries() < needed || pair.failed || pair.prepared.is_none() {
            return false;
        }
        if pair.pending.is_empty() {
            self.dirty.push(qp.0);
        }
        enqueue(pair, &self.regions)
    }

    /// Translates one work completion into events.
    fn handle_completion(&mut self, completion: &WorkCompletion, callback: &mut dyn FnMut(Event<'_>)) {
        let qp = QueuePair(completion.number);
        let Some(pair) = self.pairs.get_mut(&completion.number) else {
            if self.queue.unadopted_pairs().contains(&completion.number) {
                self.unadopted_completions.push(*completion);
            }
            return;
        };
        let error = status_to_error(completion.status);
        if completion.id & RECEIVE_FLAG != 0 {
            let index = (completion.id & !RECEIVE_FLAG) as usize;
            match (error, &mut pair.prepared) {
                (None, Some(prepared)) => {
                    callback(Event::Received { qp, bytes: prepared.message(index, completion.len as usize) });
                    // Reposting each buffer costs a doorbell, which is acceptable because messages are few.
                    if prepared.post_receives(&[index]) == 0 {
                        fail_pair(pair, qp, WorkError::Local(0), callback);
                    }
                }
                (Some(error), _) => fail_pair(pair, qp, error, callback),
                (None, None) => {}
            }
            return;
        }
        let kind = completion.id >> 56;
        let tag = (completion.id >> 32 & 0xff_ffff) as u32;
        // Work requests complete in order.
        pair.completed = completion.id as u32;
        if kind == Kind::Read as u64
            && let Some(buffer) = pair.reads.get_mut(tag as usize).and_then(Option::take)
        {
            callback(Event::Read { qp, tag, buffer, result: error.map_or(Ok(()), Err) });
        }
        match error {
            Some(error) => fail_pair(pair, qp, error, callback),
            None if kind == Kind::Invalidate as u64 => callback(Event::Revoked { qp, tag }),
            None => {}
        }
    }

    fn report_deferred(&mut self, now: Instant, callback: &mut dyn FnMut(Instant, Event<'_>)) -> usize {
        let mut count = 0;
        let mut callback = |event: Event<'_>| callback(now, event);
        while let Some(deferred) = self.deferred.pop_front() {
            count += 1;
            match deferred {
                Deferred::Read { qp, tag, buffer } => {
                    callback(Event::Read { qp: QueuePair(qp), tag, buffer, result: Err(WorkError::Flushed) });
                }
                Deferred::Revoked { qp, tag } => callback(Event::Revoked { qp: QueuePair(qp), tag }),
                Deferred::Failed { qp, error } => callback(Event::Failed { qp: QueuePair(qp), error }),
                Deferred::Destroyed { qp, leaked } => {
                    callback(Event::Destroyed { qp: QueuePair(qp), leaked })
                }
                Deferred::DeviceFailed(error) => callback(Event::DeviceFailed { error }),
            }
        }
        count
    }

    /// Handles one asynchronous event of the device.
    fn poll_async_event(&mut self) {
        let shared = self.queue.device_state();
        let mut event = AsyncEvent::default();
        // SAFETY: the device is open, and the output pointer is valid.
        let result = unsafe { (shared.table.take_async)(shared.handle.as_ptr(), &mut event) };
        let reason = match (result, event.kind) {
            (0, _) => return,
            (1, ASYNC_PAIR) => {
                self.deferred.push_back(Deferred::Failed { qp: event.number, error: WorkError::Remote });
                return;
            }
            (1, ASYNC_ADDRESSES) => return self.queue.owner().record_address_change(),
            (1, ASYNC_PORT_DOWN) => "its port is down",
            (1, ASYNC_DEVICE) => "it was removed or has stopped working",
            (1, _) => return,
            _ => "cannot read asynchronous events",
        };
        self.fail_device(reason);
    }

    fn fail_device(&mut self, reason: &str) {
        if !std::mem::replace(&mut self.device_failed, true) {
            let error = io::Error::other(format!("the RDMA device {}: {reason}", self.name));
            self.deferred.push_back(Deferred::DeviceFailed(error));
        }
    }

    /// Checks the device periodically, because not every driver reports its removal.
    fn check_device(&mut self, now: Instant) {
        if now.duration_since(self.last_check) >= CHECK_INTERVAL {
            self.last_check = now;
            self.poll_async_event();
            if self.queue.owner().is_removed() {
                self.fail_device("it is being removed");
            } else if self.queue.owner().has_lost_its_address() {
                self.fail_device("its address was removed");
            }
        }
    }
}

fn eventfd_flags() -> rustix::event::EventfdFlags {
    rustix::event::EventfdFlags::CLOEXEC | rustix::event::EventfdFlags::NONBLOCK
}

fn fail_pair(pair: &mut Pair, qp: QueuePair, error: WorkError, callback: &mut dyn FnMut(Event<'_>)) {
    if !std::mem::replace(&mut pair.failed, true) {
        callback(Event::Failed { qp, error });
    }
}

/// Converts an `ibv_wc_status`.
fn status_to_error(status: u32) -> Option<WorkError> {
    Some(match status {
        0 => return None,
        5 => WorkError::Flushed,
        9 | 11 => WorkError::Remote,
        10 => WorkError::RemoteAccess,
        12 | 13 => WorkError::Unreachable,
        other => WorkError::Local(other),
    })
}

const EMPTY_WORK: WorkRequest = WorkRequest {
    id: 0,
    kind: 0,
    signalled: 0,
    address: null_mut(),
    len: 0,
    lkey: 0,
    remote: 0,
    rkey: 0,
    window: null_mut(),
    region: null_mut(),
};

impl Verbs for Completions {
    fn name(&self) -> &str {
        &self.name
    }

    fn lease_mode(&self) -> LeaseMode {
        self.queue.owner().lease_mode()
    }

    fn rate_bytes_per_s(&self) -> Option<u64> {
        self.queue.owner().rate_bytes_per_s()
    }

    fn is_registered(&self, buffer: &Buffer) -> bool {
        regions::local_key(&self.regions, buffer).is_some()
    }

    fn send(&mut self, qp: QueuePair, message: &[u8]) -> bool {
        let len = message.len() as u32;
        self.post(qp, 1, |pair, _| {
            pair.push(Kind::Send, 0, WorkRequest { kind: WORK_SEND, len, ..EMPTY_WORK }, message);
            true
        })
    }

    fn read(&mut self, qp: QueuePair, tag: u32, from: Span, to: Buffer) -> Result<(), Buffer> {
        let mut buffer = Some(to);
        self.post(qp, 1, |pair, regions| {
            let Some(slot) = pair.reads.get_mut(tag as usize).filter(|slot| slot.is_none()) else {
                return false;
            };
            let Some(mut to) = buffer.take() else { return false };
            let Some(lkey) = regions::local_key(regions, &to) else {
                buffer = Some(to);
                return false;
            };
            to.set_len(from.len as usize);
            let work = WorkRequest {
                kind: WORK_READ,
                address: to.as_mut().as_mut_ptr().cast(),
                len: from.len,
                lkey,
                remote: from.address,
                rkey: from.rkey,
                ..EMPTY_WORK
            };
            *slot = Some(to);
            pair.push(Kind::Read, tag, work, &[]);
            true
        });
        buffer.map_or(Ok(()), Err)
    }

    fn grant_lease(&mut self, qp: QueuePair, tag: u32, memory: &Buffer, len: u32) -> Option<Span> {
        let lease_mode = self.lease_mode();
        let address = memory.as_ref().as_ptr();
        let mut span = None;
        // Reserve space for the bind and for the GRANT message.
        self.post(qp, 2, |pair, regions| {
            let Some(region) = regions::find_containing(regions, memory, Purpose::Leased) else {
                return false;
            };
            let mut own_regions = pair.prepared.iter().flat_map(|prepared| &prepared.lease_regions);
            let region = own_regions.find(|region| region.contains(address.addr())).unwrap_or(region);
            let mut rkey = region.keys.rkey;
            let handle = region.handle;
            let remote_address = region.remote_address(address.addr());
            if lease_mode == LeaseMode::Windows {
                let window =
                    pair.prepared.as_mut().and_then(|prepared| prepared.windows.get_mut(tag as usize));
                let Some(window) = window else { return false };
                // Each bind increments the low byte of the window's key.
                window.rkey = window.rkey & !0xff | window.rkey.wrapping_add(1) & 0xff;
                rkey = window.rkey;
                let work = WorkRequest {
                    kind: WORK_BIND,
                    address: address.cast_mut().cast(),
                    len,
                    rkey,
                    window: window.handle.as_ptr(),
                    region: handle.as_ptr(),
                    ..EMPTY_WORK
                };
                pair.push(Kind::Bind, tag, work, &[]);
            }
            pair.lease_keys[tag as usize] = rkey;
            span = Some(Span { address: remote_address, rkey, len });
            true
        });
        span
    }

    fn revoke(&mut self, qp: QueuePair, tag: u32) -> bool {
        if self.lease_mode() == LeaseMode::WholePool {
            // The peer has ended the lease. It can still read the pool, which only holds verified pieces.
            self.deferred.push_back(Deferred::Revoked { qp: qp.0, tag });
            return true;
        }
        self.post(qp, 1, |pair, _| {
            let Some(rkey) = pair.lease_keys.get(tag as usize).copied() else { return false };
            pair.push(Kind::Invalidate, tag, WorkRequest { kind: WORK_INVALIDATE, rkey, ..EMPTY_WORK }, &[]);
            true
        })
    }

    fn flush(&mut self) {
        let table = self.queue.device_state().table;
        for qp in self.dirty.drain(..) {
            let Some(pair) = self.pairs.get_mut(&qp) else { continue };
            let Some(prepared) = &pair.prepared else { continue };
            let mut posted = 0;
            for chunk in pair.pending.chunks(BATCH) {
                let mut work = [EMPTY_WORK; BATCH];
                for (work, (pending, message)) in work.iter_mut().zip(chunk) {
                    *work = *pending;
                    if pending.kind == WORK_SEND {
                        work.address = message.as_ptr().cast_mut().cast();
                    }
                }
                // SAFETY: the call copies inline messages. Buffers are kept until their READ completes or the
                // queue pair is destroyed. Windows and regions live as long as the queue pair.
                let count =
                    unsafe { (table.work)(prepared.handle.as_ptr(), work.as_ptr(), chunk.len() as u32) };
                posted += count as usize;
                if (count as usize) < chunk.len() {
                    break;
                }
            }
            if posted < pair.pending.len() {
                // The device rejected these requests, so they will have no completions.
                for (work, _) in &pair.pending[posted..] {
                    let tag = (work.id >> 32 & 0xff_ffff) as u32;
                    if work.kind == WORK_READ
                        && let Some(buffer) = pair.reads.get_mut(tag as usize).and_then(Option::take)
                    {
                        self.deferred.push_back(Deferred::Read { qp, tag, buffer });
                    }
                }
                if !std::mem::replace(&mut pair.failed, true) {
                    self.deferred.push_back(Deferred::Failed { qp, error: WorkError::Local(0) });
                }
            }
            pair.pending.clear();
        }
    }

    fn retire(&mut self, qp: QueuePair) {
        self.flush();
        let Some(pair) = self.pairs.get_mut(&qp.0) else { return };
        pair.failed = true;
        let Some(prepared) = pair.prepared.take() else { return };
        if let Some((reaper, _)) = &self.reaper {
            // The thread runs until `self` is dropped.
            let _ = reaper.send((prepared, true));
        }
    }

    fn poll(&mut self, callback: &mut dyn FnMut(Instant, Event<'_>)) -> usize {
        let shared = self.queue.device_state();
        let table = shared.table;
        let queue = self.queue.handle.as_ptr();
        // Collect destroyed queue pairs first, so that all their completions are queued before the poll.
        self.draining.extend(self.destroyed.try_iter().map(|destroyed| (destroyed, self.total_polled)));
        let mut count =
            if self.unadopted_completions.is_empty() { 0 } else { self.report_unadopted(callback) };
        let mut now = Instant::now();
        let mut empty = false;
        while count < MAX_COMPLETIONS_PER_POLL && !empty {
            let mut batch = [WorkCompletion::default(); BATCH];
            // SAFETY: the queue is valid, and `batch` has `BATCH` entries.
            let polled = unsafe { (table.poll)(queue, batch.as_mut_ptr(), BATCH as u32) };
            if polled < 0 && !std::mem::replace(&mut self.device_failed, true) {
                let error = io::Error::from_raw_os_error(-polled);
                self.deferred.push_back(Deferred::DeviceFailed(error));
            }
            let polled = polled.max(0) as usize;
            now = Instant::now();
            for completion in &batch[..polled] {
                self.handle_completion(completion, &mut |event| callback(now, event));
            }
            count += polled;
            self.total_polled += polled as u64;
            empty = polled < BATCH;
        }
        while let Some(&((qp, leaked), before)) = self.draining.front()
            && (empty || self.total_polled - before >= self.capacity)
        {
            self.draining.pop_front();
            let Some(mut pair) = self.pairs.remove(&qp) else { continue };
            if leaked {
                pair.leak_read_buffers();
            }
            for (tag, buffer) in pair.reads.iter_mut().enumerate() {
                if let Some(buffer) = buffer.take() {
                    self.deferred.push_back(Deferred::Read { qp, tag: tag as u32, buffer });
                }
            }
            self.deferred.push_back(Deferred::Destroyed { qp, leaked });
        }
        if count == 0 {
            self.poll_async_event();
        }
        self.check_device(now);
        count + self.report_deferred(now, callback)
    }

    fn arm(&mut self) -> io::Result<()> {
        // Reset the eventfd. This fails harmlessly if it is not set.
        let _ = rustix::io::read(&self.wake, &mut [0; 8]);
        // SAFETY: the queue is valid.
        match unsafe { (self.queue.device_state().table.arm)(self.queue.handle.as_ptr()) } {
            0 => Ok(()),
            error => Err(io::Error::from_raw_os_error(-error)),
        }
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.epoll.as_fd())
    }
}
