//! Breakdown of transfer time for `velo get --explain`. While any job runs, each moment is attributed to
//! exactly one cause, so the parts add up to the elapsed time.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The cause of a wait. The first variant that applies counts, because later stages overlap with earlier
/// ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    /// Reads are outstanding.
    Wire,
    /// Received pieces are being hashed and written.
    Verify,
    /// The store is opening or committing blobs, or reading tree tables.
    Disk,
    /// No source or path is available.
    Peers,
}

impl Wait {
    const ALL: [Self; 4] = [Self::Wire, Self::Verify, Self::Disk, Self::Peers];

    fn label(self) -> &'static str {
        match self {
            Self::Wire => "wire",
            Self::Verify => "verify",
            Self::Disk => "disk",
            Self::Peers => "peers",
        }
    }
}

/// Total microseconds for each [`Wait`].
#[derive(Debug, Default)]
pub(crate) struct WaitTimes([AtomicU64; Wait::ALL.len()]);

impl WaitTimes {
    pub(crate) fn add(&self, wait: Wait, duration_us: u64) {
        self.0[wait as usize].fetch_add(duration_us, Relaxed);
    }

    pub(crate) fn append_samples(&self, counters: &mut Vec<(String, u64)>) {
        counters.extend(Wait::ALL.iter().zip(&self.0).map(|(wait, us)| {
            (format!("transfer_microseconds_total{{waiting_for=\"{}\"}}", wait.label()), us.load(Relaxed))
        }));
    }
}
