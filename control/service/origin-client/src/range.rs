//! Downloads ranges of one file over a [`Link`]. A range continues on another connection after a failure, and if its
//! own is far slower than the others.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use super::incoming::Incoming;
use super::link::{Connection, Link};
use super::retry::RetryBudget;
use super::target::{Scratch, Target};
use super::{Chunks, Location, Remote, RemoteError, VersionCheck};

/// Interval at which a request is compared with the others.
const SLOW_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The least time of a range beside other files. The last files can end that much later.
const SHARED_RANGE_TIME: Duration = Duration::from_millis(400);
/// Maximum number of times that a slow range is repeated. After that, the file is the likely cause.
const MAX_REPLACEMENTS: u32 = 2;
/// The number of unfinished ranges for each connection at which a server has no room for more.
const RANGES_PER_CONNECTION: usize = 2;

/// The source of the ranges of one version of a file.
pub struct Ranges {
    remote: Remote,
    link: Arc<Link>,
    expected: VersionCheck,
    read_bytes: Arc<AtomicU64>,
    /// The number of unfinished ranges.
    running: AtomicUsize,
}

impl Ranges {
    /// Prepares to read a file. `read_bytes` counts all received bytes, including repeated ones.
    pub fn new(remote: Remote, expected: VersionCheck, read_bytes: Arc<AtomicU64>) -> Arc<Self> {
        let link = remote.limit.link(remote.url());
        Arc::new(Self { remote, link, expected, read_bytes, running: AtomicUsize::new(0) })
    }

    /// Returns the number of ranges to request at a time. The files of a server share its connections equally, and a
    /// few more ranges wait, so that no connection is idle.
    pub fn window(&self) -> usize {
        if self.is_rate_limited() {
            return 1;
        }
        let connections = self.link.connections(self.remote.limit.max_connections());
        (connections + connections / 4).div_ceil(self.files())
    }

    /// Returns the number of further ranges that all files of the server together should take on. A range beyond that
    /// would wait so long for a connection that another node repeats it.
    pub fn room(&self) -> usize {
        let connections = self.link.connections(self.remote.limit.max_connections());
        (connections * RANGES_PER_CONNECTION).saturating_sub(self.link.ranges.load(Ordering::Relaxed))
    }

    /// Counts a range as unfinished until the result is dropped.
    pub fn count_range(self: &Arc<Self>) -> CountedRange {
        if self.running.fetch_add(1, Ordering::Relaxed) == 0 {
            self.link.files.fetch_add(1, Ordering::Relaxed);
        }
        self.link.ranges.fetch_add(1, Ordering::Relaxed);
        CountedRange(Arc::clone(self))
    }

    /// Returns the least useful length of a range. Short ranges only keep all connections busy until the end of a file,
    /// which other files do without further requests.
    pub fn min_bytes(&self) -> u64 {
        let rate = self.link.typical_rate().filter(|_| self.files() > 1);
        rate.map_or(0, |rate| (rate * SHARED_RANGE_TIME.as_secs_f64()) as u64)
    }

    /// Returns the number of files that share the connections, including this one.
    fn files(&self) -> usize {
        let is_uncounted = self.running.load(Ordering::Relaxed) == 0;
        (self.link.files.load(Ordering::Relaxed) + usize::from(is_uncounted)).max(1)
    }

    /// Whether every range counts against the hub's rate limit.
    pub fn is_rate_limited(&self) -> bool {
        matches!(&self.remote.location, Location::Http(file) if file.is_rate_limited())
    }

    /// Downloads a range, like [`crate::Receiver::of_range`], for a caller that has no memory for the bytes.
    pub fn read(self: &Arc<Self>, range: Range<u64>) -> Chunks {
        let next = |(mut read, mut scratch): (RangeRead, Mutex<Scratch>)| async move {
            scratch.get_mut().prepare(read.rest.end.saturating_sub(read.rest.start));
            let len = read.receive(&scratch).await?;
            Ok((len > 0).then(|| (scratch.get_mut().take(), (read, scratch))))
        };
        futures_util::stream::try_unfold((self.start(range), Mutex::default()), next).boxed()
    }

    pub(crate) fn start(self: &Arc<Self>, range: Range<u64>) -> RangeRead {
        // Under a rate limit, the duration of a request says nothing about its connection.
        let is_throttled = self.remote.limit.has_rate_limit() || self.is_rate_limited();
        // All reads of a shared folder use the connections of its mount.
        let is_shared = matches!(self.remote.location, Location::Shared(_));
        let replacements = if is_throttled || is_shared { MAX_REPLACEMENTS } else { 0 };
        RangeRead {
            ranges: Arc::clone(self),
            rest: range,
            request: None,
            replacements,
            _counted: self.count_range(),
        }
    }
}

