//! A worker: one thread that owns a fabric, posts the engine's reads on it and hands filled buffers to
//! verifiers.
//!
//! It shares no mutable state except its statistics, and sleeps only when it has neither completions nor
//! commands.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use velo_config::Poll;
use velo_fabric::pool::Buffer;
use velo_fabric::ring::{Consumer, Producer, Sleeper};
use velo_fabric::{Completion, PathError, PathId, Read, ReadError};
use velo_object::{NodeId, PIECE_BYTES};

use crate::carrier::{AnyPath, Carrier, FailedFabric, PortCarrier};
use crate::coding;
use crate::metrics::PeerCounters;
use crate::verify::{OnComplete, ReceivedPiece, VerifierQueues};
use crate::worker_stats::WorkerStats;

const COMMAND_BATCH: usize = 64;
/// A busy worker publishes its counters after this many iterations.
const PUBLISH_ITERATIONS: u32 = 64;
/// The time after work at which the health of paths is published, even if the worker is idle by then.
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);
/// The longest sleep after recent work, so that the health is published, and the longest one otherwise.
const MAX_SLEEP: Duration = HEALTH_INTERVAL;
const IDLE_SLEEP: Duration = Duration::from_secs(5);
/// Time that an idle worker spins before sleeping, if it has its own core. Waking a sleeping worker costs the
/// sender several microseconds in a virtual machine.
const SPIN_DURATION: Duration = Duration::from_micros(200);

/// A command from the engine to a worker.
#[derive(Debug)]
pub(crate) enum Command {
    /// Take over a path, and publish its health to these counters.
    AddPath(AnyPath, Arc<PeerCounters>),
    Read(PathId, Read, OnComplete),
    /// Cancel the read with this tag.
    Cancel(PathId, u64),
    /// Set whether the path's reads yield to other traffic.
    SetBackground(PathId, bool),
    Close(PathId),
    /// Continue with a reopened port after a device failure.
    ReplaceCarrier(Box<PortCarrier>),
    Stop,
}

/// An event from a worker to the engine.
#[derive(Debug)]
pub(crate) enum WorkerEvent {
    /// A piece has arrived and is being passed to a verifier.
    Arrived {
        path: PathId,
        tag: u64,
        bytes: u32,
    },
    /// A read with [`OnComplete::Collect`] has completed.
    Collected {
        path: PathId,
        tag: u64,
        buffer: Buffer,
    },
    /// A read has failed.
    Failed {
        path: PathId,
        tag: u64,
        error: ReadError,
    },
    /// Traffic has passed over a new path in both directions.
    PathValidated {
        path: PathId,
    },
    /// The device of the worker with this index has failed.
    PortFailed {
        worker: usize,
        reason: String,
    },
    /// The worker has released all resources of its failed device.
    PortReleased {
        worker: usize,
    },
    PathClosed {
        path: PathId,
        peer: NodeId,
        error: PathError,
    },
}

/// Maps each path to the peer counters in which its health is published.
type CountersByPath = HashMap<PathId, Arc<PeerCounters>>;

pub(crate) struct Worker {
    /// Index in the engine's list of workers.
    pub(crate) index: usize,
    pub(crate) fabric: Box<dyn Carrier>,
    pub(crate) commands: Consumer<Command>,
    pub(crate) events: Producer<WorkerEvent>,
    pub(crate) verifiers: VerifierQueues,
    pub(crate) sleeper: Sleeper,
    pub(crate) poll: Poll,
    /// Whether to spin when idle. Set only if the other threads have their own cores.
    pub(crate) spin: bool,
    pub(crate) stats: Arc<WorkerStats>,
}

