//! Decides for each member whether its gossip must also travel over the session.
//!
//! Every datagram is sent by UDP, and an echo accompanies it unless one was sent recently. Without a prompt
//! reply, the datagram is sent again over the session, and so are later ones until an echo succeeds. The
//! recipient's replay window drops the second copy. Large datagrams are judged separately, because a tunnel
//! may drop only those.

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use velo_object::NodeId;

use super::Transmit;
use super::network::{MAX_BATCH, MAX_DATAGRAM_BYTES};

/// Time for which the result of an echo holds. A member is suspected for longer, so it survives a firewall
/// that starts to drop UDP.
const ECHO_INTERVAL: Duration = Duration::from_secs(2);
/// Wait for a reply. The rest of SWIM's probe period must suffice for a round trip over the session.
const ECHO_TIMEOUT: Duration = Duration::from_millis(250);
/// The wait is at least this multiple of the time of recent replies. If the network or this node is overloaded, all
/// replies are late, and sessions would only add to the load.
const REPLY_TIMES_PER_TIMEOUT: u32 = 3;
/// The UDP payload that fits into the minimum MTU of IPv6.
const SMALL_BYTES: usize = 1232;

/// A member, and whether the datagrams exceed [`SMALL_BYTES`].
type Key = (NodeId, bool);

#[derive(Debug)]
enum State {
    /// An echo is outstanding. These datagrams wait for its result.
    Testing(Vec<Vec<u8>>),
    Open,
    Blocked,
}

#[derive(Debug)]
struct Route {
    state: State,
    /// Sequence number and time of the last echo.
    echo: Option<(u64, Instant)>,
}

/// An output of [`Routes`].
#[derive(Debug, PartialEq, Eq)]
pub enum RouteAction {
    /// Send an echo request.
    Echo {
        /// The member.
        node: NodeId,
        /// Its gossip address.
        address: SocketAddr,
        /// The number for [`Routes::handle_reply`].
        sequence: u64,
        /// The size to which the request is padded.
        min_bytes: usize,
    },
    /// Send a datagram over the session with this member.
    Tunnel(NodeId, Vec<u8>),
}

/// The state of UDP to all members.
#[derive(Debug, Default)]
pub struct Routes {
    routes: HashMap<Key, Route>,
    deadlines: VecDeque<(Instant, Key)>,
    actions: VecDeque<RouteAction>,
    sequence: u64,
    /// The smoothed time until a reply, from any member.
    reply_time: Duration,
}

impl Routes {
    /// Returns whether small datagrams fail to reach a member, or `None` if it was never tested.
    pub fn is_blocked(&self, node: NodeId) -> Option<bool> {
        self.routes.get(&(node, false)).map(|route| matches!(route.state, State::Blocked))
    }

    /// Tests the route to a member, unless that was done recently.
    pub fn test(&mut self, now: Instant, node: NodeId, address: SocketAddr) {
        self.refresh(now, (node, false), address);
    }

    fn refresh(&mut self, now: Instant, key: Key, address: SocketAddr) -> &mut State {
        let route = self.routes.entry(key).or_insert(Route { state: State::Open, echo: None });
        if route.echo.is_none_or(|(_, sent_at)| now >= sent_at + ECHO_INTERVAL) {
            self.sequence += 1;
            route.echo = Some((self.sequence, now));
            let (node, is_large) = key;
            let min_bytes = if is_large { MAX_DATAGRAM_BYTES } else { 0 };
            self.actions.push_back(RouteAction::Echo { node, address, sequence: self.sequence, min_bytes });
            if matches!(route.state, State::Open) {
                route.state = State::Testing(Vec::new());
                let timeout = (self.reply_time * REPLY_TIMES_PER_TIMEOUT).clamp(ECHO_TIMEOUT, ECHO_INTERVAL);
                let position = self.deadlines.partition_point(|(deadline, _)| *deadline <= now + timeout);
                self.deadlines.insert(position, (now + timeout, key));
            }
        }
        &mut route.state
    }

    /// Handles a datagram that was sent by UDP.
    pub fn handle_sent(&mut self, now: Instant, Transmit { node, address, datagram }: Transmit) {
        match self.refresh(now, (node, datagram.len() > SMALL_BYTES), address) {
            State::Testing(held) if held.len() < MAX_BATCH => held.push(datagram),
            State::Testing(_) | State::Open => {}
            State::Blocked => self.actions.push_back(RouteAction::Tunnel(node, datagram)),
        }
    }

