//! Nodes from which nothing is read for a while, because they sent false content or failed again and again. Each time is twice as long.

use std::collections::HashMap;

use velo_object::NodeId;

/// How long what a node did counts against it.
const REMEMBERED_US: u64 = 600_000_000;
/// How much may come together in that time.
const POINTS_MAX: u32 = 5;
/// Nodes that are remembered at most.
const NODES_MAX: usize = 4096;

/// What a node did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// It sent something false. Once may be a damaged disk.
    Lied,
    /// It went while something was read from it.
    Failed,
}

impl Fault {
    const fn points(self) -> u32 {
        match self {
            Self::Lied => 2,
            Self::Failed => 1,
        }
    }

    /// How long the first time is, and the longest. Who only fails may be the last one that has something.
    const fn times_us(self) -> (u64, u64) {
        match self {
            Self::Lied => (60_000_000, 3_600_000_000),
            Self::Failed => (2_000_000, 10_000_000),
        }
    }
}

/// A node that did something, and may be out for it.
#[derive(Debug, Clone)]
pub(super) struct Record {
    pub(super) reason: String,
    /// When it is over; what is over is 0.
    pub(super) until: u64,
    /// How often it was out lately.
    pub(super) times: u32,
    points: u32,
    /// Since when its points are counted.
    at: u64,
}

/// All that did something lately.
#[derive(Debug, Default)]
pub(super) struct Quarantine {
    records: HashMap<NodeId, Record>,
}

impl Quarantine {
    /// A node did something. Whether it is out from now on because of that.
    pub(super) fn note(&mut self, now: u64, node: NodeId, fault: Fault, reason: String) -> bool {
        if self.records.len() >= NODES_MAX && !self.records.contains_key(&node) {
            self.records.retain(|_, record| record.until > now || now < record.at + REMEMBERED_US);
            if self.records.len() >= NODES_MAX {
                return false;
            }
        }
        let new = || Record { reason: String::new(), until: 0, times: 0, points: 0, at: now };
        let record = self.records.entry(node).or_insert_with(new);
        if record.until > now {
            return false;
        }
        if now >= record.at + REMEMBERED_US {
            (record.points, record.times, record.at) = (0, 0, now);
        }
        record.points += fault.points();
        if record.points < POINTS_MAX {
            return false;
        }
        let (first_us, longest_us) = fault.times_us();
        record.until = now + (first_us << record.times.min(16)).min(longest_us);
        record.times += 1;
        record.points = 0;
        record.reason = reason;
        true
    }

    /// The record of a node that is out.
    pub(super) fn of(&self, node: &NodeId) -> Option<&Record> {
        self.records.get(node).filter(|record| record.until > 0)
    }

    /// All that are out.
    pub(super) fn all(&self) -> impl Iterator<Item = (&NodeId, &Record)> {
        self.records.iter().filter(|(_, record)| record.until > 0)
    }

    /// Lets those back whose time is over.
    pub(super) fn let_back(&mut self, now: u64) -> Vec<NodeId> {
        let over = |(_, record): &(&NodeId, &mut Record)| record.until > 0 && record.until <= now;
        let back = |(node, record): (&NodeId, &mut Record)| {
            (record.until, record.at) = (0, now);
            *node
        };
        self.records.iter_mut().filter(over).map(back).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId::from_bytes([1; 32]);

    #[test]
    fn lies_weigh_more_than_failures_and_each_time_is_longer() {
        let mut quarantine = Quarantine::default();
        let mut note = |now, fault| quarantine.note(now, NODE, fault, format!("at {now}"));
        assert!(!note(1, Fault::Lied) && !note(2, Fault::Lied));
        assert!(note(3, Fault::Lied));
        assert!(!note(4, Fault::Lied), "it is out already");
        let record = quarantine.of(&NODE).expect("it is out").clone();
        assert_eq!((record.reason.as_str(), record.until, record.times), ("at 3", 60_000_003, 1));
        assert_eq!(quarantine.let_back(60_000_002), []);
        assert_eq!((quarantine.let_back(60_000_003), quarantine.all().count()), (vec![NODE], 0));
        let later = 60_000_004;
        for at in later..later + 4 {
            assert!(!quarantine.note(at, NODE, Fault::Failed, String::new()));
        }
        assert!(quarantine.note(later + 4, NODE, Fault::Failed, String::new()));
        assert_eq!(quarantine.of(&NODE).map(|record| record.until), Some(later + 4 + 4_000_000));
    }

    #[test]
    fn what_was_long_ago_counts_no_more() {
        let mut quarantine = Quarantine::default();
        for turn in 0..100 {
            assert!(!quarantine.note(turn * REMEMBERED_US, NODE, Fault::Lied, String::new()));
        }
    }
}
