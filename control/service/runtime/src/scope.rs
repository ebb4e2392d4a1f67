//! The context that a task passes on to the tasks that it starts: its node's clock and supervisor, and the name of
//! its loop. It is task-local, so that many nodes can share one runtime in a test.

use std::any::Any;
use std::collections::HashMap;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinHandle};

use crate::clock::{Clock, SystemClock};
use crate::health::Health;

/// Name for the tasks that no loop has started.
const ROOT_NAME: &str = "main";

tokio::task_local! {
    static CURRENT: Scope;
}

/// Returns the milliseconds since the Unix epoch, by the supervisor's clock. Without a supervisor, it reads the host's.
pub fn now_ms() -> u64 {
    CURRENT.try_with(|scope| scope.node.clock.now_ms()).unwrap_or_else(|_| SystemClock.now_ms())
}

/// The failure of a task.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the task `{name}` of velo-control {reason}; this is a bug, so please report it with the log")]
pub struct TaskFailure {
    /// The name of its loop.
    pub name: &'static str,
    reason: String,
}

#[derive(Default)]
struct Tasks {
    is_stopped: bool,
    last_key: u64,
    /// An entry precedes its handle, because a task can end before `tokio::spawn` returns.
    running: HashMap<u64, Option<AbortHandle>>,
}

/// The thread that runs a node's blocking work.
#[derive(Clone, Copy)]
pub(crate) enum Blocking {
    Pool,
    Runtime,
}

/// The state that all tasks of a node share.
struct Node {
    clock: Arc<dyn Clock>,
    blocking: Blocking,
    health: Arc<Health>,
    tasks: Mutex<Tasks>,
    fatal: watch::Sender<Option<TaskFailure>>,
}

/// A task's entry in [`Tasks`], which ends with the task.
struct Registration {
    node: Arc<Node>,
    key: u64,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.node.tasks.lock().running.remove(&self.key);
    }
}

/// The context of a task.
#[derive(Clone)]
pub struct Scope {
    node: Arc<Node>,
    name: &'static str,
}

impl Scope {
    pub(crate) fn new(clock: Arc<dyn Clock>, blocking: Blocking) -> Self {
        let node = Node {
            clock,
            blocking,
            health: Arc::default(),
            tasks: Mutex::default(),
            fatal: watch::Sender::new(None),
        };
        node.health.register(ROOT_NAME);
        Self { node: Arc::new(node), name: ROOT_NAME }
    }

    /// Returns the caller's scope. Without a supervisor, it is a new one with the host's clock, which never stops.
    pub fn current() -> Self {
        CURRENT.try_with(Self::clone).unwrap_or_else(|_| Self::new(Arc::new(SystemClock), Blocking::Pool))
    }

    /// Makes a future run in this scope, whichever task polls it.
    pub fn enter<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, future)
    }

    pub(crate) fn spawn_blocking<T: Send + 'static>(
        self,
        work: Box<dyn FnOnce() -> T + Send>,
    ) -> JoinHandle<T> {
        match self.node.blocking {
            Blocking::Pool => tokio::task::spawn_blocking(|| CURRENT.sync_scope(self, work)),
            Blocking::Runtime => self.spawn(Box::pin(async { work() })),
        }
    }

    /// Returns the failures of the node's tasks.
    pub fn health(&self) -> Arc<Health> {
        Arc::clone(&self.node.health)
    }

    pub(crate) fn named(self, name: &'static str) -> Self {
        self.node.health.register(name);
        Self { name, ..self }
    }

    /// Starts a task that ends with [`Self::stop`].
    pub(crate) fn spawn<T: Send + 'static>(&self, future: BoxFuture<'static, T>) -> JoinHandle<T> {
        let registration = self.register();
        let key = registration.as_ref().map(|registration| registration.key);
        let task = tokio::spawn(self.clone().enter(async move {
            let Some(_registration) = registration else { return std::future::pending().await };
            future.await
        }));
        self.attach(key, task.abort_handle());
        task
    }

    /// Returns `None` if the node has stopped.
    fn register(&self) -> Option<Registration> {
        let mut tasks = self.node.tasks.lock();
        if tasks.is_stopped {
            return None;
        }
        tasks.last_key += 1;
        let key = tasks.last_key;
        tasks.running.insert(key, None);
        Some(Registration { node: Arc::clone(&self.node), key })
    }

    fn attach(&self, key: Option<u64>, task: AbortHandle) {
        if let Some(key) = key
            && let Some(entry) = self.node.tasks.lock().running.get_mut(&key)
        {
            *entry = Some(task);
            return;
        }
        // The node has stopped, or the task has already ended.
        task.abort();
    }

    /// Aborts all tasks of the node, including future ones.
    pub(crate) fn stop(&self) {
        let stopped = Tasks { is_stopped: true, ..Tasks::default() };
        let tasks = std::mem::replace(&mut *self.node.tasks.lock(), stopped);
        tasks.running.values().flatten().for_each(AbortHandle::abort);
    }

    /// Logs and counts a failure. `reason` completes the sentence "The task ...".
    pub(crate) fn report(&self, reason: String) -> TaskFailure {
        tracing::error!(task = self.name, "a task {reason}");
        self.node.health.record_failure(self.name);
        TaskFailure { name: self.name, reason }
    }

    pub(crate) fn report_panic(&self, panic: &(dyn Any + Send)) -> TaskFailure {
        let message = panic.downcast_ref::<String>().map(String::as_str);
        let message = message.or_else(|| panic.downcast_ref::<&str>().copied());
        self.report(format!("panicked: {}", message.unwrap_or("no message")))
    }

    /// Declares that the node cannot continue. The first failure stays, because later ones may follow from it.
    pub(crate) fn escalate(&self, failure: TaskFailure) {
        self.node.fatal.send_modify(|first| _ = first.get_or_insert(failure));
    }

    pub(crate) async fn escalated(&self) -> TaskFailure {
        let mut fatal = self.node.fatal.subscribe();
        let failure = fatal.wait_for(Option::is_some).await.expect("the scope has the sender");
        failure.clone().expect("it was awaited")
    }
}
