//! Temporary exclusion of peers that repeatedly sent invalid content or disconnected during reads. The
//! duration doubles each time.

use std::collections::HashMap;

use velo_object::NodeId;
use velo_pacing::Backoff;

/// Time window in which faults add up.
const WINDOW_US: u64 = 600_000_000;
/// Penalty points within the window that trigger a quarantine.
const THRESHOLD_POINTS: u32 = 5;
/// Maximum number of records.
const MAX_RECORDS: usize = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The peer sent invalid data. A single case may just be a damaged disk.
    InvalidData,
    /// The session ended during a read.
    Disconnected,
}

impl Fault {
    const fn points(self) -> u32 {
        match self {
            Self::InvalidData => 2,
            Self::Disconnected => 1,
        }
    }

    /// Returns the initial and the maximum duration. They are short for disconnects, because the peer may
    /// have the last copy.
    const fn backoff(self) -> Backoff {
        match self {
            Self::InvalidData => Backoff::from_micros(60_000_000, 3_600_000_000),
            Self::Disconnected => Backoff::from_micros(2_000_000, 10_000_000),
        }
    }
}

/// Fault history of one peer.
#[derive(Debug, Clone)]
pub(super) struct Record {
    pub(super) reason: String,
    /// End of the quarantine, or 0 if the peer is not quarantined.
    pub(super) until: u64,
    /// Number of recent quarantines.
    pub(super) quarantine_count: u32,
    points: u32,
    window_start: u64,
}

/// All peers with recent faults.
#[derive(Debug, Default)]
pub(super) struct Quarantine {
    records: HashMap<NodeId, Record>,
}

impl Quarantine {
    /// Records a fault. Returns whether it starts a quarantine.
    pub(super) fn record_fault(&mut self, now: u64, node: NodeId, fault: Fault, reason: String) -> bool {
        if self.records.len() >= MAX_RECORDS && !self.records.contains_key(&node) {
            self.records.retain(|_, record| record.until > now || now < record.window_start + WINDOW_US);
            if self.records.len() >= MAX_RECORDS {
                return false;
            }
        }
        let new =
            || Record { reason: String::new(), until: 0, quarantine_count: 0, points: 0, window_start: now };
        let record = self.records.entry(node).or_insert_with(new);
        if record.until > now {
            return false;
        }
        if now >= record.window_start + WINDOW_US {
            (record.points, record.quarantine_count, record.window_start) = (0, 0, now);
        }
        record.points += fault.points();
        if record.points < THRESHOLD_POINTS {
            return false;
        }
        record.until = now + fault.backoff().delay_us(record.quarantine_count);
        record.quarantine_count += 1;
        record.points = 0;
        record.reason = reason;
        true
    }

    /// Returns the record of a peer if it is quarantined.
    pub(super) fn get(&self, node: &NodeId) -> Option<&Record> {
        self.records.get(node).filter(|record| record.until > 0)
    }

    /// Returns all quarantined peers.
    pub(super) fn all(&self) -> impl Iterator<Item = (&NodeId, &Record)> {
        self.records.iter().filter(|(_, record)| record.until > 0)
    }

    /// Ends expired quarantines and returns their peers.
    pub(super) fn release_expired(&mut self, now: u64) -> Vec<NodeId> {
        let expired = |(_, record): &(&NodeId, &mut Record)| record.until > 0 && record.until <= now;
        let release = |(node, record): (&NodeId, &mut Record)| {
            (record.until, record.window_start) = (0, now);
            *node
        };
        self.records.iter_mut().filter(expired).map(release).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId::from_bytes([1; 32]);

    #[test]
    fn invalid_data_outweighs_disconnects_and_durations_grow() {
        let mut quarantine = Quarantine::default();
        let mut record_fault = |now, fault| quarantine.record_fault(now, NODE, fault, format!("at {now}"));
        assert!(!record_fault(1, Fault::InvalidData) && !record_fault(2, Fault::InvalidData));
        assert!(record_fault(3, Fault::InvalidData));
        assert!(!record_fault(4, Fault::InvalidData), "the peer is already quarantined");
        let record = quarantine.get(&NODE).expect("the peer is quarantined").clone();
        assert_eq!((record.reason.as_str(), record.until, record.quarantine_count), ("at 3", 60_000_003, 1));
        assert_eq!(quarantine.release_expired(60_000_002), []);
        assert_eq!((quarantine.release_expired(60_000_003), quarantine.all().count()), (vec![NODE], 0));
        let later = 60_000_004;
        for at in later..later + 4 {
            assert!(!quarantine.record_fault(at, NODE, Fault::Disconnected, String::new()));
        }
        assert!(quarantine.record_fault(later + 4, NODE, Fault::Disconnected, String::new()));
        assert_eq!(quarantine.get(&NODE).map(|record| record.until), Some(later + 4 + 4_000_000));
    }

    #[test]
    fn old_faults_expire() {
        let mut quarantine = Quarantine::default();
        for round in 0..100 {
            assert!(!quarantine.record_fault(round * WINDOW_US, NODE, Fault::InvalidData, String::new()));
        }
    }
}
