//! The description of a transfer.

use std::time::Duration;

use velo_fabric::packet::limits;
use velo_fabric::packet::protocol::seal::{Cipher, Protection};

use crate::network::Link;

/// A transfer from one or more senders to one receiver. Each sender has its own links; all share those of the receiver.
#[derive(Debug, Clone)]
pub struct Transfer {
    /// All random decisions follow from it.
    pub seed: u64,
    /// How many senders there are.
    pub senders: usize,
    /// How many bytes each sends.
    pub bytes: u64,
    /// How many reads the receiver keeps outstanding at each sender.
    pub reads: usize,
    /// How many reads a sender can answer at the same time. The others wait until one has ended.
    pub buffers: usize,
    /// How long a sender takes to load the bytes of a read.
    pub load: Duration,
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
    /// How frames are protected.
    pub protection: Protection,
    /// The most bytes that a path may have granted.
    pub window_max_bytes: u64,
    /// How long a path may receive nothing.
    pub stall_timeout: Duration,
    /// The queue that congestion control accepts.
    pub queue_target: Duration,
    /// The virtual time after which the run is given up.
    pub limit: Duration,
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
            reads: limits::READS_PER_PATH,
            buffers: limits::READS_PER_PATH,
            load: Duration::ZERO,
            sender: link.clone(),
            down: link.clone(),
            up: link,
            datagram_max_bytes: 1_472,
            paced: false,
            protection: Protection::Trusted,
            window_max_bytes: limits::WINDOW_MAX_BYTES,
            stall_timeout: Duration::from_secs(5),
            queue_target: Duration::from_micros(100),
            limit: Duration::from_secs(3_600),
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
    pub fn losing(mut self, loss: f64) -> Self {
        (self.down.loss, self.up.loss) = (loss, loss);
        self
    }
}
