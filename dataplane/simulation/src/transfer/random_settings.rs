//! Random transfers from the ranges that the protocol must support.

use std::time::Duration;

use velo_fabric::packet::limits::{BASE_READS_PER_PATH, WINDOW_MAX_BYTES};

use super::settings::Transfer;
use crate::network::Reordering;
use crate::random::Random;

/// The loss rates of the acceptance tests, as fractions.
pub const LOSSES: [f64; 6] = [0.0, 0.001, 0.01, 0.05, 0.1, 0.3];

impl Transfer {
    /// A transfer with this loss. `seed` decides everything else:
    ///
    /// - 4 to 64 MiB at 10 Mbit/s to 400 Gbit/s, with a round trip of 0.01 to 200 ms;
    /// - duplication up to 50 %, reordering up to 64 frames, corruption up to 1 %;
    /// - the size of datagrams, the queue, congestion marks, the window and the protection;
    /// - in some runs a path that carries smaller datagrams than the ports, or a sender with few buffers or
    ///   slow loading.
    pub fn random(seed: u64, loss: f64) -> Self {
        let mut random = Random::new(seed ^ loss.to_bits());
        let bytes = random.log_uniform(f64::from(4 << 20), f64::from(64 << 20)) as u64;
        let rate = random.log_uniform(1.25e6, 50e9) as u64;
        let rtt = Duration::from_secs_f64(random.log_uniform(10e-6, 200e-3));
        let mut transfer = Self::new(seed, bytes, rate, rtt).with_loss(loss);
        // Half of the runs have the worst value of each fault, the others any value up to it.
        let worst = random.one_in(2);
        let mut up_to = |max: f64| if worst { max } else { max * random.fraction() };
        let duplication = up_to(0.5);
        let corruption = up_to(0.01);
        let reordering = Reordering { probability: up_to(0.2), frames: up_to(64.0) as u32 };
        for link in [&mut transfer.down, &mut transfer.up] {
            link.duplication = duplication;
            link.corruption = corruption;
            link.reordering = Some(reordering);
        }
        transfer.datagram_max_bytes = [1_472, 1_472, 8_972, 65_487][(random.next_u64() % 4) as usize];
        if random.one_in(4) {
            let path_mtu = random.log_uniform(1_232.0, 9_000.0) as usize;
            (transfer.down.datagram_max_bytes, transfer.up.datagram_max_bytes) = (path_mtu, path_mtu);
        }
        if random.one_in(3) {
            // A queue that is short compared with the bytes in flight.
            let bytes = transfer.down.queue_bytes;
            transfer.down.queue_bytes = (bytes / 8).max(16 * transfer.datagram_max_bytes as u64);
        }
        if random.one_in(3) {
            transfer.down.mark_bytes = Some(transfer.down.queue_bytes / 4);
        }
        if random.one_in(2) {
            transfer = transfer.sealed();
        }
        transfer.paced = random.one_in(3);
        transfer.reads = 1 + (random.next_u64() % BASE_READS_PER_PATH as u64) as usize;
        if random.one_in(4) {
            transfer.window_max_bytes = random.log_uniform(256e3, WINDOW_MAX_BYTES as f64) as u64;
        }
        if random.one_in(3) {
            transfer.buffers = 1 + (random.next_u64() % 16) as usize;
        }
        if random.one_in(3) {
            transfer.load_time = Duration::from_secs_f64(random.log_uniform(10e-6, 50e-3));
        }
        transfer
    }
}
