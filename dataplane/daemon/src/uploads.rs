//! How much this node sends: in all, to each peer, and to how many peers at the same time. What is over a limit is not served now
//! ([`velo_fabric::Refusal::Busy`]), and whoever asked asks again in a moment.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use velo_object::{NodeId, PIECE_BYTES};

/// Nobody who reads less than this at once is put off: an outboard, the table of a small tree.
const SMALL_BYTES: u64 = 64 << 10;
/// Buckets hold what may be sent in this time, but two pieces at least: whoever was put off needs a moment to come again.
const BURST: Duration = Duration::from_millis(400);
/// Who has not read for so long has given its slot back.
const IDLE: Duration = Duration::from_secs(3);
/// How long a peer keeps a slot for which others wait.
const TURN: Duration = Duration::from_secs(10);
/// Peers that are remembered before those are forgotten that read nothing.
const REMEMBERED: usize = 256;

/// The limits, 0 for none. Rates are in bytes per second.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct UploadLimits {
    /// In all.
    pub all: u64,
    /// To each peer.
    pub per_peer: u64,
    /// Peers at the same time.
    pub slots: usize,
}

impl UploadLimits {
    /// What a configuration says.
    pub fn from_config(limits: &velo_config::Limits) -> Self {
        let slots = limits.upload_slots as usize;
        Self { all: limits.upload.0 / 8, per_peer: limits.upload_per_peer.0 / 8, slots }
    }
}

/// What may be sent now. It may be overdrawn by one answer, which is then made up for.
#[derive(Debug)]
struct Allowance {
    bytes: f64,
    filled: Instant,
}

impl Allowance {
    fn new(now: Instant) -> Self {
        Self { bytes: PIECE_BYTES as f64, filled: now }
    }

    /// The most that it holds, and that it can be overdrawn.
    fn most(rate: u64) -> f64 {
        (rate as f64 * BURST.as_secs_f64()).max(2.0 * PIECE_BYTES as f64)
    }

    fn spend(&mut self, bytes: u64, rate: u64) {
        self.bytes = (self.bytes - bytes as f64).max(-Self::most(rate));
    }

    fn is_left(&mut self, now: Instant, rate: u64) -> bool {
        let added = rate as f64 * now.saturating_duration_since(self.filled).as_secs_f64();
        self.bytes = (self.bytes + added).min(Self::most(rate));
        self.filled = self.filled.max(now);
        rate == 0 || self.bytes > 0.0
    }
}

#[derive(Debug)]
struct Reader {
    allowance: Allowance,
    /// Since when it has a slot.
    slot: Option<Instant>,
    /// When it last asked for something, or was sent some of it.
    read: Instant,
    /// Since when it waits for a slot.
    waited: Option<Instant>,
}

impl Reader {
    fn new(now: Instant) -> Self {
        Self { allowance: Allowance::new(now), slot: None, read: now, waited: None }
    }
}

/// Who reads, and what each may still be sent.
#[derive(Debug)]
struct Readers {
    limits: UploadLimits,
    all: Allowance,
    peers: HashMap<NodeId, Reader>,
}

impl Readers {
    fn new(now: Instant, limits: UploadLimits) -> Self {
        Self { limits, all: Allowance::new(now), peers: HashMap::new() }
    }

    /// Whether a peer is sent so many bytes now; then they count. What `must` be sent counts, too, and may overdraw.
    fn admit(&mut self, now: Instant, peer: NodeId, bytes: u64, must: bool) -> bool {
        if self.peers.len() >= REMEMBERED && !self.peers.contains_key(&peer) {
            self.peers.retain(|_, reader| now.saturating_duration_since(reader.read) < TURN);
        }
        let UploadLimits { all, per_peer, slots } = self.limits;
        let has_slot = slots == 0 || self.has_slot(now, peer);
        let reader = self.peers.entry(peer).or_insert_with(|| Reader::new(now));
        reader.read = now;
        let is_left = self.all.is_left(now, all) & reader.allowance.is_left(now, per_peer);
        let admitted = has_slot && is_left || must || bytes <= SMALL_BYTES;
        if admitted {
            self.all.spend(bytes, all);
            reader.allowance.spend(bytes, per_peer);
        }
        admitted
    }

