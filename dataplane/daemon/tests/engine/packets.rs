//! Reads use UDP if it works and TCP otherwise, also if that changes during a transfer.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use velo_config::Fabric;
use velo_object::NodeId;
use velo_socket::JobState;
use velod::engine::PeerTraffic;
use velod::session::SessionEvent;

use crate::MIB;
use crate::network::{Network, Node, content, eventually};

/// Content bytes that came over a fabric. Workers publish this counter at intervals, so it may lag behind a
/// job.
fn received(node: &Node, fabric: &str) -> u64 {
    node.counter(&format!("fabric_received_bytes_total{{fabric=\"{fabric}\"}}"))
}

fn fallbacks(node: &Node, reason: &str) -> u64 {
    node.counter(&format!("fabric_fallbacks_total{{fabric=\"udp\",reason=\"{reason}\"}}"))
}

fn traffic(node: &Node, peer: NodeId) -> PeerTraffic {
    let report = node.handle().report();
    report.peers.iter().find(|(found, _)| *found == peer).map(|(_, traffic)| *traffic).expect("a peer")
}

/// A UDP relay between two nodes, which can be cut.
struct Relay {
    cut: Arc<AtomicBool>,
    stop: Arc<AtomicBool>,
    ends: [UdpSocket; 2],
    threads: Vec<JoinHandle<()>>,
}

impl Relay {
    fn new() -> Self {
        let end = || UdpSocket::bind("127.0.0.1:0").expect("a port");
        Self { cut: Arc::default(), stop: Arc::default(), ends: [end(), end()], threads: Vec::new() }
    }

    /// Starts a node that advertises the relay's address.
    fn node(&self, network: &Network, number: usize) -> Node {
        let end = self.ends[number].local_addr().expect("bound");
        Node::start_with(network, number as u8 + 1, |options| {
            options.fabrics.settings.udp.advertise = Some(end)
        })
    }

