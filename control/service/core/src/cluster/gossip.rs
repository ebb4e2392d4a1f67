//! The gossip task: sends and receives datagrams for [`Machine`], over UDP and through the `Tunnel`.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, oneshot};
use velo_object::NodeId;
use velo_peers::membership::{GossipEvent, GossipOptions, MAX_ECHO_BYTES, Machine};
use velo_peers::signed::Signed;
use velo_runtime::now_ms;

use super::finder::DuplicateProber;
use super::tunnel::Tunnel;
use crate::peers::Peers;

/// Capacity of the command and event queues.
const QUEUE_CAPACITY: usize = 1024;
/// Time that the last datagrams get to pass through the tunnel.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(500);

/// A UDP socket, or a simulated one.
pub trait Datagrams: Send + Sync {
    /// Sends a datagram, and returns its length.
    fn send<'a>(&'a self, datagram: &'a [u8], to: SocketAddr) -> BoxFuture<'a, io::Result<usize>>;
    /// Waits for a datagram, and returns its length and sender. It is safe to cancel.
    fn receive<'a>(&'a mut self, buffer: &'a mut [u8]) -> BoxFuture<'a, io::Result<(usize, SocketAddr)>>;
}

impl Datagrams for UdpSocket {
    fn send<'a>(&'a self, datagram: &'a [u8], to: SocketAddr) -> BoxFuture<'a, io::Result<usize>> {
        Box::pin(self.send_to(datagram, to))
    }

    fn receive<'a>(&'a mut self, buffer: &'a mut [u8]) -> BoxFuture<'a, io::Result<(usize, SocketAddr)>> {
        Box::pin(self.recv_from(buffer))
    }
}

enum Command {
    Deliver(NodeId, Vec<Vec<u8>>),
    SetAddress(SocketAddr),
    Announce(Vec<(NodeId, SocketAddr)>),
    BroadcastRecord(Signed),
    BroadcastRevocationSerial(u64),
    BroadcastHoldings(Signed),
    MarkVerified(Vec<NodeId>),
    Block(Vec<NodeId>),
    Remove(Vec<NodeId>),
    Renew(u64),
    Leave(oneshot::Sender<()>),
}

/// A handle of the gossip task.
#[derive(Debug, Clone)]
pub struct Gossip {
    commands: mpsc::Sender<Command>,
}

impl Gossip {
    /// Spawns the task, and returns its handle and events. `duplicates` handles probes from processes with
    /// this node's identity.
    ///
    /// # Errors
    /// Fails if the system has no randomness.
    pub fn start(
        socket: Box<dyn Datagrams>,
        options: GossipOptions,
        peers: Peers,
        duplicates: Option<Arc<DuplicateProber>>,
    ) -> Result<(Self, mpsc::Receiver<GossipEvent>), getrandom::Error> {
        let mut seed = [0; 32];
        getrandom::fill(&mut seed)?;
        let (commands, command_receiver) = mpsc::channel(QUEUE_CAPACITY);
        let (events, event_receiver) = mpsc::channel(QUEUE_CAPACITY);
        let tunnel = Tunnel::new(peers, &options);
        let task = Task { machine: Machine::new(options, seed), socket, tunnel, events, duplicates };
        velo_runtime::spawn_critical("gossip", task.run(command_receiver));
        Ok((Self { commands }, event_receiver))
    }

    /// Announces this node to members at their last known addresses.
    pub async fn announce(&self, members: Vec<(NodeId, SocketAddr)>) {
        let _ = self.commands.send(Command::Announce(members)).await;
    }

    /// Delivers datagrams that have arrived over a session. Drops them if the queue is full, as a socket does.
    pub fn deliver(&self, from: NodeId, datagrams: Vec<Vec<u8>>) {
        let _ = self.commands.try_send(Command::Deliver(from, datagrams));
    }

    /// Announces a new gossip address of this node.
    pub async fn set_address(&self, address: SocketAddr) {
        let _ = self.commands.send(Command::SetAddress(address)).await;
    }

    /// Broadcasts a record.
    pub async fn broadcast_record(&self, record: &Signed) {
        let _ = self.commands.send(Command::BroadcastRecord(record.clone())).await;
    }

    /// Broadcasts hot content. Drops it if the queue is full, because the index holders know it anyway.
    pub fn broadcast_holdings(&self, announcement: Signed) {
        let _ = self.commands.try_send(Command::BroadcastHoldings(announcement));
    }

    /// Broadcasts the serial number of a revocation list.
    pub async fn broadcast_revocation_serial(&self, serial: u64) {
        let _ = self.commands.send(Command::BroadcastRevocationSerial(serial)).await;
    }

    /// Reports records that have arrived outside of gossip. Never blocks, because the consumer of the events
    /// calls it. If the queue is full, the next gossiped record has the same effect.
    pub fn mark_verified(&self, nodes: Vec<NodeId>) {
        let _ = self.commands.try_send(Command::MarkVerified(nodes));
    }

