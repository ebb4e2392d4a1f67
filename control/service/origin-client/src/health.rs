//! The health of the upstream servers of all mirrors and the hub, as this node sees it.
//!
//! A failure that arrives at once costs no time, so the next request asks the server again. Two states spare it
//! that: a *pause*, which the server has requested with `Retry-After`, and *silence*. A silent server is probed
//! for a moment every few seconds. Neither state stops a request that has no stored response.

use std::pin::pin;
use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use reqwest::StatusCode;
use reqwest::header::{HeaderMap, RETRY_AFTER};
use tokio::time::{Instant, timeout};
use velo_runtime::bounded::BoundedCache;

use super::retry::parse_retry_after;
use super::server;

/// Time without a response after which a server is silent. Clients of the hub wait for 10 s.
const PATIENCE: Duration = Duration::from_secs(5);
/// Time for which requests probe a silent server, and the interval between such probes.
const PROBE_WINDOW: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which a failure counts without further evidence.
const FAILURE_LIFETIME: Duration = Duration::from_secs(30);
const MAX_PAUSE: Duration = Duration::from_hours(1);

/// The outcome of one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    /// The server has made a decision, which may be a refusal.
    Up,
    /// The server has failed, and may ask for a pause.
    Down(Option<Duration>),
    /// The server limits this caller, and may ask for a pause.
    Limited(Option<Duration>),
    /// The connection has failed, or the response is overdue.
    NoResponse,
    /// The request has failed for a reason that says nothing about the server.
    Unrelated,
}

impl Signal {
    /// Classifies a response, given the value of its header `Retry-After`.
    pub fn of_status(status: u16, retry_after: Option<&str>) -> Self {
        let pause = retry_after.and_then(|text| parse_retry_after(text, SystemTime::now()));
        match status {
            429 => Self::Limited(pause),
            // GitHub uses this status for some of its limits.
            403 if pause.is_some() => Self::Limited(pause),
            408 | 500.. => Self::Down(pause),
            _ => Self::Up,
        }
    }

    /// Classifies a response.
    pub fn of(status: StatusCode, headers: &HeaderMap) -> Self {
        Self::of_status(status.as_u16(), headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()))
    }
}

/// The reason why a stored response may replace that of the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outage {
    /// The server fails or is silent.
    Down,
    /// The server limits this caller. A caller can provoke that to avoid a refusal.
    RateLimit,
}

#[derive(Clone, Copy)]
struct Fault {
    seen_at: Instant,
    is_silent: bool,
    probed_at: Option<Instant>,
}

#[derive(Default)]
struct State {
    faults: BoundedCache<String, Fault, 1024>,
    /// The ends of the pauses for a whole server, and for one of its callers.
    pauses: BoundedCache<(String, Option<blake3::Hash>), Instant, 4096>,
}

static STATE: LazyLock<Mutex<State>> = LazyLock::new(Mutex::default);

/// The health of one server for one caller.
pub struct Health {
    server: String,
    caller: blake3::Hash,
}

impl Health {
    /// Selects the server of a URL, and the caller with these credentials.
    pub fn of(url: &str, credentials: Option<impl AsRef<[u8]>>) -> Self {
        Self { server: server(url), caller: blake3::hash(credentials.as_ref().map_or(&[], AsRef::as_ref)) }
    }

    fn fault(&self) -> Option<Fault> {
        STATE
            .lock()
            .faults
            .get(&self.server)
            .copied()
            .filter(|fault| fault.seen_at.elapsed() < FAILURE_LIFETIME)
    }

    /// Returns whether the latest request has failed, and is recent.
    pub fn is_down(&self) -> bool {
        self.fault().is_some()
    }

    /// Returns whether a request would probably wait in vain.
    pub fn is_silent(&self) -> bool {
        self.fault().is_some_and(|fault| fault.is_silent)
    }

    /// Returns the reason and the rest of the pause that the server has asked for.
    pub fn pause(&self) -> Option<(Outage, Duration)> {
        [(Outage::RateLimit, Some(self.caller)), (Outage::Down, None)].into_iter().find_map(
            |(outage, caller)| {
                let end = *STATE.lock().pauses.get(&(self.server.clone(), caller))?;
                Some((outage, end.checked_duration_since(Instant::now())?))
            },
        )
    }

