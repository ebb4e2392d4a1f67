//! [`PacketFabric`]: a [`Fabric`] that connects a protocol endpoint, a port and a data source.

#![forbid(unsafe_code)]

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use aws_lc_rs::rand::{SecureRandom as _, SystemRandom};
use rustix::event::epoll;

use super::port::{
    DatagramSink, DatagramSource, PayloadRef, Port, PortCounters, RxDatagram, ScatterTarget, TxDatagram,
};
use super::protocol::{
    AddPathError, Endpoint, EndpointCounters, EndpointOptions, Event, NewPath, PathInfo, Timestamp,
};
use crate::source::{DataSource, LoadResponse};
use crate::{Completion, Fabric, FabricCounters, PathError, PathId, Read, Refusal};

/// Maximum rounds of receiving and sending in one poll.
const ROUNDS_PER_POLL: usize = 4;
/// Maximum bursts in each direction in one round.
const BURSTS_PER_ROUND: usize = 4;
/// Timers normally run only when the port is drained. Under load they run once in this many rounds.
const MAX_UNDRAINED_ROUNDS: u32 = 16;

/// Number of unauthenticated datagrams within [`FLOOD_WINDOW`] that counts as a flood. The port's wake-ups are
/// then disabled for the same duration, to avoid one wake-up per datagram.
const FLOOD_DATAGRAMS: usize = 8;
const FLOOD_WINDOW: Duration = Duration::from_millis(1);
/// Maximum sleep during a flood.
const FLOOD_SLEEP: Duration = Duration::from_micros(100);

