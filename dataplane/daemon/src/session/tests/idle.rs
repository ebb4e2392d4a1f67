//! Idle sessions end, and calls do not notice it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::authority::{self, Authority};
use super::{Node, TIMEOUT, connect_nodes, eventually};

fn node(authority: &Authority, idle_sessions: usize, idle_after: Duration) -> Node {
    Node::with(authority, authority::key(), 3600, |options| {
        (options.idle_sessions, options.idle_after) = (idle_sessions, idle_after);
    })
}

#[test]
fn only_the_newest_idle_sessions_stay_and_those_that_the_peer_needs() {
    let authority = Authority::new();
    let short = Duration::from_millis(60);
    let hub = node(&authority, 1, short);
    let needed = node(&authority, 16, Duration::from_hours(1));
    let others = [(); 3].map(|()| node(&authority, 16, short));
    for peer in [&needed].into_iter().chain(&others) {
        connect_nodes(&hub, peer);
    }
    assert_eq!(others[0].wait_down(hub.node), "it was idle");
    eventually("the surplus ends", || !hub.sessions.is_up(&others[1].node));
    assert!(hub.sessions.is_up(&needed.node));
}

#[test]
fn calls_in_both_directions_arrive_once_while_sessions_end() {
    let authority = Authority::new();
    let idle_after = Duration::from_millis(6);
    let a = node(&authority, 0, idle_after);
    let b = node(&authority, 0, idle_after);
    let served = Arc::new(AtomicUsize::new(0));
    for node in [&a, &b] {
        node.sessions.set_members(vec![a.member(), b.member()]);
        let served = Arc::clone(&served);
        node.sessions.set_call_handler(Some(Arc::new(move |_, payload, reply| {
            served.fetch_add(1, Ordering::Relaxed);
            drop(reply.send(Ok(payload)));
        })));
    }
    let mut calls = 0;
    eventually("many sessions have ended", || {
        // The pauses are around the time at which a session ends.
        for pause_us in (5_000..10_000).step_by(500) {
            let (from, to) = if calls % 3 == 0 { (&a, &b) } else { (&b, &a) };
            assert_eq!(from.sessions.call(to.node, vec![7], TIMEOUT).expect("a response"), [7]);
            calls += 1;
            std::thread::sleep(Duration::from_micros(pause_us));
        }
        a.sessions.counters().established.load(Ordering::Relaxed) > 20
    });
    assert_eq!(served.load(Ordering::Relaxed), calls);
}