impl Worker {
    /// Runs until it is stopped or the engine is gone. Warnings for the operator go to `note`.
    pub(crate) fn run(mut self, note: impl Fn(String)) {
        let mut pending: HashMap<u64, OnComplete> = HashMap::with_capacity(1024);
        let mut commands = Vec::with_capacity(COMMAND_BATCH);
        let mut completions = Vec::with_capacity(256);
        let mut idle_since: Option<Instant> = None;
        let mut last_empty_poll: Option<Instant> = None;
        let mut iterations = 0u32;
        let mut paths = HashMap::new();
        let mut health_due_at: Option<Instant> = None;
        let mut failed = false;
        loop {
            let mut work = self.commands.pop_batch(&mut commands, COMMAND_BATCH);
            for command in commands.drain(..) {
                if !self.handle_command(command, &mut pending, &mut paths) {
                    return;
                }
            }
            let now = Instant::now();
            if let Some(since) = last_empty_poll.take() {
                coding::record_idle(now.duration_since(since));
            }
            work += self.fabric.poll(now, &mut completions);
            for completion in completions.drain(..) {
                self.handle_completion(completion, &mut pending, &mut paths);
            }
            failed = self.check_port(failed);
            iterations = iterations.wrapping_add(1);
            if iterations.is_multiple_of(PUBLISH_ITERATIONS) {
                self.stats.publish(&*self.fabric, now);
            }
            if health_due_at.take_if(|due_at| now >= *due_at).is_some() {
                self.publish_health(&paths);
            }
            if work > 0 {
                health_due_at.get_or_insert_with(|| now + HEALTH_INTERVAL);
                if let Some(since) = idle_since.take() {
                    self.stats.record_idle(now.duration_since(since), true);
                }
                continue;
            }
            if self.commands.is_abandoned() && self.commands.is_empty() {
                return;
            }
            last_empty_poll = Some(now);
            let since = *idle_since.get_or_insert_with(|| {
                self.stats.publish(&*self.fabric, now);
                now
            });
            self.stats.record_idle(now.duration_since(since), false);
            if self.poll == Poll::Busy || (self.spin && now.duration_since(since) < SPIN_DURATION) {
                std::hint::spin_loop();
                continue;
            }
            if self.fabric.descriptor().is_none() {
                // The device has no descriptor to wait on.
                std::thread::yield_now();
                continue;
            }
            // Keep running after an error, because the engine would still send reads.
            if let Err(error) = self.sleep(now, now.duration_since(since).clamp(MAX_SLEEP, IDLE_SLEEP)) {
                note(format!(
                    "worker {} cannot wait for its descriptors ({error}): it polls every millisecond",
                    self.index
                ));
            }
        }
    }

    /// Reports a device failure once, and drops the device when it is unused. Returns whether it has failed.
    fn check_port(&mut self, reported: bool) -> bool {
        let Some(reason) = self.fabric.failure() else { return false };
        if !reported {
            self.stats.set_failed(&reason);
            self.send(WorkerEvent::PortFailed { worker: self.index, reason });
        }
        if self.fabric.is_released() {
            self.fabric = Box::new(FailedFabric::replacing(&*self.fabric));
            self.send(WorkerEvent::PortReleased { worker: self.index });
        }
        true
    }

    fn sleep(&mut self, now: Instant, limit: Duration) -> io::Result<()> {
        if !self.fabric.arm(now) {
            return Ok(());
        }
        let timeout = self.fabric.next_deadline().map_or(limit, |at| at.saturating_duration_since(now));
        let descriptor = self.fabric.descriptor();
        self.sleeper.sleep_unless(
            || !self.commands.is_empty() || self.commands.is_abandoned(),
            descriptor.as_slice(),
            Some(timeout.min(limit)),
        )
    }

    fn publish_health(&self, paths: &CountersByPath) {
        for (path, counters) in paths {
            if let Some(health) = self.fabric.health(*path) {
                counters.set_health(health);
            } else if let Some(loss_ppm) = self.fabric.tcp_loss_ppm(*path) {
                counters.set_tcp_loss(loss_ppm);
            }
        }
    }

    /// Returns false if the worker must stop.
    fn handle_command(
        &mut self,
        command: Command,
        pending: &mut HashMap<u64, OnComplete>,
        paths: &mut CountersByPath,
    ) -> bool {
        match command {
            Command::AddPath(path, counters) => {
                let (id, peer) = path.id_and_peer();
                match self.fabric.adopt_path(path) {
                    Ok(()) => drop(paths.insert(id, counters)),
                    Err(error) => self.send(WorkerEvent::PathClosed { path: id, peer, error }),
                }
            }
            Command::Read(path, read, on_complete) => {
                let tag = read.tag;
                match self.fabric.post_read(path, read) {
                    Ok(()) => {
                        pending.insert(tag, on_complete);
                    }
                    Err(_) => self.send(WorkerEvent::Failed { path, tag, error: ReadError::PathClosed }),
                }
            }
            Command::Cancel(path, tag) => self.fabric.cancel(path, tag),
            Command::SetBackground(path, is_background) => self.fabric.set_background(path, is_background),
            Command::Close(path) => self.fabric.close(path),
            Command::ReplaceCarrier(port) => {
                let PortCarrier { carrier, description, info } = *port;
                self.stats.publish(&*self.fabric, Instant::now());
                self.stats.carrier_replaced(description, info);
                self.fabric = carrier;
            }
            Command::Stop => return false,
        }
        true
    }

