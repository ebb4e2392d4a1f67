//! The network itself: its hosts, and the datagrams that travel between them.

use std::cmp::Reverse;
use std::collections::binary_heap::PeekMut;
use std::collections::{BinaryHeap, HashMap};
use std::net::SocketAddr;

use velo_fabric::packet::port::{Ecn, RxDatagram, TxDatagram};
use velo_fabric::packet::protocol::Timestamp;

use super::link::{Link, LinkCounters, LinkState, Outcome};
use crate::random::Random;

/// A link of a [`Network`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LinkId(u32);

/// A host of a [`Network`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Host(u32);

impl Host {
    /// Its index in the order in which hosts were added, from 0.
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

/// A datagram that arrives. It stays in the network's memory until the next call.
#[derive(Debug)]
pub struct Delivery<'a> {
    /// The arrival time.
    pub at: Timestamp,
    /// The receiving host.
    pub to: Host,
    /// The datagram.
    pub arrival: RxDatagram<'a>,
}

#[derive(Debug)]
struct HostState {
    address: SocketAddr,
    up: LinkId,
    down: LinkId,
}

/// The position of a datagram on its route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// It reaches the receiver's down link next.
    Uplink,
    /// It reaches the receiver next.
    Downlink,
}

/// A packet that reaches its next stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    /// The first packet on a link.
    LinkHead(LinkId),
    /// A packet that was held back or duplicated.
    OutOfOrder(u32),
}

#[derive(Debug)]
struct Packet {
    bytes: Box<[u8]>,
    len: usize,
    from: SocketAddr,
    to: SocketAddr,
    host: Host,
    ecn: Ecn,
    stage: Stage,
}

/// A network in virtual time.
#[derive(Debug)]
pub struct Network {
    now: Timestamp,
    random: Random,
    links: Vec<LinkState>,
    hosts: Vec<HostState>,
    addresses: HashMap<SocketAddr, Host>,
    /// Packets in flight, and free ones.
    packets: Vec<Packet>,
    free: Vec<u32>,
    /// The event queue. It holds only the first packet of each link and out-of-order packets, so it stays
    /// small. The serial number orders simultaneous events.
    events: BinaryHeap<Reverse<(u64, u64, Event)>>,
    serial: u64,
    in_flight: usize,
    /// The packet that the last [`Delivery`] borrows.
    borrowed: Option<u32>,
    datagram_max_bytes: usize,
    unroutable: u64,
}

impl Network {
    /// A network without hosts. No datagram may be longer than `datagram_max_bytes`.
    pub fn new(seed: u64, datagram_max_bytes: usize) -> Self {
        Self {
            now: Timestamp(0),
            random: Random::new(seed),
            links: Vec::new(),
            hosts: Vec::new(),
            addresses: HashMap::new(),
            packets: Vec::new(),
            free: Vec::new(),
            events: BinaryHeap::new(),
            serial: 0,
            in_flight: 0,
            borrowed: None,
            datagram_max_bytes,
            unroutable: 0,
        }
    }

    /// Adds a link.
    pub fn add_link(&mut self, link: Link) -> LinkId {
        self.links.push(LinkState::new(link));
        LinkId((self.links.len() - 1) as u32)
    }

    /// Adds a host that sends through `up` and receives through `down`.
    ///
    /// # Panics
    /// If the address is taken.
    pub fn add_host(&mut self, address: SocketAddr, up: LinkId, down: LinkId) -> Host {
        let host = Host(self.hosts.len() as u32);
        assert!(self.addresses.insert(address, host).is_none(), "{address} is taken");
        self.hosts.push(HostState { address, up, down });
        host
    }

    /// All hosts, in the order in which they were added.
    pub fn hosts(&self) -> impl Iterator<Item = Host> + use<> {
        (0..self.hosts.len() as u32).map(Host)
    }

    /// The link through which a host sends.
    pub(super) fn up_link(&self, host: Host) -> &Link {
        self.link(self.hosts[host.index()].up)
    }