    /// Starts forwarding.
    fn connect(&mut self, nodes: [&Node; 2]) {
        for (from, node) in nodes.into_iter().enumerate() {
            let worker = || {
                let lines = node.handle().report().workers;
                lines.iter().find_map(|line| line.strip_prefix("udp 0 at ").map(str::to_owned))
            };
            eventually("a worker says where it listens", || worker().is_some());
            let line = worker().expect("just found");
            let to: SocketAddr =
                line.split(':').take(2).collect::<Vec<_>>().join(":").parse().expect("an address");
            let clone = |end: &UdpSocket| end.try_clone().expect("a descriptor");
            let input = clone(&self.ends[from]);
            let output = clone(&self.ends[1 - from]);
            let cut = self.cut.clone();
            let stop = self.stop.clone();
            input.set_read_timeout(Some(Duration::from_millis(20))).expect("set");
            self.threads.push(std::thread::spawn(move || {
                let mut datagram = vec![0; 65_536];
                while !stop.load(Ordering::Relaxed) {
                    if let Ok((len, _)) = input.recv_from(&mut datagram)
                        && !cut.load(Ordering::Relaxed)
                    {
                        let _ = output.send_to(&datagram[..len], to);
                    }
                }
            }));
        }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

#[test]
fn a_new_node_starts_with_tcp_within_its_zone_only() {
    let network = Network::default();
    let node = Node::start_with(&network, 1, |options| options.calibrate = true);
    let near = Node::start(&network, 2);
    let far = Node::start(&network, 100);
    node.complete(node.pull_blob(near.put(&content(1, MIB)), &[near.id]));
    eventually("both fabrics work, and TCP is chosen", || {
        traffic(&near, node.id).fabric == Fabric::Udp
            && node.counter("fabric_paths_opened_total{fabric=\"tcp\"}") > 0
            && traffic(&node, near.id).fabric == Fabric::Tcp
    });
    node.complete(node.pull_blob(near.put(&content(2, 4 * MIB)), &[near.id]));
    eventually("TCP has carried it", || received(&node, "tcp") >= 4 * MIB as u64);
    node.complete(node.pull_blob(far.put(&content(3, MIB)), &[far.id]));
    eventually("UDP is chosen between zones", || traffic(&node, far.id).fabric == Fabric::Udp);
}

#[test]
fn udp_carries_reads_in_both_directions() {
    let network = Network::default();
    let a = Node::start(&network, 1);
    let b = Node::start(&network, 2);
    // Reads take TCP until the paths are validated.
    b.complete(b.pull_blob(a.put(&content(3, 1000)), &[a.id]));
    for (node, peer) in [(&a, &b), (&b, &a)] {
        eventually("UDP is chosen", || traffic(node, peer.id).fabric == Fabric::Udp);
        eventually("an idle worker tells the round trip", || traffic(node, peer.id).rtt_us > Some(0));
    }
    let first = content(1, 8 * MIB);
    let second = content(2, 8 * MIB);
    let first_id = a.put(&first);
    let second_id = b.put(&second);
    b.complete(b.pull_blob(first_id, &[a.id]));
    a.complete(a.pull_blob(second_id, &[b.id]));
    assert!(b.read(&first_id) == first && a.read(&second_id) == second);
    for (node, peer) in [(&a, &b), (&b, &a)] {
        eventually("all is counted", || received(node, "udp") >= 8 * MIB as u64);
        assert_eq!(traffic(node, peer.id).fabric, Fabric::Udp);
    }
    assert_eq!(received(&a, "tcp"), 0, "the paths were there already");
}

#[test]
fn the_end_of_a_session_ends_its_paths() {
    let network = Network::default();
    let a = Node::start(&network, 1);
    let b = Node::start(&network, 2);
    let id = a.put(&content(1, 4 * MIB));
    b.complete(b.pull_blob(id, &[a.id]));
    let opened = "fabric_paths_opened_total{fabric=\"udp\"}";
    let closed = "fabric_paths_closed_total{fabric=\"udp\"}";
    eventually("packets come through", || traffic(&a, b.id).fabric == Fabric::Udp);
    assert_eq!((a.counter(opened), a.counter(closed)), (1, 0));
    // The sessions report this event for a revoked peer.
    a.handle().session_event(SessionEvent::Down { node: b.id, reason: "it is revoked".into() });
    eventually("the path is closed on one side", || a.counter(closed) == 1);
    eventually("and on the other", || b.counter(closed) == 1);
    // Counters are ahead of the report.
    eventually("both report it", || {
        (traffic(&a, b.id).fabric, traffic(&b, a.id).fabric) == (Fabric::Tcp, Fabric::Tcp)
    });
    assert!(a.handle().report().notes.is_empty(), "nothing has failed: {:?}", a.handle().report().notes);
}

#[test]
fn streams_are_used_where_a_node_prefers_them() {
    let network = Network::default();
    let streams = |options: &mut velod::engine::DataPlaneOptions| options.fabrics.order = vec![Fabric::Tcp];
    let a = Node::start(&network, 1);
    let b = Node::start_with(&network, 2, streams);
    let content = content(1, 4 * MIB);
    let id = a.put(&content);
    b.complete(b.pull_blob(id, &[a.id]));
    assert_eq!(traffic(&b, a.id).fabric, Fabric::Tcp);
    eventually("all is counted for TCP", || received(&b, "tcp") >= 4 * MIB as u64);
    // This node prefers TCP for its own reads, but serves over UDP to a node that prefers UDP.
    let both = |options: &mut velod::engine::DataPlaneOptions| {
        options.fabrics.order = vec![Fabric::Tcp, Fabric::Udp];
    };
    let c = Node::start_with(&network, 3, both);
    c.complete(c.pull_blob(id, &[a.id]));
    assert_eq!((traffic(&c, a.id).fabric, received(&c, "udp")), (Fabric::Tcp, 0));
    let other = self::content(2, 4 * MIB);
    let id = c.put(&other);
    a.complete(a.pull_blob(id, &[c.id]));
    assert_eq!(traffic(&a, c.id).fabric, Fabric::Udp);
}

#[test]
fn an_unproven_path_is_not_used() {
    let network = Network::default();
    let mut wire = Relay::new();
    wire.cut.store(true, Ordering::Relaxed);
    let a = wire.node(&network, 0);
    let b = wire.node(&network, 1);
    wire.connect([&a, &b]);
    let id = a.put(&content(1, 8 * MIB));
    b.complete(b.pull_blob(id, &[a.id]));
    assert_eq!((traffic(&b, a.id).fabric, received(&b, "udp")), (Fabric::Tcp, 0));
    // The attempt times out and is counted even though the job has ended.
    eventually("the attempt ends", || fallbacks(&b, "unproven") == 1);
    let notes = b.handle().report().notes;
    assert!(
        notes.iter().any(|note| note.contains("udp to node") && note.contains("let UDP pass")),
        "{notes:?}"
    );
}

#[test]
fn reads_fall_back_to_tcp_and_return_to_udp() {
    let network = Network::default();
    let mut wire = Relay::new();
    let a = wire.node(&network, 0);
    let b = wire.node(&network, 1);
    wire.connect([&a, &b]);
    let bytes = content(1, 160 * MIB);
    let id = a.put(&bytes);
    let job = b.pull_blob(id, &[a.id]);
    b.wait_for(job, |_| received(&b, "udp") > 4 * MIB as u64);
    wire.cut.store(true, Ordering::Relaxed);
    let status = b.complete(job);
    assert_eq!((status.state, status.bad_pieces), (JobState::Complete, 0));
    assert!(b.read(&id) == bytes);
    assert_eq!(traffic(&b, a.id).fabric, Fabric::Tcp);
    eventually("TCP has carried some", || received(&b, "tcp") > 0);
    assert_eq!(fallbacks(&b, "stalled"), 1, "{:#?}", b.handle().report());
    let notes = b.handle().report().notes;
    assert_eq!(notes.iter().filter(|note| note.contains("udp to node")).count(), 1, "{notes:?}");

    wire.cut.store(false, Ordering::Relaxed);
    let mut seed = 10;
    eventually("packets come through again", || {
        seed += 1;
        let id = a.put(&content(seed, 4 * MIB));
        b.complete(b.pull_blob(id, &[a.id]));
        traffic(&b, a.id).fabric == Fabric::Udp
    });
}
