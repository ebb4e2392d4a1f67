//! A competing flow that behaves like TCP Reno (RFC 5681): congestion window, fast retransmission, selective
//! acknowledgement of every segment, and a retransmission timer.

use std::collections::BTreeSet;

use velo_fabric::packet::port::{Ecn, TxDatagram};
use velo_fabric::packet::protocol::Timestamp;

use crate::network::{Host, Network};

/// The payload of a segment.
const SEGMENT_BYTES: usize = 1_448;
const HEADER_BYTES: usize = 24;
const ACK_BYTES: usize = 64;

/// The settings of a flow.
#[derive(Debug, Clone, Copy)]
pub struct RenoFlow {
    /// When it begins, in nanoseconds.
    pub start_ns: u64,
    /// Maximum number of segments in flight: the receiver's window.
    pub window_max: f64,
}

/// The result of a flow.
#[derive(Debug, Clone, Copy, Default)]
pub struct RenoOutcome {
    /// Acknowledged bytes.
    pub bytes: u64,
    /// Bytes per second since its start.
    pub rate: f64,
    /// Number of detected losses.
    pub losses: u64,
}

pub(super) struct Reno {
    sender: Host,
    receiver: Host,
    flow: RenoFlow,
    window: f64,
    threshold: f64,
    next: u64,
    /// Unacknowledged segments, and lost segments to retransmit.
    outstanding: BTreeSet<u64>,
    to_retransmit: BTreeSet<u64>,
    acknowledged: u64,
    /// The window is not reduced again before this segment is acknowledged.
    recover: u64,
    losses: u64,
    rtt_ns: u64,
    timer: u64,
}

impl Reno {
    pub(super) fn new(sender: Host, receiver: Host, flow: RenoFlow) -> Self {
        Self {
            sender,
            receiver,
            flow,
            window: 10.0,
            threshold: f64::MAX,
            next: 0,
            outstanding: BTreeSet::new(),
            to_retransmit: BTreeSet::new(),
            acknowledged: 0,
            recover: 0,
            losses: 0,
            rtt_ns: 100_000_000,
            timer: flow.start_ns,
        }
    }

    pub(super) fn next_timeout(&self) -> u64 {
        self.timer
    }

    pub(super) fn outcome(&self, now: u64) -> RenoOutcome {
        let bytes = self.acknowledged * SEGMENT_BYTES as u64;
        let elapsed = now.saturating_sub(self.flow.start_ns).max(1);
        RenoOutcome { bytes, rate: bytes as f64 * 1e9 / elapsed as f64, losses: self.losses }
    }

    /// Handles the timer, if it has expired.
    pub(super) fn handle_timeout(&mut self, now: u64, network: &mut Network) {
        if now < self.timer {
            return;
        }
        if !self.outstanding.is_empty() {
            self.losses += 1;
            self.threshold = (self.window / 2.0).max(2.0);
            self.window = 2.0;
            self.to_retransmit.append(&mut self.outstanding);
            self.recover = self.next;
        }
        self.send(now, network);
    }

    pub(super) fn handle_arrival(&mut self, now: u64, to: Host, bytes: &[u8], network: &mut Network) {
        let word = |at: usize| {
            bytes.get(at..at + 8).and_then(|word| word.try_into().ok()).map_or(0, u64::from_le_bytes)
        };
        let number = word(0);
        let stamp = word(8);
        if to == self.receiver {
            let sender_address = network.address(self.sender);
            network.send(Timestamp(now), self.receiver, |buffer| {
                buffer[..HEADER_BYTES].copy_from_slice(&bytes[..HEADER_BYTES]);
                Some(TxDatagram { to: sender_address, len: ACK_BYTES, ecn: Ecn::NotCapable, probe: false })
            });
        } else if to == self.sender {
            self.to_retransmit.remove(&number);
            if !self.outstanding.remove(&number) {
                return;
            }
            self.acknowledged += 1;
            self.rtt_ns = (self.rtt_ns * 7 + (now - stamp)) / 8;
            if self.window < self.threshold {
                self.window += 1.0;
            } else {
                self.window += 1.0 / self.window;
            }
            self.window = self.window.min(self.flow.window_max);
            // A segment counts as lost when three later ones have arrived.
            let overtaken: Vec<u64> = self.outstanding.range(..number.saturating_sub(3)).copied().collect();
            if !overtaken.is_empty() {
                if overtaken.iter().any(|lost| *lost >= self.recover) {
                    self.losses += 1;
                    self.window = (self.window / 2.0).max(2.0);
                    self.threshold = self.window;
                    self.recover = self.next;
                }
                for lost in overtaken {
                    self.outstanding.remove(&lost);
                    self.to_retransmit.insert(lost);
                }
            }
            self.send(now, network);
        }
    }

    fn send(&mut self, now: u64, network: &mut Network) {
        let to = network.address(self.receiver);
        while (self.outstanding.len() as f64) < self.window.floor() {
            // A retransmitted segment gets a new number, which avoids head-of-line blocking.
            self.to_retransmit.pop_first();
            let number = self.next;
            self.next += 1;
            self.outstanding.insert(number);
            network.send(Timestamp(now), self.sender, |buffer| {
                buffer[..8].copy_from_slice(&number.to_le_bytes());
                buffer[8..16].copy_from_slice(&now.to_le_bytes());
                Some(TxDatagram { to, len: SEGMENT_BYTES + HEADER_BYTES, ecn: Ecn::NotCapable, probe: false })
            });
        }
        self.timer = now + (2 * self.rtt_ns).max(200_000_000);
    }
}
