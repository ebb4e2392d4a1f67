//! The source of wall time. Services read it through [`crate::now_ms`].

use std::sync::LazyLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::{Instant, Interval, MissedTickBehavior};

/// A wall clock. It may be wrong, and may jump in both directions.
pub trait Clock: Send + Sync {
    /// Returns the milliseconds since the Unix epoch.
    fn now_ms(&self) -> u64;
}

/// The clock of the host.
pub struct SystemClock;

impl Clock for SystemClock {
    fn now_ms(&self) -> u64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }
}

/// The origin of all periods.
static START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Sleeps for about `interval`, until a multiple of it. The periodic checks of all services then share their wake-ups.
pub async fn tick(interval: Duration) {
    let late_ns = (START.elapsed() + interval / 2).as_nanos() % interval.as_nanos().max(1);
    tokio::time::sleep(interval + interval / 2 - Duration::from_nanos(late_ns as u64)).await;
}

/// Returns a timer that is due at once, and then at the times of [`tick`]. It suits a `select!` whose other branches
/// must not postpone it.
pub fn ticker(interval: Duration) -> Interval {
    let late = Duration::from_nanos((START.elapsed().as_nanos() % interval.as_nanos().max(1)) as u64);
    let now = Instant::now();
    let mut ticker = tokio::time::interval_at(now.checked_sub(late).unwrap_or(now), interval);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticker
}
