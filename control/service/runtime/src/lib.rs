//! The clock, host-dependent limits, a bounded cache and a keyed lock, for all layers of velo-control.
#![forbid(unsafe_code)]

pub mod bounded;
pub mod host;
pub mod keyed_lock;
pub mod polled;
pub mod task;

/// Milliseconds since the Unix epoch.
pub fn now_ms() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