    fn handle_completion(
        &mut self,
        completion: Completion,
        pending: &mut HashMap<u64, OnComplete>,
        paths: &mut CountersByPath,
    ) {
        match completion {
            Completion::Read { path, tag, buffer, result } => match (pending.remove(&tag), result) {
                (Some(OnComplete::Verify { target, index, piece_len, read_kind }), Ok(bytes)) => {
                    // The engine must see the arrival before the verdict.
                    let is_bulk = u64::from(piece_len) == PIECE_BYTES;
                    self.events.send(WorkerEvent::Arrived { path, tag, bytes }, is_bulk);
                    let len = bytes as usize;
                    let piece_len = piece_len as usize;
                    self.verifiers.submit(ReceivedPiece {
                        tag,
                        target,
                        index,
                        buffer,
                        len,
                        piece_len,
                        read_kind,
                    });
                }
                (Some(OnComplete::Collect), Ok(_)) => self.send(WorkerEvent::Collected { path, tag, buffer }),
                (_, Err(error)) => {
                    drop(buffer);
                    self.send(WorkerEvent::Failed { path, tag, error });
                }
                (None, Ok(_)) => {}
            },
            // TCP streams never report this, because their handshake validates them.
            Completion::PathValidated { path } => self.send(WorkerEvent::PathValidated { path }),
            Completion::PathClosed { path, peer, error } => {
                paths.remove(&path);
                self.send(WorkerEvent::PathClosed { path, peer, error });
            }
        }
    }

    /// Spins while the ring is full. This terminates because the engine always drains its rings.
    fn send(&mut self, event: WorkerEvent) {
        self.events.send(event, false);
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
    use velo_fabric::{ReadKind, Refusal, Serve, Served};
    use velo_object::BlobId;

    use super::*;

    const CHILD: &str = "VELOD_TEST_CANNOT_WAIT";

    struct EmptyStore;

    impl Serve for EmptyStore {
        fn serve(
            &self,
            _: NodeId,
            _: &BlobId,
            _: ReadKind,
            _: std::ops::Range<u64>,
        ) -> Result<Served, Refusal> {
            Err(Refusal::NotHere)
        }

        fn sent(&self, _: NodeId, _: u64) {}
    }

    /// Checks that a worker still handles commands when poll(2) fails.
    fn works_without_waiting() {
        let worker_sleeper = Sleeper::new().expect("descriptors");
        let engine = Sleeper::new().expect("descriptors");
        let (mut commands, received) = ring(8, worker_sleeper.waker());
        let (events, mut consumer) = ring(8, engine.waker());
        let fabric = Box::new(Tcp::new(TcpOptions::default(), Arc::new(EmptyStore)).expect("descriptors"));
        let stats = Arc::new(WorkerStats::new(&*fabric, String::new(), None));
        let verifiers = VerifierQueues::default();
        let poll = Poll::Adaptive;
        let worker = Worker {
            index: 3,
            fabric,
            commands: received,
            events,
            verifiers,
            sleeper: worker_sleeper,
            poll,
            spin: false,
            stats,
        };
        let buffer = Pool::new(1 << 20).expect("memory").take().expect("a buffer");
        // With this limit, poll(2) rejects two descriptors.
        let limit = rustix::process::Rlimit { current: Some(1), ..getrlimit(Resource::Nofile) };
        setrlimit(Resource::Nofile, limit).expect("lower the descriptor limit");
        let (sender, notes) = mpsc::channel();
        let thread = std::thread::spawn(move || worker.run(move |note| drop(sender.send(note))));
        assert!(notes.recv().expect("a warning from the worker").contains("worker 3"));
        let read = Read {
            tag: 7,
            blob: BlobId::of(b""),
            read_kind: ReadKind::Blob,
            offset_bytes: 0,
            len: 1,
            buffer,
        };
        commands.push(Command::Read(1, read, OnComplete::Collect)).expect("free space");
        let event = loop {
            if let Some(event) = consumer.pop() {
                break event;
            }
            std::thread::yield_now();
        };
        assert!(matches!(event, WorkerEvent::Failed { tag: 7, .. }), "{event:?}");
        commands.push(Command::Stop).expect("free space");
        thread.join().expect("no panic");
    }

    #[test]
    fn a_worker_keeps_running_if_poll_fails() {
        if std::env::var_os(CHILD).is_some() {
            return works_without_waiting();
        }
        // The limit is process-wide, so the test runs in a child process.
        let mut child = Process::new(std::env::current_exe().expect("path of the test executable"));
        child.args(["--exact", "worker::tests::a_worker_keeps_running_if_poll_fails"]);
        let output = child.env(CHILD, "1").output().expect("run");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    }
}
