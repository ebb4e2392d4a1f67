//! The links between simulated hosts: delays, partitions, losses and datagrams.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use velo_core::cluster::gossip::Datagrams;

use super::host::random;

/// Time after which a connection through a partition fails.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
const RETRANSMISSION_INTERVAL: Duration = Duration::from_secs(1);
/// One in this many messages is ten times slower.
const SLOW_ONE_IN: u64 = 50;
/// During a partition, one in this many replies and datagrams is lost within each side.
const LOST_ONE_IN: u64 = 50;

type Datagram = (SocketAddr, Vec<u8>);

/// Returns the address of a host. No real socket uses it.
pub fn address(host: usize) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, 7000 + host as u16).into()
}

pub struct Network {
    max_delay_ms: u64,
    separated: Mutex<BTreeSet<SocketAddr>>,
    ports: Mutex<BTreeMap<SocketAddr, mpsc::UnboundedSender<Datagram>>>,
}

impl Network {
    /// Creates a network whose speed depends on the seed.
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            max_delay_ms: 1 << random(0..=4),
            separated: Mutex::default(),
            ports: Mutex::default(),
        })
    }

    pub fn partition(&self, side: &[usize]) {
        *self.separated.lock() = side.iter().copied().map(address).collect();
    }

    pub fn connects(&self, from: SocketAddr, to: SocketAddr) -> bool {
        let separated = self.separated.lock();
        separated.contains(&from) == separated.contains(&to)
    }

    /// Draws the delay of a message.
    pub fn delay(&self) -> Duration {
        let factor = if random(0..SLOW_ONE_IN) == 0 { 10 } else { 1 };
        Duration::from_millis(factor * random(1..=self.max_delay_ms))
    }

    /// Draws whether a reply or a datagram is lost.
    pub fn loses(&self) -> bool {
        !self.separated.lock().is_empty() && random(0..LOST_ONE_IN) == 0
    }

    /// Waits while a message of a connection travels, and returns whether it arrives. It outlasts a short partition.
    pub async fn carry(&self, from: SocketAddr, to: SocketAddr) -> bool {
        let deadline = Instant::now() + CONNECTION_TIMEOUT;
        sleep(self.delay()).await;
        while !self.connects(from, to) {
            if Instant::now() >= deadline {
                return false;
            }
            sleep(RETRANSMISSION_INTERVAL).await;
        }
        true
    }

    pub fn bind(self: &Arc<Self>, address: SocketAddr) -> Box<dyn Datagrams> {
        let (sender, received) = mpsc::unbounded_channel();
        self.ports.lock().insert(address, sender);
        Box::new(Socket { network: Arc::clone(self), address, received })
    }
}

/// A socket whose datagrams take no time, because the timeouts of gossip are far longer than any delay.
struct Socket {
    network: Arc<Network>,
    address: SocketAddr,
    received: mpsc::UnboundedReceiver<Datagram>,
}

impl Datagrams for Socket {
    fn send<'a>(&'a self, datagram: &'a [u8], to: SocketAddr) -> BoxFuture<'a, io::Result<usize>> {
        if self.network.connects(self.address, to)
            && !self.network.loses()
            && let Some(port) = self.network.ports.lock().get(&to)
        {
            let _ = port.send((self.address, datagram.to_vec()));
        }
        Box::pin(std::future::ready(Ok(datagram.len())))
    }

    fn receive<'a>(&'a mut self, buffer: &'a mut [u8]) -> BoxFuture<'a, io::Result<(usize, SocketAddr)>> {
        Box::pin(async move {
            let Some((from, datagram)) = self.received.recv().await else {
                return std::future::pending().await;
            };
            let len = datagram.len().min(buffer.len());
            buffer[..len].copy_from_slice(&datagram[..len]);
            Ok((len, from))
        })
    }
}
