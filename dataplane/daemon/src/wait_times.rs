//! Where the time of transfers goes: while any goes on, every moment is counted for the one thing that they wait for.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::core::Engine;
use super::want::Stage;
use crate::metrics::add;

/// What transfers wait for, the first that holds: what runs beside an earlier one costs no time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    /// Bytes that a peer was asked for.
    Wire,
    /// Pieces that are here, to be hashed and written.
    Verify,
    /// The store, which looks what is there, makes blobs durable or reads tables.
    Disk,
    /// Somebody who has what is missing, and a way to him.
    Peers,
}

impl Wait {
    const ALL: [Self; 4] = [Self::Wire, Self::Verify, Self::Disk, Self::Peers];

    /// The label of the metric.
    fn name(self) -> &'static str {
        match self {
            Self::Wire => "wire",
            Self::Verify => "verify",
            Self::Disk => "disk",
            Self::Peers => "peers",
        }
    }
}

/// Microseconds that were spent waiting, by [`Wait`].
#[derive(Debug, Default)]
pub(crate) struct Waited([AtomicU64; Wait::ALL.len()]);

impl Waited {
    /// The samples for the status.
    pub(crate) fn samples(&self, counters: &mut Vec<(String, u64)>) {
        counters.extend(Wait::ALL.iter().zip(&self.0).map(|(wait, us)| {
            (format!("transfer_microseconds_total{{waiting_for=\"{}\"}}", wait.name()), us.load(Relaxed))
        }));
    }
}

/// What is under way, and since when the engine has waited for what.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    /// Reads that workers have and that have not ended.
    pub(super) reads: usize,
    /// Pieces that verifiers have.
    pub(super) checks: usize,
    now: Option<Wait>,
    since: u64,
}

impl Engine {
    /// Counts the time since the last turn for what was waited for then.
    pub(super) fn count_wait(&mut self, now: u64) {
        if let Some(wait) = self.waiting.now {
            add(&self.shared.metrics.wait_times.0[wait as usize], now - self.waiting.since);
        }
        self.waiting.since = now;
    }

    /// At the end of a turn: what comes next is waited for.
    pub(super) fn begin_wait(&mut self) {
        self.waiting.now = (self.shared.running.load(Relaxed) > 0).then(|| match &self.waiting {
            waiting if waiting.reads > 0 => Wait::Wire,
            waiting if waiting.checks > 0 => Wait::Verify,
            _ if self.store_is_busy() => Wait::Disk,
            _ => Wait::Peers,
        });
    }

    fn store_is_busy(&self) -> bool {
        let stages = self.active.iter().filter_map(|blob| self.wants.get(blob)).map(|want| want.stage);
        stages.into_iter().any(|stage| matches!(stage, Stage::Opening | Stage::Committing))
            || self.jobs.values().any(|job| job.tables_to_read > 0)
    }
}