    /// Handles the reply to an echo.
    pub fn handle_reply(&mut self, now: Instant, node: NodeId, sequence: u64) {
        for key in [(node, false), (node, true)] {
            if let Some(route) = self.routes.get_mut(&key)
                && let Some((_, sent_at)) = route.echo.filter(|(last, _)| *last == sequence)
            {
                let time = now.saturating_duration_since(sent_at).min(ECHO_INTERVAL);
                self.reply_time = (self.reply_time * 7 + time) / 8;
                route.state = State::Open;
                self.deadlines.retain(|(_, waiting)| *waiting != key);
            }
        }
    }

    /// Gives up on overdue echoes.
    pub fn handle_timeout(&mut self, now: Instant) {
        while let Some(&(_, key)) = self.deadlines.front().filter(|(deadline, _)| *deadline <= now) {
            self.deadlines.pop_front();
            if let Some(route) = self.routes.get_mut(&key)
                && let State::Testing(held) = std::mem::replace(&mut route.state, State::Blocked)
            {
                self.actions.extend(held.into_iter().map(|datagram| RouteAction::Tunnel(key.0, datagram)));
            }
        }
    }

    /// Removes the state of all other nodes.
    pub fn retain(&mut self, is_member: impl Fn(&NodeId) -> bool) {
        self.routes.retain(|(node, _), _| is_member(node));
    }

    /// Returns when to call [`handle_timeout`](Self::handle_timeout).
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.deadlines.front().map(|(deadline, _)| *deadline)
    }

    /// Returns the next action.
    pub fn poll_action(&mut self) -> Option<RouteAction> {
        self.actions.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends one datagram on a path that carries `max_bytes`. Returns whether it also took the session.
    fn is_tunnelled(routes: &mut Routes, now: Instant, bytes: usize, max_bytes: usize) -> bool {
        let (node, address) = (NodeId::from_bytes([1; 32]), ([127, 0, 0, 1], 1).into());
        routes.handle_sent(now, Transmit { node, address, datagram: vec![0; bytes] });
        let mut tunnelled = false;
        for now in [now, now + ECHO_TIMEOUT] {
            routes.handle_timeout(now);
            while let Some(action) = routes.poll_action() {
                match action {
                    RouteAction::Echo { sequence, min_bytes, .. } if min_bytes < max_bytes => {
                        routes.handle_reply(now, node, sequence);
                    }
                    // A replay of an earlier reply proves nothing.
                    RouteAction::Echo { sequence, .. } => routes.handle_reply(now, node, sequence - 1),
                    RouteAction::Tunnel(..) => tunnelled = true,
                }
            }
        }
        tunnelled
    }

    #[test]
    fn gossip_takes_the_session_only_while_udp_is_blocked() {
        let (mut routes, mut now) = (Routes::default(), Instant::now());
        let tunnelled = [1500, 1500, 0, 0, 1500, 1500].map(|max_bytes| {
            now += ECHO_INTERVAL;
            is_tunnelled(&mut routes, now, 100, max_bytes)
        });
        assert_eq!(tunnelled, [false, false, true, true, true, false]);
    }

    #[test]
    fn replies_that_are_all_late_do_not_divert_gossip() {
        let (mut routes, mut now, node) = (Routes::default(), Instant::now(), NodeId::from_bytes([1; 32]));
        let was_blocked = [1, 2, 3, 4, 5, 6].map(|sequence| {
            now += ECHO_INTERVAL;
            routes.test(now, node, ([127, 0, 0, 1], 1).into());
            routes.handle_timeout(now + 2 * ECHO_TIMEOUT);
            let is_blocked = routes.is_blocked(node);
            routes.handle_reply(now + 2 * ECHO_TIMEOUT, node, sequence);
            is_blocked
        });
        assert_eq!((was_blocked[0], was_blocked[5]), (Some(true), Some(false)));
    }

    #[test]
    fn a_small_mtu_diverts_only_large_datagrams() {
        let (mut routes, now) = (Routes::default(), Instant::now());
        let tunnelled = [100, 1350, 100, 1350].map(|bytes| is_tunnelled(&mut routes, now, bytes, 1272));
        assert_eq!(tunnelled, [false, true, false, true]);
    }
}