/// An error of [`PacketFabric::add_path`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PacketPathError {
    /// The endpoint rejected the path.
    #[error(transparent)]
    Refused(#[from] AddPathError),
    /// The port has failed.
    #[error("port {0} has failed and accepts no new paths")]
    PortFailed(&'static str),
}

/// The packet fabric of one worker: an endpoint over a port.
pub struct PacketFabric<P> {
    port: P,
    /// Whether the port can send payloads without a copy.
    supports_gather: bool,
    data_source: Box<dyn DataSource>,
    endpoint: Endpoint,
    clock: Clock,
    /// An epoll set of the port and the data source. `None` if the port needs busy polling.
    epoll: Option<OwnedFd>,
    /// The error with which the port failed.
    failed: Option<io::Error>,
    /// Rounds since the port was last drained.
    undrained_rounds: u32,
    flood: FloodDetector,
    /// Whether the port may wake the thread.
    wakeups_enabled: bool,
    /// The open paths.
    paths: Vec<PathId>,
    deadline: Option<Instant>,
}

impl<P: Port> PacketFabric<P> {
    /// Creates a fabric without paths. The port's capabilities override those in `options`, except for a
    /// configured line rate.
    ///
    /// # Errors
    /// Fails if no descriptor or no random numbers are available.
    pub fn new(port: P, data_source: Box<dyn DataSource>, options: EndpointOptions) -> io::Result<Self> {
        let caps = port.caps();
        let options = EndpointOptions {
            lossless: caps.lossless,
            checksums: caps.checksums,
            datagram_max_bytes: caps.datagram_max_bytes,
            line_rate_bytes_per_s: options.line_rate_bytes_per_s.or(caps.line_rate_bytes_per_s),
            ..options
        };
        let epoll = match port.descriptor().filter(|_| caps.wakes) {
            None => None,
            Some(port_fd) => {
                let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
                epoll::add(&epoll, port_fd, epoll::EventData::new_u64(0), epoll::EventFlags::IN)?;
                if let Some(source_fd) = data_source.descriptor() {
                    epoll::add(&epoll, source_fd, epoll::EventData::new_u64(1), epoll::EventFlags::IN)?;
                }
                Some(epoll)
            }
        };
        let mut nonce_key = [0; 32];
        let result = SystemRandom::new().fill(&mut nonce_key);
        result.map_err(|_| io::Error::other("the system's random number generator failed"))?;
        Ok(Self {
            port,
            supports_gather: caps.gathers,
            data_source,
            endpoint: Endpoint::new(options).with_nonce_key(nonce_key),
            clock: Clock::new(),
            epoll,
            failed: None,
            undrained_rounds: 0,
            flood: FloodDetector::new(),
            wakeups_enabled: true,
            paths: Vec::new(),
            deadline: None,
        })
    }

    /// Adds a path.
    ///
    /// # Errors
    /// [`PacketPathError`].
    pub fn add_path(&mut self, path: NewPath) -> Result<(), PacketPathError> {
        if self.failed.is_some() {
            return Err(PacketPathError::PortFailed(self.port.name()));
        }
        let id = path.id;
        self.endpoint.add_path(self.clock.read(), path)?;
        self.paths.push(id);
        Ok(())
    }

    /// See [`Endpoint::set_background`].
    pub fn set_background(&mut self, path: PathId, is_background: bool) {
        self.endpoint.set_background(path, is_background);
    }

    /// The address that peers send to.
    pub fn local(&self) -> SocketAddr {
        self.port.local()
    }

    /// Returns the number of paths.
    pub fn paths(&self) -> usize {
        self.paths.len()
    }

    /// The port.
    pub fn port(&self) -> &P {
        &self.port
    }

    /// Returns the statistics of a path, or `None` if it does not exist.
    pub fn path_info(&self, path: PathId) -> Option<PathInfo> {
        self.endpoint.path_info(path)
    }

    /// Returns the counters of the port.
    pub fn port_counters(&self) -> PortCounters {
        self.port.counters()
    }

    /// Returns the counters of the protocol.
    pub fn endpoint_counters(&self) -> EndpointCounters {
        self.endpoint.counters()
    }

    /// Receives up to [`BURSTS_PER_ROUND`] bursts. Returns the number of authenticated datagrams only, so
    /// that unauthenticated traffic does not keep the worker awake.
    fn receive(&mut self) -> io::Result<usize> {
        let before = self.endpoint.counters();
        let mut received = 0;
        let mut delivered = 0;
        self.undrained_rounds += 1;
        for _ in 0..BURSTS_PER_ROUND {
            let endpoint = &mut self.endpoint;
            let clock = &mut self.clock;
            let mut sink = EndpointSink { endpoint, clock, now: None, delivered: &mut delivered };
            let count = self.port.rx_scatter(&mut sink)?;
            received += count;
            if count == 0 {
                self.undrained_rounds = 0;
                break;
            }
        }
        let after = self.endpoint.counters();
        let unauthenticated = (after.unknown - before.unknown) + (after.rejected - before.rejected);
        self.flood.record(self.clock.poll_time, unauthenticated as usize + received - delivered);
        Ok((after.datagrams_in - before.datagrams_in) as usize)
    }

    /// Sends up to [`BURSTS_PER_ROUND`] bursts. Returns the number of datagrams.
    fn send(&mut self) -> io::Result<usize> {
        let mut sent = 0;
        for _ in 0..BURSTS_PER_ROUND {
            let now = self.clock.read();
            let endpoint = &mut self.endpoint;
            let count = if self.supports_gather {
                self.port.tx_gather(&mut EndpointSource { endpoint, now })?
            } else {
                self.port.tx_burst(&mut |buffer| endpoint.poll_transmit(now, buffer))?
            };
            sent += count;
            if count == 0 {
                break;
            }
        }
        Ok(sent)
    }

    /// Handles the events of the endpoint and the responses of the data source. Returns their number.
    fn handle_events(&mut self, completions: &mut Vec<Completion>) -> usize {
        let now = self.clock.read();
        let mut count = 0;
        while let Some(event) = self.endpoint.poll_event() {
            count += 1;
            match event {
                Event::Completion(mut completion) => {
                    if let Completion::PathClosed { path, error, .. } = &mut completion {
                        self.paths.retain(|id| id != path);
                        if let Some(failed) = &self.failed {
                            *error = PathError::Port(io::Error::new(failed.kind(), failed.to_string()));
                        }
                    }
                    completions.push(completion);
                }
                Event::Request(request) => {
                    if let Err(request) = self.data_source.request(request) {
                        self.endpoint
                            .respond(now, LoadResponse { id: request.id, result: Err(Refusal::Refused) });
                    }
                }
                Event::Release { id, peer, sent_bytes } => {
                    self.data_source.release(id);
                    if sent_bytes > 0 {
                        self.data_source.sent(peer, sent_bytes);
                    }
                }
                Event::Proven { path } => completions.push(Completion::PathValidated { path }),
            }
        }
        let endpoint = &mut self.endpoint;
        count + self.data_source.poll(&mut |response| endpoint.respond(now, response))
    }

    /// Runs expired timers, but drains the port first: data that is queued there must not count as lost.
    fn run_timers(&mut self) {
        if !self.undrained_rounds.is_multiple_of(MAX_UNDRAINED_ROUNDS) {
            return;
        }
        let now = self.clock.read();
        if self.endpoint.poll_timeout().is_some_and(|at| at <= now) {
            self.endpoint.handle_timeout(now);
        }
    }

    /// Marks the port as failed and closes all paths.
    fn fail(&mut self, error: io::Error) {
        tracing::error!(port = self.port.name(), at = %self.port.local(), %error, "a port has failed");
        self.endpoint.abandon(self.clock.read());
        if let (Some(epoll), Some(port)) = (&self.epoll, self.port.descriptor()) {
            // The descriptor of a failed port could stay readable forever.
            let _ = epoll::delete(epoll, port);
        }
        self.wakeups_enabled = true;
        self.failed = Some(error);
    }

    /// Receives, runs timers, handles events and sends. Returns the amount of work done.
    fn run_round(&mut self, completions: &mut Vec<Completion>) -> usize {
        let mut work_done = 0;
        if self.failed.is_none() {
            match self.receive() {
                Ok(count) => work_done += count,
                Err(error) => self.fail(error),
            }
        }
        self.run_timers();
        work_done += self.handle_events(completions);
        if self.failed.is_none() {
            match self.send() {
                Ok(count) => work_done += count,
                Err(error) => {
                    self.fail(error);
                    // The next round reports the closed paths.
                    work_done += 1;
                }
            }
        }
        work_done
    }

    /// Disables wake-ups by the port during a flood, and enables them afterwards.
    fn update_wakeups(&mut self, now: Instant) -> io::Result<()> {
        let wakeups_enabled = !self.flood.is_active(now);
        if wakeups_enabled != self.wakeups_enabled
            && let (Some(epoll), Some(port)) = (&self.epoll, self.port.descriptor())
        {
            let events = if wakeups_enabled { epoll::EventFlags::IN } else { epoll::EventFlags::empty() };
            epoll::modify(epoll, port, epoll::EventData::new_u64(0), events)?;
            self.wakeups_enabled = wakeups_enabled;
        }
        Ok(())
    }
}

impl<P: Port> Fabric for PacketFabric<P> {
    fn name(&self) -> &'static str {
        self.port.name()
    }

    fn post_read(&mut self, path: PathId, read: Read) -> Result<(), Read> {
        self.endpoint.post_read(self.clock.read(), path, read)
    }

    fn cancel(&mut self, path: PathId, tag: u64) {
        self.endpoint.cancel(self.clock.read(), path, tag);
    }

    fn poll(&mut self, now: Instant, completions: &mut Vec<Completion>) -> usize {
        self.clock.begin_poll(now);
        let mut work_done = 0;
        for _ in 0..ROUNDS_PER_POLL {
            let count = self.run_round(completions);
            work_done += count;
            if count == 0 {
                break;
            }
        }
        self.deadline = self.endpoint.poll_timeout().map(|at| self.clock.instant(at));
        work_done
    }

    fn arm(&mut self, now: Instant) -> bool {
        if self.epoll.is_none() {
            return false;
        }
        if self.failed.is_none() {
            match self.port.arm().and_then(|armed| self.update_wakeups(now).map(|()| armed)) {
                Ok(true) => {}
                Ok(false) => return false,
                Err(error) => {
                    self.fail(error);
                    return false;
                }
            }
        }
        if !self.wakeups_enabled {
            self.deadline = self.deadline.into_iter().chain([now + FLOOD_SLEEP]).min();
        }
        self.data_source.arm()
    }

    fn close(&mut self, path: PathId) {
        self.endpoint.close(self.clock.read(), path);
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.epoll.as_ref().map(AsFd::as_fd)
    }

    fn next_deadline(&self) -> Option<Instant> {
        self.deadline
    }

    fn counters(&self) -> FabricCounters {
        self.endpoint.counters().fabric
    }
}

