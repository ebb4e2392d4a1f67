//! A persistent start timestamp that always increases, even if the clock was set back. Other members ignore
//! records with a lower one.

use std::time::Duration;

use velo_peers::refs::CLOCK_SKEW_MS;
use velo_runtime::{boxed, now_ms};

use crate::metadata::CLUSTER;
use crate::velod::{Velod, VelodError};

/// Key in [`CLUSTER`]: the latest timestamp that this node has used in a message, in ms since the Unix epoch
/// (little-endian).
const TIMESTAMP_KEY: &[u8] = b"stamp";
/// Interval at which the timestamp is saved.
pub(crate) const SAVE_INTERVAL: Duration = Duration::from_mins(10);

/// Returns and stores the timestamp of this start, which also exceeds `known_ms`.
pub(crate) async fn next(velod: &Velod, known_ms: u64) -> Result<u64, VelodError> {
    let stored = velod.metadata_get(CLUSTER, TIMESTAMP_KEY).await?;
    let stored = stored.and_then(|value| Some(u64::from_le_bytes(value.try_into().ok()?)));
    let next = next_timestamp(stored.unwrap_or(0).max(known_ms), now_ms());
    save(velod, next).await?;
    Ok(next)
}

/// Stores the latest timestamp in use.
#[boxed]
pub async fn save(velod: &Velod, stamp_ms: u64) -> Result<(), VelodError> {
    velod.metadata_put(CLUSTER, TIMESTAMP_KEY, Some(stamp_ms.to_le_bytes().to_vec())).await
}

/// Returns the current time if it exceeds the stored one. Otherwise skips the timestamps that may have been
/// used since the last save. The skip is capped, so that repeated restarts stay within the tolerated clock
/// skew.
fn next_timestamp(stored_ms: u64, now_ms: u64) -> u64 {
    if now_ms > stored_ms {
        return now_ms;
    }
    let after_unsaved = stored_ms.saturating_add(SAVE_INTERVAL.as_millis() as u64);
    after_unsaved.min(now_ms.saturating_add(CLOCK_SKEW_MS / 2)).max(stored_ms.saturating_add(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamps_increase_with_any_clock() {
        let hour = 3_600_000;
        assert_eq!(next_timestamp(10 * hour, 11 * hour), 11 * hour);
        assert_eq!(next_timestamp(10 * hour, 9 * hour), 10 * hour + hour / 6);
        let mut last = 10 * hour;
        for _ in 0..1000 {
            let next = next_timestamp(last, 9 * hour);
            assert!(next > last && next < 9 * hour + CLOCK_SKEW_MS, "{next}");
            last = next;
        }
        assert_eq!(next_timestamp(100 * CLOCK_SKEW_MS, hour), 100 * CLOCK_SKEW_MS + 1);
    }
}