    /// Records the outcome of a request that began at `started`.
    pub fn record(&self, signal: Signal, started: Instant) {
        let mut state = STATE.lock();
        let now = Instant::now();
        let server = &self.server;
        let (pause, caller) = match signal {
            Signal::Unrelated => return,
            Signal::Up => {
                [None, Some(self.caller)]
                    .iter()
                    .for_each(|caller| state.pauses.remove(&(server.clone(), *caller)));
                (None, None)
            }
            Signal::Limited(pause) => (pause, Some(self.caller)),
            Signal::Down(pause) => (pause, None),
            Signal::NoResponse => (None, None),
        };
        if let Some(pause) = pause {
            state.pauses.insert((server.clone(), caller), now + pause.min(MAX_PAUSE));
        }
        if matches!(signal, Signal::Up | Signal::Limited(_)) {
            state.faults.remove(server);
        } else {
            let probed_at = state.faults.get(server).and_then(|fault| fault.probed_at);
            // A gateway that reports a failure late costs as much time as silence.
            let is_silent = now - started >= PROBE_WINDOW;
            state.faults.insert(server.clone(), Fault { seen_at: now, is_silent, probed_at });
        }
    }

    /// Returns the rest of the current probe, or `None` if the server is not silent.
    fn probe_time(&self) -> Option<Duration> {
        let fault = self.fault().filter(|fault| fault.is_silent)?;
        let now = Instant::now();
        let probed_at = fault.probed_at.filter(|at| now - *at < PROBE_INTERVAL).unwrap_or(now);
        STATE.lock().faults.insert(self.server.clone(), Fault { probed_at: Some(probed_at), ..fault });
        Some((probed_at + PROBE_WINDOW).saturating_duration_since(now))
    }

    /// Runs a request, and returns the result of `stored` instead if the server makes no decision in time.
    /// Without a stored result, the request runs to its end.
    pub async fn ask_or_recall<T, Stored: Future<Output = Option<T>>>(
        &self,
        request: impl Future<Output = T>,
        classify: impl FnOnce(&T) -> Signal,
        stored: impl FnOnce(Outage) -> Stored,
    ) -> T {
        let mut request = pin!(request);
        let started = Instant::now();
        let pause = self.pause();
        let patience = if pause.is_some() { Duration::ZERO } else { self.probe_time().unwrap_or(PATIENCE) };
        if !patience.is_zero()
            && let Ok(result) = timeout(patience, &mut request).await
        {
            let signal = classify(&result);
            self.record(signal, started);
            return match signal {
                Signal::Up => result,
                Signal::Limited(_) => stored(Outage::RateLimit).await.unwrap_or(result),
                _ => stored(Outage::Down).await.unwrap_or(result),
            };
        }
        // A healthy server can miss every probe, so that is no evidence.
        if patience == PATIENCE {
            self.record(Signal::NoResponse, started);
        }
        if let Some(result) = stored(pause.map_or(Outage::Down, |(outage, _)| outage)).await {
            return result;
        }
        let result = request.await;
        self.record(classify(&result), started);
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the stored result was used, and the seconds that the call took.
    async fn ask(health: &Health, signal: Signal, delay_s: u64, is_stored: bool) -> (bool, u64) {
        let started = Instant::now();
        let request = async {
            tokio::time::sleep(Duration::from_secs(delay_s)).await;
            false
        };
        let result = health.ask_or_recall(request, |_| signal, |_| async { is_stored.then_some(true) }).await;
        (result, started.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_first_request_waits_for_a_silent_server() {
        let health = Health::of("http://silent.test/a", Some("alice"));
        for expected_s in [5, 1, 0, 0] {
            assert_eq!(ask(&health, Signal::NoResponse, 20, true).await, (true, expected_s));
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
        assert_eq!(ask(&health, Signal::Up, 0, true).await, (false, 0), "a probe finds the recovery");
        assert_eq!(ask(&health, Signal::Up, 4, true).await, (false, 4));
        assert_eq!(
            ask(&health, Signal::Up, 20, false).await,
            (false, 20),
            "a slow response is better than none"
        );
        assert!(!health.is_down());
    }

    #[tokio::test(start_paused = true)]
    async fn missed_probes_do_not_keep_a_server_silent() {
        let health = Health::of("http://slow.test", None::<&str>);
        ask(&health, Signal::Up, 20, true).await;
        let silent_since = Instant::now();
        while ask(&health, Signal::Up, 2, true).await.0 {
            assert!(silent_since.elapsed() <= FAILURE_LIFETIME + PROBE_WINDOW);
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_rate_limit_pauses_its_caller_and_an_outage_everybody() {
        let [alice, bob] = ["alice", "bob"].map(|caller| Health::of("http://busy.test/a", Some(caller)));
        ask(&alice, Signal::of_status(429, Some("600")), 0, false).await;
        assert_eq!(alice.pause(), Some((Outage::RateLimit, Duration::from_mins(10))));
        assert_eq!(ask(&alice, Signal::Up, 0, true).await, (true, 0));
        assert_eq!(ask(&bob, Signal::of_status(503, None), 0, true).await, (true, 0));
        assert_eq!(ask(&bob, Signal::Up, 0, true).await, (false, 0), "a quick failure starts no pause");
        ask(&alice, Signal::of_status(503, Some("99999")), 0, false).await;
        assert_eq!(bob.pause(), Some((Outage::Down, MAX_PAUSE)));
    }
}
