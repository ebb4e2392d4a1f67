//! A worker: one thread that owns a fabric, posts the engine's reads on it and hands filled buffers to verifiers.
//!
//! It shares nothing, and sleeps only when its fabric and its commands have nothing for it.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use velo_config::Poll;
use velo_fabric::pool::Buffer;
use velo_fabric::ring::{Consumer, Producer, Sleeper};
use velo_fabric::{Completion, PathError, PathId, Read, ReadError};
use velo_object::NodeId;

use crate::carrier::{AnyPath, Carrier, FailedFabric, Renewed};
use crate::metrics::PeerCounters;
use crate::numbers::WorkerNumbers;
use crate::target::Target;
use crate::verify::{Check, Filled};

/// Commands taken in one turn.
const COMMANDS_PER_TURN: usize = 64;
/// A busy worker's counters are copied out after so many turns.
const PUBLISH_TURNS: u32 = 64;
/// How often it is told how paths do.
const HEALTH: Duration = Duration::from_millis(500);
/// The longest sleep, so that counters are published and a stop is seen.
const SLEEP_MAX: Duration = Duration::from_millis(500);
/// How long an idle worker spins before it sleeps, where it has a core to itself. Whoever sends to a sleeping one pays for waking it: in a
/// virtual machine some microseconds each time.
const SPIN: Duration = Duration::from_micros(200);

/// What the engine tells a worker.
#[derive(Debug)]
pub(crate) enum Command {
    /// A path to a peer is this worker's from now on; how it does is written there.
    AddPath(AnyPath, Arc<PeerCounters>),
    /// Post a read.
    Read(PathId, Read, Then),
    /// End a read.
    Cancel(PathId, u64),
    /// Close a path.
    Close(PathId),
    /// Its device is back.
    Renew(Box<Renewed>),
    /// End the thread.
    Stop,
}

/// What becomes of a filled buffer.
#[derive(Debug)]
pub(crate) enum Then {
    /// It holds piece `1` of the target: a verifier checks and stores it. Where that has length `2` and less comes, it is compressed.
    Verify(Arc<Target>, u64, Option<u32>),
    /// It goes back to the engine as it is.
    Collect,
}

/// What a worker tells the engine.
#[derive(Debug)]
pub(crate) enum WorkerEvent {
    /// The bytes of a piece have come and are on their way to a verifier.
    Arrived { path: PathId, tag: u64, bytes: u32 },
    /// The bytes of a read that was to be collected.
    Collected { path: PathId, tag: u64, buffer: Buffer },
    /// A read brought nothing.
    Failed { path: PathId, tag: u64, error: ReadError },
    /// Packets have come through on a path.
    PathProven { path: PathId },
    /// The device of a worker, given by its place in the engine, is of no further use.
    PortFailed { worker: usize, reason: String },
    /// And nothing of it is in use any more.
    PortReleased { worker: usize },
    /// A path is gone.
    PathClosed { path: PathId, peer: NodeId, error: PathError },
}

/// Where it is written how each path does.
type Paths = HashMap<PathId, Arc<PeerCounters>>;

/// What a worker is made of.
pub(crate) struct Worker {
    /// Its place in the engine.
    pub(crate) at: usize,
    pub(crate) fabric: Box<dyn Carrier>,
    pub(crate) commands: Consumer<Command>,
    pub(crate) events: Producer<WorkerEvent>,
    pub(crate) verifiers: Vec<Producer<Check>>,
    pub(crate) sleeper: Sleeper,
    pub(crate) poll: Poll,
    /// Whether an idle worker may spin: only where other threads have cores of their own.
    pub(crate) spin: bool,
    pub(crate) numbers: Arc<WorkerNumbers>,
}

