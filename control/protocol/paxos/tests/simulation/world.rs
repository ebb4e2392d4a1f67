//! The simulated machines: their disks, clocks, failure detectors and network.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::select;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::oneshot;
use velo_object::NodeId;
use velo_paxos::{CallError, Host, Member, Replica, StorageError, Update, VoterState};
use velo_peers::refs::paxos::{Message, Proposal, Request, Response};
use velo_peers::refs::{RefName, RefRecord, RefState, Refs};
use velo_peers::signed::{Signed, Signer};

use crate::bugs::Bug;
use crate::executor::Executor;
use crate::history::History;

pub const MAX_NODES: usize = 7;
pub const NAMES: usize = 2;
pub const START_MS: u64 = 1_800_000_000_000;

pub static SINGLE_SEED: LazyLock<Option<u64>> =
    LazyLock::new(|| std::env::var("VELO_SEED").ok().map(|seed| seed.parse().expect("a number")));
static SIGNERS: LazyLock<[Signer; MAX_NODES]> = LazyLock::new(|| {
    // PKCS#8 of an ed25519 key (RFC 8410, section 7), without the key's 32 bytes.
    let header =
        [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];
    std::array::from_fn(|index| {
        let pem = pem::encode(&pem::Pem::new("PRIVATE KEY", [&header[..], &[index as u8; 32]].concat()));
        Signer::from_pem(pem.as_bytes()).expect("a key")
    })
});
pub static IDS: LazyLock<[NodeId; MAX_NODES]> = LazyLock::new(|| SIGNERS.each_ref().map(Signer::public));

fn index_of(node: NodeId) -> usize {
    IDS.iter().position(|id| *id == node).expect("a simulated node")
}

/// The volatile state of a running node.
pub struct Process {
    pub replica: Arc<Replica>,
    pub refs: Arc<Mutex<Refs>>,
    pub name_locks: [tokio::sync::Mutex<()>; NAMES],
}

#[derive(Default)]
pub struct Machine {
    pub process: Option<Arc<Process>>,
    /// Whether it has joined and not left.
    pub is_member: bool,
    pub is_leaving: bool,
    pub clock_offset_ms: i64,
    /// The nodes that its messages do not reach.
    pub blocked: [bool; MAX_NODES],
    /// The nodes that its failure detector reports as down.
    pub considers_down: [bool; MAX_NODES],
    pub started_ms: u64,
    voter_state: VoterState,
    states: BTreeMap<RefName, RefState>,
    proposals: BTreeMap<RefName, Proposal>,
}

pub struct World {
    pub executor: Executor,
    pub machines: Mutex<[Machine; MAX_NODES]>,
    pub history: Mutex<History>,
    pub bug: Mutex<Option<Bug>>,
    /// The percentage of lost messages. Long delays, duplicates and failed flushes are proportional to it.
    pub loss_percent: Mutex<u64>,
    /// Whether to disconnect the next node that decides an election, before it can announce the result.
    pub isolates_elector: Mutex<bool>,
    rng: Mutex<StdRng>,
}

impl World {
    pub fn new(seed: u64, bug: Option<Bug>) -> Arc<Self> {
        Arc::new(Self {
            executor: Executor::default(),
            machines: Mutex::default(),
            history: Mutex::default(),
            bug: Mutex::new(bug),
            loss_percent: Mutex::new(0),
            isolates_elector: Mutex::new(false),
            rng: Mutex::new(StdRng::seed_from_u64(seed)),
        })
    }

    pub fn below(&self, limit: u64) -> u64 {
        self.rng.lock().random_range(0..limit)
    }

    /// Prints an event if a single seed runs.
    pub fn trace(&self, node: usize, event: impl FnOnce() -> String) {
        if SINGLE_SEED.is_some() {
            println!("{:>12.3?} node {node} {}", self.executor.now(), event());
        }
    }

    pub fn has_bug(&self, bug: Bug) -> bool {
        *self.bug.lock() == Some(bug)
    }

