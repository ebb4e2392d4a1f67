//! One run: two nodes read from each other over paths that fail and are opened again, until each has all that it wants.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use velo_fabric::pool::{BUFFER_BYTES, Pool};
use velo_fabric::rdma::verbs::Lending;
use velo_fabric::rdma::{AddPathError, NewPath, Rdma, RdmaCounters, RdmaOptions};
use velo_fabric::{Fabric, PathId};
use velo_object::NodeId;
use velo_simulation::rdma::{Faults, Network};

use crate::node::{Node, Shelf, Shelves};
use crate::random::Lot;

const MS: u64 = 1_000_000;
/// The stall timeout, and the longest that a run may take.
const STALL: Duration = Duration::from_millis(500);
const LIMIT_NS: u64 = 120_000 * MS;
/// Clock drifts, up to the limit that `LEASE_MARGIN_PART` allows for.
const DRIFT_PPM: [i64; 4] = [0, 100, 83_333, -83_333];

#[derive(Debug, Default)]
pub struct Outcome {
    pub over_rdma: u64,
    pub elsewhere: u64,
    pub counters: Vec<RdmaCounters>,
}

struct World {
    lot: Lot,
    network: Network,
    shelves: Arc<Shelves>,
    nodes: [Node; 2],
    at: u64,
    /// Maximum delay of a worker between reading its clock and polling its device.
    held_up_ns: u64,
    opened: PathId,
}

