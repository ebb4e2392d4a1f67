//! Concurrency and buffer sizes that follow from the size of the host.

use std::sync::{LazyLock, OnceLock};

static CORES: LazyLock<usize> = LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));

/// Returns the number of Tokio workers. They carry the bytes of all endpoints and downloads.
pub fn runtime_workers() -> usize {
    (*CORES / 2).clamp(2, 32)
}

/// Scales a limit of concurrent downloads: it applies once for every 16 cores, up to four times.
pub fn scaled(limit: usize) -> usize {
    limit * (*CORES / 16).clamp(1, 4)
}

static MEMORY_BYTES: OnceLock<u64> = OnceLock::new();

/// Sets the memory that the node's processes may use. Only the first call has an effect.
pub fn set_memory_bytes(bytes: u64) {
    MEMORY_BYTES.get_or_init(|| bytes);
}

/// The users of the node's memory. The value of each is the divisor of its share. velod's buffers take a quarter.
#[derive(Debug, Clone, Copy)]
pub enum Budget {
    /// The requests of all HTTP ports.
    Requests = 4,
    /// The transfers from or to a bucket or a web server.
    Upstream = 6,
    /// The connections of one port, or the documents that one service has in memory.
    Service = 8,
    /// One cache.
    Cache = 32,
}

impl Budget {
    /// Lowers a size to this share.
    pub fn bytes(self, wanted_bytes: usize) -> usize {
        self.count(wanted_bytes, 1)
    }

    /// Lowers a number of buffers to what this share can hold, but not below one.
    pub fn count(self, wanted: usize, bytes_each: u64) -> usize {
        let fitting = MEMORY_BYTES.get().map_or(u64::MAX, |bytes| bytes / self as u64 / bytes_each);
        fitting.max(1).min(wanted as u64) as usize
    }
}
