//! Path MTU discovery and address validation. Both rely only on responses to PROBE frames.
//!
//! All common sizes are probed in parallel first, followed by a binary search. A response has the size of its
//! probe, so it confirms both directions.

use std::net::SocketAddr;

use super::nonces::Nonces;
use crate::packet::limits::{
    DATAGRAM_MIN_BYTES, MAX_PROBE_REPLIES, PROBE_INITIAL_NS, PROBE_MAX_NS, PROBE_TRIES, REPROBE_INTERVAL_NS,
};

/// Datagram sizes for common MTUs: tunnels, Ethernet and jumbo frames over IPv6 and IPv4, and two larger
/// powers of two.
const COMMON_SIZES: [usize; 7] = [1_412, 1_452, 1_472, 8_952, 8_972, 16_384, 32_768];
/// Resolution of the binary search.
const RESOLUTION_BYTES: usize = 32;
/// Maximum probes in flight.
const MAX_PROBES: usize = COMMON_SIZES.len() + 3;

/// The purpose of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// Validates a new path with the minimum size.
    Validate,
    /// Tests a larger size.
    Size,
    /// First step of black hole detection: tests whether the minimum size still works.
    ConfirmMinimum,
    /// Second step: tests whether the current size still works.
    ConfirmCurrent,
    /// Validates a new address of the peer.
    Migration,
}

/// A probe in flight.
#[derive(Debug, Clone, Copy)]
struct Probe {
    purpose: Purpose,
    nonce: u64,
    bytes: usize,
    to: SocketAddr,
    tries: u32,
    /// Time of the first transmission.
    sent_ns: u64,
    /// Time of the next transmission.
    due_ns: u64,
}

/// A pending response to a probe.
#[derive(Debug, Clone, Copy)]
struct Reply {
    nonce: u64,
    bytes: usize,
    to: SocketAddr,
}

/// A datagram to be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outgoing {
    Probe { nonce: u64, bytes: usize, to: SocketAddr },
    Probed { nonce: u64, bytes: usize, to: SocketAddr },
}

/// The findings from the response to a probe.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ProbeResult {
    /// Whether this is the first response on the path.
    pub(super) validated: bool,
    /// An RTT sample.
    pub(super) rtt_ns: Option<u64>,
    /// The new address of the peer.
    pub(super) new_address: Option<SocketAddr>,
    /// Whether the confirmed size has changed.
    pub(super) resized: bool,
}

/// The probes of one path.
#[derive(Debug)]
pub(super) struct Probing {
    remote: SocketAddr,
    /// The largest size that both ports support.
    max_size: usize,
    /// The largest confirmed size, or 0.
    confirmed_size: usize,
    /// The smallest size that failed.
    failed_size: usize,
    probes: [Option<Probe>; MAX_PROBES],
    replies: [Option<Reply>; MAX_PROBE_REPLIES],
    nonces: Nonces,
    reprobe_ns: u64,
    /// A cached lower bound for the next deadline.
    next_ns: u64,
}

impl Probing {
    pub(super) fn new(now: u64, remote: SocketAddr, max: usize, nonces: Nonces) -> Self {
        let mut probing = Self {
            remote,
            max_size: max,
            confirmed_size: 0,
            failed_size: max + 1,
            probes: [None; MAX_PROBES],
            replies: [None; MAX_PROBE_REPLIES],
            nonces,
            reprobe_ns: u64::MAX,
            next_ns: now,
        };
        probing.start_probe(now, Purpose::Validate, DATAGRAM_MIN_BYTES, remote);
        probing.probe_common_sizes(now);
        probing
    }

    /// Returns the largest confirmed datagram size, or 0 if the path is not validated.
    pub(super) fn confirmed_size(&self) -> usize {
        self.confirmed_size
    }

    pub(super) fn remote(&self) -> SocketAddr {
        self.remote
    }

    fn start_probe(&mut self, now: u64, purpose: Purpose, bytes: usize, to: SocketAddr) {
        let nonce = self.nonces.next();
        if let Some(slot) = self.probes.iter_mut().find(|probe| probe.is_none()) {
            *slot = Some(Probe { purpose, nonce, bytes, to, tries: 0, sent_ns: 0, due_ns: now });
            self.next_ns = self.next_ns.min(now);
        }
    }

    fn is_in_flight(&self, purpose: Purpose) -> bool {
        self.probes.iter().flatten().any(|probe| probe.purpose == purpose)
    }

    fn probe_common_sizes(&mut self, now: u64) {
        for bytes in COMMON_SIZES.into_iter().chain([self.max_size]) {
            let is_untested = self.confirmed_size.max(DATAGRAM_MIN_BYTES) < bytes && bytes < self.failed_size;
            if is_untested
                && bytes <= self.max_size
                && (bytes == self.max_size || bytes + RESOLUTION_BYTES <= self.max_size)
            {
                self.start_probe(now, Purpose::Size, bytes, self.remote);
            }
        }
    }

