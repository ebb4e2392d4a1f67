//! Measures the member table and the directory of one node in a large cluster.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use velo_object::BlobId;
use velo_peers::directory::{Indexer, Key, Placement};

use super::BEGIN_MS;
use super::index::Index;
use super::node::Node;
use super::tables::Tables;
use super::usage::Table;
use crate::sim::heap::{self, Account};

/// Table sizes of one node.
#[derive(Debug, Clone, Copy)]
pub struct LargeCluster {
    /// The heap of the member table.
    pub members_heap_bytes: usize,
    /// Size of the member table in the metadata database.
    pub members_database_bytes: usize,
    /// The entries of the directory.
    pub directory_entries: usize,
    /// The heap of the directory.
    pub directory_heap_bytes: usize,
}

fn key(number: u64) -> Key {
    let mut id = [0; 32];
    id[..8].copy_from_slice(&number.to_be_bytes());
    Key::of(&BlobId::from_bytes(id))
}

/// Each of `members` nodes holds `ids` ids of its own, and one id that all hold. The measured node is an
/// index holder of that id.
pub fn large_cluster(members: usize, ids: usize, seed: u64) -> LargeCluster {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut nodes: Vec<Node> = (0..members).map(|node_index| Node::new(seed, node_index, BEGIN_MS)).collect();
    let indexers: Vec<Indexer> = nodes.iter().map(Node::indexer).collect();
    let placement = Placement::new(indexers.clone());
    let common = key(rng.random());
    let me = placement.holders_of_key(common, "")[0];
    let mut tables = Tables::new(me, nodes[0].id, true);
    for node in &mut nodes {
        tables.merge_member(&node.publish(BEGIN_MS));
    }
    let mut held = || (0..ids).map(|_| key(rng.random())).chain([common]).collect::<Vec<Key>>();
    let mut index = Index::new(nodes.iter().find(|node| node.id == me).expect("a member"));
    index.begin(&indexers, &held());
    let mut indexed_here = vec![None; 1 << 16];
    for node in nodes.iter().filter(|node| node.id != me) {
        let mut holds = held();
        holds.retain(|key| {
            *indexed_here[usize::from(key.range())]
                .get_or_insert_with(|| placement.holders_of_key(*key, "").contains(&me))
        });
        index.receive(node, holds, Vec::new(), BEGIN_MS);
    }
    index.end(|_| true, BEGIN_MS);
    LargeCluster {
        members_heap_bytes: heap::bytes(Account::Members),
        members_database_bytes: tables.stored(Table::Members).1,
        directory_entries: index.entries(),
        directory_heap_bytes: heap::bytes(Account::Directory),
    }
}
