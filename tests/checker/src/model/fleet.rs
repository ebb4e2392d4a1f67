//! The nodes and their present faults.

use std::collections::{BTreeMap, BTreeSet};

use crate::content::Item;
use crate::operation::Policy;
use crate::world::{NodeIndex, NodeSettings, zone_name};

/// The capacity of a store that no run fills.
pub const AMPLE_BYTES: u64 = 1 << 30;

#[derive(Clone)]
pub struct Member {
    pub settings: NodeSettings,
    pub is_up: bool,
    /// Whether it has had contact with the majority, and the right time, since the cluster last settled.
    pub is_informed: bool,
    pub ahead_ms: i64,
    pub has_snapshot: bool,
    /// The erased content that a snapshot may have brought back. The node must erase it until the cluster settles.
    pub restored: BTreeSet<Item>,
}

#[derive(Default, Clone)]
pub struct Fleet {
    /// The nodes that still have their disks.
    pub members: BTreeMap<NodeIndex, Member>,
    /// The number of nodes that have ever joined.
    pub joined: usize,
    /// A holder of the authority.
    pub authority: NodeIndex,
    pub is_partitioned: bool,
    /// The time by which the nodes have noticed the end of the last partition.
    pub reunited_ms: u64,
    pub is_origin_down: bool,
    /// The time at which a node last became unreachable.
    pub last_fault_ms: u64,
    /// The number of permanent nodes that were lost since the cluster last settled.
    pub recent_losses: usize,
}

impl Fleet {
    pub fn add(&mut self, settings: NodeSettings) -> NodeIndex {
        let member = Member {
            settings,
            is_up: true,
            is_informed: false,
            ahead_ms: 0,
            has_snapshot: false,
            restored: BTreeSet::new(),
        };
        self.members.insert(self.joined, member);
        self.joined += 1;
        self.joined - 1
    }

    pub fn member(&mut self, node: NodeIndex) -> &mut Member {
        self.members.get_mut(&node).expect("operations name only members")
    }

    pub fn select(&self, condition: impl Fn(&Member) -> bool) -> Vec<NodeIndex> {
        self.members.iter().filter(|(_, member)| condition(member)).map(|(node, _)| *node).collect()
    }

    pub fn up(&self) -> Vec<NodeIndex> {
        self.select(|member| member.is_up)
    }

    /// Lists the nodes whose copies count: the permanent ones, or all if there is none.
    pub fn counting(&self) -> Vec<NodeIndex> {
        let permanent = self.select(|member| !member.settings.is_short_lived);
        if permanent.is_empty() { self.select(|_| true) } else { permanent }
    }

    pub fn zones(&self, nodes: &[NodeIndex]) -> BTreeSet<&str> {
        nodes.iter().map(|node| self.members[node].settings.zone.as_str()).collect()
    }

    /// Returns the copies of a policy, less one that waits for a node with space in its zone.
    pub fn placeable_copies(&self, policy: Policy) -> usize {
        let has_place = |zone: String| {
            let mut nodes = self.counting().into_iter().map(|node| &self.members[&node].settings);
            nodes.any(|node| node.zone == zone && node.capacity_bytes == AMPLE_BYTES)
        };
        policy.copies - usize::from(!policy.zone.map(zone_name).is_none_or(has_place))
    }

    pub fn is_informed(&self, node: NodeIndex) -> bool {
        self.members.get(&node).is_some_and(|member| member.is_informed)
    }

    /// Returns whether all nodes are up and informed.
    pub fn is_calm(&self) -> bool {
        self.members.values().all(|member| member.is_informed)
    }

    pub fn has_ample_space(&self) -> bool {
        self.members.values().all(|member| member.settings.capacity_bytes == AMPLE_BYTES)
    }

    /// Records that these nodes may miss writes from now on. Without a majority, all may.
    pub fn isolate(&mut self, nodes: &[NodeIndex], now_ms: u64) {
        self.last_fault_ms = now_ms;
        nodes.iter().for_each(|&node| self.member(node).is_informed = false);
        let counting = self.counting();
        let informed = counting.iter().filter(|&&node| self.is_informed(node)).count();
        if 2 * informed <= counting.len() + self.recent_losses {
            self.members.values_mut().for_each(|member| member.is_informed = false);
        }
    }
}