impl Worker {
    /// Runs until it is told to stop or the engine is gone. What an operator should know goes to `note`.
    pub(crate) fn run(mut self, note: impl Fn(String)) {
        let mut pending: HashMap<u64, Then> = HashMap::with_capacity(1024);
        let mut commands = Vec::with_capacity(COMMANDS_PER_TURN);
        let mut completions = Vec::with_capacity(256);
        let mut idle_since: Option<Instant> = None;
        let mut turns = 0u32;
        let mut paths = HashMap::new();
        let (mut told, mut failed) = (Instant::now(), false);
        loop {
            let mut work = self.commands.pop_batch(&mut commands, COMMANDS_PER_TURN);
            for command in commands.drain(..) {
                if !self.handle_command(command, &mut pending, &mut paths) {
                    return;
                }
            }
            let now = Instant::now();
            work += self.fabric.poll(now, &mut completions);
            for completion in completions.drain(..) {
                self.complete(completion, &mut pending, &mut paths);
            }
            failed = self.look_at_port(failed);
            turns = turns.wrapping_add(1);
            if turns.is_multiple_of(PUBLISH_TURNS) {
                self.numbers.publish(&*self.fabric, now);
                if now.duration_since(told) >= HEALTH {
                    told = now;
                    self.tell_health(&paths);
                }
            }
            if work > 0 {
                if let Some(since) = idle_since.take() {
                    self.numbers.pauses(now.duration_since(since), true);
                }
                continue;
            }
            if self.commands.is_abandoned() && self.commands.is_empty() {
                return;
            }
            let since = *idle_since.get_or_insert_with(|| {
                self.numbers.publish(&*self.fabric, now);
                now
            });
            self.numbers.pauses(now.duration_since(since), false);
            if self.poll == Poll::Busy || (self.spin && now.duration_since(since) < SPIN) {
                std::hint::spin_loop();
                continue;
            }
            if self.fabric.descriptor().is_none() {
                // A device that wakes nobody.
                std::thread::yield_now();
                continue;
            }
            // It must not end: the engine would go on sending it reads.
            if let Err(error) = self.sleep(now) {
                note(format!(
                    "worker {} cannot wait for its descriptors ({error}): it polls every millisecond",
                    self.at
                ));
            }
        }
    }

    /// Says once that the device has failed, and lets go of it when nothing of it is in use. Gives whether it has.
    fn look_at_port(&mut self, known: bool) -> bool {
        let Some(reason) = self.fabric.failure() else { return false };
        if !known {
            self.numbers.failed(&reason);
            self.tell(WorkerEvent::PortFailed { worker: self.at, reason });
        }
        if self.fabric.is_released() {
            self.fabric = Box::new(FailedFabric::of(&*self.fabric));
            self.tell(WorkerEvent::PortReleased { worker: self.at });
        }
        true
    }

    fn sleep(&mut self, now: Instant) -> io::Result<()> {
        if !self.fabric.arm(now) {
            return Ok(());
        }
        let until = self.fabric.next_deadline().map_or(SLEEP_MAX, |at| at.saturating_duration_since(now));
        let descriptor = self.fabric.descriptor();
        self.sleeper.sleep_unless(
            || !self.commands.is_empty() || self.commands.is_abandoned(),
            descriptor.as_slice(),
            Some(until.min(SLEEP_MAX)),
        )
    }

    fn tell_health(&self, paths: &Paths) {
        for (path, counters) in paths {
            if let Some(health) = self.fabric.health(*path) {
                counters.set_health(health);
            }
        }
    }

    /// False where it is to stop.
    fn handle_command(
        &mut self,
        command: Command,
        pending: &mut HashMap<u64, Then>,
        paths: &mut Paths,
    ) -> bool {
        match command {
            Command::AddPath(path, counters) => {
                let (id, peer) = path.names();
                match self.fabric.take(path) {
                    Ok(()) => drop(paths.insert(id, counters)),
                    Err(error) => self.tell(WorkerEvent::PathClosed { path: id, peer, error }),
                }
            }
            Command::Read(path, read, then) => {
                let tag = read.tag;
                match self.fabric.post_read(path, read) {
                    Ok(()) => {
                        pending.insert(tag, then);
                    }
                    Err(_) => self.tell(WorkerEvent::Failed { path, tag, error: ReadError::PathClosed }),
                }
            }
            Command::Cancel(path, tag) => self.fabric.cancel(path, tag),
            Command::Close(path) => self.fabric.close(path),
            Command::Renew(renewed) => {
                let Renewed { carrier, words, facts } = *renewed;
                self.numbers.publish(&*self.fabric, Instant::now());
                self.numbers.renewed(words, facts);
                self.fabric = carrier;
            }
            Command::Stop => return false,
        }
        true
    }

