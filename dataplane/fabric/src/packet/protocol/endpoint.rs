//! All paths of one worker. Assigns arriving frames to paths, schedules sending, and keeps the deadlines.

use std::collections::VecDeque;

use slab::Slab;

use super::deadlines::Deadlines;
use super::frame::{CloseReason, Header};
use super::nonces::Nonces;
use super::pacer::Pacer;
use super::path::{Path, Shared};
use super::{
    AddPathError, EndpointCounters, EndpointOptions, Event, LoadResponse, NewPath, PathInfo, Timestamp,
};
use crate::int_map::IntMap;
use crate::packet::limits;
use crate::packet::port::{PayloadRef, RxDatagram, ScatterTarget, TxDatagram};
use crate::{PathError, PathId, Read};

/// Minimum interval between two timer runs of a path.
const MIN_TIMER_INTERVAL_NS: u64 = 10_000;

/// If timers run later than this, they are postponed, so that queued datagrams are processed first.
const LATE_TIMER_NS: u64 = 100_000;

type PathIndex<K> = IntMap<K, u32>;

/// The protocol state machine of one worker. It owns all its paths, and has no socket and no clock.
///
/// Call [`handle_datagram`](Self::handle_datagram) for each received datagram, and
/// [`handle_timeout`](Self::handle_timeout) when [`poll_timeout`](Self::poll_timeout) expires. Then drain
/// [`poll_transmit`](Self::poll_transmit) and [`poll_event`](Self::poll_event). `now` must never decrease.
pub struct Endpoint {
    shared: Shared,
    paths: Slab<Box<Path>>,
    /// Indices into `paths`: of open paths by their id, and of all paths by their wire number.
    by_id: PathIndex<PathId>,
    by_number: PathIndex<u32>,
    /// The wire number and index of the path that received the last datagram.
    last_rx_path: (u32, u32),
    /// The send queue: paths with pending output, without duplicates.
    send_queue: VecDeque<u32>,
    /// Paths that wait for the pacer, without duplicates.
    awaiting_pacer: VecDeque<u32>,
    deadlines: Deadlines,
    /// End of the grace period after a late timer run. No timer fires before it.
    grace_until_ns: Option<u64>,
    /// The key from which probe nonces are derived.
    nonce_key: [u8; 32],
}

impl Endpoint {
    /// Creates an endpoint with deterministic nonces for simulations. Production code adds a
    /// [key](Self::with_nonce_key).
    pub fn new(options: EndpointOptions) -> Self {
        let mut nonce_key = [0; 32];
        nonce_key[..8].copy_from_slice(&options.seed.to_le_bytes());
        let max_packet_bytes = options.datagram_max_bytes + limits::WIRE_OVERHEAD_BYTES as usize;
        let rate = options.line_rate_bytes_per_s.filter(|_| !options.lossless);
        let rate = rate.map(|rate| (rate / u64::from(options.line_shares.max(1))).max(1));
        let shared = Shared {
            options,
            pacer: Pacer::new(rate, max_packet_bytes),
            events: VecDeque::with_capacity(limits::MAX_PENDING_EVENTS),
            spare: Vec::new(),
            counters: EndpointCounters::default(),
        };
        Self {
            shared,
            paths: Slab::new(),
            by_id: PathIndex::default(),
            by_number: PathIndex::default(),
            last_rx_path: (0, u32::MAX),
            send_queue: VecDeque::new(),
            awaiting_pacer: VecDeque::new(),
            deadlines: Deadlines::default(),
            grace_until_ns: None,
            nonce_key,
        }
    }

    /// Sets a secret random key for probe nonces. A peer that could predict them could spoof a response and
    /// redirect traffic to any address.
    #[must_use]
    pub fn with_nonce_key(self, nonce_key: [u8; 32]) -> Self {
        Self { nonce_key, ..self }
    }

    /// Returns the options.
    pub fn options(&self) -> &EndpointOptions {
        &self.shared.options
    }

    /// Returns a snapshot of the counters.
    pub fn counters(&self) -> EndpointCounters {
        self.shared.counters
    }

    /// Returns the number of open paths.
    pub fn paths(&self) -> usize {
        self.by_id.len()
    }

    /// Returns the statistics of a path.
    pub fn path_info(&self, path: PathId) -> Option<PathInfo> {
        let index = *self.by_id.get(&path)?;
        Some(self.paths.get(index as usize)?.info())
    }

