//! Network links, each of which transmits one read at a time.

use std::collections::VecDeque;

use velo_swarm::Tag;

use super::scenario::Scenario;

/// Unit index that denotes the outboard.
pub(super) const OUTBOARD: u32 = u32::MAX;

/// A read in flight.
#[derive(Debug, Clone, Copy)]
pub(super) struct Read {
    pub(super) tag: Tag,
    pub(super) index: u32,
    pub(super) bytes: u32,
    pub(super) reader: u32,
    pub(super) server: u32,
    /// Epochs of the reader and the server at the time of the request.
    pub(super) epochs: [u16; 2],
}

/// A node's uplink and downlink.
#[derive(Debug, Default)]
pub(super) struct Links {
    pub(super) queue: VecDeque<Read>,
    pub(super) sending: Option<Read>,
    pub(super) down_free_ns: u64,
    pub(super) sent_bytes: u64,
}

/// The links between zones.
#[derive(Debug)]
pub(super) struct WanLinks {
    zones: usize,
    free_ns: Vec<u64>,
    pub(super) bytes: Vec<u64>,
}

impl WanLinks {
    pub(super) fn new(scenario: &Scenario) -> Self {
        let zones = scenario.nodes.iter().map(|node| usize::from(node.zone) + 1).max().unwrap_or(1);
        Self { zones, free_ns: vec![0; zones * zones], bytes: vec![0; zones * zones] }
    }

    /// Queues a transmission between two zones, and returns its completion time without the latency.
    pub(super) fn cross(&mut self, now: u64, from: u8, to: u8, bytes: u64, takes_ns: u64) -> u64 {
        let at = usize::from(from) * self.zones + usize::from(to);
        self.bytes[at] += bytes;
        self.free_ns[at] = self.free_ns[at].max(now) + takes_ns;
        self.free_ns[at]
    }
}
