//! Sessions between nodes of one process, over loopback.

pub(crate) mod authority;
mod cluster;
mod gateways;
mod hostile;
mod idle;
mod joining;
mod unauthenticated;

use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use rcgen::KeyPair;
use tempfile::TempDir;
use velo_config::Paths;
use velo_object::NodeId;
use velo_socket::Member;

use super::{SessionEvent, SessionOptions, Sessions};
use authority::Authority;

/// Longer than anything here takes on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// A node that only has sessions.
pub(crate) struct Node {
    pub(crate) dir: TempDir,
    pub(crate) key: KeyPair,
    pub(crate) node: NodeId,
    pub(crate) sessions: Sessions,
    events: Receiver<SessionEvent>,
}

pub(crate) fn options(dir: &TempDir) -> SessionOptions {
    SessionOptions {
        paths: Paths::new(dir.path().to_owned()),
        listen: vec!["127.0.0.1:0".parse().expect("an address")],
        advertise: Vec::new(),
        trusted: false,
        max_sessions: 16,
        idle_sessions: 16,
        idle_after: super::IDLE_AFTER,
        relay: true,
        zone_limits: Default::default(),
        zone: "default".to_owned(),
    }
}

impl Node {
    pub(crate) fn new(authority: &Authority) -> Self {
        Self::with(authority, authority::key(), 3600, |_| {})
    }

    pub(crate) fn with(
        authority: &Authority,
        key: KeyPair,
        expires_in_s: i64,
        change: impl FnOnce(&mut SessionOptions),
    ) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let node = authority.write_identity(dir.path(), &key, expires_in_s);
        let mut options = options(&dir);
        change(&mut options);
        let (sender, events) = channel();
        let sessions = Sessions::start(options, move |event| drop(sender.send(event))).expect("sessions");
        Self { dir, key, node, sessions, events }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.sessions.listen_addresses()[0]
    }

    pub(crate) fn member(&self) -> Member {
        Member {
            node: self.node,
            name: "test".to_owned(),
            addresses: vec![self.address()],
            zone: "test".to_owned(),
        }
    }

    pub(crate) fn next(&self) -> SessionEvent {
        self.events.recv_timeout(TIMEOUT).expect("an event")
    }

    fn quiet_for(&self, time: Duration) -> bool {
        matches!(self.events.recv_timeout(time), Err(RecvTimeoutError::Timeout))
    }

    /// Waits for the first event for which `pick` returns a value.
    pub(crate) fn wait<T>(&self, mut pick: impl FnMut(SessionEvent) -> Option<T>) -> T {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let event = self.events.recv_timeout(remaining).expect("the event in time");
            if let Some(picked) = pick(event) {
                return picked;
            }
        }
    }

    pub(crate) fn wait_up(&self, peer: NodeId) -> bool {
        self.wait(|event| match event {
            SessionEvent::Up { node, incoming, .. } if node == peer => Some(incoming),
            _ => None,
        })
    }

    pub(crate) fn wait_down(&self, peer: NodeId) -> String {
        self.wait(|event| match event {
            SessionEvent::Down { node, reason } if node == peer => Some(reason),
            _ => None,
        })
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.sessions.stop();
    }
}

/// Polls until the condition holds.
pub(crate) fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "{description}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Makes two nodes known to each other and connects the first to the second.
pub(crate) fn connect_nodes(a: &Node, b: &Node) {
    a.sessions.set_members(vec![a.member(), b.member()]);
    b.sessions.set_members(vec![a.member(), b.member()]);
    a.sessions.connect(b.node);
    assert!(!a.wait_up(b.node));
    assert!(b.wait_up(a.node));
}
