//! A host of a simulated network as a [`Port`].

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use velo_fabric::packet::port::{Ecn, Port, PortCaps, PortCounters, RxDatagram, TxDatagram};
use velo_fabric::packet::protocol::Timestamp;

use super::hosts::{Host, Network};

const BURST: usize = 64;

/// The time source of a network with ports.
#[derive(Debug, Clone, Copy)]
pub enum Clock {
    /// Virtual time, advanced by [`SimulatedPort::advance`].
    Virtual,
    /// Real time since this moment. Threads use the network like a real one.
    Real(Instant),
}

#[derive(Debug)]
struct Received {
    from: SocketAddr,
    ecn: Ecn,
    bytes: Vec<u8>,
}

#[derive(Debug)]
struct Shared {
    network: Network,
    clock: Clock,
    /// Datagrams that have arrived, by host.
    inboxes: Vec<VecDeque<Received>>,
    spare: Vec<Vec<u8>>,
}

impl Shared {
    fn advance(&mut self, to: Timestamp) {
        while let Some(delivery) = self.network.poll(to) {
            let mut bytes = self.spare.pop().unwrap_or_default();
            bytes.clear();
            bytes.extend_from_slice(delivery.arrival.datagram);
            let received = Received { from: delivery.arrival.from, ecn: delivery.arrival.ecn, bytes };
            self.inboxes[delivery.to.index()].push_back(received);
        }
    }

    fn catch_up(&mut self) {
        if let Clock::Real(start) = self.clock {
            self.advance(Timestamp(start.elapsed().as_nanos() as u64));
        }
    }
}

/// A host of a [`Network`] as a port. It must be polled: it has no descriptor to wait for.
#[derive(Debug)]
pub struct SimulatedPort {
    shared: Arc<Mutex<Shared>>,
    host: Host,
    datagram_max_bytes: usize,
    line_rate_bytes_per_s: u64,
    counters: PortCounters,
}

impl SimulatedPort {
    /// One port for each host of `network`, in the order of the hosts.
    pub fn for_all_hosts(network: Network, clock: Clock) -> Vec<Self> {
        let ports: Vec<(Host, u64)> =
            network.hosts().map(|host| (host, network.up_link(host).rate_bytes_per_s)).collect();
        let datagram_max_bytes = network.datagram_max_bytes();
        let inboxes = ports.iter().map(|_| VecDeque::new()).collect();
        let shared = Arc::new(Mutex::new(Shared { network, clock, inboxes, spare: Vec::new() }));
        ports
            .into_iter()
            .map(|(host, line_rate_bytes_per_s)| Self {
                shared: shared.clone(),
                host,
                datagram_max_bytes,
                line_rate_bytes_per_s,
                counters: PortCounters::default(),
            })
            .collect()
    }

    /// Advances the network's time to `to`.
    pub fn advance(&self, to: Timestamp) {
        self.shared.lock().advance(to);
    }

    /// Gives access to the network.
    pub fn with_network<T>(&self, access: impl FnOnce(&mut Network) -> T) -> T {
        access(&mut self.shared.lock().network)
    }
}

impl Port for SimulatedPort {
    fn name(&self) -> &'static str {
        "sim"
    }

    fn caps(&self) -> PortCaps {
        PortCaps {
            datagram_max_bytes: self.datagram_max_bytes,
            lossless: false,
            line_rate_bytes_per_s: Some(self.line_rate_bytes_per_s),
            gathers: true,
            checksums: false,
            wakes: false,
        }
    }

    fn local(&self) -> SocketAddr {
        self.shared.lock().network.address(self.host)
    }

    fn rx_burst(&mut self, callback: &mut dyn FnMut(RxDatagram<'_>)) -> io::Result<usize> {
        let index = self.host.index();
        let mut count = 0;
        self.shared.lock().catch_up();
        while count < BURST {
            // The lock is not held while `callback` runs: it may send.
            let Some(mut received) = self.shared.lock().inboxes[index].pop_front() else { break };
            count += 1;
            self.counters.rx_datagrams += 1;
            self.counters.rx_bytes += received.bytes.len() as u64;
            callback(RxDatagram { from: received.from, datagram: &mut received.bytes, ecn: received.ecn });
            self.shared.lock().spare.push(received.bytes);
        }
        Ok(count)
    }

    fn tx_burst(&mut self, fill: &mut dyn FnMut(&mut [u8]) -> Option<TxDatagram>) -> io::Result<usize> {
        let mut shared = self.shared.lock();
        shared.catch_up();
        let now = shared.network.now();
        let mut count = 0;
        while count < BURST {
            if shared.network.writable_at(self.host) > now {
                self.counters.tx_full += 1;
                break;
            }
            let counters = &mut self.counters;
            let sent = shared.network.send(now, self.host, |buffer| {
                let tx_datagram = fill(buffer)?;
                counters.tx_datagrams += 1;
                counters.tx_bytes += tx_datagram.len as u64;
                Some(tx_datagram)
            });
            if !sent {
                break;
            }
            count += 1;
        }
        Ok(count)
    }

    fn arm(&mut self) -> io::Result<bool> {
        let mut shared = self.shared.lock();
        shared.catch_up();
        Ok(shared.inboxes[self.host.index()].is_empty())
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    fn counters(&self) -> PortCounters {
        self.counters
    }
}
