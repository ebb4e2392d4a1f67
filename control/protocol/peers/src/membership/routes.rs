//! Decides for each member whether its gossip must also travel over the session.
//!
//! Every datagram is sent by UDP, and an echo accompanies it unless one was sent recently. Without a prompt
//! reply, the datagram is sent again over the session, and so are later ones until an echo succeeds. The
//! recipient's replay window drops the second copy. Large datagrams are judged separately, because a tunnel
//! may drop only those.
//!
//! Sessions cost far more than datagrams, so overload must not look like a firewall. A late reply counts like a prompt
//! one. Late replies and late timers lengthen the wait for all members.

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
/// The wait is at least this multiple of the recent delay, up to [`MAX_ECHO_TIMEOUT`].
const DELAYS_PER_TIMEOUT: u32 = 3;
const MAX_ECHO_TIMEOUT: Duration = Duration::from_secs(15);
/// Number of unanswered echoes of one route whose replies still count.
const MAX_UNANSWERED: usize = 8;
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
    last_echo_at: Option<Instant>,
    /// Sequence number and time of the echoes since the last reply, oldest first.
    unanswered: VecDeque<(u64, Instant)>,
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
    /// The routes in [`State::Testing`] with the time at which that began, oldest first.
    tests: VecDeque<(Instant, Key)>,
    actions: VecDeque<RouteAction>,
    sequence: u64,
    /// The recent time until replies from any member, or by which timers were late.
    delay: Duration,
    delay_updated_at: Option<Instant>,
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
        self.update_delay(now, Duration::ZERO);
        let timeout = self.timeout();
        let new = || Route { state: State::Open, last_echo_at: None, unanswered: VecDeque::new() };
        let route = self.routes.entry(key).or_insert_with(new);
        if route.last_echo_at.is_none_or(|sent_at| now >= sent_at + ECHO_INTERVAL.max(timeout)) {
            self.sequence += 1;
            route.last_echo_at = Some(now);
            if route.unanswered.len() == MAX_UNANSWERED {
                route.unanswered.pop_front();
            }
            route.unanswered.push_back((self.sequence, now));
            let (node, is_large) = key;
            let min_bytes = if is_large { MAX_DATAGRAM_BYTES } else { 0 };
            self.actions.push_back(RouteAction::Echo { node, address, sequence: self.sequence, min_bytes });
            if matches!(route.state, State::Open) {
                route.state = State::Testing(Vec::new());
                self.tests.push_back((now, key));
            }
        }
        &mut route.state
    }

    /// Lets the delay decay with time, and moves it towards a longer sample. One frozen member then has little effect.
    fn update_delay(&mut self, now: Instant, sample: Duration) {
        let elapsed = now.saturating_duration_since(self.delay_updated_at.replace(now).unwrap_or(now));
        self.delay = self.delay.saturating_sub(elapsed / 8);
        self.delay += sample.min(MAX_ECHO_TIMEOUT).saturating_sub(self.delay) / 4;
    }

    fn timeout(&self) -> Duration {
        (self.delay * DELAYS_PER_TIMEOUT).clamp(ECHO_TIMEOUT, MAX_ECHO_TIMEOUT)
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
                && let Some(&(_, sent_at)) = route.unanswered.iter().find(|(sent, _)| *sent == sequence)
            {
                route.state = State::Open;
                route.unanswered.clear();
                self.tests.retain(|(_, waiting)| *waiting != key);
                self.update_delay(now, now.saturating_duration_since(sent_at));
            }
        }
    }

    /// Gives up on overdue echoes. If this call is late itself, their replies may be waiting in the socket, so they
    /// get more time.
    pub fn handle_timeout(&mut self, now: Instant) {
        let Some(due) = self.poll_timeout() else { return };
        // A decaying delay can move `due` into the past while this node runs.
        let lateness = now.saturating_duration_since(due.max(self.delay_updated_at.unwrap_or(due)));
        if lateness >= self.timeout() {
            self.update_delay(now, lateness);
            self.tests.iter_mut().for_each(|(started_at, _)| *started_at = now);
        }
        while self.poll_timeout().is_some_and(|due| due <= now)
            && let Some((_, key)) = self.tests.pop_front()
        {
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
        self.tests.front().map(|(started_at, _)| *started_at + self.timeout())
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
        let node = NodeId::from_bytes([1; 32]);
        let address = ([127, 0, 0, 1], 1).into();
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
                    RouteAction::Echo { .. } => routes.handle_reply(now, node, 1),
                    RouteAction::Tunnel(..) => tunnelled = true,
                }
            }
        }
        tunnelled
    }

    #[test]
    fn gossip_takes_the_session_only_while_udp_is_blocked() {
        let mut routes = Routes::default();
        let mut now = Instant::now();
        let tunnelled = [1500, 1500, 0, 0, 1500, 1500].map(|max_bytes| {
            now += ECHO_INTERVAL;
            is_tunnelled(&mut routes, now, 100, max_bytes)
        });
        assert_eq!(tunnelled, [false, false, true, true, true, false]);
    }

    fn member(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    fn test(routes: &mut Routes, now: Instant, number: u8) {
        routes.test(now, member(number), ([127, 0, 0, number], 1).into());
    }

    #[test]
    fn a_late_reply_opens_its_route_and_gives_the_others_more_time() {
        let mut routes = Routes::default();
        let start = Instant::now();
        test(&mut routes, start, 1);
        routes.handle_timeout(start + ECHO_TIMEOUT);
        test(&mut routes, start + ECHO_INTERVAL, 1);
        assert_eq!(routes.is_blocked(member(1)), Some(true));

        let delay = 2 * ECHO_INTERVAL;
        routes.handle_reply(start + delay, member(1), 1);
        assert_eq!(routes.is_blocked(member(1)), Some(false));
        test(&mut routes, start + delay, 2);
        routes.handle_timeout(start + delay + ECHO_INTERVAL);
        assert_eq!(routes.is_blocked(member(2)), Some(false));
        routes.handle_timeout(routes.poll_timeout().unwrap());
        assert_eq!(routes.is_blocked(member(2)), Some(true));
    }

    #[test]
    fn a_node_that_did_not_run_waits_for_the_replies_in_its_socket() {
        let mut routes = Routes::default();
        let start = Instant::now();
        test(&mut routes, start, 1);
        routes.handle_timeout(start + ECHO_INTERVAL);
        assert_eq!(routes.is_blocked(member(1)), Some(false));
        routes.handle_timeout(routes.poll_timeout().unwrap());
        assert_eq!(routes.is_blocked(member(1)), Some(true));
    }

    #[test]
    fn a_small_mtu_diverts_only_large_datagrams() {
        let mut routes = Routes::default();
        let now = Instant::now();
        let tunnelled = [100, 1350, 100, 1350].map(|bytes| is_tunnelled(&mut routes, now, bytes, 1272));
        assert_eq!(tunnelled, [false, true, false, true]);
    }
}
