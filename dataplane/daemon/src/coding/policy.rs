//! The receiver's decision whether a piece may be coded.

use velo_fabric::ReadKind;

use super::cpu_load::CpuLoad;
use crate::topology::Core;

/// Below this rate in bytes per second, decoding takes a small part of a core and needs no free one.
const SLOW_RATE: u64 = 250_000_000;
/// Below this rate, one core keeps up with zstd.
const DENSE_RATE: u64 = 100_000_000;
/// With more pieces waiting for each verifier, hashing or the disk is the limit, and not the link.
const MAX_VERIFIER_BACKLOG: usize = 4;
/// A shorter piece fits into one packet anyway.
const MIN_PIECE_BYTES: u32 = 1024;

/// The circumstances of one read.
#[derive(Clone, Copy)]
pub(crate) struct Conditions {
    /// Plain bytes per second from the peer, or 0 if unknown.
    pub(crate) rate: u64,
    pub(crate) is_in_other_zone: bool,
    /// Unfinished checks for each verifier.
    pub(crate) verifier_backlog: usize,
}

pub(crate) struct RequestPolicy {
    enabled: bool,
    load: CpuLoad,
}

impl RequestPolicy {
    pub(crate) fn new(enabled: bool, cores: &[Core]) -> Self {
        Self { enabled, load: CpuLoad::new(cores) }
    }

    /// Returns the kind of read for a piece of `len` bytes.
    pub(crate) fn read_kind(&self, len: u32, conditions: Conditions) -> ReadKind {
        if self.enabled && len >= MIN_PIECE_BYTES {
            choose(conditions, self.load.has_free_core())
        } else {
            ReadKind::Blob
        }
    }
}

fn choose(conditions: Conditions, has_free_core: bool) -> ReadKind {
    let Conditions { rate, is_in_other_zone, verifier_backlog } = conditions;
    match rate {
        _ if verifier_backlog > MAX_VERIFIER_BACKLOG => ReadKind::Blob,
        0 if !is_in_other_zone => ReadKind::CodedFast,
        0..DENSE_RATE => ReadKind::CodedDense,
        _ if rate < SLOW_RATE || has_free_core => ReadKind::CodedFast,
        _ => ReadKind::Blob,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(mb_per_s: u64) -> Conditions {
        Conditions { rate: mb_per_s * 1_000_000, is_in_other_zone: false, verifier_backlog: 0 }
    }

    #[test]
    fn faster_links_need_more_spare_time() {
        assert_eq!(choose(at(12), false), ReadKind::CodedDense);
        assert_eq!(choose(at(180), false), ReadKind::CodedFast);
        assert_eq!(choose(at(1200), true), ReadKind::CodedFast);
        assert_eq!(choose(at(1200), false), ReadKind::Blob);
        assert_eq!(choose(Conditions { verifier_backlog: 9, ..at(180) }, true), ReadKind::Blob);
    }
}
