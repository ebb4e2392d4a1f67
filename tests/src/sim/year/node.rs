//! A simulated node without tables: its key, its record and its content.

use std::collections::VecDeque;
use std::net::SocketAddr;

use velo_object::NodeId;
use velo_peers::directory::Indexer;
use velo_peers::membership::{CheckedMember, MemberRecord};
use velo_peers::signed::Signer;

use super::CLUSTER;
use crate::sim::members::signer;

const ZONES: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Running,
    /// It returns on this day.
    Failed(u64),
    Gone,
}

pub(super) struct Node {
    pub signer: Signer,
    pub id: NodeId,
    pub record: MemberRecord,
    pub state: State,
    /// The numbers of the versions in its store, the oldest first.
    pub store: VecDeque<usize>,
    /// The versions that it has evicted since its last announcement.
    pub evicted: Vec<usize>,
}

impl Node {
    /// Creates a running node. Node 0 holds the authority.
    pub fn new(seed: u64, node_index: usize, now_ms: u64) -> Self {
        let signer = signer(seed, node_index as u64);
        let address = SocketAddr::from((
            [10, (node_index >> 16) as u8, (node_index >> 8) as u8, node_index as u8],
            7440,
        ));
        let record = MemberRecord {
            cluster: CLUSTER,
            version: 0,
            name: format!("worker-{node_index:06}"),
            addresses: vec![address],
            gossip: address,
            zone: format!("zone-{}", node_index % ZONES),
            free_bytes: 1 << 40,
            fabrics: vec!["udp".to_owned(), "tcp".to_owned()],
            software: env!("CARGO_PKG_VERSION").to_owned(),
            authority: node_index == 0,
            started_ms: now_ms,
            available_bytes: 1 << 40,
            left: false,
        };
        let id = signer.public();
        Self { signer, id, record, state: State::Running, store: VecDeque::new(), evicted: Vec::new() }
    }

    /// Signs the next version of its record.
    pub fn publish(&mut self, now_ms: u64) -> CheckedMember {
        self.record.version = now_ms.max(self.record.version + 1);
        CheckedMember { record: self.record.clone(), signed: self.signer.sign(&self.record) }
    }

    pub fn indexer(&self) -> Indexer {
        Indexer { node: self.id, zone: self.record.zone.clone(), started_ms: self.record.started_ms }
    }
}
