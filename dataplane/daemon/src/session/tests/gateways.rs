//! Sessions through gateways, and the credit of zones. A node cannot dial a member whose address it lacks.

use std::sync::Arc;

use velo_object::NodeId;
use velo_socket::{Caller, Member};

use super::authority::{self, Authority};
use super::{Node, TIMEOUT, eventually};
use crate::session::SessionEvent;

/// Starts one node for each zone name. Each replies to a call with the caller's id.
fn nodes<const N: usize>(zones: [&str; N], relay: bool) -> [Node; N] {
    let authority = Authority::new();
    zones.map(|zone| {
        let node = Node::with(&authority, authority::key(), 3600, |options| {
            (options.zone, options.relay, options.trusted) = (zone.to_owned(), relay, true);
            options.zone_limits = vec!["*=1Gbit/s".to_owned()].try_into().expect("valid limits");
        });
        node.sessions.set_call_handler(Some(Arc::new(|caller, _, reply| {
            let Caller::Member(caller) = caller else { return };
            let _ = reply.send(Ok(caller.as_bytes().to_vec()));
        })));
        node
    })
}

/// Lets the first node of each pair dial the second.
fn open(nodes: &[Node], links: &[(usize, usize)]) {
    for (from, node) in nodes.iter().enumerate() {
        let member = |(to, other): (usize, &Node)| Member {
            addresses: links.contains(&(from, to)).then(|| other.address()).into_iter().collect(),
            zone: other.sessions.shared.options.zone.clone(),
            ..other.member()
        };
        node.sessions.set_members(nodes.iter().enumerate().map(member).collect());
    }
    links.iter().for_each(|&(from, to)| call(&nodes[from], &nodes[to]));
}

fn call(from: &Node, to: &Node) {
    eventually("the call arrives with its caller's identity", || {
        from.sessions.call(to.node, Vec::new(), TIMEOUT).is_ok_and(|caller| caller == from.node.as_bytes())
    });
}

#[test]
fn calls_and_encrypted_streams_cross_gateways_against_the_open_direction() {
    let nodes = nodes(["a", "a", "hub", "b", "b"], true);
    open(&nodes, &[(0, 1), (1, 2), (3, 2), (3, 4)]);
    let [first, .., last] = &nodes;
    call(first, last);
    assert_eq!(first.sessions.zones_to(&last.node), ["hub", "b"]);
    for (from, to) in [(first, last), (last, first)] {
        from.sessions.open_streams(to.node, 1);
        for node in [from, to] {
            assert!(node.wait(|event| match event {
                SessionEvent::Stream { stream, .. } => Some(stream.tls.is_some()),
                _ => None,
            }));
        }
    }
}

#[test]
fn another_gateway_takes_over() {
    let nodes = nodes(["a", "a", "a", "b"], true);
    open(&nodes, &[(0, 1), (0, 2), (1, 3), (2, 3)]);
    call(&nodes[0], &nodes[3]);
    let session = nodes[0].sessions.shared.registry.get(&nodes[3].node).expect("a session");
    nodes.iter().find(|node| node.node == session.gateways[0]).expect("the gateway").sessions.stop();
    call(&nodes[0], &nodes[3]);
}

#[test]
fn a_direct_session_replaces_a_relayed_one() {
    let nodes = nodes(["a", "a", "b"], true);
    open(&nodes, &[(0, 1), (1, 2)]);
    call(&nodes[0], &nodes[2]);
    let is_direct = || nodes[0].sessions.status().iter().filter(|session| !session.relayed).count() == 2;
    assert!(!is_direct());
    open(&nodes, &[(0, 1), (1, 2), (2, 0)]);
    eventually("the session is direct", is_direct);
}

#[test]
fn a_node_may_refuse_to_relay() {
    let nodes = nodes(["a", "a", "b"], false);
    open(&nodes, &[(0, 1), (1, 2)]);
    let shared = &nodes[0].sessions.shared;
    let route = [nodes[1].node, nodes[2].node];
    let circuit = shared.runtime.block_on(crate::session::circuit::extend(shared, &[], &route));
    assert!(circuit.is_err_and(|reason| reason.contains("net.relay")));
}

#[test]
fn credit_survives_the_coordinator() {
    let mut nodes = nodes(["a", "a"], true);
    nodes.sort_by_key(|node| node.node);
    open(&nodes, &[(1, 0)]);
    for _ in 0..2 {
        nodes[1].sessions.request_credit("b".to_owned());
        nodes[1].wait(|event| matches!(event, SessionEvent::Credit { bytes: 1_250_000, .. }).then_some(()));
        nodes[0].sessions.stop();
    }
}

/// One after the other, their timeouts would exceed that of the test.
#[test]
fn former_members_do_not_hold_up_credit() {
    let [node] = nodes(["a"], true);
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let former = |number: u8| {
        let mut id = [0; 32];
        id[31] = number;
        let addresses = vec![silent.local_addr().expect("bound")];
        Member { node: NodeId::from_bytes(id), name: String::new(), addresses, zone: "a".to_owned() }
    };
    node.sessions.set_members((0..40).map(former).collect());
    node.sessions.request_credit("b".to_owned());
    node.wait(|event| matches!(event, SessionEvent::Credit { .. }).then_some(()));
}