    /// Ignores these nodes from now on.
    pub async fn block(&self, nodes: Vec<NodeId>) {
        let _ = self.commands.send(Command::Block(nodes)).await;
    }

    /// Removes the state of former members.
    pub async fn remove(&self, nodes: Vec<NodeId>) {
        let _ = self.commands.send(Command::Remove(nodes)).await;
    }

    /// Raises the generation, so that peers accept this node again after another process has used its
    /// identity.
    pub async fn renew(&self, generation: u64) {
        let _ = self.commands.send(Command::Renew(generation)).await;
    }

    /// Announces that this node leaves, and ends the task.
    pub async fn leave(&self) {
        let (done, finished) = oneshot::channel();
        if self.commands.send(Command::Leave(done)).await.is_ok() {
            let _ = finished.await;
        }
    }
}

struct Task {
    machine: Machine,
    socket: Box<dyn Datagrams>,
    tunnel: Tunnel,
    events: mpsc::Sender<GossipEvent>,
    duplicates: Option<Arc<DuplicateProber>>,
}

impl Task {
    async fn run(mut self, mut command_receiver: mpsc::Receiver<Command>) {
        let mut buffer = vec![0; MAX_ECHO_BYTES.into()];
        loop {
            let due = self.machine.poll_timeout();
            let sleep =
                tokio::time::sleep_until(due.unwrap_or(Instant::now() + Duration::from_secs(60)).into());
            tokio::select! {
                received = self.socket.receive(&mut buffer) => match received {
                    Ok((len, from)) => self.handle_datagram(from, &buffer[..len]).await,
                    // An ICMP error from an earlier send. Failure detection handles the unreachable peer.
                    Err(error) => tracing::debug!(%error, "cannot receive on the gossip socket"),
                },
                command = command_receiver.recv() => match command {
                    Some(Command::Leave(done)) => {
                        let _ = tokio::time::timeout(LEAVE_TIMEOUT, self.leave()).await;
                        let _ = done.send(());
                        return;
                    }
                    Some(command) => self.handle_command(command),
                    None => return,
                },
                () = self.tunnel.step() => {}
                () = sleep => self.machine.handle_timeout(Instant::now()),
            }
            self.flush().await;
        }
    }

    async fn leave(&mut self) {
        self.machine.leave(Instant::now());
        self.flush().await;
        while self.tunnel.is_delivering() {
            self.tunnel.step().await;
            self.flush().await;
        }
    }

    async fn handle_datagram(&mut self, from: SocketAddr, datagram: &[u8]) {
        if DuplicateProber::is_probe(datagram) {
            self.handle_probe(from, datagram).await;
        } else if let Some(echo) = self.tunnel.open_echo(datagram) {
            if let Some((to, reply)) = self.tunnel.handle_echo(echo, from) {
                self.send(to, &reply).await;
            }
        } else {
            self.machine.handle_datagram(Instant::now(), now_ms(), datagram);
        }
    }

    /// Sends a datagram. Linux accepts IPv4 destinations on a dual-stack socket.
    async fn send(&self, to: SocketAddr, datagram: &[u8]) {
        if let Err(error) = self.socket.send(datagram, to).await {
            tracing::debug!(%error, %to, "cannot send a gossip datagram");
        }
    }

    async fn handle_probe(&self, from: SocketAddr, request: &[u8]) {
        let response = self.duplicates.as_ref().and_then(|duplicates| duplicates.respond(request));
        let Some((response, requester)) = response else { return };
        self.send(from, &response).await;
        let _ = self.events.try_send(GossipEvent::Duplicate(requester));
    }

    fn handle_command(&mut self, command: Command) {
        let now = Instant::now();
        match command {
            Command::Deliver(from, datagrams) => {
                self.tunnel.handle_incoming(from);
                datagrams.iter().for_each(|datagram| self.machine.handle_datagram(now, now_ms(), datagram));
            }
            Command::SetAddress(address) => {
                self.tunnel.address = address;
                self.machine.set_address(now, address);
            }
            Command::Announce(members) => self.machine.announce(now, members),
            Command::BroadcastRecord(record) => self.machine.broadcast_record(now, &record),
            Command::BroadcastHoldings(announcement) => self.machine.broadcast_holdings(now, &announcement),
            Command::BroadcastRevocationSerial(serial) => {
                self.machine.broadcast_revocation_serial(now, serial)
            }
            Command::MarkVerified(nodes) => {
                nodes.into_iter().for_each(|node| self.machine.mark_verified(node))
            }
            Command::Block(nodes) => self.machine.block(nodes),
            Command::Remove(nodes) => self.machine.remove(&nodes),
            Command::Renew(generation) => self.machine.renew(now, generation),
            Command::Leave(_) => {}
        }
    }

