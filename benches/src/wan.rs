//! Emulates a WAN: one network namespace per zone, and a link with a rate and a delay between each pair. The
//! benchmark hosts lack `netem`, so packets pass through tun devices to this process, which delays and counts
//! them.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tun_rs::{DeviceBuilder, SyncDevice};
use velo_tests::namespaces::{DEVICE, End};

const MTU: u16 = 1500;
/// Packets that are due within this time are delivered together, which saves wake-ups.
const MIN_SLEEP: Duration = Duration::from_micros(200);

/// A packet with its time of arrival.
type Packet = (Instant, Vec<u8>);

/// The properties of a link in each direction.
#[derive(Debug, Clone, Copy)]
pub struct Link {
    /// The rate in Mbit/s, including IP headers.
    pub mbit: u32,
    /// The one-way delay.
    pub delay: Duration,
    /// The longest wait in the queue. Further packets are dropped, as in a router.
    pub queue: Duration,
    /// The probability that a packet is lost after the queue.
    pub loss: f64,
}

/// A full mesh of zones.
pub struct Wan {
    /// The namespace of each zone.
    pub ends: Vec<End>,
    /// Payload bytes, indexed by source and destination zone.
    carried: Arc<Vec<Vec<AtomicU64>>>,
}

impl Wan {
    /// Creates the zones and their links.
    ///
    /// # Errors
    /// Fails without root, `ip` or tun devices.
    pub fn new(zones: u8, link: Link) -> io::Result<Self> {
        let ends = (1..=zones).map(End::alone).collect::<io::Result<Vec<End>>>()?;
        let mut devices = Vec::new();
        for end in &ends {
            let device = end.run(|| DeviceBuilder::new().name(DEVICE).mtu(MTU).build_sync())?;
            end.up()?;
            // Only the emulated queue may drop packets.
            end.ip(&["link", "set", DEVICE, "txqueuelen", "10000"])?;
            devices.push(Arc::new(device));
        }
        let counters = || ends.iter().map(|_| AtomicU64::new(0)).collect();
        let carried: Arc<Vec<Vec<AtomicU64>>> = Arc::new(ends.iter().map(|_| counters()).collect());
        for (from, device) in devices.iter().enumerate() {
            let links: Vec<Sender<Packet>> = devices
                .iter()
                .map(|to| {
                    let (sender, packets) = channel();
                    let to = Arc::clone(to);
                    std::thread::spawn(move || deliver(&packets, &to));
                    sender
                })
                .collect();
            let device = Arc::clone(device);
            let carried = Arc::clone(&carried);
            std::thread::spawn(move || route(&device, link, &links, &carried[from]));
        }
        Ok(Self { ends, carried })
    }

    /// Returns the payload bytes sent from one zone to another so far.
    pub fn carried(&self, from: usize, to: usize) -> u64 {
        self.carried[from][to].load(Ordering::Relaxed)
    }
}

/// Queues each packet of a zone on the link to its destination, until the device is closed.
fn route(device: &SyncDevice, link: Link, links: &[Sender<Packet>], carried: &[AtomicU64]) {
    let mut buffer = vec![0; usize::from(MTU) + 100];
    let mut idle_at = vec![Instant::now(); links.len()];
    let mut random = StdRng::seed_from_u64(1);
    while let Ok(length) = device.recv(&mut buffer) {
        let packet = &buffer[..length];
        let Some((to, payload)) = destination(packet).filter(|(to, _)| *to < links.len()) else { continue };
        let now = Instant::now();
        if idle_at[to] > now + link.queue {
            continue;
        }
        idle_at[to] =
            idle_at[to].max(now) + Duration::from_nanos(length as u64 * 8_000 / u64::from(link.mbit));
        if !random.random_bool(link.loss)
            && links[to].send((idle_at[to] + link.delay, packet.to_vec())).is_ok()
        {
            carried[to].fetch_add(payload, Ordering::Relaxed);
        }
    }
}

/// Returns the index of an IPv4 packet's destination zone, and its payload size.
fn destination(packet: &[u8]) -> Option<(usize, u64)> {
    let headers = usize::from(packet.first().filter(|first| **first >> 4 == 4)? & 15) * 4;
    let transport = match packet.get(9)? {
        6 => usize::from(packet.get(headers + 12)? >> 4) * 4,
        17 => 8,
        _ => 0,
    };
    let to = usize::from(*packet.get(19)?).checked_sub(1)?;
    Some((to, packet.len().saturating_sub(headers + transport) as u64))
}

/// Delivers each packet at its time of arrival.
fn deliver(packets: &Receiver<Packet>, to: &SyncDevice) {
    while let Ok((arrival, packet)) = packets.recv() {
        if let Some(wait) = arrival.checked_duration_since(Instant::now()) {
            std::thread::sleep(wait.max(MIN_SLEEP));
        }
        // A failed send counts as packet loss.
        let _ = to.send(&packet);
    }
}
