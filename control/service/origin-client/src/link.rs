//! The connections of this node to one server. All downloads from that server share them, and start with the
//! measurements of earlier downloads.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::RemoteError;
use super::concurrency::Concurrency;

/// The limits of the interval over which a rate is measured.
const MIN_INTERVAL: Duration = Duration::from_millis(200);
const MAX_INTERVAL: Duration = Duration::from_secs(2);
/// The length of an interval, as a multiple of the time to the first byte. It covers the start of new
/// connections.
const LATENCIES_PER_INTERVAL: u32 = 4;
/// The share of the connections that must have been in use for an interval to count.
const MIN_UTILISATION: f64 = 0.75;
/// The number of finished requests whose median rate is typical.
const RATE_SAMPLES: std::ops::RangeInclusive<usize> = 4..=32;
/// A request is slow after this multiple of the typical time, and after [`MIN_SLOW_TIME`].
const SLOW_FACTOR: f64 = 5.0;
const MIN_SLOW_TIME: Duration = Duration::from_secs(2);
/// Minimum time between two replacements of slow requests. If all are slow, the path is the cause.
const REPLACEMENT_INTERVAL: Duration = Duration::from_secs(1);

/// The path to one server.
#[derive(Debug)]
pub(super) struct Link {
    /// One permit for each connection that may start.
    permits: Semaphore,
    /// The number of files with running ranges.
    pub(super) files: AtomicUsize,
    /// The number of unfinished ranges of all files.
    pub(super) ranges: AtomicUsize,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    concurrency: Concurrency,
    /// The limit that memory and the cluster's limit set.
    max_connections: usize,
    /// The permits that are available or in use. A surplus disappears as connections end.
    issued: usize,
    active: usize,
    interval: Interval,
    /// The smoothed time to the first byte.
    latency: Duration,
    /// The rates of the latest requests, in bytes per second.
    rates: VecDeque<f64>,
    last_busy: Option<Instant>,
    last_replacement: Option<Instant>,
}

/// The running measurement.
#[derive(Debug)]
struct Interval {
    started: Instant,
    bytes: u64,
    /// The sum of the times for which connections were in use, until `counted_until`.
    connection_seconds: f64,
    counted_until: Instant,
}

impl Interval {
    fn new(now: Instant) -> Self {
        Self { started: now, bytes: 0, connection_seconds: 0.0, counted_until: now }
    }
}

impl State {
    fn allowed(&self) -> usize {
        self.concurrency.target().min(self.max_connections)
    }

    fn interval_length(&self) -> Duration {
        (self.latency * LATENCIES_PER_INTERVAL).clamp(MIN_INTERVAL, MAX_INTERVAL)
    }

    /// Accounts for the time since the last call, and ends the interval if it is due.
    fn advance(&mut self, now: Instant) {
        let uncounted = now - std::mem::replace(&mut self.interval.counted_until, now);
        self.interval.connection_seconds += uncounted.as_secs_f64() * self.active as f64;
        let elapsed = now - self.interval.started;
        if elapsed < self.interval_length() {
            return;
        }
        let interval = std::mem::replace(&mut self.interval, Interval::new(now));
        let average_connections = interval.connection_seconds / elapsed.as_secs_f64();
        if interval.bytes > 0 && average_connections >= self.allowed() as f64 * MIN_UTILISATION {
            self.concurrency.handle_rate(interval.bytes as f64 / elapsed.as_secs_f64(), self.max_connections);
        }
    }

    fn typical_rate(&self) -> Option<f64> {
        let mut rates = Vec::from(self.rates.clone());
        rates.sort_by(f64::total_cmp);
        RATE_SAMPLES.contains(&rates.len()).then(|| rates[rates.len() / 2])
    }
}

impl Link {
    pub(super) fn new() -> Arc<Self> {
        let state = State {
            concurrency: Concurrency::default(),
            max_connections: usize::MAX,
            issued: 0,
            active: 0,
            interval: Interval::new(Instant::now()),
            latency: Duration::ZERO,
            rates: VecDeque::new(),
            last_busy: None,
            last_replacement: None,
        };
        Arc::new(Self {
            permits: Semaphore::new(0),
            files: AtomicUsize::new(0),
            ranges: AtomicUsize::new(0),
            state: Mutex::new(state),
        })
    }

    /// Returns the current number of connections, which is at most `max_connections`.
    pub(super) fn connections(&self, max_connections: usize) -> usize {
        self.state.lock().concurrency.target().min(max_connections)
    }

    /// Returns the median rate of the latest requests, in bytes per second.
    pub(super) fn typical_rate(&self) -> Option<f64> {
        self.state.lock().typical_rate()
    }

    /// Waits for a free connection, in the order of the calls. `max_connections` is at least 1.
    pub(super) async fn connect(self: &Arc<Self>, max_connections: usize) -> Connection {
        self.update(|state, _| state.max_connections = max_connections);
        self.permits.acquire().await.expect("the semaphore is never closed").forget();
        self.update(|state, _| state.active += 1);
        Connection {
            link: Arc::clone(self),
            started: Instant::now(),
            paused: Duration::ZERO,
            has_response: AtomicBool::new(false),
        }
    }

