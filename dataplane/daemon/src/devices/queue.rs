//! A queue of blocking operations on one device. Its threads start when they are needed, and end when they are idle.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::fatal::AbortOnPanic;

const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// A queue that has work and finishes none for this long is stalled.
const STALL_TIME: Duration = Duration::from_secs(2);
/// An adaptive queue runs more operations at a time after a quick one, and fewer after a slow one.
const QUICK: Duration = Duration::from_millis(100);
const SLOW: Duration = Duration::from_millis(250);
/// Both times grow by the latency of the device, up to this. A distant server needs many operations at a time.
const MAX_LATENCY: Duration = Duration::from_millis(500);

/// Returns whether it has used the device.
type Operation = Box<dyn FnOnce() -> bool + Send>;

/// The number of operations that run at a time.
#[derive(Debug, Clone, Copy)]
pub(super) enum Depth {
    Fixed(usize),
    /// As many as finish quickly, up to this number.
    Adaptive(usize),
}

struct State {
    waiting: VecDeque<Operation>,
    running: usize,
    limit: usize,
    /// The time of the last operation that ran alone.
    latency: Duration,
    threads: usize,
    progress_at: Instant,
    is_closed: bool,
}

impl State {
    /// Adapts the limit to the time of an operation. Returns whether it has grown.
    fn adapt(&mut self, time: Duration, max: usize) -> bool {
        if self.limit == 1 && self.running == 0 {
            self.latency = time.min(MAX_LATENCY);
        }
        let grows = time < self.latency + QUICK && self.limit < max;
        self.limit =
            if time > self.latency + SLOW { self.limit.div_ceil(2) } else { self.limit + usize::from(grows) };
        grows
    }
}

pub(super) struct Queue {
    name: &'static str,
    depth: Depth,
    state: Mutex<State>,
    pushed: Condvar,
    drained: Condvar,
}

impl Queue {
    pub(super) fn new(name: &'static str, depth: Depth) -> Arc<Self> {
        let limit = match depth {
            Depth::Fixed(limit) => limit,
            Depth::Adaptive(_) => 1,
        };
        let state = State {
            waiting: VecDeque::new(),
            running: 0,
            limit,
            threads: 0,
            latency: Duration::ZERO,
            progress_at: Instant::now(),
            is_closed: false,
        };
        Arc::new(Self {
            name,
            depth,
            state: Mutex::new(state),
            pushed: Condvar::new(),
            drained: Condvar::new(),
        })
    }

    pub(super) fn push(self: &Arc<Self>, operation: Operation) {
        let mut state = self.state.lock();
        if state.running == 0 {
            state.progress_at = Instant::now();
        }
        state.waiting.push_back(operation);
        self.dispatch(&mut state);
    }

    /// Finds a thread for a waiting operation, if one may start.
    fn dispatch(self: &Arc<Self>, state: &mut State) {
        let needed = state.limit.min(state.running + state.waiting.len());
        if needed <= state.running || self.pushed.notify_one() || needed <= state.threads {
            return;
        }
        let queue = self.clone();
        match std::thread::Builder::new().name(self.name.to_owned()).spawn(move || queue.work()) {
            Ok(_) => state.threads += 1,
            Err(error) => {
                tracing::warn!(%error, "cannot start a thread for a disk: raise the limit of tasks")
            }
        }
    }

    fn work(self: Arc<Self>) {
        let _guard = AbortOnPanic;
        let mut state = self.state.lock();
        while !state.is_closed {
            let next = (state.running < state.limit).then(|| state.waiting.pop_front()).flatten();
            let Some(operation) = next else {
                if self.pushed.wait_for(&mut state, IDLE_TIMEOUT).timed_out() && state.waiting.is_empty() {
                    break;
                }
                continue;
            };
            state.running += 1;
            let started = Instant::now();
            let has_used_device = MutexGuard::unlocked(&mut state, operation);
            state.running -= 1;
            state.progress_at = Instant::now();
            if let Depth::Adaptive(max) = self.depth
                && has_used_device
                && state.adapt(started.elapsed(), max)
            {
                self.dispatch(&mut state);
            }
        }
        state.threads -= 1;
        self.drained.notify_all();
    }

    pub(super) fn waiting(&self) -> usize {
        self.state.lock().waiting.len()
    }

    pub(super) fn is_stalled(&self) -> bool {
        let state = self.state.lock();
        state.running > 0 && state.progress_at.elapsed() >= STALL_TIME
    }

    /// Starts a thread that could not be started earlier. Returns whether the queue is still in use.
    pub(super) fn maintain(self: &Arc<Self>) -> bool {
        let mut state = self.state.lock();
        self.dispatch(&mut state);
        Arc::strong_count(self) > 1 || !state.waiting.is_empty()
    }

    /// Drops the waiting operations, and waits for the running ones until the deadline.
    pub(super) fn close(&self, deadline: Instant) {
        let mut state = self.state.lock();
        state.is_closed = true;
        state.waiting.clear();
        self.pushed.notify_all();
        self.drained.wait_while_until(&mut state, |state| state.threads > 0, deadline);
    }
}
