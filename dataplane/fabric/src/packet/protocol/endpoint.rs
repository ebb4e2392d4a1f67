//! All paths of one worker. Assigns arriving frames to paths, schedules sending, and keeps the deadlines.

use std::collections::VecDeque;

use slab::Slab;

use super::deadlines::Deadlines;
use super::frame::{CloseReason, Header};
use super::nonces::Nonces;
use super::pacer::Pacer;
use super::path::{Path, Shared};
use super::{AddPathError, Answer, EndpointCounters, EndpointOptions, Event, NewPath, PathInfo, Timestamp};
use crate::numbers::NumberMap;
use crate::packet::limits;
use crate::packet::port::{Arrival, Departure, Landing, Tail};
use crate::{PathError, PathId, Read};

/// The least time between two looks at the deadlines of one path.
const LOOK_NS: u64 = 10_000;

/// How late a call may come before what waits to be received is given its time.
const LATE_NS: u64 = 100_000;

type Numbers<K> = NumberMap<K, u32>;

/// The protocol's end at one worker: a state machine that owns all its paths, and neither socket nor clock.
///
/// Give it what arrives ([`handle_datagram`](Self::handle_datagram)) and, when [`poll_timeout`](Self::poll_timeout) has come, the time
/// ([`handle_timeout`](Self::handle_timeout)); then send what [`poll_transmit`](Self::poll_transmit) writes, until it has nothing more,
/// and do what [`poll_event`](Self::poll_event) says. `now` never goes back from one call to the next.
pub struct Endpoint {
    shared: Shared,
    paths: Slab<Box<Path>>,
    /// The place of every open path by its number in events, and of every path by its number on the wire.
    ids: Numbers<PathId>,
    numbers: Numbers<u32>,
    /// The number and place of the path that the last datagram was for.
    last: (u32, u32),
    /// Paths with something to send, each once.
    ready: VecDeque<u32>,
    /// Paths whose grants the pacer holds back, each once.
    held_back: VecDeque<u32>,
    deadlines: Deadlines,
    /// No timer runs out before: this thread was late, and what it is late for may have arrived meanwhile.
    grace_ns: Option<u64>,
    /// What the nonces of probes are made of.
    nonce_key: [u8; 32],
}

impl Endpoint {
    /// An endpoint without paths, whose nonces follow from the seed: for simulations. Others have a [key](Self::with_nonce_key).
    pub fn new(options: EndpointOptions) -> Self {
        let mut nonce_key = [0; 32];
        nonce_key[..8].copy_from_slice(&options.seed.to_le_bytes());
        let largest = options.datagram_max_bytes + limits::WIRE_OVERHEAD_BYTES as usize;
        let rate = options.line_rate_bytes_per_s.filter(|_| !options.lossless);
        let rate = rate.map(|rate| (rate / u64::from(options.line_shares.max(1))).max(1));
        let shared = Shared {
            options,
            pacer: Pacer::new(rate, largest),
            events: VecDeque::with_capacity(limits::EVENTS),
            spare: Vec::new(),
            counters: EndpointCounters::default(),
        };
        Self {
            shared,
            paths: Slab::new(),
            ids: Numbers::default(),
            numbers: Numbers::default(),
            last: (0, u32::MAX),
            ready: VecDeque::new(),
            held_back: VecDeque::new(),
            deadlines: Deadlines::default(),
            grace_ns: None,
            nonce_key,
        }
    }

    /// The same with a random key that nobody else knows. Who could tell the nonce of a probe could have this node send to whomever he likes,
    /// by answering in the other's name.
    #[must_use]
    pub fn with_nonce_key(self, nonce_key: [u8; 32]) -> Self {
        Self { nonce_key, ..self }
    }

    /// What it was made with.
    pub fn options(&self) -> &EndpointOptions {
        &self.shared.options
    }

    /// What has happened so far.
    pub fn counters(&self) -> EndpointCounters {
        self.shared.counters
    }

    /// How many paths are open.
    pub fn paths(&self) -> usize {
        self.ids.len()
    }

    /// How a path is doing.
    pub fn path_info(&self, path: PathId) -> Option<PathInfo> {
        let place = *self.ids.get(&path)?;
        Some(self.paths.get(place as usize)?.info())
    }

