//! Retries busy servers (408, 429, 5xx) and broken connections with backoff, honours `Retry-After`, and
//! records the reason for the user.
//!
//! A server that has just answered any request of this node has an outage when a connection fails, and so has a bucket that
//! has accepted the connection. Another server may not exist, so it gets only a few seconds. Requests of a client at the hub endpoint (`hub/server/`) have shorter limits.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;
use velo_object::FailureCode;
use velo_pacing::Backoff;

use super::RemoteError;
use super::servers::{self, record_delay};
use super::service::Service;

/// Retry period for 429 and 503. Rate limits have windows of several minutes.
const BUSY_RETRY_PERIOD: Duration = Duration::from_mins(10);
/// Retry period for other transient errors.
const ERROR_RETRY_PERIOD: Duration = Duration::from_secs(60);
/// Retry period for connection errors before any data has arrived. The host name may be wrong, or only
/// another node may have a route.
const CONNECT_RETRY_PERIOD: Duration = Duration::from_secs(3);
/// Initial and maximum delay of the exponential backoff.
const BACKOFF_RANGE: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(15)];

/// The retry state of one request.
#[derive(Debug)]
pub(super) struct RetryBudget {
    started_at: Instant,
    backoff: Backoff,
    has_received_data: bool,
    /// Whether the request is the first of a download from a web server, whose caller may have a stored response.
    is_first: bool,
}

impl RetryBudget {
    /// `has_received_data` is true if the server has already sent data.
    pub(super) fn new(has_received_data: bool) -> Self {
        Self {
            started_at: Instant::now(),
            backoff: Backoff::new(BACKOFF_RANGE[0], BACKOFF_RANGE[1]),
            has_received_data,
            is_first: false,
        }
    }

    /// Waits before the next attempt. Returns the error if it is permanent or the retry period is over.
    pub(super) async fn wait(&mut self, error: RemoteError) -> Result<(), RemoteError> {
        let Some(delay) = self.next_delay(&error, random()) else { return Err(error) };
        self.backoff.next_delay();
        crate::answers::Delay::Retry.record();
        tracing::debug!(%error, ?delay, "retrying a request");
        if let Some((url, reason)) = error.parts() {
            record_delay(url, reason, delay);
        }
        // A web server may limit only one of its callers.
        if let RemoteError::Busy { url, retry_after: Some(pause), .. } = &error
            && Service::of(url).is_some()
        {
            servers::update(url, |state| {
                state.paused_until = state.paused_until.max(Some(Instant::now() + *pause))
            });
        }
        tokio::time::sleep(delay).await;
        Ok(())
    }

    /// Waits for something on this node, such as a free connection. That time is not the server's.
    pub(super) async fn excluding<T>(&mut self, work: impl Future<Output = T>) -> T {
        let started = Instant::now();
        let result = work.await;
        self.started_at += started.elapsed();
        result
    }

    /// Returns the retry period for a broken connection. All requests in one outage give up together.
    fn connection_period(&self, error: &RemoteError) -> Duration {
        let url = match error {
            _ if self.has_received_data => return ERROR_RETRY_PERIOD,
            RemoteError::Stalled(url) | RemoteError::NoResponse(url, _) => Some(url.as_str()),
            error => error.parts().map(|(url, _)| url),
        };
        let url = url.filter(|url| !self.is_first || Service::of(url).is_some());
        let is_found = |url: &str| {
            error.failure_code() != FailureCode::NoRoute || servers::state(url).answered_at.is_some()
        };
        let began = url.and_then(|url| match Service::of(url).is_some() && is_found(url) {
            true => Some(servers::note_failure(url, self.started_at, ERROR_RETRY_PERIOD)),
            false => servers::state(url).answered_at,
        });
        let end = began.map_or(self.started_at, |time| time + ERROR_RETRY_PERIOD);
        end.saturating_duration_since(self.started_at).clamp(CONNECT_RETRY_PERIOD, ERROR_RETRY_PERIOD)
    }

    /// Returns the next delay. `random`, from 0 to 1, adds jitter so that clients do not retry together.
    fn next_delay(&self, error: &RemoteError, random: f64) -> Option<Duration> {
        let (period, requested) = match error {
            RemoteError::Busy { status: 429 | 503, retry_after: after, .. } => {
                (BUSY_RETRY_PERIOD, after.unwrap_or_default())
            }
            RemoteError::Busy { retry_after: after, .. } => (ERROR_RETRY_PERIOD, after.unwrap_or_default()),
            error if error.is_transient() => (self.connection_period(error), Duration::ZERO),
            _ => return None,
        };
        let backoff = self.backoff.peek();
        // A huge `Retry-After` must not overflow.
        let delay = requested.saturating_add(backoff.mul_f64(0.5 + random / 2.0));
        (self.started_at.elapsed().saturating_add(delay) <= period).then_some(delay)
    }
}

