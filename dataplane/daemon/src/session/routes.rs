//! Path-vector routing between zones, which finds the gateways without configuration.
//!
//! Over each direct session, a node announces one route to every zone that it can reach. Its neighbours extend
//! the shortest ones. The nodes of a zone are assumed to reach each other, so a route ends at any node of its
//! zone, and the tables grow with the number of zones instead of the number of members.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};
use velo_object::NodeId;
use velo_object::rendezvous::{node_key, weight};

/// Maximum number of gateways between two nodes.
pub(super) const MAX_GATEWAYS: usize = 6;
/// Maximum number of routes in one announcement.
const MAX_ZONES: usize = 256;
pub(super) const MAX_ZONE_BYTES: usize = 255;
/// Number of routes that one dial tries.
const MAX_CANDIDATES: usize = 4;

/// A chain of direct sessions from the announcing node, which comes first, to a node of `zone`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Route {
    pub(super) zone: String,
    pub(super) nodes: Vec<NodeId>,
}

/// The last announcement of each neighbour.
#[derive(Debug)]
pub(super) struct RouteTable {
    node: NodeId,
    zone: String,
    announced: HashMap<NodeId, Vec<Route>>,
}

impl RouteTable {
    pub(super) fn new(node: NodeId, zone: String) -> Self {
        Self { node, zone, announced: HashMap::new() }
    }

    /// Replaces a neighbour's routes. Drops loops, and everything beyond the limits.
    pub(super) fn update(&mut self, neighbour: NodeId, routes: &[Route]) {
        let is_valid = |Route { zone, nodes }: &&Route| {
            zone.len() <= MAX_ZONE_BYTES
                && nodes.len() <= MAX_GATEWAYS
                && nodes.first() == Some(&neighbour)
                && !nodes.contains(&self.node)
        };
        self.announced.insert(neighbour, routes.iter().filter(is_valid).take(MAX_ZONES).cloned().collect());
    }

    pub(super) fn remove(&mut self, neighbour: &NodeId) {
        self.announced.remove(neighbour);
    }

    /// Returns this node's announcement.
    pub(super) fn announcement(&self) -> Vec<Route> {
        let salt = node_key(&self.node);
        let mut best = BTreeMap::from([(&self.zone, &[][..])]);
        for route in self.announced.values().flatten().filter(|route| route.nodes.len() < MAX_GATEWAYS) {
            let nodes = best.entry(&route.zone).or_insert(&route.nodes);
            if cost(&route.nodes, salt) < cost(nodes, salt) {
                *nodes = &route.nodes;
            }
        }
        let extend = |(zone, nodes): (&String, &[NodeId])| Route {
            zone: zone.clone(),
            nodes: [&[self.node], nodes].concat(),
        };
        best.into_iter().take(MAX_ZONES).map(extend).collect()
    }

    /// Returns the chains of gateways to try for `target` in `zone`, shortest first. `salt` spreads the
    /// sessions over chains of equal length.
    pub(super) fn candidates(&self, target: &NodeId, zone: &str, salt: u64) -> Vec<Vec<NodeId>> {
        let routes = self.announced.values().flatten().filter(|route| route.zone == zone);
        let mut chains: Vec<&[NodeId]> = routes
            .filter_map(|route| route.nodes.split(|node| node == target).next())
            .filter(|chain| !chain.is_empty())
            .collect();
        chains.sort_by_cached_key(|chain| cost(chain, salt));
        let mut chosen: Vec<Vec<NodeId>> = Vec::new();
        for chain in chains {
            // A detour to a chosen chain would fail with it.
            if chosen.len() < MAX_CANDIDATES && !chosen.iter().any(|shorter| chain.ends_with(shorter)) {
                chosen.push(chain.to_vec());
            }
        }
        chosen
    }
}

fn cost(nodes: &[NodeId], salt: u64) -> (usize, u64) {
    (nodes.len(), nodes.first().map_or(0, |node| weight(salt, node_key(node))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: usize) -> NodeId {
        NodeId::from_bytes([number as u8; 32])
    }

    fn converge(tables: &mut [RouteTable], links: &[(usize, usize)]) {
        for _ in 0..=MAX_GATEWAYS {
            for (from, to) in links.iter().flat_map(|&(a, b)| [(a, b), (b, a)]) {
                let routes = tables[from].announcement();
                tables[to].update(node(from), &routes);
            }
        }
    }

    #[test]
    fn routes_follow_the_remaining_gateways() {
        let zones = ["a", "a", "a", "b", "b"].into_iter().enumerate();
        let mut tables: Vec<_> = zones.map(|(at, zone)| RouteTable::new(node(at), zone.into())).collect();
        let mut links = vec![(0, 1), (0, 2), (1, 2), (3, 4), (1, 3), (2, 3)];
        for gateways in [&[1, 2][..], &[1], &[]] {
            converge(&mut tables, &links);
            let mut chains = tables[0].candidates(&node(4), "b", 0);
            chains.sort();
            assert_eq!(chains, gateways.iter().map(|at| [node(*at), node(3)]).collect::<Vec<_>>());
            let (a, b) = links.pop().expect("a link");
            tables[a].remove(&node(b));
            tables[b].remove(&node(a));
        }
    }

    #[test]
    fn invalid_routes_are_dropped() {
        let mut table = RouteTable::new(node(0), "a".into());
        let chains = [vec![], vec![node(2)], vec![node(1), node(0)], vec![node(1); MAX_GATEWAYS + 1]];
        table.update(node(1), &chains.map(|nodes| Route { zone: "b".into(), nodes }));
        assert!(table.candidates(&node(9), "b", 0).is_empty());
        assert_eq!(table.announcement(), [Route { zone: "a".into(), nodes: vec![node(0)] }]);
    }
}