    /// Queues the response to a probe.
    pub(super) fn queue_response(&mut self, nonce: u64, bytes: usize, from: SocketAddr) {
        if bytes <= self.max_size
            && let Some(slot) = self.replies.iter_mut().find(|reply| reply.is_none())
        {
            *slot = Some(Reply { nonce, bytes, to: from });
            self.next_ns = 0;
        }
    }

    /// Starts address validation if the newest packet came from a new address.
    pub(super) fn on_packet_from(&mut self, now: u64, from: SocketAddr) {
        if from == self.remote {
            return;
        }
        let is_validating =
            self.probes.iter().flatten().any(|probe| probe.purpose == Purpose::Migration && probe.to == from);
        if !is_validating {
            // Only the most recent address is validated.
            self.cancel_if(|probe| probe.purpose == Purpose::Migration);
            self.start_probe(now, Purpose::Migration, DATAGRAM_MIN_BYTES, from);
        }
    }

    /// Starts black hole detection after full-sized datagrams stopped arriving.
    pub(super) fn suspect_black_hole(&mut self, now: u64) {
        if self.confirmed_size > DATAGRAM_MIN_BYTES
            && !self.is_in_flight(Purpose::ConfirmMinimum)
            && !self.is_in_flight(Purpose::ConfirmCurrent)
        {
            self.start_probe(now, Purpose::ConfirmMinimum, DATAGRAM_MIN_BYTES, self.remote);
        }
    }

    fn cancel_if(&mut self, predicate: impl Fn(&Probe) -> bool) {
        for slot in &mut self.probes {
            if slot.as_ref().is_some_and(&predicate) {
                *slot = None;
            }
        }
    }

    /// Handles the response to a probe.
    pub(super) fn on_response(
        &mut self,
        now: u64,
        nonce: u64,
        bytes: usize,
        from: SocketAddr,
    ) -> ProbeResult {
        let mut result = ProbeResult::default();
        let slot = self.probes.iter_mut().find(|probe| {
            probe
                .as_ref()
                .is_some_and(|probe| probe.nonce == nonce && probe.bytes == bytes && probe.tries > 0)
        });
        let Some(probe) = slot.and_then(Option::take) else { return result };
        if probe.purpose == Purpose::Migration {
            if from != probe.to {
                return result;
            }
            self.remote = from;
            result.new_address = Some(from);
            if self.confirmed_size == 0 {
                // The offered address never worked, as behind a NAT that translates ports.
                self.probes = [None; MAX_PROBES];
                (self.confirmed_size, self.failed_size) = (bytes, self.max_size + 1);
                (result.validated, result.resized) = (true, true);
                self.probe_common_sizes(now);
            } else if self.confirmed_size > DATAGRAM_MIN_BYTES {
                // The new route may have a smaller MTU.
                self.start_probe(now, Purpose::ConfirmCurrent, self.confirmed_size, from);
            }
        }
        // After a retransmission this overestimates the RTT, but it never underestimates it.
        result.rtt_ns = Some(now.saturating_sub(probe.sent_ns));
        match probe.purpose {
            Purpose::Validate | Purpose::Size => {
                result.validated = self.confirmed_size == 0;
                if bytes > self.confirmed_size {
                    self.confirmed_size = bytes;
                    result.resized = true;
                }
                let confirmed_size = self.confirmed_size;
                self.cancel_if(|other| {
                    other.purpose == Purpose::Validate
                        || other.purpose == Purpose::Size && other.bytes <= confirmed_size
                });
                self.bisect(now);
            }
            Purpose::ConfirmMinimum => {
                self.start_probe(now, Purpose::ConfirmCurrent, self.confirmed_size, self.remote)
            }
            Purpose::ConfirmCurrent | Purpose::Migration => {}
        }
        result
    }

    /// Starts the next step of the binary search, unless size probes are in flight.
    fn bisect(&mut self, now: u64) {
        if self.confirmed_size == 0 || self.is_in_flight(Purpose::Size) {
            return;
        }
        let limit = self.failed_size.min(self.max_size + 1);
        if limit - self.confirmed_size > RESOLUTION_BYTES {
            self.start_probe(now, Purpose::Size, (self.confirmed_size + limit) / 2, self.remote);
        } else if self.confirmed_size + RESOLUTION_BYTES < self.max_size {
            self.reprobe_ns = now.saturating_add(REPROBE_INTERVAL_NS);
        } else {
            self.reprobe_ns = u64::MAX;
        }
    }

