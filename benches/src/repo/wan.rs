//! Emulates a WAN: one network namespace per zone, and a link with a rate and a delay between each pair. The
//! benchmark hosts lack `netem`, so packets pass through tun devices to this process, which delays and counts
//! them.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use tun_rs::{DeviceBuilder, SyncDevice};
use velo_tests::namespaces::{DEVICE, End};

const MTU: u16 = 1500;
/// Maximum number of packets queued or in flight on a link. Further packets are dropped, as in a router.
const QUEUE: usize = 1000;

type Packet = (Instant, Vec<u8>);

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
    pub fn new(zones: u8, mbit: u32, delay: Duration) -> io::Result<Self> {
        let ends = (1..=zones).map(End::alone).collect::<io::Result<Vec<End>>>()?;
        let mut devices = Vec::new();
        for end in &ends {
            let device = end.run(|| DeviceBuilder::new().name(DEVICE).mtu(MTU).build_sync())?;
            end.up()?;
            devices.push(Arc::new(device));
        }
        let counters = || ends.iter().map(|_| AtomicU64::new(0)).collect();
        let carried: Arc<Vec<Vec<AtomicU64>>> = Arc::new(ends.iter().map(|_| counters()).collect());
        for (from, device) in devices.iter().enumerate() {
            let links: Vec<SyncSender<Packet>> = devices
                .iter()
                .map(|to| {
                    let (link, packets) = sync_channel(QUEUE);
                    let to = Arc::clone(to);
                    std::thread::spawn(move || deliver(&packets, &to, mbit, delay));
                    link
                })
                .collect();
            let (device, carried) = (Arc::clone(device), Arc::clone(&carried));
            std::thread::spawn(move || route(&device, &links, &carried[from]));
        }
        Ok(Self { ends, carried })
    }

    /// Returns the payload bytes sent from one zone to another so far.
    pub fn carried(&self, from: usize, to: usize) -> u64 {
        self.carried[from][to].load(Ordering::Relaxed)
    }
}

/// Queues each packet of a zone on the link to its destination, until the device is closed.
fn route(device: &SyncDevice, links: &[SyncSender<Packet>], carried: &[AtomicU64]) {
    let mut buffer = vec![0; usize::from(MTU) + 100];
    while let Ok(length) = device.recv(&mut buffer) {
        let packet = &buffer[..length];
        let Some((to, payload)) = destination(packet).filter(|(to, _)| *to < links.len()) else { continue };
        if links[to].try_send((Instant::now(), packet.to_vec())).is_ok() {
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

/// Delivers each packet after its transmission time and the link's delay.
fn deliver(packets: &Receiver<Packet>, to: &SyncDevice, mbit: u32, delay: Duration) {
    let mut idle_at = Instant::now();
    while let Ok((queued_at, packet)) = packets.recv() {
        idle_at = idle_at.max(queued_at)
            + Duration::from_secs_f64(packet.len() as f64 * 8.0 / (f64::from(mbit) * 1e6));
        std::thread::sleep((idle_at + delay).saturating_duration_since(Instant::now()));
        // A failed send counts as packet loss.
        let _ = to.send(&packet);
    }
}