/// Passes received datagrams from a port to the endpoint.
struct EndpointSink<'a> {
    endpoint: &'a mut Endpoint,
    clock: &'a mut Clock,
    /// The arrival time of the current batch. It is read after receiving, so that it is never earlier than
    /// the sending time.
    now: Option<Timestamp>,
    delivered: &'a mut usize,
}

impl DatagramSink for EndpointSink<'_> {
    fn scatter_target(&mut self) -> Option<ScatterTarget<'_>> {
        // The port is about to receive a new batch.
        self.now = None;
        self.endpoint.scatter_target()
    }

    fn is_expected(&self, nth: usize, head: &[u8]) -> bool {
        self.endpoint.is_expected(nth, head)
    }

    fn deliver(&mut self, rx_datagram: RxDatagram<'_>, stride: usize, scattered: usize) {
        let now = *self.now.get_or_insert_with(|| self.clock.read());
        *self.delivered += rx_datagram.datagram.len().div_ceil(stride).max(1);
        self.endpoint.handle_batch(now, rx_datagram, stride, scattered);
    }
}

/// Passes the endpoint's datagrams to a port that supports gather I/O.
struct EndpointSource<'a> {
    endpoint: &'a mut Endpoint,
    now: Timestamp,
}

impl DatagramSource for EndpointSource<'_> {
    fn next(&mut self, buffer: &mut [u8], max: usize) -> Option<(TxDatagram, Option<PayloadRef>)> {
        self.endpoint.poll_gather(self.now, buffer, max)
    }

    fn payload_ref(&self, payload_ref: &PayloadRef) -> &[u8] {
        self.endpoint.payload_ref(payload_ref)
    }
}

