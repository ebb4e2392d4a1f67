//! An unauthenticated sender that floods a loopback port with random packets and with mutations of recorded
//! datagrams.

use std::io;
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use velo_fabric::packet::port::udp::{Udp, UdpOptions};
use velo_fabric::packet::port::{Ecn, Port, PortCaps, PortCounters, RxDatagram, TxDatagram};

/// The target packet rate, about 0.6 Gbit/s.
pub const PACKETS_PER_S: u64 = 100_000;
/// Number of datagrams that are recorded for mutation.
const RECORDED_DATAGRAMS: usize = 512;
const NOISE_BYTES: usize = 1 << 20;

/// Recorded datagrams.
#[derive(Debug, Clone, Default)]
pub struct Recording(Arc<Mutex<Vec<Vec<u8>>>>);

impl Recording {
    /// Whether the recording is complete.
    pub fn is_complete(&self) -> bool {
        self.0.lock().len() >= RECORDED_DATAGRAMS
    }
}

/// A port that records the first datagrams that it receives.
pub struct RecordingPort {
    port: Udp,
    recording: Recording,
    full: bool,
}

impl RecordingPort {
    /// Wraps `port`.
    pub fn new(port: Udp, recording: Recording) -> Self {
        Self { port, recording, full: false }
    }
}

impl Port for RecordingPort {
    fn name(&self) -> &'static str {
        "overheard"
    }

    fn caps(&self) -> PortCaps {
        self.port.caps()
    }

    fn local(&self) -> SocketAddr {
        self.port.local()
    }

    fn rx_burst(&mut self, callback: &mut dyn FnMut(RxDatagram<'_>)) -> io::Result<usize> {
        let Self { port, recording, full } = self;
        if *full {
            return port.rx_burst(callback);
        }
        let mut recording = recording.0.lock();
        *full = recording.len() >= RECORDED_DATAGRAMS;
        port.rx_burst(&mut |rx_datagram| {
            if recording.len() < RECORDED_DATAGRAMS {
                recording.push(rx_datagram.datagram[..rx_datagram.datagram.len().min(1500)].to_vec());
            }
            callback(rx_datagram);
        })
    }

    fn tx_burst(&mut self, fill: &mut dyn FnMut(&mut [u8]) -> Option<TxDatagram>) -> io::Result<usize> {
        self.port.tx_burst(fill)
    }

    fn arm(&mut self) -> io::Result<bool> {
        self.port.arm()
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.port.descriptor()
    }

    fn counters(&self) -> PortCounters {
        self.port.counters()
    }
}

/// A xorshift64 random number generator.
struct Xorshift(u64);

impl Xorshift {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }

    fn below(&mut self, limit: usize) -> usize {
        (self.next() % limit as u64) as usize
    }
}

/// The sender of a flood.
pub struct Flooder {
    port: Udp,
    random: Xorshift,
    recording: Vec<Vec<u8>>,
    noise: Vec<u8>,
}

impl Flooder {
    /// Opens a socket on loopback.
    ///
    /// # Panics
    /// If the socket cannot be opened or the recording is empty.
    pub fn new(recording: &Recording) -> Self {
        let recording = recording.0.lock().clone();
        assert!(!recording.is_empty(), "the recording is empty");
        let options = UdpOptions { offload: false, ..UdpOptions::default() };
        let port = Udp::bind("127.0.0.1:0".parse().expect("an address"), &options).expect("a socket");
        let mut random = Xorshift(0x9e37_79b9_7f4a_7c15);
        let noise = (0..NOISE_BYTES / 8).flat_map(|_| random.next().to_le_bytes()).collect();
        Self { port, random, recording, noise }
    }

    /// Sends packets to `to` at [`PACKETS_PER_S`] while `should_continue` returns true for the number sent.
    /// Returns that number.
    ///
    /// # Panics
    /// If it receives a response.
    pub fn flood(&mut self, to: SocketAddr, should_continue: impl Fn(u64) -> bool) -> u64 {
        let Self { port, random, recording, noise } = self;
        let start = Instant::now();
        let mut sent = 0;
        while should_continue(sent) {
            let due = start.elapsed().as_micros() as u64 * PACKETS_PER_S / 1_000_000;
            if sent >= due {
                thread::sleep(Duration::from_micros(100));
            }
            port.tx_burst(&mut |buffer| {
                let len = (sent < due && should_continue(sent))
                    .then(|| write_flood_packet(random, recording, noise, buffer))?;
                sent += 1;
                Some(TxDatagram { to, len, ecn: Ecn::Capable, probe: false })
            })
            .expect("the socket is open");
        }
        port.rx_burst(&mut |_| panic!("an unauthenticated sender got a response"))
            .expect("the socket is open");
        assert_eq!(port.counters().rx_datagrams, 0);
        sent
    }
}

/// Writes a packet of the flood; returns its length.
fn write_flood_packet(
    random: &mut Xorshift,
    recording: &[Vec<u8>],
    noise: &[u8],
    buffer: &mut [u8],
) -> usize {
    if random.next().is_multiple_of(2) {
        let len = 1 + random.below(1472);
        let at = random.below(noise.len() - len);
        buffer[..len].copy_from_slice(&noise[at..at + len]);
        if len >= 8 && random.next().is_multiple_of(2) {
            // Start with a real header.
            buffer[..8].copy_from_slice(&recording[random.below(recording.len())][..8]);
        }
        return len;
    }
    let real = &recording[random.below(recording.len())];
    buffer[..real.len()].copy_from_slice(real);
    match random.below(5) {
        0 => buffer[random.below(real.len())] ^= 1 << random.below(8),
        1 => return 1 + random.below(real.len()),
        2 => buffer[8..16].copy_from_slice(&random.next().to_le_bytes()),
        3 => buffer[random.below(16)] = random.next() as u8,
        _ => {
            let other = &recording[random.below(recording.len())];
            let cut = random.below(real.len().min(other.len()));
            buffer[..cut].copy_from_slice(&other[..cut]);
        }
    }
    real.len()
}