    /// Whether a peer has a slot, or gets one now: a free one goes to who has waited longest.
    fn has_slot(&mut self, now: Instant, peer: NodeId) -> bool {
        let since = |at: Instant| now.saturating_duration_since(at);
        for reader in self.peers.values_mut().filter(|reader| since(reader.read) >= IDLE) {
            (reader.slot, reader.waited) = (None, None);
        }
        let own = self.peers.get(&peer).and_then(|reader| reader.waited);
        let longer = |waited: Option<Instant>| waited.is_some_and(|at| own.is_none_or(|own| at < own));
        let before =
            self.peers.iter().filter(|(other, reader)| **other != peer && longer(reader.waited)).count();
        let taken = self.peers.values().filter(|reader| reader.slot.is_some()).count();
        let reader = self.peers.entry(peer).or_insert_with(|| Reader::new(now));
        match reader.slot {
            Some(at) if since(at) < TURN || before == 0 => return true,
            // Its turn is over; it comes after all who wait.
            Some(_) => reader.slot = None,
            None if taken + before < self.limits.slots => {
                (reader.slot, reader.waited) = (Some(now), None);
                return true;
            }
            None => {}
        }
        reader.waited.get_or_insert(now);
        false
    }
}

/// The limits at work; asked by the threads that serve.
#[derive(Debug)]
pub(crate) struct Uploads(Option<Mutex<Readers>>);

impl Uploads {
    pub(crate) fn new(limits: UploadLimits) -> Self {
        let limited = limits != UploadLimits::default();
        Self(limited.then(|| Mutex::new(Readers::new(Instant::now(), limits))))
    }

    /// Whether a peer is sent so many bytes now; then they count. What `must` be sent is never put off.
    pub(crate) fn admit(&self, peer: NodeId, bytes: u64, must: bool) -> bool {
        let Some(readers) = &self.0 else { return true };
        readers.lock().unwrap_or_else(PoisonError::into_inner).admit(Instant::now(), peer, bytes, must)
    }

    /// Some of what a peer asked for is on its way: over a slow link that takes long, and it keeps its slot.
    pub(crate) fn sent(&self, peer: NodeId) {
        let Some(readers) = &self.0 else { return };
        if let Some(reader) = readers.lock().unwrap_or_else(PoisonError::into_inner).peers.get_mut(&peer) {
            reader.read = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    /// Pieces that each of these gets in so many milliseconds, where all ask again every 20.
    fn pieces(readers: &mut Readers, now: &mut Instant, peers: &[u8], ms: u64) -> Vec<u64> {
        let mut got = vec![0; peers.len()];
        for turn in 0..ms / 20 {
            *now += Duration::from_millis(20);
            for place in 0..peers.len() {
                let at = (place + turn as usize) % peers.len();
                // Many reads at once, which go on after one is refused.
                for _ in 0..16 {
                    got[at] += u64::from(readers.admit(*now, node(peers[at]), PIECE_BYTES, false));
                }
            }
        }
        got
    }

    #[test]
    fn rates_hold_in_all_and_for_each_peer() {
        let mut now = Instant::now();
        let limits = UploadLimits { all: 25 * PIECE_BYTES, per_peer: 10 * PIECE_BYTES, slots: 0 };
        let mut readers = Readers::new(now, limits);
        let got = pieces(&mut readers, &mut now, &[1], 10_000)[0];
        assert!((98..=106).contains(&got), "{got} to one");
        let got: u64 = pieces(&mut readers, &mut now, &[1, 2, 3, 4, 5], 10_000).iter().sum();
        assert!((245..=265).contains(&got), "{got} to five");
        assert!(readers.admit(now, node(1), 1000, false), "what is small is not worth a limit");
        assert!(readers.admit(now, node(1), PIECE_BYTES, true));
    }

    #[test]
    fn slots_go_from_one_to_the_next() {
        let mut now = Instant::now();
        let limits = UploadLimits { all: 100 * PIECE_BYTES, per_peer: 0, slots: 2 };
        let mut readers = Readers::new(now, limits);
        let got = pieces(&mut readers, &mut now, &[1, 2, 3, 4], 5_000);
        assert_eq!(got.iter().filter(|got| **got > 0).count(), 2, "{got:?}");
        let got = pieces(&mut readers, &mut now, &[1, 2, 3, 4], 40_000);
        assert!(got.iter().all(|got| *got > 0), "{got:?}");
        let got = pieces(&mut readers, &mut now, &[5, 6], 8_000);
        assert!(got.iter().all(|got| *got > 0), "those that had them have gone: {got:?}");
    }
}
