//! Downloads one range of a file over a [`Link`]. It continues on another connection after a failure, and if
//! its own is far slower than the others.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::oneshot;

use super::link::{Connection, Link};
use super::retry::RetryBudget;
use super::{Location, Remote, RemoteError, VersionCheck};

/// Interval at which a request is compared with the others.
const SLOW_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of times that a slow range is repeated. After that, the file is the likely cause.
const MAX_REPLACEMENTS: u32 = 2;

/// The source of the ranges of one file.
pub(super) struct RangeReader {
    pub(super) remote: Remote,
    pub(super) link: Arc<Link>,
    pub(super) expected: VersionCheck,
    /// Counts all received bytes, including repeated ones.
    pub(super) read_bytes: Arc<AtomicU64>,
}

impl RangeReader {
    /// Appends a range to an empty buffer. `accepted` is notified once the server has accepted the range.
    pub(super) async fn read(
        &self,
        range: Range<u64>,
        buffer: &mut Vec<u8>,
        mut accepted: Option<oneshot::Sender<()>>,
    ) -> Result<(), RemoteError> {
        let mut retries = RetryBudget::new(self.read_bytes.load(Ordering::Relaxed) > 0);
        // Under a rate limit, the duration of a request says nothing about its connection.
        let is_throttled = self.remote.limit.has_rate_limit() || self.is_rate_limited();
        let mut replacements = if is_throttled { MAX_REPLACEMENTS } else { 0 };
        loop {
            let rest = range.start + buffer.len() as u64..range.end;
            let connection = self.link.connect(self.remote.limit.max_connections()).await;
            let result = tokio::select! {
                biased;
                result = self.request(&rest, &connection, buffer, &mut accepted) => result,
                // HTTP/1.1 closes the connection of an unfinished response, so the next request gets another.
                () = self.until_slow(&connection, rest.end - rest.start), if replacements < MAX_REPLACEMENTS => {
                    replacements += 1;
                    continue;
                }
            };
            let Err(error) = result else { return Ok(()) };
            if matches!(error, RemoteError::Busy { status: 429 | 503, .. }) {
                connection.record_busy();
            }
            drop(connection);
            if range.start + buffer.len() as u64 > rest.start {
                retries = RetryBudget::new(true);
            }
            retries.wait(error).await?;
        }
    }

    /// Whether every range counts against the hub's rate limit.
    pub(super) fn is_rate_limited(&self) -> bool {
        matches!(&self.remote.location, Location::Http(file) if file.is_rate_limited())
    }

    async fn until_slow(&self, connection: &Connection<'_>, bytes: u64) {
        // Before its response, a request to the hub may be resolving the file for the whole cluster.
        let is_metered = matches!(&self.remote.location, Location::Http(file) if file.is_metered());
        loop {
            tokio::time::sleep(SLOW_CHECK_INTERVAL).await;
            if (connection.has_response() || !is_metered) && connection.should_replace(bytes) {
                return;
            }
        }
    }

    async fn request(
        &self,
        range: &Range<u64>,
        connection: &Connection<'_>,
        buffer: &mut Vec<u8>,
        accepted: &mut Option<oneshot::Sender<()>>,
    ) -> Result<(), RemoteError> {
        let mut chunks = self.remote.open(Some(range), &self.expected).await?.chunks;
        connection.record_response();
        if let Some(accepted) = accepted.take() {
            let _ = accepted.send(());
        }
        let end = buffer.len() + (range.end - range.start) as usize;
        while buffer.len() < end {
            let Some(chunk) = self.remote.next_chunk(&mut chunks, &self.read_bytes).await? else {
                let reason = "the response ended early".to_owned();
                return Err(RemoteError::Connection { url: self.remote.url().to_owned(), reason });
            };
            connection.record_bytes(chunk.len());
            // A server may send more than the range, even endlessly.
            buffer.extend_from_slice(&chunk[..chunk.len().min(end - buffer.len())]);
        }
        connection.record_complete(range.end - range.start);
        Ok(())
    }
}
