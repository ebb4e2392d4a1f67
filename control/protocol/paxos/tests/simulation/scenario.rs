//! One run: bursts of concurrent writes during faults, then recovery and the checks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_paxos::{MAINTENANCE_INTERVAL, Maintenance, Write, WriteError, reset_voters, synchronise};
use velo_peers::refs::paxos::{Message, Request};
use velo_peers::refs::{Change, RefName, RefState};

use crate::bugs::Bug;
use crate::history::{Operation, ensure};
use crate::world::{IDS, MAX_NODES, NAMES, Process, START_MS, World};

const BURSTS: usize = 10;
const DAY_MS: u64 = 24 * 3600 * 1000;

/// Counts of the events in a run.
pub type Statistics = BTreeMap<&'static str, usize>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Nodes join and leave, but nothing fails. All writes must get an answer, and be linearizable.
    Connected,
    /// All faults, and every write needs a quorum. The writes must be linearizable.
    QuorumOnly,
    /// All faults, and plain writes fall back to a substitute.
    Partitioned,
}

#[derive(Clone)]
struct Scenario {
    world: Arc<World>,
    mode: Mode,
    nodes: usize,
    has_wrong_clocks: bool,
    allows_reset: bool,
}

/// Runs one seed, and returns the first violated guarantee as the error.
pub fn run(seed: u64, mode: Mode, bug: Option<Bug>) -> Result<Statistics, String> {
    let world = World::new(seed, bug);
    let scenario = Scenario {
        world: Arc::clone(&world),
        mode,
        nodes: 2 + world.below(MAX_NODES as u64 - 1) as usize,
        has_wrong_clocks: world.below(3) == 0,
        allows_reset: mode == Mode::Partitioned && world.below(4) == 0,
    };
    let result = world.executor.run(async move {
        scenario.run_bursts().await;
        scenario.recover().await
    });
    // Processes refer to the world.
    (0..MAX_NODES).for_each(|node| world.kill(node));
    result
}

fn name(index: usize) -> RefName {
    format!("name{index}").parse().expect("a name")
}