    /// The longest datagram.
    pub(super) fn datagram_max_bytes(&self) -> usize {
        self.datagram_max_bytes
    }

    /// All links, in the order in which they were added.
    pub fn links(&self) -> impl Iterator<Item = LinkId> + use<> {
        (0..self.links.len() as u32).map(LinkId)
    }

    /// The properties of a link.
    pub fn link(&self, link: LinkId) -> &Link {
        &self.links[link.0 as usize].link
    }

    /// The properties of a link, to be changed. Datagrams that are already on it are not affected.
    pub fn link_mut(&mut self, link: LinkId) -> &mut Link {
        &mut self.links[link.0 as usize].link
    }

    /// The counters of a link.
    pub fn counters(&self, link: LinkId) -> LinkCounters {
        self.links[link.0 as usize].counters
    }

    /// Returns the number of datagrams to unknown addresses.
    pub fn unroutable(&self) -> u64 {
        self.unroutable
    }

    /// A host's address.
    pub fn address(&self, host: Host) -> SocketAddr {
        self.hosts[host.index()].address
    }

    /// Gives a host another address, as a NAT does. Datagrams in flight to the old address are lost.
    ///
    /// # Panics
    /// If the address is taken.
    pub fn readdress(&mut self, host: Host, address: SocketAddr) {
        assert!(self.addresses.insert(address, host).is_none(), "{address} is taken");
        let old = std::mem::replace(&mut self.hosts[host.index()].address, address);
        self.addresses.remove(&old);
    }

    /// Returns the virtual time.
    pub fn now(&self) -> Timestamp {
        self.now
    }

    /// Returns the number of datagrams in flight.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Returns the earliest time at which the host's uplink can queue a maximum-size datagram. The time may
    /// be in the past. A datagram that is [sent](Self::send) earlier may be dropped.
    pub fn writable_at(&self, host: Host) -> Timestamp {
        let up = &self.links[self.hosts[host.index()].up.0 as usize];
        up.writable_at(self.datagram_max_bytes)
    }

    /// Sends the datagram that `fill` writes. All deliveries up to `now` must have been [polled](Self::poll).
    /// Returns false if `fill` writes none.
    pub fn send(
        &mut self,
        now: Timestamp,
        from: Host,
        fill: impl FnOnce(&mut [u8]) -> Option<TxDatagram>,
    ) -> bool {
        self.recycle();
        self.now = self.now.max(now);
        let HostState { address, up, .. } = self.hosts[from.index()];
        let id = self.free.pop().unwrap_or_else(|| {
            self.packets.push(Packet {
                bytes: vec![0; self.datagram_max_bytes].into_boxed_slice(),
                len: 0,
                from: address,
                to: address,
                host: from,
                ecn: Ecn::NotCapable,
                stage: Stage::Uplink,
            });
            (self.packets.len() - 1) as u32
        });
        let packet = &mut self.packets[id as usize];
        let Some(tx_datagram) = fill(&mut packet.bytes) else {
            self.free.push(id);
            return false;
        };
        let Some(&host) = self.addresses.get(&tx_datagram.to) else {
            self.unroutable += 1;
            self.free.push(id);
            return true;
        };
        (packet.len, packet.from, packet.to, packet.host) = (tx_datagram.len, address, tx_datagram.to, host);
        (packet.ecn, packet.stage) = (tx_datagram.ecn, Stage::Uplink);
        self.enqueue(self.now, up, id);
        true
    }

    /// The time of the next event, if any. [`poll`](Self::poll) up to this time may return a datagram or
    /// nothing.
    pub fn next_event(&self) -> Option<Timestamp> {
        self.events.peek().map(|Reverse((at, ..))| Timestamp(*at))
    }

