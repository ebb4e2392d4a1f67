//! Ends idle sessions, so that the descriptors and pings of a node do not grow with the cluster.
//!
//! A node keeps the idle sessions that it has used last, and offers to end the others. The peer refuses if it has
//! used the session recently. Each side holds back its new calls from its decision until the outcome, and they then
//! take this session or a new one.
//!
//! **Architecture invariant:** no call and no circuit fails because its session was idle.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use velo_object::Failure;

use super::Shared;
use super::registry::Session;
use super::wire::Frame;

/// The reason for the end of such a session.
pub(super) const REASON: &str = "it was idle";
/// Time after which a side ends the session although the other has not responded.
const OFFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of checks in the time after which a session is idle.
const CHECKS_PER_PERIOD: u32 = 6;

/// Offers to end the surplus idle sessions. Never returns.
pub(super) async fn retire_loop(shared: Arc<Shared>) {
    let idle_after = shared.options.idle_after;
    loop {
        sleep(idle_after / CHECKS_PER_PERIOD).await;
        let mut idle = shared.registry.all();
        idle.retain(|session| session.lock_if_idle(idle_after).is_some());
        idle.sort_by_cached_key(|session| Reverse(*session.used_at.lock()));
        for session in idle.into_iter().skip(shared.options.idle_sessions) {
            tokio::spawn(offer(session, idle_after));
        }
    }
}

async fn offer(session: Arc<Session>, idle_after: Duration) {
    let Some(_exclusive) = session.lock_if_idle(idle_after) else { return };
    if !matches!(timeout(OFFER_TIMEOUT, session.request(|seq| Frame::Retire { seq })).await, Ok(Err(_))) {
        session.is_retired.store(true, Ordering::Relaxed);
        session.close(REASON.to_owned());
    }
}

/// Responds to the peer's offer. The peer ends the session when the acceptance has arrived.
pub(super) fn handle_offer(shared: &Shared, session: &Arc<Session>, seq: u64) -> Result<(), String> {
    let Some(exclusive) = session.lock_if_idle(shared.options.idle_after) else {
        return session.send(&Frame::Reply { seq, reply: Err(Failure::busy("the session is in use")) });
    };
    session.is_retired.store(true, Ordering::Relaxed);
    let retired = Arc::clone(session);
    tokio::spawn(async move {
        let _ = timeout(OFFER_TIMEOUT, retired.closed()).await;
        retired.close(REASON.to_owned());
        drop(exclusive);
    });
    session.send(&Frame::Reply { seq, reply: Ok(Vec::new()) })
}