    /// Adds a path and starts probing it. [`Event::Proven`] follows when the peer responds. An unreachable
    /// peer causes no event.
    ///
    /// # Errors
    /// [`AddPathError`].
    pub fn add_path(&mut self, now: Timestamp, path: NewPath) -> Result<(), AddPathError> {
        let id = path.id;
        let number = path.keys.number();
        if self.by_id.contains_key(&id) {
            return Err(AddPathError::Exists(id));
        }
        if self.by_number.contains_key(&number) {
            return Err(AddPathError::NumberInUse(number));
        }
        if self.by_number.len() >= limits::MAX_PATHS {
            return Err(AddPathError::TooMany(limits::MAX_PATHS));
        }
        let datagram = path.datagram_max_bytes.min(self.shared.options.datagram_max_bytes);
        if datagram < limits::DATAGRAM_MIN_BYTES {
            return Err(AddPathError::DatagramTooSmall(datagram));
        }
        let nonces = Nonces::new(&self.nonce_key, number, id);
        let path = Box::new(Path::new(now.0, path, &self.shared.options, nonces));
        let index = self.paths.insert(path) as u32;
        self.by_id.insert(id, index);
        self.by_number.insert(number, index);
        self.shared.counters.fabric.paths_opened += 1;
        self.reschedule(now.0, index);
        Ok(())
    }

    /// Posts a read. It waits until the path is validated.
    ///
    /// # Errors
    /// Returns the read if the path is unknown or has too many outstanding reads, if the tag is in use, if
    /// the length is 0 or exceeds the buffer, or if the range overflows.
    pub fn post_read(&mut self, now: Timestamp, path: PathId, mut read: Read) -> Result<(), Read> {
        read.buffer.set_len(read.len as usize);
        let is_valid = read.len > 0
            && read.buffer.len() == read.len as usize
            && read.offset_bytes.checked_add(read.len.into()).is_some();
        let index = self.by_id.get(&path).copied().filter(|_| is_valid);
        let Some((index, path_state)) =
            index.and_then(|index| Some((index, self.paths.get_mut(index as usize)?)))
        else {
            return Err(read);
        };
        path_state.post(now.0, read, &mut self.shared)?;
        self.shared.counters.fabric.reads_posted += 1;
        self.reschedule(now.0, index);
        Ok(())
    }

    /// Completes an outstanding read with [`crate::ReadError::Cancelled`].
    pub fn cancel(&mut self, now: Timestamp, path: PathId, tag: u64) {
        let Some(&index) = self.by_id.get(&path) else { return };
        if let Some(path) = self.paths.get_mut(index as usize) {
            path.cancel(tag, &mut self.shared);
            self.reschedule(now.0, index);
        }
    }

    /// Sets whether the reads of a path yield to all other traffic when a queue builds up.
    pub fn set_background(&mut self, path: PathId, is_background: bool) {
        if let Some(path) = self.by_id.get(&path).and_then(|index| self.paths.get_mut(*index as usize)) {
            path.set_background(is_background);
        }
    }

    /// Closes a path, fails its reads and notifies the peer.
    pub fn close(&mut self, now: Timestamp, path: PathId) {
        let Some(&index) = self.by_id.get(&path) else { return };
        if let Some(path) = self.paths.get_mut(index as usize) {
            path.close(now.0, PathError::ClosedLocally, Some(CloseReason::Done), &mut self.shared);
            self.reschedule(now.0, index);
        }
    }

    /// Closes all paths without notifying the peers, and clears all timers. For a port that has failed.
    pub fn abandon(&mut self, now: Timestamp) {
        for index in 0..self.paths.capacity() {
            let Some(path) = self.paths.get_mut(index) else { continue };
            path.close(now.0, PathError::ClosedLocally, None, &mut self.shared);
            let id = path.id;
            if self.by_id.get(&id) == Some(&(index as u32)) {
                self.by_id.remove(&id);
            }
            self.remove(index as u32);
        }
    }

    /// Provides the response to an [`Event::Request`]. A response to a released request is dropped.
    pub fn respond(&mut self, now: Timestamp, response: LoadResponse) {
        let Some(&index) = self.by_id.get(&response.id.path) else { return };
        if let Some(path) = self.paths.get_mut(index as usize) {
            path.respond(now.0, response, &mut self.shared);
            self.reschedule(now.0, index);
        }
    }

    /// Handles a received datagram. Unauthenticated datagrams are dropped.
    pub fn handle_datagram(&mut self, now: Timestamp, rx_datagram: RxDatagram<'_>) {
        let stride = rx_datagram.datagram.len().max(1);
        self.handle_batch(now, rx_datagram, stride, 0);
    }