    /// Returns the next datagram that arrives by `until`. If there is none, advances the clock to `until`.
    pub fn poll(&mut self, until: Timestamp) -> Option<Delivery<'_>> {
        self.recycle();
        let (at, id) = loop {
            match self.events.peek() {
                Some(Reverse((at, ..))) if *at <= until.0 => {}
                _ => {
                    self.now = self.now.max(until);
                    return None;
                }
            }
            let (at, id) = self.pop()?;
            self.now = self.now.max(at);
            let packet = &mut self.packets[id as usize];
            let host = &self.hosts[packet.host.index()];
            if packet.stage == Stage::Uplink {
                packet.stage = Stage::Downlink;
                let down = host.down;
                self.enqueue(at, down, id);
            } else if host.address == packet.to {
                break (at, id);
            } else {
                self.unroutable += 1;
                self.free.push(id);
            }
        };
        self.borrowed = Some(id);
        let Packet { bytes, len, from, host, ecn, .. } = &mut self.packets[id as usize];
        let rx_datagram = RxDatagram { from: *from, datagram: &mut bytes[..*len], ecn: *ecn };
        Some(Delivery { at, to: *host, arrival: rx_datagram })
    }

    fn recycle(&mut self) {
        self.free.extend(self.borrowed.take());
    }

    /// Queues a packet on a link and applies the link's faults.
    fn enqueue(&mut self, now: Timestamp, link: LinkId, id: u32) {
        let packet = &mut self.packets[id as usize];
        let state = &mut self.links[link.0 as usize];
        let outcome = state.enqueue(now, packet.len, &mut packet.ecn, &mut self.random);
        let Outcome::Arrives { at, held_back, corrupted, again_at } = outcome else {
            self.free.push(id);
            return;
        };
        if corrupted {
            self.random.flip_bits(&mut packet.bytes[..packet.len]);
        }
        if let Some(again_at) = again_at {
            let copy = self.copy(id);
            self.schedule(again_at, copy, None);
        }
        self.schedule(at, id, (!held_back).then_some(link));
    }

    /// Schedules the packet's next stage at `at`. `on` is its link, unless it was held back or duplicated.
    fn schedule(&mut self, at: Timestamp, id: u32, on: Option<LinkId>) {
        self.serial += 1;
        self.in_flight += 1;
        if let Some(link) = on {
            let in_transit = &mut self.links[link.0 as usize].in_transit;
            // If the link's delay was reduced, a later packet may arrive earlier.
            if in_transit.back().is_none_or(|(last, ..)| *last <= at.0) {
                if in_transit.is_empty() {
                    self.events.push(Reverse((at.0, self.serial, Event::LinkHead(link))));
                }
                in_transit.push_back((at.0, self.serial, id));
                return;
            }
        }
        self.events.push(Reverse((at.0, self.serial, Event::OutOfOrder(id))));
    }

    /// The next event, and its packet.
    fn pop(&mut self) -> Option<(Timestamp, u32)> {
        let mut first = self.events.peek_mut()?;
        let Reverse((at, _, event)) = *first;
        self.in_flight -= 1;
        let id = match event {
            Event::OutOfOrder(id) => {
                PeekMut::pop(first);
                id
            }
            Event::LinkHead(link) => {
                let in_transit = &mut self.links[link.0 as usize].in_transit;
                let (_, _, id) = in_transit.pop_front()?;
                match in_transit.front() {
                    Some((at, serial, _)) => *first = Reverse((*at, *serial, event)),
                    None => drop(PeekMut::pop(first)),
                }
                id
            }
        };
        Some((Timestamp(at), id))
    }

    fn copy(&mut self, id: u32) -> u32 {
        let copy = match self.free.pop() {
            Some(copy) => copy,
            None => {
                let Packet { ref bytes, len, from, to, host, ecn, stage } = self.packets[id as usize];
                self.packets.push(Packet { bytes: bytes.clone(), len, from, to, host, ecn, stage });
                return (self.packets.len() - 1) as u32;
            }
        };
        let [from, to] = self
            .packets
            .get_disjoint_mut([id as usize, copy as usize])
            .expect("a packet in flight is not on the free list");
        to.bytes[..from.len].copy_from_slice(&from.bytes[..from.len]);
        (to.len, to.from, to.to, to.host, to.ecn, to.stage) =
            (from.len, from.from, from.to, from.host, from.ecn, from.stage);
        copy
    }
}
