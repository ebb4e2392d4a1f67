//! The gossip of the measured observer. Other nodes run gossip only while they send it a record.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use velo_object::NodeId;
use velo_peers::membership::{CheckedMember, GossipEvent, GossipKey, GossipOptions, Keyring, Machine};
use velo_peers::signed::Signer;

use super::CLUSTER;
use super::node::Node;
use crate::sim::heap::{Account, charge};

/// The period in which the observer passes records on.
const PERIOD: Duration = Duration::from_millis(200);
/// Number of periods that suffice to forward a record, and end before the first probe.
const PERIODS: usize = 4;

pub(super) struct Gossip {
    machine: Machine,
    keyring: Arc<Mutex<Keyring>>,
    now: Instant,
}

fn machine(node: &Node, keyring: &Arc<Mutex<Keyring>>) -> Machine {
    let options = GossipOptions {
        node: node.id,
        cluster: CLUSTER,
        generation: node.record.version,
        advertised: node.record.gossip,
        keyring: Arc::clone(keyring),
    };
    Machine::new(options, *node.id.as_bytes())
}

impl Gossip {
    pub fn new(observer: &Node) -> Self {
        let keyring = Arc::default();
        Self {
            machine: charge(Account::Gossip, || machine(observer, &keyring)),
            keyring,
            now: Instant::now(),
        }
    }

    /// Calls the observer's machine, and counts the memory that it allocates.
    fn call<R>(&mut self, call: impl FnOnce(&mut Machine, Instant) -> R) -> R {
        charge(Account::Gossip, || call(&mut self.machine, self.now))
    }

    /// Rotates the gossip key.
    pub fn change_key(&mut self, authority: &Signer, revoked_serial: u64, now_ms: u64) {
        let mut keyring = self.keyring.lock();
        let epoch = keyring.epoch().unwrap_or(0) + 1;
        let key = *blake3::hash(&epoch.to_le_bytes()).as_bytes();
        let signed = authority.sign(&GossipKey { cluster: CLUSTER, epoch, revoked_serial, key });
        assert!(keyring.merge(&signed, &CLUSTER, authority.public(), revoked_serial, now_ms));
    }

    /// Advances the clock and drops the observer's datagrams.
    pub fn pass(&mut self, time: Duration) {
        self.now += time;
        self.call(|machine, now| {
            machine.handle_timeout(now);
            while machine.poll_transmit().is_some() {}
        });
    }

    /// A node sends its record to the observer. Returns the record as the observer has received it.
    pub fn exchange(&mut self, node: &Node, member: &CheckedMember, now_ms: u64) -> CheckedMember {
        let mut sender = machine(node, &self.keyring);
        sender.broadcast_record(self.now, &member.signed);
        self.call(|machine, now| machine.announce(now, vec![(node.id, node.record.gossip)]));
        while let Some(transmit) = self.machine.poll_transmit() {
            if transmit.address == node.record.gossip {
                sender.handle_datagram(self.now, now_ms, &transmit.datagram);
            }
        }
        self.receive_from(&mut sender, now_ms);
        (0..PERIODS).for_each(|_| self.pass(PERIOD));
        sender.leave(self.now);
        self.receive_from(&mut sender, now_ms);
        let records = std::iter::from_fn(|| self.machine.poll_event()).filter_map(|event| match event {
            GossipEvent::Record(member) => Some(*member),
            _ => None,
        });
        records.last().unwrap_or_else(|| panic!("gossip has dropped the record of {}", node.record.name))
    }

    fn receive_from(&mut self, sender: &mut Machine, now_ms: u64) {
        while let Some(transmit) = sender.poll_transmit() {
            self.call(|machine, now| machine.handle_datagram(now, now_ms, &transmit.datagram));
        }
    }

    pub fn block(&mut self, node: NodeId) {
        self.call(|machine, _| machine.block(vec![node]));
    }

    pub fn forget(&mut self, nodes: &[NodeId]) {
        self.call(|machine, _| machine.remove(nodes));
    }
}
