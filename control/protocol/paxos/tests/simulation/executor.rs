//! A deterministic executor with a virtual clock.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;

type ReadyQueue = Arc<Mutex<VecDeque<usize>>>;

struct TaskWaker(usize, ReadyQueue);

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.1.lock().push_back(self.0);
    }
}

struct Task {
    /// The node whose crash ends the task.
    owner: Option<usize>,
    waker: Waker,
    future: BoxFuture<'static, ()>,
}

#[derive(Default)]
pub struct Executor {
    now: Mutex<Duration>,
    timers: Mutex<BTreeMap<Duration, Vec<Waker>>>,
    ready: ReadyQueue,
    tasks: Mutex<Vec<Option<Task>>>,
}

impl Executor {
    pub fn now(&self) -> Duration {
        *self.now.lock()
    }

    pub fn spawn(&self, owner: Option<usize>, future: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        let waker = Waker::from(Arc::new(TaskWaker(tasks.len(), Arc::clone(&self.ready))));
        waker.wake_by_ref();
        tasks.push(Some(Task { owner, waker, future: Box::pin(future) }));
    }

    /// Drops the tasks of a node, except the calling one.
    pub fn kill(&self, node: usize) {
        self.tasks.lock().iter_mut().for_each(|task| _ = task.take_if(|task| task.owner == Some(node)));
    }

    pub async fn sleep(&self, duration: Duration) {
        let end = self.now() + duration;
        poll_fn(|context| {
            if self.now() >= end {
                return Poll::Ready(());
            }
            self.timers.lock().entry(end).or_default().push(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Runs all tasks until `main` ends, and then drops them.
    pub fn run<T: Send + 'static>(&self, main: impl Future<Output = T> + Send + 'static) -> T {
        let output = Arc::new(Mutex::new(None));
        let slot = Arc::clone(&output);
        self.spawn(None, async move { *slot.lock() = Some(main.await) });
        loop {
            let Some(index) = self.ready.lock().pop_front() else {
                if let Some(output) = output.lock().take() {
                    self.tasks.lock().clear();
                    return output;
                }
                let (time, wakers) = self.timers.lock().pop_first().expect("no deadlock");
                *self.now.lock() = time;
                wakers.into_iter().for_each(Waker::wake);
                continue;
            };
            let Some(mut task) = self.tasks.lock()[index].take() else { continue };
            if task.future.as_mut().poll(&mut Context::from_waker(&task.waker)).is_pending() {
                self.tasks.lock()[index] = Some(task);
            }
        }
    }
}
