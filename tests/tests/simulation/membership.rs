//! Simulated membership of 16 nodes with lost and delayed datagrams.

use std::net::SocketAddr;
use std::time::Duration;

use foca::{Codec as _, Header, Incarnation, Member, Message, PostcardCodec, State};
use serde::{Deserialize, Serialize};
use velo_object::NodeId;
use velo_peers::membership::{Liveness, MAX_MEMBERS, MAX_PACKET_BYTES, Sealer};
use velo_tests::full;
use velo_tests::sim::members::{Scenario, World, death, frozen, keyring, partition};

const NODES: usize = 16;

fn seeds() -> u64 {
    if full() { 200 } else { 10 }
}

/// Returns the 99th percentile.
fn p99(mut of: Vec<Duration>) -> Duration {
    of.sort_unstable();
    of[(of.len() * 99).div_ceil(100) - 1]
}

#[test]
fn a_dead_node_is_known_everywhere_in_ten_seconds() {
    let detection_times: Vec<_> =
        (0..seeds()).flat_map(|seed| death(Scenario::datacentre(NODES, seed))).collect();
    let p99 = p99(detection_times.clone());
    let count = detection_times.len();
    println!("{count} times: p99 {p99:?}, longest {:?}", detection_times.iter().max());
    assert!(p99 <= Duration::from_secs(10), "p99 {p99:?}");
}

#[test]
fn short_pauses_cause_no_false_failures() {
    let hours = if full() { 24 } else { 1 };
    let (deaths, datagrams) = frozen(Scenario::datacentre(NODES, 1), Duration::from_hours(hours));
    println!("{hours} h, {datagrams} datagrams: {deaths} false failure reports");
    assert_eq!(deaths, 0);
}

#[test]
fn the_events_of_a_long_run_do_not_accumulate() {
    let mut world = World::new(Scenario::datacentre(NODES, 1));
    for _ in 0..60 {
        world.freeze(0, Duration::from_secs(2));
        world.run(Duration::from_secs(10));
    }
    assert!(world.pending_events() <= 8 * NODES, "{} events", world.pending_events());
}

#[test]
fn a_partition_heals_within_fifteen_seconds() {
    let elapsed: Vec<_> = (0..seeds()).map(|seed| partition(Scenario::datacentre(NODES, seed))).collect();
    println!("{} times: p99 {:?}", elapsed.len(), p99(elapsed.clone()));
    assert!(p99(elapsed.clone()) <= Duration::from_secs(15), "{elapsed:?}");
}

#[test]
fn gossip_continues_after_all_nodes_change_their_identity_at_once() {
    for seed in 0..seeds() {
        let mut world = World::new(Scenario::datacentre(NODES, seed));
        assert!(world.run_until_agreed(Duration::from_secs(60)).is_some());
        (0..NODES).for_each(|node_index| world.renew(node_index, 100));
        world.crash(3);
        assert!(world.run_until_agreed(Duration::from_secs(60)).is_some(), "seed {seed}");
    }
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let run = |seed| {
        let mut world = World::new(Scenario::datacentre(NODES, seed));
        world.run(Duration::from_secs(20));
        world.crash(3);
        world.run(Duration::from_secs(20));
        (world.trace(), world.changes().len())
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1), run(2));
}

/// Wire format of a member's identity in gossip.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Peer {
    node: NodeId,
    generation: u64,
    address: SocketAddr,
}

impl foca::Identity for Peer {
    type Addr = NodeId;

    fn renew(&self) -> Option<Self> {
        None
    }

    fn addr(&self) -> NodeId {
        self.node
    }

    fn win_addr_conflict(&self, _: &Self) -> bool {
        true
    }
}

/// A member that gossips about members that do not exist.
struct Liar {
    me: Peer,
    to: Peer,
    sealer: Sealer,
    keyring: velo_peers::membership::Keyring,
    invented: u64,
}

impl Liar {
    fn new(seed: u64, to: NodeId, to_address: SocketAddr) -> Self {
        let node = NodeId::from_bytes([0xee; 32]);
        let me = Peer { node, generation: 1, address: SocketAddr::from(([10, 9, 9, 9], 1)) };
        let to = Peer { node: to, generation: 1, address: to_address };
        Self { me, to, sealer: Sealer::new(node, 1), keyring: keyring(seed), invented: 0 }
    }

    /// The next datagram, sealed with the key that every member has.
    fn datagram(&mut self) -> Vec<u8> {
        let header = Header {
            src: self.me.clone(),
            src_incarnation: Incarnation::default(),
            dst: self.to.clone(),
            message: Message::Gossip,
        };
        let mut plain = Vec::new();
        PostcardCodec.encode_header(&header, &mut plain).expect("free space");
        let mut members = Vec::new();
        let mut count = 0_u16;
        while plain.len() + members.len() < MAX_PACKET_BYTES - 80 {
            self.invented += 1;
            let node = NodeId::from_bytes(*blake3::hash(&self.invented.to_le_bytes()).as_bytes());
            let peer = Peer { node, generation: 1, address: SocketAddr::from(([10, 8, 8, 8], 1)) };
            PostcardCodec
                .encode_member(&Member::new(peer, Incarnation::default(), State::Alive), &mut members)
                .expect("free space");
            count += 1;
        }
        plain.extend_from_slice(&count.to_be_bytes());
        plain.extend_from_slice(&members);
        self.sealer.seal(&self.keyring, &plain).expect("a key")
    }
}

#[test]
fn a_million_invented_members_leave_memory_in_bounds() {
    let scenario = Scenario::datacentre(4, 5);
    let mut world = World::new(scenario);
    assert!(world.run_until_agreed(Duration::from_secs(60)).is_some());
    let to = SocketAddr::from(([10, 0, 0, 2], 7441));
    let mut liar = Liar::new(scenario.seed, world.node(2), to);
    let mut refused = 0;
    while liar.invented < 1_000_000 {
        for _ in 0..100 {
            world.deliver(2, &liar.datagram());
        }
        // The receiver forwards the accepted members and probes them.
        world.run(Duration::from_millis(10));
        for index in 0..4 {
            let counts = world.counts(index);
            assert!(counts.members <= MAX_MEMBERS && counts.unproven <= 2048, "{counts:?}");
            assert!(counts.updates <= MAX_MEMBERS && counts.records <= MAX_MEMBERS, "{counts:?}");
            assert!(counts.timers <= 4 * MAX_MEMBERS, "{counts:?}");
            refused = refused.max(counts.refused);
        }
    }
    assert!(refused > 900_000, "{refused} refused: the datagrams may not have been processed");
    // A real node can still join.
    let late = world.add();
    let started_at = world.now();
    let node = world.node(late);
    let known = |world: &World, index: usize| {
        let last = world.changes().iter().rfind(|change| change.observer == index && change.subject == node);
        last.is_some_and(|change| change.liveness == Liveness::Alive)
    };
    while !(0..4).all(|index| known(&world, index)) {
        assert!(
            world.now() - started_at < Duration::from_mins(10),
            "it is never let in: {:?}",
            world.counts(1)
        );
        world.run(Duration::from_secs(1));
    }
    println!("one that joins after that is known everywhere in {:?}", world.now() - started_at);
}
