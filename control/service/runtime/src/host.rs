//! Concurrency that follows from the size of the host.

use std::sync::LazyLock;

static CORES: LazyLock<usize> = LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));

/// Returns the number of Tokio workers. They carry the bytes of all endpoints and downloads.
pub fn runtime_workers() -> usize {
    (*CORES / 2).clamp(2, 32)
}

/// Scales a limit of concurrent downloads: it applies once for every 16 cores, up to four times.
pub fn scaled(limit: usize) -> usize {
    limit * (*CORES / 16).clamp(1, 4)
}