fn random() -> f64 {
    let mut byte = [0];
    // Without jitter, retries are slower but still correct.
    let _ = getrandom::fill(&mut byte);
    f64::from(byte[0]) / 255.0
}

/// Runs an operation, and retries it after transient errors.
pub async fn with_retries<T, F>(attempt: impl Fn() -> F) -> Result<T, RemoteError>
where
    F: Future<Output = Result<T, RemoteError>>,
{
    let mut retries = RetryBudget { is_first: true, ..RetryBudget::new(false) };
    loop {
        match attempt().await {
            Err(error) => retries.wait(error).await?,
            result => return result,
        }
    }
}

/// Parses `Retry-After`: seconds, or a date.
pub(super) fn parse_retry_after(text: &str, now: SystemTime) -> Option<Duration> {
    let text = text.trim();
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds));
    }
    // A date in the past means no delay.
    Some(httpdate::parse_http_date(text).ok()?.duration_since(now).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{current_delay, server};

    fn busy(status: u16, after: Option<u64>) -> RemoteError {
        let after = after.map(Duration::from_secs);
        RemoteError::Busy {
            url: "http://a.test/x".to_owned(),
            status,
            reason: "busy".to_owned(),
            retry_after: after,
        }
    }

    fn connection_error() -> RemoteError {
        RemoteError::Connection { url: "http://b.test/x".to_owned(), reason: "reset".to_owned() }
    }

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let now = httpdate::parse_http_date("Thu, 01 Jan 2026 00:00:00 GMT").expect("a date");
        let after = |text| parse_retry_after(text, now).map(|after| after.as_secs());
        assert_eq!(after(" 120 "), Some(120));
        assert_eq!(after("Thu, 01 Jan 2026 00:01:30 GMT"), Some(90));
        assert_eq!(after("Wed, 31 Dec 2025 00:00:00 GMT"), Some(0));
        assert_eq!((after("soon"), after("-1")), (None, None));
    }

    #[tokio::test(start_paused = true)]
    async fn only_transient_errors_are_retried() {
        let retries = RetryBudget::new(false);
        for random in [0.0, 1.0] {
            let delay = retries.next_delay(&busy(429, Some(30)), random).expect("a retry delay");
            assert!((30_100..=30_200).contains(&delay.as_millis()), "{delay:?}");
        }
        assert_eq!(retries.next_delay(&busy(503, Some(3600)), 0.0), None, "longer than the retry period");
        assert_eq!(retries.next_delay(&RemoteError::NotFound(String::new()), 0.0), None);
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(retries.next_delay(&busy(503, Some(u64::MAX)), 1.0), None);

        for (has_received_data, error, min_s, max_s) in [
            (false, busy(503, None), 500, 600),
            (false, busy(500, None), 40, 60),
            (true, connection_error(), 40, 60),
            (false, connection_error(), 1, 3),
            (
                false,
                RemoteError::Connection { url: "s3://new/a".to_owned(), reason: "reset".to_owned() },
                40,
                60,
            ),
            (false, RemoteError::NoResponse("s3://silent/a".to_owned(), Duration::ZERO), 40, 60),
            (false, RemoteError::no_route("s3://new/a".to_owned(), "refused"), 1, 3),
        ] {
            let started = Instant::now();
            let mut retries = RetryBudget::new(has_received_data);
            let mut tries = 0;
            while retries.wait(error.clone()).await.is_ok() {
                tries += 1;
            }
            let elapsed_s = started.elapsed().as_secs();
            assert!((min_s..=max_s).contains(&elapsed_s), "{error} was tried for {elapsed_s} s");
            // The backoff grows to at least 7.5 s.
            assert!(tries < 100, "{tries} times");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn requests_share_an_outage_but_not_the_time_that_they_wait_here() {
        let url = "gs://outage/a";
        let error = RemoteError::Connection { url: url.to_owned(), reason: "reset".to_owned() };
        let mut queued = RetryBudget::new(true);
        servers::update(url, |state| state.answered_at = Some(Instant::now()));
        // The server may just have been idle until the first failure.
        tokio::time::sleep(Duration::from_mins(10)).await;
        queued.started_at = Instant::now();
        for expected_s in [60, 40, 20, 3, 3] {
            queued.excluding(tokio::time::sleep(Duration::from_secs(20))).await;
            assert_eq!(RetryBudget::new(false).connection_period(&error).as_secs(), expected_s);
        }
        assert!(queued.next_delay(&error, 0.0).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_delay_is_reported_until_it_ends() {
        record_delay("https://user:secret@c.test/x?secret", "the response is 503", Duration::from_secs(5));
        let server = server("https://c.test/y");
        assert_eq!(server, "https://c.test");
        let (reason, remaining) = current_delay(&server).expect("an active delay");
        assert_eq!((reason.as_str(), remaining.as_secs()), ("the response is 503", 5));
        tokio::time::sleep(Duration::from_secs(6)).await;
        assert_eq!(current_delay(&server), None);
    }
}
