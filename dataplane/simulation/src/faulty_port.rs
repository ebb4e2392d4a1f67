//! A port that wraps another port and adds the faults of bad networks in both directions: loss, duplication,
//! reordering, corruption and interruptions.

use std::io;
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use velo_fabric::packet::port::{Ecn, Port, PortCaps, PortCounters, RxDatagram, TxDatagram};

use crate::random::Random;

/// Maximum delayed datagrams in each direction.
const MAX_DELAYED: usize = 256;
/// Maximum delay of a datagram that no others overtake.
const MAX_DELAY: Duration = Duration::from_millis(2);

/// The faults of one direction. Probabilities are from 0 to 1.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Faults {
    /// The probability of loss.
    pub loss: f64,
    /// The probability that a datagram arrives twice.
    pub duplication: f64,
    /// The probability that a datagram is held back while others overtake it.
    pub reordering: f64,
    /// Maximum number of datagrams that may overtake it.
    pub reordering_frames: u32,
    /// The probability that one to three bits are flipped.
    pub corruption: f64,
}

/// Counters of the faults of one direction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FaultCounters {
    /// Lost.
    pub lost: u64,
    /// Sent or received twice.
    pub duplicated: u64,
    /// Held back.
    pub reordered: u64,
    /// Damaged.
    pub corrupted: u64,
    /// Lost in a blackout.
    pub blacked_out: u64,
}

/// A thread-safe switch that makes a [`FaultyPort`] drop all traffic.
#[derive(Debug, Clone, Default)]
pub struct Blackout(Arc<AtomicBool>);

impl Blackout {
    /// While it is on, all datagrams are lost in both directions.
    pub fn set(&self, on: bool) {
        self.0.store(on, Ordering::Relaxed);
    }