    /// Adds a path, and begins to probe it. [`Event::Proven`] follows when it works; if nothing can be heard of the peer, nothing does.
    ///
    /// # Errors
    /// [`AddPathError`].
    pub fn add_path(&mut self, now: Timestamp, path: NewPath) -> Result<(), AddPathError> {
        let (id, number) = (path.id, path.keys.number());
        if self.ids.contains_key(&id) {
            return Err(AddPathError::Exists(id));
        }
        if self.numbers.contains_key(&number) {
            return Err(AddPathError::NumberInUse(number));
        }
        if self.numbers.len() >= limits::PATHS {
            return Err(AddPathError::TooMany(limits::PATHS));
        }
        let datagram = path.datagram_max_bytes.min(self.shared.options.datagram_max_bytes);
        if datagram < limits::DATAGRAM_MIN_BYTES {
            return Err(AddPathError::DatagramTooSmall(datagram));
        }
        let nonces = Nonces::new(&self.nonce_key, number, id);
        let path = Box::new(Path::new(now.0, path, &self.shared.options, nonces));
        let place = self.paths.insert(path) as u32;
        self.ids.insert(id, place);
        self.numbers.insert(number, place);
        self.shared.counters.fabric.paths_opened += 1;
        self.settle(now.0, place);
        Ok(())
    }

    /// Posts a read on a path; where that is not proven yet, it waits.
    ///
    /// # Errors
    /// Gives the read back where the path is unknown or has as many outstanding reads as it may have, where its tag is in use, or where
    /// its length is 0 or more than its buffer holds, or its range ends beyond 2^64.
    pub fn post_read(&mut self, now: Timestamp, path: PathId, mut read: Read) -> Result<(), Read> {
        read.buffer.set_len(read.len as usize);
        let fits = read.len > 0
            && read.buffer.len() == read.len as usize
            && read.offset_bytes.checked_add(read.len.into()).is_some();
        let place = self.ids.get(&path).copied().filter(|_| fits);
        let Some((place, to)) = place.and_then(|place| Some((place, self.paths.get_mut(place as usize)?)))
        else {
            return Err(read);
        };
        to.post(now.0, read, &mut self.shared)?;
        self.shared.counters.fabric.reads_posted += 1;
        self.settle(now.0, place);
        Ok(())
    }

    /// Ends a read, where it has not ended before, with [`crate::ReadError::Cancelled`].
    pub fn cancel(&mut self, now: Timestamp, path: PathId, tag: u64) {
        let Some(&place) = self.ids.get(&path) else { return };
        if let Some(path) = self.paths.get_mut(place as usize) {
            path.cancel(tag, &mut self.shared);
            self.settle(now.0, place);
        }
    }

    /// Closes a path: its reads end, and the peer is told.
    pub fn close(&mut self, now: Timestamp, path: PathId) {
        let Some(&place) = self.ids.get(&path) else { return };
        if let Some(path) = self.paths.get_mut(place as usize) {
            path.close(now.0, PathError::Local, Some(CloseReason::Done), &mut self.shared);
            self.settle(now.0, place);
        }
    }

    /// Nothing can be sent or received any more: closes all paths, tells no peer and keeps no deadline.
    pub fn abandon(&mut self, now: Timestamp) {
        for place in 0..self.paths.capacity() {
            let Some(path) = self.paths.get_mut(place) else { continue };
            path.close(now.0, PathError::Local, None, &mut self.shared);
            let id = path.id;
            if self.ids.get(&id) == Some(&(place as u32)) {
                self.ids.remove(&id);
            }
            self.remove(place as u32);
        }
    }

    /// Gives what was asked for by [`Event::Ask`]. What is not needed any more is dropped.
    pub fn answer(&mut self, now: Timestamp, answer: Answer) {
        let Some(&place) = self.ids.get(&answer.id.path) else { return };
        if let Some(path) = self.paths.get_mut(place as usize) {
            path.answer(now.0, answer, &mut self.shared);
            self.settle(now.0, place);
        }
    }

    /// A datagram has arrived. What is not from a peer is thrown away.
    pub fn handle_datagram(&mut self, now: Timestamp, arrival: Arrival<'_>) {
        let whole = arrival.datagram.len().max(1);
        self.handle_joined(now, arrival, whole, 0);
    }

