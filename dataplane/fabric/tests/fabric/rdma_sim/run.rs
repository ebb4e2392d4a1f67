//! One run: two nodes read from each other over paths that fail and are opened again, until each has all that
//! it wants.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use velo_fabric::pool::{BUFFER_BYTES, Pool, PoolOptions};
use velo_fabric::rdma::verbs::LeaseMode;
use velo_fabric::rdma::{AddPathError, NewPath, Rdma, RdmaCounters, RdmaOptions};
use velo_fabric::{Fabric, PathId};
use velo_object::NodeId;
use velo_simulation::rdma::{Faults, Network};

use super::node::{Node, PIECES, SharedState, TestSource};
use super::random::Random;

const MS: u64 = 1_000_000;
/// The stall timeout, and the longest that a run may take.
const STALL: Duration = Duration::from_millis(500);
const LIMIT_NS: u64 = 120_000 * MS;
/// Clock drifts, up to the limit that `LEASE_MARGIN_DIVISOR` allows for.
const DRIFT_PPM: [i64; 4] = [0, 100, 83_333, -83_333];

#[derive(Debug, Default)]
pub struct Outcome {
    pub over_rdma: u64,
    pub fallbacks: u64,
    pub counters: Vec<RdmaCounters>,
}

struct World {
    random: Random,
    network: Network,
    shared: Arc<SharedState>,
    nodes: [Node; 2],
    at: u64,
    /// Maximum delay of a worker between reading its clock and polling its device.
    max_delay_ns: u64,
    opened: PathId,
}