pub fn run(seed: u64) -> Result<Outcome, String> {
    let mut lot = Lot(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
    let trip_ns = lot.pick(&[2_000, 20_000, MS]);
    let network = Network::new(seed, trip_ns);
    let shelves = Arc::new(Shelves::default());
    let quiet = lot.one_in(4);
    let mut pools = Vec::new();
    let nodes = [0, 1].map(|i| {
        let (node, served) = node(seed ^ i, &mut lot, trip_ns, quiet, (&network, &shelves));
        pools.extend([served, node.pool.clone()]);
        node
    });
    let (at_once, most) = (1 + lot.below(3), 1 + lot.below(20));
    let held_up_ns = lot.pick(&[0, trip_ns * 20, 50 * MS]);
    let mut world = World { lot, network, shelves, nodes, at: 0, held_up_ns, opened: 0 };
    let wanted = world.nodes.each_ref().map(|node| node.wanted.len() as u64);
    while !world.nodes.iter().all(Node::is_done) {
        world.open(at_once, most);
        world.turn()?;
        world.go_on()?;
    }
    if world.nodes.each_ref().map(Node::pieces) != wanted {
        return Err("pieces are lost".to_owned());
    }
    world.close()?;
    let World { nodes, network, .. } = world;
    let outcome = Outcome {
        over_rdma: nodes.iter().map(|node| node.pieces() - node.elsewhere).sum(),
        elsewhere: nodes.iter().map(|node| node.elsewhere).sum(),
        counters: nodes.iter().map(|node| node.fabric.rdma_counters()).collect(),
    };
    if !network.lent().is_empty() {
        return Err("memory is lent on closed paths".to_owned());
    }
    drop(nodes);
    match pools.iter().map(|pool| pool.counters().in_use).sum::<u64>() {
        0 => {}
        left => return Err(format!("{left} buffers are lost")),
    }
    // Both sides are honest, whatever their devices do.
    if outcome.counters.iter().any(|counters| counters.fabric.protocol_errors > 0) {
        return Err(format!("the protocol was broken: {outcome:#?}"));
    }
    Ok(outcome)
}

/// Returns a node with random faults, and the pool that it serves from.
fn node(
    seed: u64,
    lot: &mut Lot,
    trip_ns: u64,
    quiet: bool,
    (network, shelves): (&Network, &Arc<Shelves>),
) -> (Node, Pool) {
    let long = lot.pick(&[100, 10_000]) * trip_ns;
    let moment = |lot: &mut Lot| (!quiet && lot.one_in(10)).then(|| lot.below(long));
    let share = |lot: &mut Lot, most: f64| {
        if quiet || lot.one_in(2) { 0.0 } else { most * lot.below(1_000) as f64 / 1e3 }
    };
    let lease_ns = lot.pick(&[10, 50, 200]) * MS;
    let faults = Faults {
        fail: share(lot, 0.002),
        lose_completion: share(lot, 0.01),
        lose_revoked: share(lot, 0.01),
        lose_sent: share(lot, 0.2),
        late: share(lot, 0.05),
        slow: share(lot, 0.02),
        device_gone_ns: moment(lot),
        cut_ns: moment(lot),
        spoils_ns: Some(lease_ns),
        drift_ppm: lot.pick(&DRIFT_PPM),
    };
    let lending = lot.pick(&[Lending::Windows, Lending::Slabs]);
    let served = Pool::new(lot.pick(&[1, 2, 5, 40]) << 20).expect("memory");
    let shelf = Shelf {
        pool: served.clone(),
        network: network.clone(),
        shared: shelves.clone(),
        waiting: VecDeque::new(),
        load_ns: lot.pick(&[0, 10_000, 5 * MS]),
        refuse_one_in: lot.pick(&[0, 0, 10]),
        lot: Lot(seed),
    };
    let loans_max = lot.pick(&[1, 4, 64]);
    let options = RdmaOptions {
        stall_timeout: STALL,
        lease: Duration::from_nanos(lease_ns),
        lent_max_bytes: (loans_max * BUFFER_BYTES) as u64,
    };
    let pool = Pool::new(48 << 20).expect("memory");
    let fabric = Rdma::new(network.device(lending, faults), Box::new(shelf), options).expect("descriptors");
    let cancel_one_in = if quiet { 0 } else { lot.pick(&[0, 10, 100]) };
    (Node::new(fabric, pool, lot.below(200), cancel_one_in, loans_max), served)
}

impl World {
    /// Where a path has closed at either end, both close it and open another.
    fn open(&mut self, at_once: u64, most: u64) {
        let [a, b] = &mut self.nodes;
        for path in 1..=self.opened {
            match (a.paths.contains(&path), b.paths.contains(&path)) {
                (true, false) => a.fabric.close(path),
                (false, true) => b.fabric.close(path),
                _ => {}
            }
        }
        while self.opened < most && a.paths.len().max(b.paths.len()) < at_once as usize {
            self.opened += 1;
            let (to_b, to_a) = self.network.connect(a.fabric.verbs(), b.fabric.verbs());
            for (node, qp, peer) in [(&mut *a, to_b, 2), (&mut *b, to_a, 1)] {
                let (peer, begins) = (NodeId::from_bytes([peer; 32]), peer == 1);
                let path = NewPath { id: self.opened, peer, qp, begins };
                let now = node.fabric.verbs().clock();
                match node.fabric.add_path(now, path) {
                    Ok(()) => node.paths.push(self.opened),
                    Err(error) => {
                        assert_eq!(error, AddPathError::DeviceFailed);
                        node.closed += 1;
                    }
                }
            }
        }
        a.elsewhere_now = self.opened >= most;
        b.elsewhere_now = a.elsewhere_now;
    }

    fn advance(&mut self, ns: u64) {
        self.at += ns;
        self.network.advance(self.at);
        self.shelves.now_ns.store(self.at, Ordering::Relaxed);
    }

    /// Polls each node until it is idle.
    fn turn(&mut self) -> Result<(), String> {
        let mut completions = Vec::new();
        for at in 0..self.nodes.len() {
            let mut idle = false;
            while !idle {
                self.nodes[at].post(&mut self.lot)?;
                let now = self.nodes[at].fabric.verbs().clock();
                if self.held_up_ns > 0 && self.lot.one_in(200) {
                    let ns = self.lot.below(self.held_up_ns);
                    self.advance(ns);
                }
                let node = &mut self.nodes[at];
                idle = node.fabric.poll(now, &mut completions) == 0;
                for completion in completions.drain(..) {
                    node.take(completion)?;
                }
                let loans = node.fabric.verbs().loans();
                if loans > node.loans_max {
                    return Err(format!("{loans} loans of {} to one peer", node.loans_max));
                }
            }
        }
        match self.shelves.misused.load(Ordering::Relaxed) {
            0 => Ok(()),
            _ => Err("memory that was lent was used".to_owned()),
        }
    }

    /// Advances the time to the next event.
    fn go_on(&mut self) -> Result<(), String> {
        if self.at > LIMIT_NS {
            return Err(format!("it hangs: {:?}", self.nodes.each_ref().map(Node::state)));
        }
        let deadlines = self.nodes.iter().filter_map(|node| {
            node.fabric.next_deadline().map(|deadline| node.fabric.verbs().network_time(deadline))
        });
        let next = deadlines.chain(self.network.next_event()).min();
        let mut ns = next.unwrap_or(self.at + MS).saturating_sub(self.at).max(1);
        // Pending loads are not network events, so advance in small steps.
        if self.shelves.waiting.load(Ordering::Relaxed) > 0 {
            ns = ns.min(MS);
        }
        self.advance(ns);
        Ok(())
    }

    /// Closes all paths, which must end all leases.
    fn close(&mut self) -> Result<(), String> {
        for node in &mut self.nodes {
            for path in 1..=self.opened {
                node.fabric.close(path);
            }
        }
        while self.nodes.iter().any(|node| node.fabric.paths() > 0) {
            self.turn()?;
            self.go_on()?;
        }
        match self.nodes.iter().find(|node| node.closed != self.opened) {
            Some(node) => Err(format!("{} of {} paths have closed", node.closed, self.opened)),
            None => Ok(()),
        }
    }
}
