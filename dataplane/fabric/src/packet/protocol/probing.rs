//! Path MTU discovery and address validation. Both rely only on responses to PROBE frames.
//!
//! All common sizes are probed in parallel first, followed by a binary search. A response has the size of its
//! probe, so it confirms both directions.

use std::net::SocketAddr;

use super::nonces::Nonces;
use crate::packet::limits::{
    DATAGRAM_MIN_BYTES, PROBE_AGAIN_NS, PROBE_FIRST_NS, PROBE_MAX_NS, PROBE_TRIES, PROBED_WAITING,
};

/// Datagram sizes for common MTUs: tunnels, Ethernet and jumbo frames over IPv6 and IPv4, and two larger
/// powers of two.
const USUAL: [usize; 7] = [1_412, 1_452, 1_472, 8_952, 8_972, 16_384, 32_768];
/// Resolution of the binary search.
const NEAR_BYTES: usize = 32;
/// Maximum probes in flight.
const FLIGHTS: usize = USUAL.len() + 3;

/// The purpose of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// Proves a new path with the minimum size.
    Start,
    /// Tests a larger size.
    Size,
    /// First step of black hole detection: tests whether the minimum size still works.
    Small,
    /// Second step: tests whether the current size still works.
    Full,
    /// Validates a new address of the peer.
    Move,
}

/// A probe in flight.
#[derive(Debug, Clone, Copy)]
struct Flight {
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
pub(super) struct Shown {
    /// Whether this is the first response on the path.
    pub(super) proven: bool,
    /// An RTT sample.
    pub(super) rtt_ns: Option<u64>,
    /// The new address of the peer.
    pub(super) moved: Option<SocketAddr>,
    /// Whether the confirmed size has changed.
    pub(super) resized: bool,
}

/// The probes of one path.
#[derive(Debug)]
pub(super) struct Probing {
    remote: SocketAddr,
    /// The largest size that both ports support.
    most: usize,
    /// The largest confirmed size, or 0.
    proven: usize,
    /// The smallest size that failed.
    refused: usize,
    flights: [Option<Flight>; FLIGHTS],
    replies: [Option<Reply>; PROBED_WAITING],
    nonces: Nonces,
    again_ns: u64,
    /// A cached lower bound for the next deadline.
    next_ns: u64,
}

impl Probing {
    pub(super) fn new(now: u64, remote: SocketAddr, most: usize, nonces: Nonces) -> Self {
        let mut probing = Self {
            remote,
            most,
            proven: 0,
            refused: most + 1,
            flights: [None; FLIGHTS],
            replies: [None; PROBED_WAITING],
            nonces,
            again_ns: u64::MAX,
            next_ns: now,
        };
        probing.launch(now, Purpose::Start, DATAGRAM_MIN_BYTES, remote);
        probing.try_usual(now);
        probing
    }

    /// Returns the largest confirmed datagram size, or 0 if the path is not proven.
    pub(super) fn proven(&self) -> usize {
        self.proven
    }

    pub(super) fn remote(&self) -> SocketAddr {
        self.remote
    }

    fn launch(&mut self, now: u64, purpose: Purpose, bytes: usize, to: SocketAddr) {
        let nonce = self.nonces.next();
        if let Some(place) = self.flights.iter_mut().find(|flight| flight.is_none()) {
            *place = Some(Flight { purpose, nonce, bytes, to, tries: 0, sent_ns: 0, due_ns: now });
            self.next_ns = self.next_ns.min(now);
        }
    }

    fn is_flying(&self, purpose: Purpose) -> bool {
        self.flights.iter().flatten().any(|flight| flight.purpose == purpose)
    }

    fn try_usual(&mut self, now: u64) {
        for bytes in USUAL.into_iter().chain([self.most]) {
            let between = self.proven.max(DATAGRAM_MIN_BYTES) < bytes && bytes < self.refused;
            if between && bytes <= self.most && (bytes == self.most || bytes + NEAR_BYTES <= self.most) {
                self.launch(now, Purpose::Size, bytes, self.remote);
            }
        }
    }

    /// Queues the response to a probe.
    pub(super) fn probed(&mut self, nonce: u64, bytes: usize, from: SocketAddr) {
        if bytes <= self.most
            && let Some(place) = self.replies.iter_mut().find(|reply| reply.is_none())
        {
            *place = Some(Reply { nonce, bytes, to: from });
            self.next_ns = 0;
        }
    }

    /// Starts address validation if the newest packet came from a new address.
    pub(super) fn seen_at(&mut self, now: u64, from: SocketAddr) {
        if from == self.remote || self.proven == 0 {
            return;
        }
        let known =
            self.flights.iter().flatten().any(|flight| flight.purpose == Purpose::Move && flight.to == from);
        if !known {
            // Only the most recent address is validated.
            self.forget(|flight| flight.purpose == Purpose::Move);
            self.launch(now, Purpose::Move, DATAGRAM_MIN_BYTES, from);
        }
    }

    /// Starts black hole detection after full-sized datagrams stopped arriving.
    pub(super) fn suspect(&mut self, now: u64) {
        if self.proven > DATAGRAM_MIN_BYTES
            && !self.is_flying(Purpose::Small)
            && !self.is_flying(Purpose::Full)
        {
            self.launch(now, Purpose::Small, DATAGRAM_MIN_BYTES, self.remote);
        }
    }

    fn forget(&mut self, which: impl Fn(&Flight) -> bool) {
        for place in &mut self.flights {
            if place.as_ref().is_some_and(&which) {
                *place = None;
            }
        }
    }

