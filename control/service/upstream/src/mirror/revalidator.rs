//! Combines the requests of all nodes for one document, on the node that is responsible for it.
//!
//! A caller shares only a response whose request started after its own arrival. So a pull that follows a push
//! sees that push, and any number of simultaneous callers cost at most two requests. Callers poll, because a
//! node has few slots for the requests of its peers. Their *ticket* is the time of their arrival.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use velo_peers::mirror::{DocumentOutcome, DocumentRequest, MirrorResponse};
use velo_peers::readers::Key;

use super::upstream::Upstream;

/// Maximum time for which one poll waits.
const WAIT: Duration = Duration::from_secs(1);
/// Maximum number of polls from peers that wait at once.
const MAX_WAITING: usize = 16;
/// Maximum number of concurrent requests to upstream.
const MAX_RUNNING: usize = 256;
/// Time for which a result is kept for polling callers.
const RESULT_TTL: Duration = Duration::from_secs(5);

/// The result of a request to upstream.
#[derive(Clone)]
struct Finished {
    /// The latest ticket for which it is valid.
    last_ticket: u64,
    response: MirrorResponse,
}

#[derive(Default)]
struct Slot {
    is_running: bool,
    finished: watch::Sender<Option<Finished>>,
}

pub(super) struct Revalidator {
    pub(super) upstream: Upstream,
    epoch: Instant,
    /// By grant key and maximum age.
    slots: Mutex<HashMap<(Key, u32), Slot>>,
    waiting: Semaphore,
    running: Semaphore,
}

impl Revalidator {
    pub(super) fn new(upstream: Upstream) -> Arc<Self> {
        let waiting = Semaphore::new(MAX_WAITING);
        let running = Semaphore::new(MAX_RUNNING);
        Arc::new(Self { upstream, epoch: Instant::now(), slots: Mutex::default(), waiting, running })
    }

    fn now(&self) -> u64 {
        self.epoch.elapsed().as_micros() as u64
    }

    /// Waits briefly for a result, and starts a request if necessary.
    pub(super) async fn poll(
        self: &Arc<Self>,
        request: &DocumentRequest,
        ticket: Option<u64>,
        is_local: bool,
    ) -> MirrorResponse {
        // A ticket from before a restart can be in the future.
        let ticket = ticket.unwrap_or(u64::MAX).min(self.now());
        let key = (self.upstream.grants.permit(request).grant, request.max_age_s);
        let permit = (!is_local).then(|| self.waiting.try_acquire());
        let deadline = Instant::now() + WAIT;
        loop {
            let mut finished = {
                let mut slots = self.slots.lock();
                let slot = slots.entry(key).or_default();
                if let Some(finished) =
                    slot.finished.borrow().as_ref().filter(|last| ticket <= last.last_ticket)
                {
                    return finished.response.clone();
                }
                if !std::mem::replace(&mut slot.is_running, true) {
                    velo_runtime::spawn(Arc::clone(self).run(key, request.clone()));
                }
                slot.finished.subscribe()
            };
            if matches!(permit, Some(Err(_)))
                || tokio::time::timeout_at(deadline, finished.changed()).await.is_err()
            {
                return MirrorResponse::Pending(ticket);
            }
        }
    }

    async fn run(self: Arc<Self>, key: (Key, u32), request: DocumentRequest) {
        let permit = self.running.acquire().await;
        let started = self.now();
        let (time_ms, outcome) = self.upstream.revalidate(&request).await;
        drop(permit);
        // Later callers share a failure, or they would wait for a second timeout.
        let last_ticket = if matches!(outcome, DocumentOutcome::Failed(..)) { self.now() } else { started };
        if let Some(slot) = self.slots.lock().get_mut(&key) {
            slot.is_running = false;
            let response = MirrorResponse::Document(time_ms, Box::new(outcome));
            slot.finished.send_replace(Some(Finished { last_ticket, response }));
        }
        tokio::time::sleep(RESULT_TTL).await;
        let mut slots = self.slots.lock();
        let is_unused = |slot: &Slot| {
            !slot.is_running
                && slot.finished.borrow().as_ref().is_some_and(|last| last.last_ticket == last_ticket)
        };
        if slots.get(&key).is_some_and(is_unused) {
            slots.remove(&key);
        }
    }
}