/// Detects floods of unauthenticated datagrams.
struct FloodDetector {
    /// Start of the interval that `count` covers.
    window_start: Instant,
    count: usize,
    /// The last time that a flood was detected.
    last_detected: Option<Instant>,
}

impl FloodDetector {
    fn new() -> Self {
        Self { window_start: Instant::now(), count: 0, last_detected: None }
    }

    /// Records `count` unauthenticated datagrams.
    fn record(&mut self, now: Instant, count: usize) {
        if count == 0 {
            return;
        }
        if now >= self.window_start + FLOOD_WINDOW {
            (self.window_start, self.count) = (now, 0);
        }
        self.count += count;
        if self.count >= FLOOD_DATAGRAMS {
            self.last_detected = Some(now);
        }
    }

    fn is_active(&mut self, now: Instant) -> bool {
        self.last_detected = self.last_detected.filter(|&at| now < at + FLOOD_WINDOW);
        self.last_detected.is_some()
    }
}

/// The endpoint's monotonic clock: the time passed to the last poll, plus the real time since.
struct Clock {
    /// Time zero.
    origin: Instant,
    /// The time passed to the last poll, and the real time of that call.
    poll_time: Instant,
    polled_at: Instant,
    last: Timestamp,
}

impl Clock {
    fn new() -> Self {
        let now = Instant::now();
        Self { origin: now, poll_time: now, polled_at: now, last: Timestamp(0) }
    }

    fn begin_poll(&mut self, now: Instant) {
        self.poll_time = now;
        self.polled_at = Instant::now();
    }

    fn read(&mut self) -> Timestamp {
        let since = self.poll_time.saturating_duration_since(self.origin) + self.polled_at.elapsed();
        let now = Timestamp(u64::try_from(since.as_nanos()).unwrap_or(u64::MAX));
        self.last = self.last.max(now);
        self.last
    }

    fn instant(&self, at: Timestamp) -> Instant {
        self.origin + Duration::from_nanos(at.0)
    }
}