    /// Draws a fault that is `rarity` times rarer than the loss of a message.
    fn draw_fault(&self, rarity: u64) -> bool {
        let percent = *self.loss_percent.lock();
        percent > 0 && self.below(100 * rarity) < percent
    }

    pub async fn sleep_up_to(&self, max_ms: u64) {
        self.executor.sleep(Duration::from_micros(1 + self.below(max_ms * 1000))).await;
    }

    pub fn process(&self, node: usize) -> Option<Arc<Process>> {
        self.machines.lock()[node].process.clone()
    }

    /// Starts a node from its disk.
    pub fn boot(self: &Arc<Self>, node: usize) -> Arc<Process> {
        self.trace(node, || "starts".into());
        let machine = &mut self.machines.lock()[node];
        let mut refs = Refs::new([0; 32]);
        for state in machine.states.values().cloned() {
            self.history.lock().note_state(&state);
            let drops_losers = self.has_bug(Bug::VolatileLosers) && !state.conflicts().is_empty();
            refs.restore(if drops_losers { state.current.into() } else { state });
        }
        let proposals =
            machine.proposals.values().filter(|_| !self.has_bug(Bug::VolatileProposals)).cloned().collect();
        let host = Arc::new(SimulatedHost { world: Arc::clone(self), node });
        let refs = Arc::new(Mutex::new(refs));
        let replica = Replica::new(host, Arc::clone(&refs), machine.voter_state.clone(), proposals, true);
        (machine.is_member, machine.is_leaving) = (true, false);
        machine.started_ms = self.executor.now().as_millis() as u64;
        let process = Process { replica: Arc::new(replica), refs, name_locks: Default::default() };
        Arc::clone(machine.process.insert(Arc::new(process)))
    }

    pub fn kill(&self, node: usize) {
        self.machines.lock()[node].process = None;
        self.trace(node, || "stops".into());
        self.executor.kill(node);
    }

    /// Disconnects a node from all others.
    pub fn isolate(&self, node: usize) {
        let mut machines = self.machines.lock();
        machines.iter_mut().for_each(|machine| machine.blocked[node] = true);
        machines[node].blocked = [true; MAX_NODES];
    }

    /// Delays a message, and returns whether it arrives.
    async fn transmit(&self, from: usize, to: usize) -> bool {
        self.sleep_up_to(if self.draw_fault(8) { 7000 } else { 4 }).await;
        !self.machines.lock()[from].blocked[to] && !self.draw_fault(1)
    }

    fn send(
        self: &Arc<Self>,
        from: usize,
        to: usize,
        mut request: Message<Request>,
    ) -> oneshot::Receiver<Message<Response>> {
        if let Some(bug) = *self.bug.lock() {
            bug.alter_request(&mut request);
        }
        let world = Arc::clone(self);
        let (sender, receiver) = oneshot::channel();
        self.executor.spawn(None, async move {
            let arrives = world.transmit(from, to).await;
            let Some(process) = world.process(to).filter(|_| arrives) else { return };
            Arc::clone(&world).executor.spawn(Some(to), async move {
                let bug = world.bug.lock().map(|bug| (bug, request.body.clone()));
                let Ok(mut response) = process.replica.handle(IDS[from], request).await else { return };
                if let Some((bug, request)) = bug {
                    bug.alter_response(&request, &mut response);
                }
                if world.transmit(to, from).await {
                    let _ = sender.send(response);
                }
            });
        });
        receiver
    }
}

struct SimulatedHost {
    world: Arc<World>,
    node: usize,
}

#[async_trait]
impl Host for SimulatedHost {
    fn node(&self) -> NodeId {
        IDS[self.node]
    }

    fn now_ms(&self) -> u64 {
        let offset_ms = self.world.machines.lock()[self.node].clock_offset_ms;
        (START_MS + self.uptime().as_millis() as u64).saturating_add_signed(offset_ms)
    }

