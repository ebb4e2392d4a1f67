//! Zones far apart: a network namespace for each, and between each two a line with a rate and a delay. The kernels that this runs on have no
//! `netem`, so packets pass through this program (tun devices), which holds them back and counts what they carry.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use tun_rs::{DeviceBuilder, SyncDevice};
use velo_tests::namespaces::{DEVICE, End};

const MTU: u16 = 1500;
/// Packets that wait for a line or are on their way; what comes beyond is lost, as in a router.
const QUEUE: usize = 1000;

type Packet = (Instant, Vec<u8>);

/// Some zones, each joined with each other.
pub struct Wan {
    /// The zones.
    pub ends: Vec<End>,
    /// Bytes that were carried from one to another, without headers.
    carried: Arc<Vec<Vec<AtomicU64>>>,
}

impl Wan {
    /// So many zones.
    ///
    /// # Errors
    /// Without root, `ip` or tun devices.
    pub fn new(zones: u8, mbit: u32, delay: Duration) -> io::Result<Self> {
        let ends = (1..=zones).map(End::alone).collect::<io::Result<Vec<End>>>()?;
        let mut devices = Vec::new();
        for end in &ends {
            let device = end.run(|| DeviceBuilder::new().name(DEVICE).mtu(MTU).build_sync())?;
            end.up()?;
            devices.push(Arc::new(device));
        }
        let of_one = || ends.iter().map(|_| AtomicU64::new(0)).collect();
        let carried: Arc<Vec<Vec<AtomicU64>>> = Arc::new(ends.iter().map(|_| of_one()).collect());
        for (from, device) in devices.iter().enumerate() {
            let lines: Vec<SyncSender<Packet>> = devices
                .iter()
                .map(|to| {
                    let (line, packets) = sync_channel(QUEUE);
                    let to = Arc::clone(to);
                    std::thread::spawn(move || carry(&packets, &to, mbit, delay));
                    line
                })
                .collect();
            let (device, carried) = (Arc::clone(device), Arc::clone(&carried));
            std::thread::spawn(move || route(&device, &lines, &carried[from]));
        }
        Ok(Self { ends, carried })
    }

    /// Bytes from one zone to another so far, without headers.
    pub fn carried(&self, from: usize, to: usize) -> u64 {
        self.carried[from][to].load(Ordering::Relaxed)
    }
}

/// Hands what a zone sends to the line that leads where it is to go. Ends with the device.
fn route(device: &SyncDevice, lines: &[SyncSender<Packet>], carried: &[AtomicU64]) {
    let mut buffer = vec![0; usize::from(MTU) + 100];
    while let Ok(length) = device.recv(&mut buffer) {
        let packet = &buffer[..length];
        let Some((to, payload)) = destination(packet).filter(|(to, _)| *to < lines.len()) else { continue };
        if lines[to].try_send((Instant::now(), packet.to_vec())).is_ok() {
            carried[to].fetch_add(payload, Ordering::Relaxed);
        }
    }
}

/// The place of the zone that an IPv4 packet is for, and how many bytes it carries.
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

/// Gives packets on when they would have come over the line.
fn carry(packets: &Receiver<Packet>, to: &SyncDevice, mbit: u32, delay: Duration) {
    let mut free = Instant::now();
    while let Ok((came, packet)) = packets.recv() {
        free = free.max(came) + Duration::from_secs_f64(packet.len() as f64 * 8.0 / (f64::from(mbit) * 1e6));
        std::thread::sleep((free + delay).saturating_duration_since(Instant::now()));
        // A packet that is not taken is lost, as anywhere.
        let _ = to.send(&packet);
    }
}
