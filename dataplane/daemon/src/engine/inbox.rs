//! The engine's bounded multi-producer queue for requests, session events and task results.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;
use std::time::Duration;

use crossbeam_queue::ArrayQueue;
use velo_config::Fabric;
use velo_fabric::ring::Waker;
use velo_object::{BlobId, NodeId};
use velo_socket::{JobId, JobState, Withholding};
use velo_swarm::Awaited;

use super::job::PullRequest;
use super::store_tasks::StoreResult;
use super::transport::DeviceResult;
use crate::session::{PeerMessage, SessionEvent};
use crate::target::Target;

/// Maximum number of queued inputs. Further senders block.
const CAPACITY: usize = 1024;

/// A message from a thread that has no ring to the engine.
#[derive(Debug)]
pub(crate) enum Input {
    /// A new job.
    Pull(JobId, Box<PullRequest>),
    /// More sources for a job, and whether they have all of its content.
    AddSources(JobId, Vec<NodeId>, bool),
    /// Ends a job in this state.
    End(JobId, JobState),
    /// Releases the withheld blobs of a job, except these.
    Withhold(JobId, Vec<(BlobId, Withholding)>),
    /// A reader is blocked on a blob that may be withheld.
    Demand(BlobId),
    /// A reader will need these pieces.
    Want(BlobId, Vec<Range<u64>>),
    /// A reader waits for these pieces.
    Prioritize(BlobId, Range<u64>),
    /// Restricts reads from a node to one fabric, or lifts the restriction.
    ForceFabric(NodeId, Option<Fabric>, Option<String>),
    /// A complete blob of this size entered the store without a transfer from peers.
    Stored(BlobId, u64),
    /// The configured limits have changed. These are the new download rates.
    Limits(velo_swarm::Rates),
    /// Asks for the number of received pieces, and for the blobs that depend on few holders.
    Awaited(Sender<(u64, Vec<Awaited>)>),
    /// Asks for the destination of a blob.
    Target(BlobId, Sender<Option<Arc<Target>>>),
    /// A local process has added this piece.
    Supplied(Arc<Target>, u64),
    Draft(Box<DraftChange>),
    Session(Box<SessionEvent>),
    StoreResult(Box<StoreResult>),
    DeviceResult(Box<DeviceResult>),
    Stop,
}

/// A change that the owner of a draft has made.
#[derive(Debug)]
pub(crate) struct DraftChange {
    pub(crate) key: BlobId,
    /// The pieces that are now in the file.
    pub(crate) added: Vec<u64>,
    /// The pieces that can now be verified.
    pub(crate) expected: Vec<u64>,
}

#[derive(Debug)]
pub(crate) struct Inbox {
    queue: ArrayQueue<Input>,
    waker: Waker,
    closed: AtomicBool,
    /// Whether the engine could start no read, so that announcements need not wake it.
    is_saturated: AtomicBool,
}

impl Inbox {
    pub(crate) fn new(waker: Waker) -> Self {
        Self {
            queue: ArrayQueue::new(CAPACITY),
            waker,
            closed: AtomicBool::new(false),
            is_saturated: AtomicBool::new(false),
        }
    }

    /// Enqueues an input, blocking while the queue is full. Returns false if the engine has stopped.
    pub(crate) fn push(&self, mut input: Input) -> bool {
        let is_announcement = matches!(&input, Input::Session(event) if matches!(**event, SessionEvent::Message { message: PeerMessage::HaveMore { .. }, .. }));
        loop {
            if self.closed.load(Ordering::Acquire) {
                return false;
            }
            match self.queue.push(input) {
                Ok(()) => {
                    let can_wait = is_announcement
                        && self.is_saturated.load(Ordering::SeqCst)
                        && self.queue.len() < CAPACITY / 2;
                    if !can_wait {
                        self.waker.wake();
                    }
                    return true;
                }
                Err(rejected) => input = rejected,
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    pub(crate) fn set_saturated(&self, is_saturated: bool) {
        self.is_saturated.store(is_saturated, Ordering::SeqCst);
    }

    pub(crate) fn pop(&self) -> Option<Input> {
        self.queue.pop()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Discards queued inputs, rejects new ones, and releases blocked senders.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        while self.queue.pop().is_some() {}
    }
}