    /// Where the payloads of the datagrams that are expected next belong: the next ones of the path that was heard last. Only payloads that
    /// are not encrypted have such places. Stays the same until something has arrived.
    pub fn landing(&mut self) -> Option<Landing<'_>> {
        let place = self.last.1 as usize;
        let (space, payload_bytes) = self.paths.get_mut(place)?.landing()?;
        Some(Landing { head_bytes: limits::DATA_OVERHEAD_BYTES, payload_bytes, space })
    }

    /// Whether a datagram that begins with `head` is the `nth` of those that belong to [`landing`](Self::landing), if it is no longer.
    pub fn is_expected(&self, nth: usize, head: &[u8]) -> bool {
        let path = self.paths.get(self.last.1 as usize);
        path.is_some_and(|path| path.is_expected(nth, head))
    }

    /// As [`handle_datagram`](Self::handle_datagram), for several back to back, each `each` bytes long but the last, which may be shorter. The
    /// first `landed` are those that are [expected](Self::is_expected), and their payloads are where they belong: here is only room for them.
    pub fn handle_joined(&mut self, now: Timestamp, arrival: Arrival<'_>, each: usize, landed: usize) {
        let Arrival { from, datagram, ecn } = arrival;
        if datagram.is_empty() {
            self.shared.counters.unknown += 1;
            return;
        }
        let mut told = None;
        for (nth, datagram) in datagram.chunks_mut(each).enumerate() {
            let head =
                if nth < landed { limits::DATA_OVERHEAD_BYTES.min(datagram.len()) } else { datagram.len() };
            let elsewhere = datagram.len() - head;
            let place = self.handle(now, Arrival { from, datagram: &mut datagram[..head], ecn }, elsewhere);
            if let Some(before) = told.filter(|_| told != place) {
                self.settle(now.0, before);
            }
            told = place;
        }
        if let Some(place) = told {
            self.settle(now.0, place);
        }
    }

    /// Gives a datagram of which `landed` bytes lie elsewhere to its path, and says which that is. The path is to be settled.
    fn handle(&mut self, now: Timestamp, arrival: Arrival<'_>, landed: usize) -> Option<u32> {
        let Ok(header) = Header::parse_of(arrival.datagram, arrival.datagram.len() + landed) else {
            self.shared.counters.unknown += 1;
            return None;
        };
        let place = if self.last.0 == header.path && self.last.1 != u32::MAX {
            self.last.1
        } else {
            let Some(&place) = self.numbers.get(&header.path) else {
                self.shared.counters.unknown += 1;
                return None;
            };
            self.last = (header.path, place);
            place
        };
        self.paths.get_mut(place as usize)?.handle(now.0, arrival, landed, &mut self.shared);
        Some(place)
    }

    /// Does what is due.
    pub fn handle_timeout(&mut self, now: Timestamp) {
        let now = now.0;
        match (self.grace_ns, self.deadlines.first()) {
            (Some(grace), _) if now < grace => return,
            (None, Some(first)) if first.saturating_add(LATE_NS) < now => {
                // As long again as it was late, but not so long that a peer that is gone is not noticed.
                self.grace_ns = Some(now + (now - first).min(limits::TAIL_MAX_NS));
                return;
            }
            _ => self.grace_ns = None,
        }
        while let Some(place) = self.deadlines.take_due(now) {
            let Some(path) = self.paths.get_mut(place as usize) else { continue };
            path.handle_timeout(now, &mut self.shared);
            if path.is_gone() {
                self.remove(place);
                continue;
            }
            if let Some(next) = path.next_timeout(now, &self.shared.options) {
                self.deadlines.at_least(place, next.max(now + LOOK_NS));
            }
            self.settle(now, place);
        }
    }

    /// When [`handle_timeout`](Self::handle_timeout) and then [`poll_transmit`](Self::poll_transmit) are to be called next, if nothing
    /// arrives. Means something after `poll_transmit` has returned `None`.
    pub fn poll_timeout(&self) -> Option<Timestamp> {
        let paced = (!self.held_back.is_empty()).then(|| self.shared.pacer.ready_at());
        let due = self.deadlines.first().map(|first| first.max(self.grace_ns.unwrap_or(0)));
        let next = [due, paced].into_iter().flatten().min();
        next.map(Timestamp)
    }

    /// Writes the next datagram to the beginning of `space`, which is as long as the port's largest datagram. `None` where nothing is to
    /// be sent now.
    pub fn poll_transmit(&mut self, now: Timestamp, space: &mut [u8]) -> Option<Departure> {
        self.transmit(now.0, space, 0).map(|(departure, _)| departure)
    }

    /// As [`poll_transmit`](Self::poll_transmit), for a port that takes payloads from where they lie (see [`tail`](Self::tail)), and up to
    /// `most` datagrams at once: see [`Departures::next`](crate::packet::port::Departures::next).
    pub fn poll_gather(
        &mut self,
        now: Timestamp,
        space: &mut [u8],
        most: usize,
    ) -> Option<(Departure, Option<Tail>)> {
        self.transmit(now.0, space, most)
    }

    /// The bytes of a tail, as long as nothing but [`poll_gather`](Self::poll_gather) has been called since; empty after that.
    pub fn tail(&self, tail: &Tail) -> &[u8] {
        let path = self.paths.get((tail.of >> 16) as usize);
        path.map_or(&[], |path| path.tail(tail))
    }

    fn transmit(&mut self, now: u64, space: &mut [u8], gathers: usize) -> Option<(Departure, Option<Tail>)> {
        if !self.held_back.is_empty() {
            self.release(now);
        }
        while let Some(&place) = self.ready.front() {
            let Some(path) = self.paths.get_mut(place as usize) else {
                self.ready.pop_front();
                continue;
            };
            let departure = path.transmit(now, space, gathers, &mut self.shared);
            if path.is_paced() && !path.held_back {
                path.held_back = true;
                self.held_back.push_back(place);
            }
            if departure.is_none() || path.ends_turn() {
                self.ready.pop_front();
                path.queued = departure.is_some();
                if path.queued {
                    self.ready.push_back(place);
                }
            }
            if std::mem::take(&mut path.rearm) {
                self.deadlines.at_least(place, path.soonest_timeout(now, &self.shared.options).max(now));
            }
            if let Some((departure, tail)) = departure {
                let tail = tail.map(|tail| Tail { of: u64::from(place) << 16 | tail.of, ..tail });
                return Some((departure, tail));
            }
            if path.is_gone() {
                self.remove(place);
            }
        }
        None
    }

    /// Lets the path that has waited longest grant again, where the pacer allows it.
    fn release(&mut self, now: u64) {
        self.shared.pacer.fill(now);
        if !self.shared.pacer.is_ready() {
            return;
        }
        while let Some(place) = self.held_back.pop_front() {
            let Some(path) = self.paths.get_mut(place as usize) else { continue };
            path.held_back = false;
            path.let_go();
            if !path.has_work(now) {
                continue;
            }
            if !path.queued {
                path.queued = true;
                self.ready.push_front(place);
            }
            return;
        }
    }

    /// The next thing that has come of it all.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.shared.events.pop_front()
    }

    /// After anything that a path was told.
    fn settle(&mut self, now: u64, place: u32) {
        let Some(path) = self.paths.get_mut(place as usize) else { return };
        if path.is_closing() && self.ids.get(&path.id) == Some(&place) {
            self.ids.remove(&path.id);
        }
        if path.is_gone() {
            return self.remove(place);
        }
        if std::mem::take(&mut path.rearm) {
            self.deadlines.at_least(place, path.soonest_timeout(now, &self.shared.options).max(now));
        }
        if !path.queued && path.has_work(now) {
            path.queued = true;
            self.ready.push_back(place);
        }
    }

    fn remove(&mut self, place: u32) {
        let Some(path) = self.paths.try_remove(place as usize) else { return };
        self.numbers.remove(&path.number);
        self.last = (0, u32::MAX);
        self.deadlines.clear(place);
        // Its places in the queues must not be another's.
        self.ready.retain(|other| *other != place);
        self.held_back.retain(|other| *other != place);
    }
}

impl std::fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Endpoint")
            .field("paths", &self.ids.len())
            .field("counters", &self.shared.counters)
            .finish()
    }
}
