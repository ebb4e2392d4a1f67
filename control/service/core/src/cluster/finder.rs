//! Finds another process with the identity of this node, which runs from a copy of its data directory.
//!
//! Peers identify both processes by the same key and accept only the one that started last, which disconnects
//! the original. So a node probes each gossip address that its records have listed. A process with the same
//! key responds by signing the probe's nonce. The younger process stops.
//!
//! Probe and response are datagrams on the gossip port: `MAGIC` and a signed statement. Older releases drop
//! them.

use std::net::{SocketAddr, UdpSocket as StdSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::net::UdpSocket;
use velo_authority::identity::Identity;
use velo_peers::membership::Duplicate;
use velo_peers::signed::{Signed, Statement};
use velo_runtime::boxed;

use crate::cluster::interfaces::unspecified_for;

const MAGIC: &[u8; 8] = b"VELODUP1";
/// The largest datagram, in bytes.
const MAX_BYTES: usize = 512;
/// Timeout of each attempt. In tests a response always comes, but it may be late.
const TIMEOUTS_MS: [u64; 3] = if cfg!(test) { [100, 1000, 60_000] } else { [100, 200, 500] };
/// If the uptimes differ by less than this, the random instance ids break the tie.
const TIE_MS: u64 = 2000;
/// Minimum interval between two verified probes, which limits the cost of forged ones.
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(20);

/// Checks whether the recipient has the same identity as the sender.
#[derive(Debug, Serialize, Deserialize)]
struct Probe {
    cluster: [u8; 32],
    /// Random for each probe.
    nonce: [u8; 16],
    process: Process,
    /// The sender's gossip address.
    gossip: SocketAddr,
}

impl Statement for Probe {
    const DOMAIN: &'static str = "velo/duplicate-question/1";
}

/// Confirms that the recipient of a [`Probe`] has the same identity.
#[derive(Debug, Serialize, Deserialize)]
struct ProbeResponse {
    nonce: [u8; 16],
    process: Process,
}

impl Statement for ProbeResponse {
    const DOMAIN: &'static str = "velo/duplicate-answer/1";
}

/// One process of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Process {
    /// Uptime, which does not depend on synchronised clocks.
    up_ms: u64,
    /// Random for each process.
    instance: [u8; 16],
}

/// Sends probes for duplicates, and responds to theirs.
#[derive(Debug)]
pub struct DuplicateProber {
    identity: Arc<Identity>,
    gossip: SocketAddr,
    instance: [u8; 16],
    started: Instant,
    last_probe: Mutex<Option<Instant>>,
}

fn random() -> Result<[u8; 16], getrandom::Error> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map(|()| bytes)
}

fn encode_datagram(statement: &Signed) -> Vec<u8> {
    postcard::serialize_with_flavor(statement, MAGIC.to_vec()).expect("plain data")
}

impl DuplicateProber {
    /// Creates a prober for the process with this gossip address and start time.
    ///
    /// # Errors
    /// Fails if the system has no randomness.
    pub fn new(
        identity: Arc<Identity>,
        gossip: SocketAddr,
        started: Instant,
    ) -> Result<Self, getrandom::Error> {
        Ok(Self { identity, gossip, instance: random()?, started, last_probe: Mutex::default() })
    }

    /// Returns the gossip address.
    #[cfg(any(test, feature = "testing"))]
    pub fn gossip(&self) -> SocketAddr {
        self.gossip
    }

    fn process(&self) -> Process {
        let up_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        Process { up_ms, instance: self.instance }
    }

    /// Decides which process is older. Returns `None` if a probe has looped back to this process.
    fn compare_uptime(&self, other: Process, gossip: SocketAddr) -> Option<Duplicate> {
        let local = self.process();
        // Both sides must agree, although each sees the other's uptime with a delay.
        let is_tie = other.up_ms.abs_diff(local.up_ms) < TIE_MS;
        let older = if is_tie { other.instance > local.instance } else { other.up_ms > local.up_ms };
        (other.instance != self.instance).then_some(Duplicate { gossip, older })
    }

    /// Decodes a statement that is signed with this node's key.
    fn decode_signed<T: Statement + DeserializeOwned>(&self, datagram: &[u8]) -> Option<T> {
        let signed: Signed = postcard::from_bytes(datagram.strip_prefix(MAGIC)?).ok()?;
        signed.open_by(self.identity.node).ok()
    }

    /// Returns whether this process itself listens at the address.
    pub fn is_local_address(&self, address: SocketAddr) -> bool {
        address == self.gossip && StdSocket::bind((address.ip(), 0)).is_ok()
    }