/// A range that counts towards the use of its server's connections.
pub struct CountedRange(Arc<Ranges>);

impl Drop for CountedRange {
    fn drop(&mut self) {
        let Ranges { running, link, .. } = &*self.0;
        link.ranges.fetch_sub(1, Ordering::Relaxed);
        if running.fetch_sub(1, Ordering::Relaxed) == 1 {
            link.files.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// One attempt to get the rest of a range.
struct Request {
    connection: Connection,
    bytes: u64,
    /// `None` until the response begins.
    body: Option<Incoming>,
    check_at: Instant,
}

pub(crate) struct RangeRead {
    ranges: Arc<Ranges>,
    rest: Range<u64>,
    /// The unfinished request, and the time at which the caller got its last bytes.
    request: Option<(Request, Instant)>,
    replacements: u32,
    _counted: CountedRange,
}

impl RangeRead {
    pub(crate) async fn receive(&mut self, target: &Mutex<dyn Target>) -> Result<usize, RemoteError> {
        // The budget starts with each call, because the caller may have waited for its disk.
        let mut retries = RetryBudget::new(self.ranges.read_bytes.load(Ordering::Relaxed) > 0);
        while !self.rest.is_empty() {
            let Ranges { remote, link, .. } = &*self.ranges;
            let mut request = match self.request.take() {
                Some((mut request, paused_at)) => {
                    request.connection.record_pause(paused_at.elapsed());
                    request
                }
                None => Request {
                    connection: retries.excluding(link.connect(remote.limit.max_connections())).await,
                    bytes: self.rest.end - self.rest.start,
                    body: None,
                    check_at: Instant::now() + SLOW_CHECK_INTERVAL,
                },
            };
            let Request { connection, bytes, body, check_at } = &mut request;
            let received = tokio::select! {
                biased;
                received = receive(&self.ranges, &self.rest, connection, body, target) => received,
                // HTTP/1.1 closes the connection of an unfinished response, so the next request gets another.
                () = until_slow(remote, connection, *bytes, check_at), if self.replacements < MAX_REPLACEMENTS => {
                    self.replacements += 1;
                    continue;
                }
            };
            match received {
                Ok(len) => {
                    self.rest.start += len as u64;
                    self.ranges.read_bytes.fetch_add(len as u64, Ordering::Relaxed);
                    remote.limit.consume_bytes(len, remote.url()).await;
                    connection.record_bytes(len);
                    if self.rest.is_empty() {
                        connection.record_complete(*bytes);
                    } else {
                        self.request = Some((request, Instant::now()));
                    }
                    return Ok(len);
                }
                Err(error) => {
                    connection.record_error(&error);
                    drop(request);
                    retries.wait(error).await?;
                }
            }
        }
        Ok(0)
    }
}

/// Receives the next bytes, and sends the request first if necessary. It has written nothing if it is cancelled.
async fn receive(
    ranges: &Ranges,
    rest: &Range<u64>,
    connection: &Connection,
    body: &mut Option<Incoming>,
    target: &Mutex<dyn Target>,
) -> Result<usize, RemoteError> {
    let url = ranges.remote.url();
    let incoming = match body {
        Some(incoming) => incoming,
        None => {
            // The future of a request is large, and most calls do not need it.
            let response = Box::pin(ranges.remote.open(Some(rest), &ranges.expected)).await?;
            connection.record_response();
            body.insert(Incoming::new(response, url))
        }
    };
    // A server may send more than the range, even endlessly.
    match tokio::time::timeout(ranges.remote.stall_timeout(), incoming.receive(target, rest.end - rest.start))
        .await
    {
        Ok(Ok(0)) => Err(RemoteError::Connection {
            url: url.to_owned(),
            reason: "the response ended early".to_owned(),
        }),
        Ok(received) => received,
        Err(_) => Err(RemoteError::Stalled(url.to_owned())),
    }
}

async fn until_slow(remote: &Remote, connection: &Connection, bytes: u64, check_at: &mut Instant) {
    // Before its response, a request to the hub may be resolving the file for the whole cluster.
    let is_metered = matches!(&remote.location, Location::Http(file) if file.is_metered());
    loop {
        sleep_until(*check_at).await;
        *check_at = Instant::now() + SLOW_CHECK_INTERVAL;
        if (connection.has_response() || !is_metered) && connection.should_replace(bytes) {
            return;
        }
    }
}