    fn is_on(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// The metadata of a datagram.
#[derive(Debug, Clone, Copy)]
enum Envelope {
    Out(TxDatagram),
    In { from: SocketAddr, ecn: Ecn },
}

/// A delayed datagram. It is released at a given delivery count or at a deadline, whichever comes first.
#[derive(Debug)]
struct Delayed {
    release_at_count: u64,
    deadline: Instant,
    envelope: Envelope,
    bytes: Vec<u8>,
}

/// The outcome for a datagram.
enum Outcome {
    Delivered,
    Lost,
    Delayed,
}

/// The fault injection state of one direction.
#[derive(Debug)]
struct Direction {
    faults: Faults,
    random: Random,
    counters: FaultCounters,
    /// Number of delivered datagrams.
    passed: u64,
    delayed: Vec<Delayed>,
    spare: Vec<Vec<u8>>,
}

impl Direction {
    fn new(faults: Faults, seed: u64) -> Self {
        Self {
            faults,
            random: Random::new(seed),
            counters: FaultCounters::default(),
            passed: 0,
            delayed: Vec::with_capacity(MAX_DELAYED),
            spare: Vec::with_capacity(MAX_DELAYED),
        }
    }

    /// Decides what happens to a datagram. May damage it, and may keep a copy for later.
    fn apply_faults(&mut self, blackout: bool, envelope: Envelope, bytes: &mut [u8]) -> Outcome {
        let Faults { loss, duplication, reordering, reordering_frames, corruption } = self.faults;
        if blackout {
            self.counters.blacked_out += 1;
            return Outcome::Lost;
        }
        if self.random.chance(loss) {
            self.counters.lost += 1;
            return Outcome::Lost;
        }
        if self.random.chance(corruption) {
            self.counters.corrupted += 1;
            self.random.flip_bits(bytes);
        }
        let max_distance = u64::from(reordering_frames.max(1));
        if self.random.chance(duplication) && self.delayed.len() < MAX_DELAYED {
            self.counters.duplicated += 1;
            let after = self.passed + 1 + self.random.below(max_distance);
            self.delay(after, envelope, bytes);
        }
        if reordering_frames > 0 && self.random.chance(reordering) && self.delayed.len() < MAX_DELAYED {
            self.counters.reordered += 1;
            let after = self.passed + 1 + self.random.below(max_distance);
            self.delay(after, envelope, bytes);
            return Outcome::Delayed;
        }
        self.passed += 1;
        Outcome::Delivered
    }

    fn delay(&mut self, after: u64, envelope: Envelope, bytes: &[u8]) {
        let mut copy = self.spare.pop().unwrap_or_default();
        copy.clear();
        copy.extend_from_slice(bytes);
        self.delayed.push(Delayed {
            release_at_count: after,
            deadline: Instant::now() + MAX_DELAY,
            envelope,
            bytes: copy,
        });
    }

    /// Returns a delayed datagram that is due.
    fn pop_due(&mut self) -> Option<Delayed> {
        let (index, next) =
            self.delayed.iter().enumerate().min_by_key(|(_, delayed)| delayed.release_at_count)?;
        if next.release_at_count > self.passed && Instant::now() < next.deadline {
            return None;
        }
        self.passed += 1;
        Some(self.delayed.remove(index))
    }

    fn recycle(&mut self, delayed: Delayed) {
        self.spare.push(delayed.bytes);
    }
}

/// A port with faults. A datagram that is held back is delivered when others have overtaken it, or after 2 ms
/// if there are no others.
#[derive(Debug)]
pub struct FaultyPort<P> {
    port: P,
    outgoing: Direction,
    incoming: Direction,
    blackout: Blackout,
}

impl<P: Port> FaultyPort<P> {
    /// Wraps `port` with separate faults for outgoing and incoming datagrams.
    pub fn new(port: P, seed: u64, outgoing: Faults, incoming: Faults) -> Self {
        Self {
            port,
            outgoing: Direction::new(outgoing, seed),
            incoming: Direction::new(incoming, !seed),
            blackout: Blackout::default(),
        }
    }

    /// Returns the blackout switch.
    pub fn blackout(&self) -> Blackout {
        self.blackout.clone()
    }

    /// Returns the counters of the outgoing and of the incoming direction.
    pub fn faults(&self) -> (FaultCounters, FaultCounters) {
        (self.outgoing.counters, self.incoming.counters)
    }

    /// The wrapped port.
    pub fn port(&self) -> &P {
        &self.port
    }
}

impl<P: Port> Port for FaultyPort<P> {
    fn name(&self) -> &'static str {
        self.port.name()
    }

    fn caps(&self) -> PortCaps {
        // It damages datagrams after the network's checksums were verified.
        PortCaps { lossless: false, checksums: false, ..self.port.caps() }
    }

    fn local(&self) -> SocketAddr {
        self.port.local()
    }

    fn rx_burst(&mut self, callback: &mut dyn FnMut(RxDatagram<'_>)) -> io::Result<usize> {
        let Self { port, incoming, blackout, .. } = self;
        let mut late = 0;
        let mut deliver_late = |direction: &mut Direction, callback: &mut dyn FnMut(RxDatagram<'_>)| {
            while let Some(mut delayed) = direction.pop_due() {
                if let Envelope::In { from, ecn } = delayed.envelope {
                    late += 1;
                    callback(RxDatagram { from, datagram: &mut delayed.bytes, ecn });
                }
                direction.recycle(delayed);
            }
        };
        let mut arrived = 0;
        port.rx_burst(&mut |rx_datagram| {
            let envelope = Envelope::In { from: rx_datagram.from, ecn: rx_datagram.ecn };
            if let Outcome::Delivered =
                incoming.apply_faults(blackout.is_on(), envelope, rx_datagram.datagram)
            {
                arrived += 1;
                callback(rx_datagram);
            }
            deliver_late(incoming, callback);
        })?;
        deliver_late(incoming, callback);
        Ok(late + arrived)
    }

    fn tx_burst(&mut self, fill: &mut dyn FnMut(&mut [u8]) -> Option<TxDatagram>) -> io::Result<usize> {
        let Self { port, outgoing, blackout, .. } = self;
        let mut dropped = 0;
        let sent = port.tx_burst(&mut |buffer| {
            // Without this bound, 100 % loss would loop forever.
            while dropped < MAX_DELAYED {
                if let Some(delayed) = outgoing.pop_due() {
                    buffer[..delayed.bytes.len()].copy_from_slice(&delayed.bytes);
                    let envelope = delayed.envelope;
                    outgoing.recycle(delayed);
                    if let Envelope::Out(tx_datagram) = envelope {
                        return Some(tx_datagram);
                    }
                    continue;
                }
                let tx_datagram = fill(buffer)?;
                let bytes = &mut buffer[..tx_datagram.len];
                match outgoing.apply_faults(blackout.is_on(), Envelope::Out(tx_datagram), bytes) {
                    Outcome::Delivered => return Some(tx_datagram),
                    Outcome::Lost | Outcome::Delayed => dropped += 1,
                }
            }
            None
        })?;
        Ok(sent + dropped)
    }

    fn arm(&mut self) -> io::Result<bool> {
        Ok(self.outgoing.delayed.is_empty() && self.incoming.delayed.is_empty() && self.port.arm()?)
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.port.descriptor()
    }

    fn counters(&self) -> PortCounters {
        self.port.counters()
    }
}