    fn complete(&mut self, completion: Completion, pending: &mut HashMap<u64, Then>, paths: &mut Paths) {
        match completion {
            Completion::Read { path, tag, buffer, result } => match (pending.remove(&tag), result) {
                (Some(Then::Verify(target, index, packed)), Ok(bytes)) => {
                    // The engine must know that it came before it can know that it verified.
                    self.tell(WorkerEvent::Arrived { path, tag, bytes });
                    let (len, unpacked_len) = (bytes as usize, packed.unwrap_or(bytes) as usize);
                    self.verify(Check::Filled(Filled { tag, target, index, buffer, len, unpacked_len }));
                }
                (Some(Then::Collect), Ok(_)) => self.tell(WorkerEvent::Collected { path, tag, buffer }),
                (_, Err(error)) => {
                    drop(buffer);
                    self.tell(WorkerEvent::Failed { path, tag, error });
                }
                (None, Ok(_)) => {}
            },
            // Streams are proven by their handshake.
            Completion::PathProven { path } => self.tell(WorkerEvent::PathProven { path }),
            Completion::PathClosed { path, peer, error } => {
                paths.remove(&path);
                self.tell(WorkerEvent::PathClosed { path, peer, error });
            }
        }
    }

    /// The engine always drains its rings, so waiting for room ends.
    fn tell(&mut self, mut event: WorkerEvent) {
        while let Err(back) = self.events.push(event) {
            if self.events.is_abandoned() {
                return;
            }
            event = back;
            std::thread::yield_now();
        }
    }

    /// Gives a buffer to the verifier with the shortest queue. Each ring holds as many as there are buffers.
    fn verify(&mut self, mut check: Check) {
        let Some(verifier) = self.verifiers.iter_mut().max_by_key(|verifier| verifier.slots()) else {
            return;
        };
        while let Err(back) = verifier.push(check) {
            if verifier.is_abandoned() {
                return;
            }
            check = back;
            std::thread::yield_now();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command as Process;
    use std::sync::mpsc;

    use rustix::process::{Resource, getrlimit, setrlimit};
    use velo_fabric::pool::Pool;
    use velo_fabric::ring::ring;
    use velo_fabric::tcp::{Tcp, TcpOptions};
    use velo_fabric::{Refusal, Serve, Served, What};
    use velo_object::BlobId;

    use super::*;

    const CHILD: &str = "VELOD_TEST_CANNOT_WAIT";

    struct Nothing;

    impl Serve for Nothing {
        fn serve(&self, _: NodeId, _: &BlobId, _: What, _: std::ops::Range<u64>) -> Result<Served, Refusal> {
            Err(Refusal::NotHere)
        }

        fn sent(&self, _: NodeId, _: u64) {}
    }

    /// A worker that may not wait for its descriptors answers all the same.
    fn works_without_waiting() {
        let (own, engine) = (Sleeper::new().expect("descriptors"), Sleeper::new().expect("descriptors"));
        let (mut commands, received) = ring(8, own.waker());
        let (events, mut heard) = ring(8, engine.waker());
        let fabric = Box::new(Tcp::new(TcpOptions::default(), Arc::new(Nothing)).expect("descriptors"));
        let numbers = Arc::new(WorkerNumbers::new(&*fabric, String::new(), None));
        let (verifiers, poll) = (Vec::new(), Poll::Adaptive);
        let worker = Worker {
            at: 3,
            fabric,
            commands: received,
            events,
            verifiers,
            sleeper: own,
            poll,
            spin: false,
            numbers,
        };
        let buffer = Pool::new(1 << 20).expect("memory").take().expect("a buffer");
        // With this poll(2) refuses to look at two descriptors.
        let limit = rustix::process::Rlimit { current: Some(1), ..getrlimit(Resource::Nofile) };
        setrlimit(Resource::Nofile, limit).expect("lower is allowed");
        let (tell, noted) = mpsc::channel();
        let thread = std::thread::spawn(move || worker.run(move |note| drop(tell.send(note))));
        assert!(noted.recv().expect("it says so").contains("worker 3"));
        let read = Read { tag: 7, blob: BlobId::of(b""), what: What::Blob, offset_bytes: 0, len: 1, buffer };
        commands.push(Command::Read(1, read, Then::Collect)).expect("room");
        let event = loop {
            if let Some(event) = heard.pop() {
                break event;
            }
            std::thread::yield_now();
        };
        assert!(matches!(event, WorkerEvent::Failed { tag: 7, .. }), "{event:?}");
        commands.push(Command::Stop).expect("room");
        thread.join().expect("no panic");
    }

    #[test]
    fn one_that_cannot_wait_goes_on() {
        if std::env::var_os(CHILD).is_some() {
            return works_without_waiting();
        }
        // The limit is the process's own.
        let mut child = Process::new(std::env::current_exe().expect("this test"));
        child.args(["--exact", "worker::tests::one_that_cannot_wait_goes_on"]);
        let output = child.env(CHILD, "1").output().expect("run");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    }
}