    /// Changes the state, and adapts the permits to it.
    fn update<T>(&self, change: impl FnOnce(&mut State, Instant) -> T) -> T {
        let mut state = self.state.lock();
        let now = Instant::now();
        state.advance(now);
        let result = change(&mut state, now);
        let allowed = state.allowed();
        if allowed > state.issued {
            self.permits.add_permits(allowed - state.issued);
            state.issued = allowed;
        } else if allowed < state.issued {
            state.issued -= self.permits.forget_permits(state.issued - allowed);
        }
        result
    }
}

/// The right to one request.
#[derive(Debug)]
pub(super) struct Connection {
    link: Arc<Link>,
    started: Instant,
    paused: Duration,
    has_response: AtomicBool,
}

impl Connection {
    /// Records that the response has begun.
    pub(super) fn record_response(&self) {
        self.has_response.store(true, Ordering::Relaxed);
        self.link.update(|state, now| state.latency = (state.latency * 7 + (now - self.started)) / 8);
    }

    pub(super) fn has_response(&self) -> bool {
        self.has_response.load(Ordering::Relaxed)
    }

    pub(super) fn record_bytes(&self, bytes: usize) {
        self.link.update(|state, _| state.interval.bytes += bytes as u64);
    }

    /// Records a time in which this node did not read the response, for example because its disk was busy.
    /// Another connection would not have been faster.
    pub(super) fn record_pause(&mut self, time: Duration) {
        self.paused += time;
    }

    /// Records that a response of this size is complete.
    pub(super) fn record_complete(&self, bytes: u64) {
        self.link.update(|state, now| {
            if state.rates.len() == *RATE_SAMPLES.end() {
                state.rates.pop_front();
            }
            state.rates.push_back(bytes as f64 / (now - self.started).as_secs_f64());
        });
    }

    pub(super) fn record_error(&self, error: &RemoteError) {
        if matches!(error, RemoteError::Busy { status: 429 | 503, .. }) {
            self.record_busy();
        }
    }

    /// Records that the server has asked for fewer requests. Its responses to concurrent requests count once.
    fn record_busy(&self) {
        self.link.update(|state, now| {
            if state.last_busy.is_none_or(|last| last < self.started && now - last >= state.interval_length())
            {
                state.last_busy = Some(now);
                state.concurrency.handle_busy(state.max_connections);
            }
        });
    }

    /// Returns whether a request for `bytes` is so much slower than the others that it should be repeated.
    pub(super) fn should_replace(&self, bytes: u64) -> bool {
        self.link.update(|state, now| {
            let elapsed = (now - self.started).saturating_sub(self.paused);
            let is_slow = elapsed >= MIN_SLOW_TIME
                && state
                    .typical_rate()
                    .is_some_and(|rate| elapsed.as_secs_f64() * rate > bytes as f64 * SLOW_FACTOR);
            let is_due = state.last_replacement.is_none_or(|last| now - last >= REPLACEMENT_INTERVAL);
            if is_slow && is_due {
                state.last_replacement = Some(now);
            }
            is_slow && is_due
        })
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.link.update(|state, _| {
            state.active -= 1;
            state.issued -= 1;
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::time::advance;

    use super::*;

    fn connect_all(link: &Arc<Link>, max: usize) -> Vec<Connection> {
        std::iter::from_fn(|| tokio::task::unconstrained(link.connect(max)).now_or_never()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_link_in_full_use_grows() {
        let link = Link::new();
        let mut connections = connect_all(&link, 256);
        assert_eq!(connections.len(), 16);
        for (in_use, expected) in [(16, 32), (8, 32)] {
            connections.truncate(in_use);
            connections[0].record_bytes(1 << (40 - in_use));
            advance(MIN_INTERVAL).await;
            connections[0].record_bytes(0);
            assert_eq!(link.connections(256), expected);
        }
        drop(connections);
        assert_eq!(connect_all(&link, 256).len(), 32, "the next download starts with the result");
        assert_eq!(connect_all(&link, 3).len(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn a_wave_of_refusals_halves_the_connections_once() {
        let link = Link::new();
        for expected in [16, 8, 4] {
            let connections = connect_all(&link, 256);
            assert_eq!(connections.len(), expected);
            advance(MIN_INTERVAL).await;
            connections.iter().for_each(Connection::record_busy);
            advance(MIN_INTERVAL).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_requests_are_replaced_one_at_a_time() {
        let link = Link::new();
        let connections = connect_all(&link, 256);
        advance(Duration::from_secs(10)).await;
        assert!(!connections[0].should_replace(1000), "nothing is known about the link");
        connections[2..].iter().for_each(|connection| connection.record_complete(1000));
        advance(Duration::from_secs(39)).await;
        assert!(!connections[0].should_replace(1000));
        advance(Duration::from_secs(2)).await;
        assert!(connections[0].should_replace(1000) && !connections[1].should_replace(1000));
        advance(REPLACEMENT_INTERVAL).await;
        assert!(connections[1].should_replace(1000));
    }
}
