//! The events of members: arrivals, failures, departures and revocations.

use rand::RngExt as _;

use super::node::{Node, State};
use super::world::{OFFLINE_DAYS, World};

const TWO_MONTHS: u64 = 61;
/// A running node is revoked once in so many days. `content.rs` revokes the writers of names too.
const REVOKE_EVERY: u64 = 7;

impl World {
    pub(super) fn change_members(&mut self) {
        let now_ms = self.now_ms();
        if self.day > 0 {
            self.lose_members();
        }
        for node_index in 0..self.nodes.len() {
            let node = &mut self.nodes[node_index];
            if node.state == State::Failed(self.day) {
                (node.state, node.record.started_ms) = (State::Running, now_ms);
                self.publish(node_index);
            } else if node.state == State::Running && node.record.needs_refresh(now_ms) {
                self.publish(node_index);
            }
        }
        let running = self.nodes.iter().filter(|node| node.state == State::Running).count();
        for _ in running..self.scenario.nodes {
            let node_index = self.nodes.len();
            self.nodes.push(Node::new(self.scenario.seed, node_index, now_ms));
            self.indexes.insert(self.nodes[node_index].id, node_index);
            self.events.arrivals += 1;
            self.publish(node_index);
        }
    }

    fn lose_members(&mut self) {
        let elastic = self.scenario.fixed..self.nodes.len();
        for _ in 0..self.scenario.departures {
            let node_index = self.any_running(elastic.clone());
            if self.rng.random() {
                self.nodes[node_index].record.left = true;
                self.publish(node_index);
            }
            self.stop(node_index, State::Gone);
            self.events.departures += 1;
        }
        for _ in 0..self.scenario.failures {
            let node_index = self.any_running(2..self.nodes.len());
            let days = if self.rng.random_ratio(1, 20) { TWO_MONTHS } else { self.rng.random_range(1..=3) };
            self.stop(node_index, State::Failed(self.day + days));
            self.events.failures += 1;
            self.events.long_failures += usize::from(days == TWO_MONTHS);
        }
        if self.day == OFFLINE_DAYS.start {
            self.stop(1, State::Failed(OFFLINE_DAYS.end));
        }
        if self.day.is_multiple_of(REVOKE_EVERY) {
            let node_index = self.any_running(elastic);
            self.revoke(node_index);
        }
    }

    fn publish(&mut self, node_index: usize) {
        let now_ms = self.now_ms();
        let mut member = self.nodes[node_index].publish(now_ms);
        if node_index != 0 {
            member = self.gossip.exchange(&self.nodes[node_index], &member, now_ms);
        }
        self.first.merge_member(&member);
        self.first.set_liveness(member.node(), true);
    }

    fn stop(&mut self, node_index: usize, state: State) {
        self.nodes[node_index].state = state;
        self.first.set_liveness(self.nodes[node_index].id, false);
    }

    pub(super) fn revoke(&mut self, node_index: usize) {
        let node = self.nodes[node_index].id;
        let now_ms = self.now_ms();
        let list = self.first.revocations.next_list(Some(node), now_ms).expect("the list has room");
        self.first.merge_revocations(&self.authority.sign(&list));
        self.gossip.block(node);
        self.gossip.change_key(&self.authority, list.serial, now_ms);
        self.stop(node_index, State::Gone);
        self.events.revocations += 1;
    }
}