    async fn flush(&mut self) {
        while let Some(transmit) = self.machine.poll_transmit() {
            self.send(transmit.address, &transmit.datagram).await;
            self.tunnel.handle_sent(transmit);
        }
        for (to, echo) in self.tunnel.flush() {
            self.send(to, &echo).await;
        }
        while let Some(event) = self.machine.poll_event() {
            match event {
                // Liveness is reported only once, so it must not be dropped.
                GossipEvent::Liveness(..) => drop(self.events.send(event).await),
                // Anti-entropy recovers dropped records.
                _ => drop(self.events.try_send(event)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use velo_authority::testing::signer;
    use velo_peers::membership::{GossipKey, Keyring, Liveness, MemberRecord};
    use velo_peers::signed::Signer;

    use super::*;
    use crate::metrics::Metrics;
    use crate::velod::Velod;
    use crate::velod::fake::Fake;

    struct Node {
        signer: Signer,
        gossip: Gossip,
        events: mpsc::Receiver<GossipEvent>,
        address: SocketAddr,
    }

    async fn node(authority: &Signer, epoch: u32) -> Node {
        let signer = signer();
        let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a socket");
        let address = socket.local_addr().expect("its address");
        let mut keyring = Keyring::default();
        let key =
            authority.sign(&GossipKey { cluster: [0; 32], epoch, revoked_serial: 0, key: [epoch as u8; 32] });
        assert!(keyring.merge(&key, &[0; 32], authority.public(), 0, 0));
        let options = GossipOptions {
            node: signer.public(),
            cluster: [0; 32],
            generation: 1,
            advertised: address,
            keyring: Arc::new(Mutex::new(keyring)),
        };
        let peers = Peers {
            node: options.node,
            expires_ms: Arc::default(),
            roster: Arc::default(),
            velod: Velod::new(Fake::new(options.node, &Arc::default())),
            metrics: Arc::new(Metrics::new()),
        };
        let (gossip, events) = Gossip::start(Box::new(socket), options, peers, None).expect("started");
        Node { signer, gossip, events, address }
    }

    fn record(node: &Node, version: u64) -> Signed {
        node.signer.sign(&MemberRecord {
            cluster: [0; 32],
            version,
            name: "n".to_owned(),
            addresses: vec![node.address],
            gossip: node.address,
            zone: String::new(),
            free_bytes: 0,
            fabrics: vec![],
            software: String::new(),
            authority: false,
            started_ms: 0,
            available_bytes: 0,
            left: false,
        })
    }

    async fn until(node: &mut Node, mut wanted: impl FnMut(&GossipEvent) -> bool) {
        let wait = async {
            while let Some(event) = node.events.recv().await {
                if wanted(&event) {
                    return;
                }
            }
            panic!("gossip ended");
        };
        tokio::time::timeout(Duration::from_secs(10), wait)
            .await
            .expect("the event arrives before the timeout");
    }

    #[tokio::test]
    async fn gossip_delivers_joins_records_and_departures() {
        let authority = signer();
        let mut a = node(&authority, 1).await;
        let mut b = node(&authority, 1).await;
        let c = node(&authority, 1).await;
        b.gossip.announce(vec![(a.signer.public(), a.address)]).await;
        c.gossip.announce(vec![(a.signer.public(), a.address)]).await;
        let c_node = c.signer.public();
        let up =
            |event: &GossipEvent| matches!(event, GossipEvent::Liveness(n, Liveness::Alive) if *n == c_node);
        until(&mut a, up).await;
        until(&mut b, up).await;
        c.gossip.broadcast_record(&record(&c, 7)).await;
        let is_record = |event: &GossipEvent| matches!(event, GossipEvent::Record(m) if m.node() == c_node && m.record.version == 7);
        until(&mut a, is_record).await;
        until(&mut b, is_record).await;
        c.gossip.leave().await;
        let down =
            |event: &GossipEvent| matches!(event, GossipEvent::Liveness(n, Liveness::Down) if *n == c_node);
        until(&mut a, down).await;
        until(&mut b, down).await;
    }

    #[tokio::test]
    async fn senders_without_the_key_get_no_response() {
        let authority = signer();
        let mut a = node(&authority, 1).await;
        let outsider = UdpSocket::bind("127.0.0.1:0").await.expect("a socket");
        let outdated = node(&authority, 0).await;
        outdated.gossip.announce(vec![(a.signer.public(), a.address)]).await;
        until(
            &mut a,
            |event| matches!(event, GossipEvent::UnknownEpoch(node) if *node == outdated.signer.public()),
        )
        .await;
        for datagram in
            [&b""[..], b"hello", &[0; 200], b"VG\x01\x00 and not much more than that, is it, or is it?...."]
        {
            outsider.send_to(datagram, a.address).await.expect("sent");
        }
        let mut buffer = [0; 2000];
        let response =
            tokio::time::timeout(Duration::from_millis(500), outsider.recv_from(&mut buffer)).await;
        assert!(response.is_err(), "an unauthenticated sender got a response");
    }
}