    fn uptime(&self) -> Duration {
        self.world.executor.now()
    }

    fn random(&self) -> u64 {
        self.world.below(u64::MAX)
    }

    fn sign(&self, record: &RefRecord) -> Signed {
        SIGNERS[self.node].sign(record)
    }

    fn is_leaving(&self) -> bool {
        false
    }

    fn members(&self) -> Vec<Member> {
        let machines = self.world.machines.lock();
        let member = |node: usize| Member {
            node: IDS[node],
            started_ms: machines[node].started_ms,
            is_active: !machines[self.node].considers_down[node],
            is_short_lived: false,
            is_leaving: false,
            zone: node / 3,
        };
        let mut members: Vec<Member> =
            (0..MAX_NODES).filter(|node| machines[*node].is_member).map(member).collect();
        members.sort_by_key(|member| member.started_ms);
        members
    }

    fn has_former_members(&self) -> bool {
        self.world.machines.lock().iter().any(|machine| machine.is_leaving && !machine.is_member)
    }

    fn is_active(&self, node: NodeId) -> bool {
        !self.world.machines.lock()[self.node].considers_down[index_of(node)]
    }

    fn on_change(&self, _: Option<&RefState>, state: &RefState) {
        self.world.history.lock().note_state(state);
    }

    async fn sleep(&self, duration: Duration) {
        self.world.executor.sleep(duration).await;
    }

    async fn call(
        &self,
        node: NodeId,
        request: Message<Request>,
        timeout: Duration,
    ) -> Result<Message<Response>, CallError> {
        let world = &self.world;
        let to = index_of(node);
        if world.draw_fault(4) {
            drop(world.send(self.node, to, request.clone()));
        }
        let receiver = world.send(self.node, to, request);
        let response = async {
            match receiver.await {
                Ok(response) => Ok(response),
                Err(_) if world.draw_fault(1) => std::future::pending().await,
                Err(_) => Err(CallError::Failed("the connection was reset".to_owned())),
            }
        };
        let expiry = async {
            world.executor.sleep(timeout).await;
            Err(CallError::TimedOut)
        };
        select(pin!(response), pin!(expiry)).await.factor_first().0
    }

    async fn store(&self, update: Update<'_>) -> Result<(), StorageError> {
        // A crash or an error can come before or after the data is durable.
        let flush = || async {
            self.world.sleep_up_to(2).await;
            if self.world.draw_fault(20) { Err("the disk has failed".into()) } else { Ok(()) }
        };
        flush().await?;
        if let Update::Voter(VoterState { voters: Some(voters), .. }) = update
            && !self.world.history.lock().voters.contains(voters)
            && std::mem::take(&mut *self.world.isolates_elector.lock())
        {
            self.world.isolate(self.node);
        }
        {
            let machine = &mut self.world.machines.lock()[self.node];
            let mut history = self.world.history.lock();
            match update {
                Update::Voter(state) => {
                    history.note_voters(state.voters.as_ref());
                    if let Some(voters) =
                        state.voters.as_ref().filter(|_| state.voters != machine.voter_state.voters)
                    {
                        let nodes: Vec<usize> = voters.nodes.iter().copied().map(index_of).collect();
                        self.world
                            .trace(self.node, || format!("adopts term {}: {nodes:?}", voters.term.number));
                    }
                    machine.voter_state = state.clone();
                }
                Update::States(states) => {
                    machine.states.extend(states.iter().map(|state| (state.name().clone(), state.clone())));
                }
                Update::Proposals(proposals) => {
                    machine
                        .proposals
                        .extend(proposals.iter().map(|new| (new.state.name().clone(), new.clone())));
                }
                Update::RemoveStates(names) => machine.states.retain(|name, _| !names.contains(name)),
                Update::RemoveProposals(names) => machine.proposals.retain(|name, _| !names.contains(name)),
            }
        }
        flush().await
    }
}