pub fn run(seed: u64) -> Result<Outcome, String> {
    let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
    let trip_ns = random.pick(&[2_000, 20_000, MS]);
    let network = Network::new(seed, trip_ns);
    let shared = Arc::new(SharedState::default());
    let quiet = random.one_in(4);
    let mut pools = Vec::new();
    let nodes = [0, 1].map(|i| {
        let (node, served) = node(seed ^ i, &mut random, trip_ns, quiet, (&network, &shared));
        pools.extend([served, node.pool.clone()]);
        node
    });
    let concurrent_paths = 1 + random.below(3);
    let max = 1 + random.below(20);
    let max_delay_ns = random.pick(&[0, trip_ns * 20, 50 * MS]);
    let mut world = World { random, network, shared, nodes, at: 0, max_delay_ns, opened: 0 };
    let wanted = world.nodes.each_ref().map(|node| node.wanted.len() as u64);
    while !world.nodes.iter().all(Node::is_done) {
        world.open(concurrent_paths, max);
        world.step()?;
        world.advance_to_next_event()?;
    }
    if world.nodes.each_ref().map(Node::pieces) != wanted {
        return Err("pieces are lost".to_owned());
    }
    world.close()?;
    let World { nodes, network, .. } = world;
    let outcome = Outcome {
        over_rdma: nodes.iter().map(|node| node.pieces() - node.fallbacks).sum(),
        fallbacks: nodes.iter().map(|node| node.fallbacks).sum(),
        counters: nodes.iter().map(|node| node.fabric.rdma_counters()).collect(),
    };
    if !network.leased().is_empty() {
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

/// Returns a pool without huge pages. A read uses one page of its buffer, and the kernel would clear all others.
fn sparse_pool(bytes: u64) -> Pool {
    Pool::with(PoolOptions { bytes, huge_pages: false, populate: false }).expect("memory")
}

/// Returns a node with random faults, and the pool that it serves from.
fn node(
    seed: u64,
    random: &mut Random,
    trip_ns: u64,
    quiet: bool,
    (network, shared): (&Network, &Arc<SharedState>),
) -> (Node, Pool) {
    let long = random.pick(&[100, 10_000]) * trip_ns;
    let moment = |random: &mut Random| (!quiet && random.one_in(10)).then(|| random.below(long));
    let share = |random: &mut Random, max: f64| {
        if quiet || random.one_in(2) { 0.0 } else { max * random.below(1_000) as f64 / 1e3 }
    };
    let lease_ns = random.pick(&[10, 50, 200]) * MS;
    let faults = Faults {
        fail: share(random, 0.002),
        lose_completion: share(random, 0.01),
        lose_revoked: share(random, 0.01),
        lose_sent: share(random, 0.2),
        late: share(random, 0.05),
        slow: share(random, 0.02),
        remove_at_ns: moment(random),
        disconnect_at_ns: moment(random),
        overwrite_after_ns: Some(lease_ns),
        drift_ppm: random.pick(&DRIFT_PPM),
    };
    let lending = random.pick(&[LeaseMode::Windows, LeaseMode::WholePool]);
    let served = sparse_pool(random.pick(&[1, 2, 5, 40]) << 20);
    let source = TestSource {
        pool: served.clone(),
        network: network.clone(),
        shared: shared.clone(),
        waiting: VecDeque::new(),
        load_ns: random.pick(&[0, 10_000, 5 * MS]),
        refuse_one_in: random.pick(&[0, 0, 10]),
        random: Random(seed),
    };
    let max_leases = random.pick(&[1, 4, 64]);
    let options = RdmaOptions {
        stall_timeout: STALL,
        lease: Duration::from_nanos(lease_ns),
        max_leased_bytes: (max_leases * BUFFER_BYTES) as u64,
    };
    let pool = sparse_pool(48 << 20);
    let fabric = Rdma::new(network.device(lending, faults), Box::new(source), options).expect("descriptors");
    let cancel_one_in = if quiet { 0 } else { random.pick(&[0, 10, 100]) };
    (Node::new(fabric, pool, random.below(PIECES), cancel_one_in, max_leases), served)
}

impl World {
    /// Replaces the paths that either end has closed.
    fn open(&mut self, concurrent_paths: u64, max: u64) {
        let [a, b] = &mut self.nodes;
        for path in 1..=self.opened {
            match (a.paths.contains(&path), b.paths.contains(&path)) {
                (true, false) => a.fabric.close(path),
                (false, true) => b.fabric.close(path),
                _ => {}
            }
        }
        while self.opened < max && a.paths.len().max(b.paths.len()) < concurrent_paths as usize {
            self.opened += 1;
            let (to_b, to_a) = self.network.connect(a.fabric.verbs(), b.fabric.verbs());
            for (node, qp, peer) in [(&mut *a, to_b, 2), (&mut *b, to_a, 1)] {
                let (peer, begins) = (NodeId::from_bytes([peer; 32]), peer == 1);
                let path = NewPath { id: self.opened, peer, qp, is_initiator: begins };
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
        a.fallback_only = self.opened >= max;
        b.fallback_only = a.fallback_only;
    }

    fn advance(&mut self, ns: u64) {
        self.at += ns;
        self.network.advance(self.at);
        self.shared.now_ns.store(self.at, Ordering::Relaxed);
    }

    /// Polls each node until it is idle.
    fn step(&mut self) -> Result<(), String> {
        let mut completions = Vec::new();
        for at in 0..self.nodes.len() {
            let mut idle = false;
            while !idle {
                self.nodes[at].post(&mut self.random)?;
                let now = self.nodes[at].fabric.verbs().clock();
                if self.max_delay_ns > 0 && self.random.one_in(200) {
                    let ns = self.random.below(self.max_delay_ns);
                    self.advance(ns);
                }
                let node = &mut self.nodes[at];
                idle = node.fabric.poll(now, &mut completions) == 0;
                for completion in completions.drain(..) {
                    node.take(completion)?;
                }
                let leases = node.fabric.verbs().leases();
                if leases > node.max_leases {
                    return Err(format!("{leases} loans of {} to one peer", node.max_leases));
                }
            }
        }
        match self.shared.misused.load(Ordering::Relaxed) {
            0 => Ok(()),
            _ => Err("memory that was lent was used".to_owned()),
        }
    }

    /// Advances the time to the next event.
    fn advance_to_next_event(&mut self) -> Result<(), String> {
        if self.at > LIMIT_NS {
            return Err(format!("it hangs: {:?}", self.nodes.each_ref().map(Node::state)));
        }
        let deadlines = self.nodes.iter().filter_map(|node| {
            node.fabric.next_deadline().map(|deadline| node.fabric.verbs().network_time(deadline))
        });
        let next = deadlines.chain(self.network.next_event()).min();
        let mut ns = next.unwrap_or(self.at + MS).saturating_sub(self.at).max(1);
        // Pending loads are not network events, so advance in small steps.
        if self.shared.waiting.load(Ordering::Relaxed) > 0 {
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
            self.step()?;
            self.advance_to_next_event()?;
        }
        match self.nodes.iter().find(|node| node.closed != self.opened) {
            Some(node) => Err(format!("{} of {} paths have closed", node.closed, self.opened)),
            None => Ok(()),
        }
    }
}
