//! The description of a transfer.

use std::time::Duration;

use velo_fabric::packet::limits;
use velo_fabric::packet::protocol::seal::{Cipher, Protection};

use crate::network::Link;

/// A transfer from one or more senders to one receiver. Each sender has its own links; all share those of the
/// receiver.
#[derive(Debug, Clone)]
pub struct Transfer {
    /// The random seed.
    pub seed: u64,
    /// Number of senders.
    pub senders: usize,
    /// Bytes from each sender.
    pub bytes: u64,
    /// Outstanding reads at each sender.
    pub reads: usize,
    /// Number of reads that a sender can serve concurrently. Further ones wait.
    pub buffers: usize,
    /// Time that a sender needs to load a read.
    pub load_time: Duration,
    /// The links of each sender, in both directions.
    pub sender: Link,
    /// The link to the receiver.
    pub down: Link,
    /// The link from the receiver.
    pub up: Link,
    /// The largest datagram that all ports carry.
    pub datagram_max_bytes: usize,
    /// Whether the receiver knows the rate of its line.
    pub paced: bool,
    /// The protection of frames.
    pub protection: Protection,
    /// Maximum congestion window.
    pub window_max_bytes: u64,
    /// The stall timeout of paths.
    pub stall_timeout: Duration,
    /// The target queueing delay.
    pub queue_target: Duration,
    /// The timeout of the run, in virtual time.
    pub timeout: Duration,
}

impl Transfer {
    /// `bytes` from one sender over a path of `rate_bytes_per_s` with a round trip of `rtt`, without faults.
    pub fn new(seed: u64, bytes: u64, rate_bytes_per_s: u64, rtt: Duration) -> Self {
        // A round trip crosses four links.
        let link = Link::new(rate_bytes_per_s, rtt.as_nanos() as u64 / 4);
        Self {
            seed,
            senders: 1,
            bytes,
            reads: limits::BASE_READS_PER_PATH,
            buffers: limits::BASE_READS_PER_PATH,
            load_time: Duration::ZERO,
            sender: link.clone(),
            down: link.clone(),
            up: link,
            datagram_max_bytes: 1_472,
            paced: false,
            protection: Protection::Trusted,
            window_max_bytes: limits::WINDOW_MAX_BYTES,
            stall_timeout: Duration::from_secs(5),
            queue_target: Duration::from_micros(100),
            timeout: Duration::from_hours(1),
        }
    }

    /// Encrypts with AES-128-GCM.
    #[must_use]
    pub fn sealed(mut self) -> Self {
        self.protection = Protection::Sealed(Cipher::Aes128Gcm);
        self
    }

    /// Loses this fraction of all datagrams, in both directions.
    #[must_use]
    pub fn with_loss(mut self, loss: f64) -> Self {
        (self.down.loss, self.up.loss) = (loss, loss);
        self
    }
}
