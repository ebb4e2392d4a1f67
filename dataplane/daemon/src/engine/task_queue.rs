//! A queue with a thread pool, for operations that would block the engine.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};

use parking_lot::{Condvar, Mutex};

use crate::fatal::AbortOnPanic;

/// The queue has no limit of its own: each active blob has only a few tasks, and each peer's subscriptions
/// are bounded.
pub(super) struct TaskQueue<T> {
    state: Mutex<State<T>>,
    changed: Condvar,
    /// Removes the next task. It may merge several queued tasks into one.
    dequeue: fn(&mut VecDeque<T>) -> Option<T>,
}

struct State<T> {
    tasks: VecDeque<T>,
    threads: Vec<JoinHandle<()>>,
    closed: bool,
}

impl<T: Send + 'static> TaskQueue<T> {
    /// Creates a queue without threads.
    pub(super) fn new(dequeue: fn(&mut VecDeque<T>) -> Option<T>) -> Arc<Self> {
        let state = State { tasks: VecDeque::new(), threads: Vec::new(), closed: false };
        Arc::new(Self { state: Mutex::new(state), changed: Condvar::new(), dequeue })
    }

    /// Starts threads that pass each task to `run`. A thread exits when `run` returns false.
    pub(super) fn spawn(
        self: &Arc<Self>,
        threads: usize,
        run: impl Fn(T) -> bool + Clone + Send + 'static,
    ) -> io::Result<()> {
        for index in 0..threads {
            let queue = self.clone();
            let run = run.clone();
            let thread = Builder::new().name(format!("velod-task-{index}")).spawn(move || {
                let _guard = AbortOnPanic;
                while queue.wait_for_task().is_some_and(&run) {}
            })?;
            self.state.lock().threads.push(thread);
        }
        Ok(())
    }

    pub(super) fn push(&self, task: T) {
        self.state.lock().tasks.push_back(task);
        self.changed.notify_one();
    }

    /// Stops the threads and waits for their current tasks. Queued tasks do not run.
    pub(super) fn close(&self) {
        let threads = {
            let mut state = self.state.lock();
            state.closed = true;
            std::mem::take(&mut state.threads)
        };
        self.changed.notify_all();
        for thread in threads {
            let _ = thread.join();
        }
    }

    fn wait_for_task(&self) -> Option<T> {
        let mut state = self.state.lock();
        while !state.closed {
            if let Some(task) = (self.dequeue)(&mut state.tasks) {
                return Some(task);
            }
            self.changed.wait(&mut state);
        }
        None
    }
}