    /// Returns the destination of the next payloads on the path that received last. Only unencrypted paths
    /// have one. It does not change until a datagram is handled.
    pub fn scatter_target(&mut self) -> Option<ScatterTarget<'_>> {
        let index = self.last_rx_path.1 as usize;
        let (buffer, payload_bytes) = self.paths.get_mut(index)?.scatter_target()?;
        Some(ScatterTarget { head_bytes: limits::DATA_OVERHEAD_BYTES, payload_bytes, buffer })
    }

    /// Whether `head` is the header of the `nth` datagram that [`scatter_target`](Self::scatter_target)
    /// predicts.
    pub fn is_expected(&self, nth: usize, head: &[u8]) -> bool {
        let path = self.paths.get(self.last_rx_path.1 as usize);
        path.is_some_and(|path| path.is_expected(nth, head))
    }

    /// Handles consecutive datagrams of `stride` bytes, of which the last may be shorter. The first
    /// `scattered` are [expected](Self::is_expected) ones, whose payloads are already at their destination.
    pub fn handle_batch(
        &mut self,
        now: Timestamp,
        rx_datagram: RxDatagram<'_>,
        stride: usize,
        scattered: usize,
    ) {
        let RxDatagram { from, datagram, ecn } = rx_datagram;
        if datagram.is_empty() {
            self.shared.counters.unknown += 1;
            return;
        }
        let mut previous = None;
        for (nth, datagram) in datagram.chunks_mut(stride).enumerate() {
            let head = if nth < scattered {
                limits::DATA_OVERHEAD_BYTES.min(datagram.len())
            } else {
                datagram.len()
            };
            let scattered_bytes = datagram.len() - head;
            let index = self.dispatch_datagram(
                now,
                RxDatagram { from, datagram: &mut datagram[..head], ecn },
                scattered_bytes,
            );
            if let Some(before) = previous.filter(|_| previous != index) {
                self.reschedule(now.0, before);
            }
            previous = index;
        }
        if let Some(index) = previous {
            self.reschedule(now.0, index);
        }
    }

    /// Dispatches a datagram, of which `scattered` bytes are already at their destination. Returns the index
    /// of its path, which the caller must reschedule.
    fn dispatch_datagram(
        &mut self,
        now: Timestamp,
        rx_datagram: RxDatagram<'_>,
        scattered: usize,
    ) -> Option<u32> {
        let Ok(header) = Header::parse_prefix(rx_datagram.datagram, rx_datagram.datagram.len() + scattered)
        else {
            self.shared.counters.unknown += 1;
            return None;
        };
        let index = if self.last_rx_path.0 == header.path && self.last_rx_path.1 != u32::MAX {
            self.last_rx_path.1
        } else {
            let Some(&index) = self.by_number.get(&header.path) else {
                self.shared.counters.unknown += 1;
                return None;
            };
            self.last_rx_path = (header.path, index);
            index
        };
        self.paths.get_mut(index as usize)?.handle_datagram(now.0, rx_datagram, scattered, &mut self.shared);
        Some(index)
    }

    /// Runs the expired timers.
    pub fn handle_timeout(&mut self, now: Timestamp) {
        let now = now.0;
        match (self.grace_until_ns, self.deadlines.first()) {
            (Some(grace), _) if now < grace => return,
            (None, Some(first)) if first.saturating_add(LATE_TIMER_NS) < now => {
                // The grace period equals the timer's lateness. It is capped, so that a dead peer is still
                // detected.
                self.grace_until_ns = Some(now + (now - first).min(limits::TAIL_MAX_NS));
                return;
            }
            _ => self.grace_until_ns = None,
        }
        while let Some(index) = self.deadlines.take_due(now) {
            let Some(path) = self.paths.get_mut(index as usize) else { continue };
            path.handle_timeout(now, &mut self.shared);
            if path.is_closed() {
                self.remove(index);
                continue;
            }
            if let Some(next) = path.next_timeout(now, &self.shared.options) {
                self.deadlines.set_if_earlier(index, next.max(now + MIN_TIMER_INTERVAL_NS));
            }
            self.reschedule(now, index);
        }
    }

    /// Returns the time at which to call [`handle_timeout`](Self::handle_timeout) and then
    /// [`poll_transmit`](Self::poll_transmit). Valid after `poll_transmit` has returned `None`.
    pub fn poll_timeout(&self) -> Option<Timestamp> {
        let paced = (!self.awaiting_pacer.is_empty()).then(|| self.shared.pacer.ready_at());
        let due = self.deadlines.first().map(|first| first.max(self.grace_until_ns.unwrap_or(0)));
        let next = [due, paced].into_iter().flatten().min();
        next.map(Timestamp)
    }

    /// Writes the next datagram, if any, to the start of `buffer`, which must hold the port's largest
    /// datagram.
    pub fn poll_transmit(&mut self, now: Timestamp, buffer: &mut [u8]) -> Option<TxDatagram> {
        self.transmit(now.0, buffer, 0).map(|(tx_datagram, _)| tx_datagram)
    }

    /// Like [`poll_transmit`](Self::poll_transmit), but for up to `max` datagrams with gather I/O.
    /// [`payload_ref`](Self::payload_ref) resolves their payloads.
    pub fn poll_gather(
        &mut self,
        now: Timestamp,
        buffer: &mut [u8],
        max: usize,
    ) -> Option<(TxDatagram, Option<PayloadRef>)> {
        self.transmit(now.0, buffer, max)
    }

    /// Resolves a payload reference. It is only valid until a method other than
    /// [`poll_gather`](Self::poll_gather) changes the endpoint.
    pub fn payload_ref(&self, payload_ref: &PayloadRef) -> &[u8] {
        let path = self.paths.get((payload_ref.buffer_id >> 16) as usize);
        path.map_or(&[], |path| path.payload_ref(payload_ref))
    }

    fn transmit(
        &mut self,
        now: u64,
        buffer: &mut [u8],
        max_gathered: usize,
    ) -> Option<(TxDatagram, Option<PayloadRef>)> {
        if !self.awaiting_pacer.is_empty() {
            self.resume_paced(now);
        }
        while let Some(&index) = self.send_queue.front() {
            let Some(path) = self.paths.get_mut(index as usize) else {
                self.send_queue.pop_front();
                continue;
            };
            let tx_datagram = path.transmit(now, buffer, max_gathered, &mut self.shared);
            if path.is_paced() && !path.awaiting_pacer {
                path.awaiting_pacer = true;
                self.awaiting_pacer.push_back(index);
            }
            if tx_datagram.is_none() || path.end_quantum() {
                self.send_queue.pop_front();
                path.queued = tx_datagram.is_some();
                if path.queued {
                    self.send_queue.push_back(index);
                }
            }
            if std::mem::take(&mut path.rearm) {
                self.deadlines
                    .set_if_earlier(index, path.earliest_timeout(now, &self.shared.options).max(now));
            }
            if let Some((tx_datagram, payload_ref)) = tx_datagram {
                let payload_ref = payload_ref.map(|payload_ref| PayloadRef {
                    buffer_id: u64::from(index) << 16 | payload_ref.buffer_id,
                    ..payload_ref
                });
                return Some((tx_datagram, payload_ref));
            }
            if path.is_closed() {
                self.remove(index);
            }
        }
        None
    }

    /// Resumes the path that has waited longest for the pacer, if the pacer is ready.
    fn resume_paced(&mut self, now: u64) {
        self.shared.pacer.refill(now);
        if !self.shared.pacer.is_ready() {
            return;
        }
        while let Some(index) = self.awaiting_pacer.pop_front() {
            let Some(path) = self.paths.get_mut(index as usize) else { continue };
            path.awaiting_pacer = false;
            path.resume();
            if !path.has_work(now) {
                continue;
            }
            if !path.queued {
                path.queued = true;
                self.send_queue.push_front(index);
            }
            return;
        }
    }

    /// Returns the next event.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.shared.events.pop_front()
    }

    /// Updates the indices, the deadline and the send queue after a change to a path.
    fn reschedule(&mut self, now: u64, index: u32) {
        let Some(path) = self.paths.get_mut(index as usize) else { return };
        if path.is_closing() && self.by_id.get(&path.id) == Some(&index) {
            self.by_id.remove(&path.id);
        }
        if path.is_closed() {
            return self.remove(index);
        }
        if std::mem::take(&mut path.rearm) {
            self.deadlines.set_if_earlier(index, path.earliest_timeout(now, &self.shared.options).max(now));
        }
        if !path.queued && path.has_work(now) {
            path.queued = true;
            self.send_queue.push_back(index);
        }
    }

    fn remove(&mut self, index: u32) {
        let Some(path) = self.paths.try_remove(index as usize) else { return };
        self.by_number.remove(&path.number);
        self.last_rx_path = (0, u32::MAX);
        self.deadlines.clear(index);
        // The index will be reused, so no queue may keep it.
        self.send_queue.retain(|other| *other != index);
        self.awaiting_pacer.retain(|other| *other != index);
    }
}

impl std::fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Endpoint")
            .field("paths", &self.by_id.len())
            .field("counters", &self.shared.counters)
            .finish()
    }
}
