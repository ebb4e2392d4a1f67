//! If UDP is blocked, transfers fall back to TCP and the node reports it.

use std::net::UdpSocket;

use velo_tests::content::{random_file, same_file};
use velo_tests::{Cluster, Settings, wait_until};

#[test]
fn a_blocked_udp_port_causes_a_reported_fallback() {
    // The nodes advertise a port that never responds, like a firewall that drops packets.
    let nowhere = UdpSocket::bind("127.0.0.1:0").expect("a port");
    let advertise = nowhere.local_addr().expect("bound");
    let extra = format!("[fabric.udp]\nlisten = \"127.0.0.1:0\"\nadvertise = \"{advertise}\"\n");
    let settings = Settings { fabric: Some("udp"), extra, ..Settings::default() };
    let cluster = Cluster::start_with(2, &settings);
    let source = cluster.path("source");
    let dest = cluster.path("dest");
    random_file(&source, 1, 64 << 20);
    let id = cluster.nodes[0].json(&["put", source.to_str().expect("UTF-8")])["id"]
        .as_str()
        .expect("an id")
        .to_owned();
    let node = &cluster.nodes[1];
    node.ok(&["get", &id, dest.to_str().expect("UTF-8")]);
    assert!(same_file(&source, &dest));
    cluster.assert_carried_by("tcp");

    let unproven = "fabric_fallbacks_total{fabric=\"udp\",reason=\"unproven\"}";
    wait_until("the attempt has failed and is counted", || node.counter(unproven) > 0);
    let provider = cluster.nodes[0].id();
    let name = velo_tests::network::peer_entry(node, &cluster.nodes[0])["name"].clone();
    let name = name.as_str().expect("a name");
    let address = cluster.nodes[0].listen().expect("an address");
    let note = format!("udp to node {name} ({provider:.12} at {address}) has failed (no reply arrived)");
    wait_until("the status reports the failure", || node.ok(&["status"]).contains(&note));
    let message = node.ok(&["status"]);
    assert!(message.contains("over tcp"), "{message}");
    assert!(
        message.lines().any(|line| line.starts_with("worker") && line.contains("udp 0 at 127.0.0.1:")),
        "{message}"
    );
    let peers = node.json(&["peers"]);
    let peers = peers["peers"].as_array().expect("a list");
    let peer = peers.iter().find(|peer| peer["node"] == provider.as_str()).expect("the provider");
    assert_eq!(peer["fabric"], "tcp", "{peer}");
    let mut received = [0; 2048];
    nowhere.set_nonblocking(true).expect("possible");
    assert!(nowhere.recv_from(&mut received).is_ok(), "nobody tried packets");
}

#[test]
fn the_status_shows_udp_sessions() {
    let cluster = Cluster::over("udp", 2);
    let source = cluster.path("source");
    random_file(&source, 1, 32 << 20);
    let id = cluster.nodes[0].json(&["put", source.to_str().expect("UTF-8")])["id"]
        .as_str()
        .expect("an id")
        .to_owned();
    let node = &cluster.nodes[1];
    node.ok(&["get", &id, cluster.path("dest").to_str().expect("UTF-8")]);
    cluster.assert_carried_by("udp");
    wait_until("the status tells the round trip", || {
        let status = node.json(&["status"]);
        let sessions = status["status"]["sessions"].as_array().cloned().unwrap_or_default();
        sessions.iter().any(|session| session["fabric"] == "udp" && session["rtt_us"].as_u64() > Some(0))
    });
    assert!(node.ok(&["status"]).contains("over udp ("), "{}", node.ok(&["status"]));
    assert!(node.ok(&["peers"]).contains(" udp ("), "{}", node.ok(&["peers"]));
}