    /// Handles the response to a probe.
    pub(super) fn answered(&mut self, now: u64, nonce: u64, bytes: usize, from: SocketAddr) -> Shown {
        let mut shown = Shown::default();
        let place = self.flights.iter_mut().find(|flight| {
            flight
                .as_ref()
                .is_some_and(|flight| flight.nonce == nonce && flight.bytes == bytes && flight.tries > 0)
        });
        let Some(flight) = place.and_then(Option::take) else { return shown };
        if flight.purpose == Purpose::Move {
            if from != flight.to {
                return shown;
            }
            self.remote = from;
            shown.moved = Some(from);
            // The new route may have a smaller MTU.
            if self.proven > DATAGRAM_MIN_BYTES {
                self.launch(now, Purpose::Full, self.proven, from);
            }
        }
        // After a retransmission this overestimates the RTT, but it never underestimates it.
        shown.rtt_ns = Some(now.saturating_sub(flight.sent_ns));
        match flight.purpose {
            Purpose::Start | Purpose::Size => {
                shown.proven = self.proven == 0;
                if bytes > self.proven {
                    self.proven = bytes;
                    shown.resized = true;
                }
                let proven = self.proven;
                self.forget(|other| {
                    other.purpose == Purpose::Start || other.purpose == Purpose::Size && other.bytes <= proven
                });
                self.narrow(now);
            }
            Purpose::Small => self.launch(now, Purpose::Full, self.proven, self.remote),
            Purpose::Full | Purpose::Move => {}
        }
        shown
    }

    /// Starts the next step of the binary search, unless size probes are in flight.
    fn narrow(&mut self, now: u64) {
        if self.proven == 0 || self.is_flying(Purpose::Size) {
            return;
        }
        let limit = self.refused.min(self.most + 1);
        if limit - self.proven > NEAR_BYTES {
            self.launch(now, Purpose::Size, (self.proven + limit) / 2, self.remote);
        } else if self.proven + NEAR_BYTES < self.most {
            self.again_ns = now.saturating_add(PROBE_AGAIN_NS);
        } else {
            self.again_ns = u64::MAX;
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
        let place = self
            .flights
            .iter_mut()
            .flatten()
            .filter(|flight| flight.due_ns <= now)
            .max_by_key(|flight| flight.bytes);
        if let Some(flight) = place {
            let wait = if rtt == 0 { PROBE_FIRST_NS } else { rtt + rtt / 2 + PROBE_FIRST_NS / 4 };
            flight.tries += 1;
            if flight.tries == 1 {
                flight.sent_ns = now;
            }
            flight.due_ns = now
                .saturating_add((wait << flight.tries.min(8).saturating_sub(1)).min(PROBE_MAX_NS.max(wait)));
            return Some(Outgoing::Probe { nonce: flight.nonce, bytes: flight.bytes, to: flight.to });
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
        for index in 0..FLIGHTS {
            let Some(flight) =
                self.flights[index].filter(|flight| flight.tries >= PROBE_TRIES && flight.due_ns <= now)
            else {
                continue;
            };
            match flight.purpose {
                // Probes of the minimum size are repeated indefinitely.
                Purpose::Start | Purpose::Small => continue,
                Purpose::Size => {
                    self.refused = self.refused.min(flight.bytes);
                    let refused = self.refused;
                    self.forget(|other| other.purpose == Purpose::Size && other.bytes >= refused);
                }
                Purpose::Full => {
                    self.refused = self.proven;
                    self.proven = DATAGRAM_MIN_BYTES;
                    self.forget(|other| other.purpose == Purpose::Size);
                    self.try_usual(now);
                    shrunk = true;
                }
                Purpose::Move => {}
            }
            self.forget(|other| other.nonce == flight.nonce);
            self.narrow(now);
        }
        if now >= self.again_ns {
            self.again_ns = u64::MAX;
            self.refused = self.most + 1;
            self.try_usual(now);
            self.narrow(now);
        }
        shrunk
    }

    /// Returns the next deadline.
    pub(super) fn next_timeout(&self) -> u64 {
        self.flights.iter().flatten().map(|flight| flight.due_ns).min().unwrap_or(u64::MAX).min(self.again_ns)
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
    fn a_peer_that_has_seen_probes_cannot_answer_one_that_went_elsewhere() {
        assert_eq!(unmix(mix(77)), 77);
        let [here, elsewhere] = [1, 2].map(|host| SocketAddr::from(([10, 0, 0, host], 7442)));
        let mut probing = Probing::new(0, here, 1_472, Nonces::new(&[7; 32], 5, 9));
        let mut seen = Vec::new();
        while let Some(Outgoing::Probe { nonce, bytes, .. }) = probing.next(0, 0) {
            seen.push((nonce, bytes));
        }
        for (nonce, bytes) in &seen {
            probing.answered(1, *nonce, *bytes, here);
        }
        // The peer spoofs another address, and guesses the nonce of the probe that is sent there.
        probing.seen_at(2, elsewhere);
        let Some(Outgoing::Probe { nonce, bytes, to }) = probing.next(2, 0) else { panic!("it is probed") };
        assert_eq!(to, elsewhere);
        for (known, _) in seen {
            for steps in 0..100 {
                let guess = mix(unmix(known).wrapping_add(STEP.wrapping_mul(steps)));
                assert_eq!(probing.answered(3, guess, bytes, elsewhere), Shown::default());
            }
        }
        assert_eq!(probing.answered(3, nonce, bytes, elsewhere).moved, Some(elsewhere));
    }
}
