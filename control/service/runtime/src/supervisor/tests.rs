//! The supervisor in paused time.

use std::future::pending;

use futures_util::FutureExt as _;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::*;
use crate::task::scoped;
use crate::{now_ms, spawn, spawn_blocking};

const DAY: Duration = Duration::from_hours(24);

struct FixedClock(u64);

impl Clock for FixedClock {
    fn now_ms(&self) -> u64 {
        self.0
    }
}

fn supervise<T>(start: impl FnOnce() -> T) -> Supervisor {
    let supervisor = Supervisor::new(Arc::new(FixedClock(0)));
    supervisor.scope().enter(async { start() }).now_or_never().expect("it does not wait");
    supervisor
}

#[tokio::test(start_paused = true)]
async fn a_loop_that_keeps_failing_restarts_with_backoff_and_then_is_fatal() {
    for (panics, reason) in [(true, "panicked: broken"), (false, "ended unexpectedly")] {
        let started = Instant::now();
        let supervisor =
            supervise(|| spawn_loop("a", &panics, |panics| async move { assert!(!panics, "broken") }));
        let failure = supervisor.fatal_failure().await;
        assert!(failure.name == "a" && failure.to_string().contains(reason), "{failure}");
        assert_eq!(supervisor.scope().health().counts()["a"], 10);
        assert_eq!(started.elapsed().as_secs(), 91);
    }
}

#[tokio::test(start_paused = true)]
async fn rare_failures_are_never_fatal() {
    let supervisor = supervise(|| spawn_loop("a", &STABLE_UPTIME, sleep));
    assert!(timeout(DAY, supervisor.fatal_failure()).await.is_err());
    assert!(supervisor.scope().health().counts()["a"] > 100);
}

#[tokio::test(start_paused = true)]
async fn only_the_panic_of_a_critical_task_is_fatal() {
    let supervisor = supervise(|| {
        spawn_critical("parent", async {
            assert!(spawn(async { panic!("child") }).await.is_err());
            assert!(spawn_blocking(|| panic!("child")).await.is_err());
        });
        spawn_critical("late", async {
            sleep(DAY).await;
            panic!("broken");
        });
    });
    assert_eq!(supervisor.fatal_failure().await.name, "late");
    assert_eq!(supervisor.scope().health().counts()["parent"], 2);
}

#[tokio::test]
async fn all_descendants_read_the_clock_of_their_supervisor() {
    for time_ms in [1, 2] {
        let supervisor = Supervisor::new(Arc::new(FixedClock(time_ms)));
        let read = async {
            let tasks =
                JoinSet::from_iter([scoped(async { spawn_blocking(now_ms).await.expect("no panic") })]);
            tasks.join_all().await
        };
        assert_eq!(supervisor.scope().enter(async { spawn(read).await }).await.expect("no panic"), [time_ms]);
    }
}

#[tokio::test(start_paused = true)]
async fn dropping_a_supervisor_stops_its_descendants_and_no_others() {
    let start = || {
        spawn_loop("a", &(), |()| {
            spawn(pending::<()>());
            pending()
        })
    };
    let alive = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let crashing = supervise(start);
    let _other = supervise(start);
    sleep(DAY).await;
    assert_eq!(alive(), 4);
    let scope = crashing.scope();
    drop(crashing);
    assert!(scope.enter(async { spawn(async {}).await }).await.is_err(), "no task starts after a crash");
    sleep(DAY).await;
    assert_eq!(alive(), 2);
}