impl Scenario {
    fn spawn<F: Future<Output = ()> + Send + 'static>(
        &self,
        owner: Option<usize>,
        task: impl FnOnce(Self) -> F,
    ) {
        self.world.executor.spawn(owner, task(self.clone()));
    }

    fn any_node(&self) -> usize {
        self.world.below(self.nodes as u64) as usize
    }

    fn running(&self) -> Vec<(usize, Arc<Process>)> {
        let machines = self.world.machines.lock();
        let staying = (0..self.nodes).filter(|node| !machines[*node].is_leaving);
        staying.filter_map(|node| Some((node, machines[node].process.clone()?))).collect()
    }

    fn any_running(&self) -> Option<(usize, Arc<Process>)> {
        let running = self.running();
        running.get(self.world.below(running.len().max(1) as u64) as usize).cloned()
    }

    /// Starts a node with the background tasks of the daemon, unless it runs.
    fn start(&self, node: usize) {
        if self.world.process(node).is_some() {
            return;
        }
        let process = self.world.boot(node);
        let replica = Arc::clone(&process.replica);
        self.spawn(Some(node), |this| async move {
            let mut maintenance = Maintenance::new(Arc::clone(&process.replica));
            loop {
                for state in maintenance.tick(|_| false).await.unwrap_or_default() {
                    this.broadcast(node, &process, &state);
                }
                this.world.executor.sleep(MAINTENANCE_INTERVAL).await;
            }
        });
        self.spawn(Some(node), |this| async move {
            loop {
                let _ = synchronise(&replica, IDS[this.any_node()]).await;
                this.world.sleep_up_to(8000).await;
            }
        });
    }

    fn broadcast(&self, from: usize, process: &Process, state: &RefState) {
        let considers_down = self.world.machines.lock()[from].considers_down;
        for to in (0..self.nodes).filter(|to| *to != from && !considers_down[*to]) {
            let request = Message { learned: vec![state.clone()], ..Request::Learn.into() };
            let replica = Arc::clone(&process.replica);
            self.world.executor.spawn(Some(from), async move { _ = replica.call(IDS[to], request).await });
        }
    }

    /// Reads a name on a node, changes it there, and records the operation. Returns whether it succeeded.
    async fn write(
        &self,
        node: usize,
        process: &Process,
        index: usize,
        is_conditional: bool,
        is_deletion: bool,
    ) -> bool {
        let world = &self.world;
        let read = process.refs.lock().live(&name(index)).map(|state| state.current.value().clone());
        let expect = is_conditional.then(|| read.as_ref().map_or(0, |value| value.version));
        let _guard = process.name_locks[index].lock().await;
        let number = world.history.lock().operations.len();
        let id = (!is_deletion)
            .then(|| ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(&number.to_le_bytes()) });
        let change = Change { name: name(index), id, expect };
        let read = read.and_then(|value| value.id);
        let started = world.executor.now();
        world.history.lock().operations.push(Operation {
            change: change.clone(),
            read,
            started,
            result: None,
        });

        let needs_quorum =
            self.mode == Mode::QuorumOnly || (expect > Some(0) && !world.has_bug(Bug::ExpectWithoutQuorum));
        let write = Write { change, needs_quorum, last_version: None };
        let result = velo_paxos::write(&process.replica, &write).await;
        if let Ok(state) = &result {
            world.history.lock().note_record(&state.current);
            self.broadcast(node, process, state);
        }
        world.trace(node, || {
            let written = result
                .as_ref()
                .map(|state| (state.current.value().version, state.current.branch().has_quorum()));
            format!("writes name{index}, expecting {expect:?}; version and quorum: {written:?}")
        });
        let is_ok = result.is_ok();
        world.history.lock().operations[number].result =
            Some((world.executor.now(), result.map(|state| state.current)));
        is_ok
    }

    async fn run_bursts(&self) {
        let world = &self.world;
        (0..self.nodes).filter(|node| *node == 0 || world.below(4) > 0).for_each(|node| self.start(node));
        world.executor.sleep(Duration::from_millis(100)).await;
        if self.mode != Mode::Connected {
            if self.nodes == MAX_NODES {
                self.rotate_voters().await;
            }
            *world.loss_percent.lock() = [0, 2, 10, 20][world.below(4) as usize];
        }
        for _ in 0..BURSTS {
            world.sleep_up_to(2000).await;
            for _ in 0..=world.below(6) {
                let Some((node, process)) = self.any_running() else { break };
                self.spawn(Some(node), |this| async move {
                    this.world.sleep_up_to(40).await;
                    let [index, condition, deletion] = [5, 2, 8].map(|odds| this.world.below(odds) == 0);
                    this.write(node, &process, index.into(), condition, deletion).await;
                });
            }
            for _ in 0..world.below(4) {
                world.sleep_up_to(30).await;
                self.inject_fault();
            }
            if self.mode == Mode::Connected || world.below(2) == 0 {
                self.detect_failures();
            }
        }
    }

    /// Replaces most voters while a decision is known only to a disconnected node. Random faults rarely do.
    async fn rotate_voters(&self) {
        let world = &self.world;
        (0..self.nodes).for_each(|node| self.start(node));
        world.executor.sleep(Duration::from_secs(1)).await;
        let hides_election = world.below(2) == 0;
        *world.isolates_elector.lock() = hides_election;
        let (writer, process) = self.any_running().expect("all nodes run");
        if self.write(writer, &process, 0, false, false).await && !hides_election {
            world.isolate(writer);
        }
        for _ in 0..4 {
            self.detect_failures();
            let others = (0..self.nodes).filter(|node| *node != writer);
            let senior = others.min_by_key(|node| world.machines.lock()[*node].started_ms).expect("a node");
            world.kill(senior);
            self.start(senior);
            world.sleep_up_to(1000).await;
        }
        let (writer, process) = self.any_running().expect("all nodes run");
        self.write(writer, &process, 0, false, false).await;
    }

    fn inject_fault(&self) {
        let world = &self.world;
        let node = self.any_node();
        if self.has_wrong_clocks {
            world.machines.lock()[node].clock_offset_ms =
                world.below(60 * DAY_MS) as i64 - 30 * DAY_MS as i64;
        }
        match world.below(if self.mode == Mode::Connected { 5 } else { 16 }) {
            0..=2 => {
                let stopped = (node..self.nodes).chain(0..node).find(|node| world.process(*node).is_none());
                self.start(stopped.unwrap_or(node));
            }
            3 | 4 => self.leave(),
            5 => world.kill(node),
            6 | 7 => {
                for (node, _) in self.running().into_iter().filter(|_| world.below(3) > 0) {
                    world.kill(node);
                    self.start(node);
                }
            }
            8 | 9 => {
                let side_count = 2 + world.below(2);
                let sides = [(); MAX_NODES].map(|()| world.below(side_count));
                self.block(|from, to| sides[from] != sides[to]);
            }
            10 => self.block(|from, to| from != to && world.below(5) == 0),
            11 | 12 => self.block(|_, _| false),
            13 if self.allows_reset => {
                if let Some(process) = world.process(node) {
                    world.executor.spawn(Some(node), async move { _ = reset_voters(&process.replica).await });
                }
            }
            // Wrong failure detection causes competing proposers and handovers.
            _ => {
                for (own, machine) in world.machines.lock().iter_mut().enumerate() {
                    machine.considers_down = std::array::from_fn(|other| other != own && world.below(3) == 0);
                }
            }
        }
    }

    fn leave(&self) {
        let Some((node, process)) = self.any_running().filter(|_| self.running().len() > 1) else { return };
        self.world.trace(node, || "resigns".into());
        self.world.machines.lock()[node].is_leaving = true;
        self.spawn(Some(node), |this| async move {
            let _ = Maintenance::new(Arc::clone(&process.replica)).resign().await;
            this.world.machines.lock()[node].is_member = false;
            this.world.kill(node);
        });
    }

    fn block(&self, is_blocked: impl Fn(usize, usize) -> bool) {
        for (from, machine) in self.world.machines.lock().iter_mut().enumerate() {
            machine.blocked = std::array::from_fn(|to| is_blocked(from, to));
        }
    }

    /// Lets all failure detectors catch up with reality.
    fn detect_failures(&self) {
        let mut machines = self.world.machines.lock();
        let is_stopped = machines.each_ref().map(|machine| machine.process.is_none());
        for (own, machine) in machines.iter_mut().enumerate() {
            machine.considers_down =
                std::array::from_fn(|other| other != own && (is_stopped[other] || machine.blocked[other]));
        }
    }

    async fn wait_for_operations(&self) {
        for (_, process) in self.running() {
            for lock in &process.name_locks {
                drop(lock.lock().await);
            }
        }
        while self.world.machines.lock().iter().any(|machine| machine.is_leaving && machine.process.is_some())
        {
            self.world.sleep_up_to(500).await;
        }
    }

    async fn recover(&self) -> Result<Statistics, String> {
        let world = &self.world;
        *world.loss_percent.lock() = 0;
        *world.isolates_elector.lock() = false;
        world.executor.sleep(Duration::from_millis(100)).await;
        self.wait_for_operations().await;
        // The partitions and the dead nodes are still there.
        for (node, process) in self.running().into_iter().filter(|_| self.mode == Mode::Partitioned) {
            ensure!(self.write(node, &process, 1, false, false).await, "node {node} cannot write");
        }

        self.block(|_, _| false);
        (0..self.nodes).for_each(|node| self.start(node));
        *world.bug.lock() = None;
        self.detect_failures();
        // This outlasts delayed messages.
        world.executor.sleep(Duration::from_secs(if self.mode == Mode::Connected { 1 } else { 8 })).await;
        self.check(&self.converge().await?)?;

        // Compare-and-set works again. The first attempt can meet an abandoned proposal.
        let (node, process) = self.any_running().expect("all nodes run");
        let attempt = || self.write(node, &process, 0, true, false);
        ensure!(attempt().await || attempt().await, "compare-and-set does not recover");
        self.check(&self.converge().await?)
    }

    /// Synchronises all nodes, and returns their common state.
    async fn converge(&self) -> Result<Vec<RefState>, String> {
        let running = self.running();
        let digest = |process: &Process| process.refs.lock().state_digest(START_MS);
        for _ in 0..6 {
            for (_, process) in &running {
                synchronise(&process.replica, IDS[0]).await.map_err(|error| error.to_string())?;
            }
            if running.iter().all(|(_, process)| digest(process) == digest(&running[0].1)) {
                return Ok((0..NAMES)
                    .filter_map(|index| running[0].1.refs.lock().get(&name(index)).cloned())
                    .collect());
            }
        }
        Err("the nodes do not converge".to_owned())
    }

    fn check(&self, states: &[RefState]) -> Result<Statistics, String> {
        let history = self.world.history.lock();
        history.check_voters()?;
        let count = |is_counted: &dyn Fn(&Operation) -> bool| {
            history.operations.iter().filter(|operation| is_counted(operation)).count()
        };
        let exists = |name: &RefName| states.iter().any(|state| state.name() == name);
        ensure!(
            count(&|operation| operation.written().is_some() && !exists(&operation.change.name)) == 0,
            "a name was lost"
        );
        for name_history in states.iter().map(|state| history.of(state)) {
            name_history.check_safety(self.allows_reset)?;
            if self.mode != Mode::Partitioned {
                name_history.check_linearizable()?;
            } else if !self.has_wrong_clocks {
                name_history.check_later_write_wins()?;
            }
        }
        for error in history.operations.iter().filter_map(Operation::error) {
            ensure!(
                self.mode != Mode::Connected || matches!(error, WriteError::Refused(_)),
                "a write failed in a connected cluster: {error:?}"
            );
        }
        Ok(Statistics::from([
            ("operations", history.operations.len()),
            ("acknowledged", count(&|operation| operation.written().is_some())),
            (
                "written without quorum",
                count(&|operation| operation.written().is_some_and(|record| !record.branch().has_quorum())),
            ),
            ("failed preconditions", count(&|operation| operation.observed().is_some())),
            (
                "refused without quorum",
                count(&|operation| matches!(operation.error(), Some(WriteError::NoQuorum))),
            ),
            ("unknown outcomes", count(&|operation| operation.ended() == Duration::MAX)),
            ("conflicts", states.iter().map(|state| state.conflicts().len()).sum()),
            ("sets of voters", history.voters.len()),
        ]))
    }
}