    /// Probes an address. Returns `None` if no duplicate responds.
    #[boxed]
    pub async fn probe(&self, address: SocketAddr) -> Option<Duplicate> {
        let socket = UdpSocket::bind(unspecified_for(address.ip())).await.ok()?;
        socket.connect(address).await.ok()?;
        let nonce = random().ok()?;
        for timeout_ms in TIMEOUTS_MS {
            // An error means that the port is closed.
            socket.send(&self.encode_probe(nonce)).await.ok()?;
            let timeout = Duration::from_millis(timeout_ms);
            if let Ok(result) = tokio::time::timeout(timeout, self.receive_response(&socket, nonce)).await {
                return self.compare_uptime(result?, address);
            }
        }
        None
    }

    fn encode_probe(&self, nonce: [u8; 16]) -> Vec<u8> {
        let cluster = self.identity.cluster;
        let process = self.process();
        let gossip = self.gossip;
        encode_datagram(&self.identity.signer.sign(&Probe { cluster, nonce, process, gossip }))
    }

    async fn receive_response(&self, socket: &UdpSocket, nonce: [u8; 16]) -> Option<Process> {
        let mut buffer = [0; MAX_BYTES];
        loop {
            let len = socket.recv(&mut buffer).await.ok()?;
            match self.decode_signed::<ProbeResponse>(&buffer[..len]) {
                Some(response) if response.nonce == nonce => return Some(response.process),
                _ => {}
            }
        }
    }

    /// Whether a datagram is for [`DuplicateProber::respond`].
    pub fn is_probe(datagram: &[u8]) -> bool {
        datagram.starts_with(MAGIC)
    }

    /// Returns the response to a probe and its sender, if it comes from a duplicate.
    pub fn respond(&self, probe: &[u8]) -> Option<(Vec<u8>, Duplicate)> {
        {
            let mut last_probe = self.last_probe.lock();
            if probe.len() > MAX_BYTES || last_probe.is_some_and(|at| at.elapsed() < MIN_PROBE_INTERVAL) {
                return None;
            }
            *last_probe = Some(Instant::now());
        }
        let probe: Probe = self.decode_signed(probe)?;
        let sender = self.compare_uptime(probe.process, probe.gossip)?;
        let response = ProbeResponse { nonce: probe.nonce, process: self.process() };
        (probe.cluster == self.identity.cluster)
            .then(|| (encode_datagram(&self.identity.signer.sign(&response)), sender))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity() -> Arc<Identity> {
        let dir = tempfile::tempdir().expect("a directory");
        velo_authority::init(dir.path(), "lab").expect("a cluster");
        Arc::new(Identity::load(dir.path()).expect("its identity"))
    }

    /// A process that listens and answers as gossip does.
    async fn process(identity: &Arc<Identity>, started: Instant) -> Arc<DuplicateProber> {
        let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a socket");
        let address = socket.local_addr().expect("its address");
        let process =
            Arc::new(DuplicateProber::new(Arc::clone(identity), address, started).expect("randomness"));
        let responder = Arc::clone(&process);
        tokio::spawn(async move {
            let mut buffer = [0; 2048];
            while let Ok((len, from)) = socket.recv_from(&mut buffer).await {
                if let Some((response, _)) = responder.respond(&buffer[..len]) {
                    socket.send_to(&response, from).await.expect("sent");
                }
            }
        });
        process
    }

    #[tokio::test]
    async fn two_processes_with_one_identity_find_each_other_and_agree_on_the_older() {
        let identity = identity();
        let start = Instant::now() - Duration::from_secs(60);
        let original = process(&identity, start).await;
        let copy = process(&identity, Instant::now()).await;
        assert!(
            original.respond(&original.encode_probe([1; 16])).is_none(),
            "a looped-back probe is ignored"
        );
        assert_eq!(
            copy.probe(original.gossip).await,
            Some(Duplicate { gossip: original.gossip, older: true })
        );
        assert_eq!(original.probe(copy.gossip).await, Some(Duplicate { gossip: copy.gossip, older: false }));
        assert!(original.is_local_address(original.gossip) && !copy.is_local_address(original.gossip));
        let twin = process(&identity, copy.started).await;
        let one = twin.probe(copy.gossip).await;
        let other = copy.probe(twin.gossip).await;
        assert_ne!(one.expect("found").older, other.expect("found").older, "exactly one process yields");
    }

    #[tokio::test]
    async fn other_nodes_and_closed_ports_are_not_duplicates() {
        let local = identity();
        let other = identity();
        let copy = process(&local, Instant::now()).await;
        let outsider = process(&other, Instant::now()).await;
        assert!(outsider.respond(&copy.encode_probe([1; 16])).is_none(), "another node listens there now");
        let closed_port =
            StdSocket::bind("127.0.0.1:0").and_then(|socket| socket.local_addr()).expect("a port");
        assert_eq!(copy.probe(closed_port).await, None);
        assert!(copy.respond(b"VELODUP1").is_none() && !DuplicateProber::is_probe(b"VG\x01\x00"));
    }
}
