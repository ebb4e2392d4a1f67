//! The events of members: arrivals, failures, departures and revocations.

use rand::RngExt as _;

use super::node::{Node, State};
use super::world::{AWAY, World};

const TWO_MONTHS: u64 = 61;
/// A running node is revoked once in so many days. `content.rs` revokes the writers of names too.
const REVOKE_EVERY: u64 = 7;

impl World {
    pub(super) fn change_members(&mut self) {
        let now_ms = self.now_ms();
        if self.day > 0 {
            self.lose_members();
        }
        for place in 0..self.nodes.len() {
            let node = &mut self.nodes[place];
            if node.state == State::Failed(self.day) {
                (node.state, node.record.started_ms) = (State::Running, now_ms);
                self.publish(place);
            } else if node.state == State::Running && node.record.needs_refresh(now_ms) {
                self.publish(place);
            }
        }
        let running = self.nodes.iter().filter(|node| node.state == State::Running).count();
        for _ in running..self.setting.nodes {
            let place = self.nodes.len();
            self.nodes.push(Node::new(self.setting.seed, place, now_ms));
            self.places.insert(self.nodes[place].id, place);
            self.events.arrivals += 1;
            self.publish(place);
        }
    }

    fn lose_members(&mut self) {
        let elastic = self.setting.fixed..self.nodes.len();
        for _ in 0..self.setting.departures {
            let place = self.any_running(elastic.clone());
            if self.rng.random() {
                self.nodes[place].record.left = true;
                self.publish(place);
            }
            self.stop(place, State::Gone);
            self.events.departures += 1;
        }
        for _ in 0..self.setting.failures {
            let place = self.any_running(2..self.nodes.len());
            let days = if self.rng.random_ratio(1, 20) { TWO_MONTHS } else { self.rng.random_range(1..=3) };
            self.stop(place, State::Failed(self.day + days));
            self.events.failures += 1;
            self.events.long_failures += usize::from(days == TWO_MONTHS);
        }
        if self.day == AWAY.start {
            self.stop(1, State::Failed(AWAY.end));
        }
        if self.day.is_multiple_of(REVOKE_EVERY) {
            let place = self.any_running(elastic);
            self.revoke(place);
        }
    }

    fn publish(&mut self, place: usize) {
        let now_ms = self.now_ms();
        let mut member = self.nodes[place].publish(now_ms);
        if place != 0 {
            member = self.gossip.exchange(&self.nodes[place], &member, now_ms);
        }
        self.first.take_member(&member);
        self.first.set_liveness(member.node(), true);
    }

    fn stop(&mut self, place: usize, state: State) {
        self.nodes[place].state = state;
        self.first.set_liveness(self.nodes[place].id, false);
    }

    pub(super) fn revoke(&mut self, place: usize) {
        let (node, now_ms) = (self.nodes[place].id, self.now_ms());
        let list = self.first.revocations.next(Some(node), now_ms).expect("the list has room");
        self.first.take_revocations(&self.authority.sign(&list));
        self.gossip.block(node);
        self.gossip.change_key(&self.authority, list.serial, now_ms);
        self.stop(place, State::Gone);
        self.events.revocations += 1;
    }
}