    /// Returns the next datagram that is due. `rtt` is 0 if unknown.
    pub(super) fn next(&mut self, now: u64, rtt: u64) -> Option<Outgoing> {
        if now < self.next_ns {
            return None;
        }
        if let Some(Reply { nonce, bytes, to }) = self.replies.iter_mut().find_map(Option::take) {
            return Some(Outgoing::Probed { nonce, bytes, to });
        }
        let slot = self
            .probes
            .iter_mut()
            .flatten()
            .filter(|probe| probe.due_ns <= now)
            .max_by_key(|probe| probe.bytes);
        if let Some(probe) = slot {
            let wait = if rtt == 0 { PROBE_INITIAL_NS } else { rtt + rtt / 2 + PROBE_INITIAL_NS / 4 };
            probe.tries += 1;
            if probe.tries == 1 {
                probe.sent_ns = now;
            }
            probe.due_ns = now
                .saturating_add((wait << probe.tries.min(8).saturating_sub(1)).min(PROBE_MAX_NS.max(wait)));
            return Some(Outgoing::Probe { nonce: probe.nonce, bytes: probe.bytes, to: probe.to });
        }
        self.next_ns = self.next_timeout();
        None
    }

    /// Whether [`next`](Self::next) may return a datagram.
    pub(super) fn is_due(&self, now: u64) -> bool {
        now >= self.next_ns
    }

    /// Expires the probes that have used all attempts. Returns whether the confirmed size decreased.
    pub(super) fn handle_timeout(&mut self, now: u64) -> bool {
        let mut shrunk = false;
        for index in 0..MAX_PROBES {
            let Some(probe) =
                self.probes[index].filter(|probe| probe.tries >= PROBE_TRIES && probe.due_ns <= now)
            else {
                continue;
            };
            match probe.purpose {
                // Probes of the minimum size are repeated indefinitely.
                Purpose::Validate | Purpose::ConfirmMinimum => continue,
                Purpose::Size => {
                    self.failed_size = self.failed_size.min(probe.bytes);
                    let failed_size = self.failed_size;
                    self.cancel_if(|other| other.purpose == Purpose::Size && other.bytes >= failed_size);
                }
                Purpose::ConfirmCurrent => {
                    self.failed_size = self.confirmed_size;
                    self.confirmed_size = DATAGRAM_MIN_BYTES;
                    self.cancel_if(|other| other.purpose == Purpose::Size);
                    self.probe_common_sizes(now);
                    shrunk = true;
                }
                Purpose::Migration => {}
            }
            self.cancel_if(|other| other.nonce == probe.nonce);
            self.bisect(now);
        }
        if now >= self.reprobe_ns {
            self.reprobe_ns = u64::MAX;
            self.failed_size = self.max_size + 1;
            self.probe_common_sizes(now);
            self.bisect(now);
        }
        shrunk
    }

    /// Returns the next deadline.
    pub(super) fn next_timeout(&self) -> u64 {
        self.probes.iter().flatten().map(|probe| probe.due_ns).min().unwrap_or(u64::MAX).min(self.reprobe_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
    const FACTORS: [u64; 2] = [0xbf58_476d_1ce4_e5b9, 0x94d0_49bb_1331_11eb];

    /// SplitMix64, in which one output reveals the next.
    fn mix(mut z: u64) -> u64 {
        z = (z ^ (z >> 30)).wrapping_mul(FACTORS[0]);
        z = (z ^ (z >> 27)).wrapping_mul(FACTORS[1]);
        z ^ (z >> 31)
    }

    fn unmix(mut z: u64) -> u64 {
        let unshift = |z: u64, by: u32| (0..64 / by).fold(z, |x, _| z ^ (x >> by));
        // Newton's method finds the inverse of an odd number modulo 2^64.
        let inverse =
            |odd: u64| (0..6).fold(odd, |x, _| x.wrapping_mul(2u64.wrapping_sub(odd.wrapping_mul(x))));
        z = unshift(z, 31).wrapping_mul(inverse(FACTORS[1]));
        z = unshift(z, 27).wrapping_mul(inverse(FACTORS[0]));
        unshift(z, 30)
    }

    #[test]
    fn probe_nonces_are_unpredictable() {
        assert_eq!(unmix(mix(77)), 77);
        let [peer_address, spoofed] = [1, 2].map(|host| SocketAddr::from(([10, 0, 0, host], 7442)));
        let mut probing = Probing::new(0, peer_address, 1_472, Nonces::new(&[7; 32], 5, 9));
        let mut seen = Vec::new();
        while let Some(Outgoing::Probe { nonce, bytes, .. }) = probing.next(0, 0) {
            seen.push((nonce, bytes));
        }
        for (nonce, bytes) in &seen {
            probing.on_response(1, *nonce, *bytes, peer_address);
        }
        // The peer spoofs another address, and guesses the nonce of the probe that is sent there.
        probing.on_packet_from(2, spoofed);
        let Some(Outgoing::Probe { nonce, bytes, to }) = probing.next(2, 0) else {
            panic!("expected a probe to the new address")
        };
        assert_eq!(to, spoofed);
        for (seen_nonce, _) in seen {
            for steps in 0..100 {
                let guess = mix(unmix(seen_nonce).wrapping_add(STEP.wrapping_mul(steps)));
                assert_eq!(probing.on_response(3, guess, bytes, spoofed), ProbeResult::default());
            }
        }
        assert_eq!(probing.on_response(3, nonce, bytes, spoofed).new_address, Some(spoofed));
    }
}
