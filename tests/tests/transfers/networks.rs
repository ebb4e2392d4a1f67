//! Clusters in networks with IPv6 only, several addresses, changing addresses, NAT, no UDP, or a small MTU.

use std::fs;

use serde_json::json;
use velo_tests::content::{random_file, same_file};
use velo_tests::network::Family::{V4, V6};
use velo_tests::network::{Host, Network, join_token, peer_entry, shell, wait_until_connected};
use velo_tests::{Node, full, text, wait_until};

/// Starts a cluster on the first host, which the others join at `address`.
fn start<const N: usize>(mut hosts: [Host; N], address: &str, options: &[&str]) -> [Host; N] {
    hosts[0].node.up(&[&["--init"], options].concat());
    for index in 1..N {
        let token = join_token(&hosts[0].node);
        hosts[index].node.up(&[&["--join", address, "--token", &token], options].concat());
    }
    wait_until_connected(&hosts.each_ref().map(|host| &host.node));
    hosts
}

fn put(node: &Node, seed: u64) -> String {
    let source = node.dir.join("source");
    random_file(&source, seed, 2 << 20);
    node.json(&["put", text(&source)])["id"].as_str().expect("an id").to_owned()
}

fn transfer(from: &Node, to: &Node, seed: u64) {
    let copy = to.dir.join("copy");
    to.ok(&["get", &put(from, seed), text(&copy)]);
    assert!(same_file(&from.dir.join("source"), &copy));
    fs::remove_file(copy).expect("removed");
}

fn transfer_until_udp_is_used(from: &Node, to: &Node) {
    let mut seed = 0;
    wait_until("content comes over UDP", || {
        seed += 1;
        transfer(from, to, seed);
        to.counter("fabric_received_bytes_total{fabric=\"udp\"}") > 0
    });
}

fn wait_for_doctor(node: &Node, lines: &[&str]) {
    wait_until(&format!("doctor reports {lines:?}"), || {
        let report = String::from_utf8_lossy(&node.run(&["doctor"]).stdout).into_owned();
        println!("{report}");
        lines.iter().all(|line| report.contains(line))
    });
}

#[test]
fn hosts_with_only_ipv6_need_no_configuration() {
    let Some(network) = Network::new_or_skip(1) else { return };
    let hosts = [network.host(1, 1, V6), network.host(1, 2, V6)];
    let [a, b] = start(hosts, "[fd00:1::1]:7440", &["--set", "net.fabrics=udp"]);
    wait_until("the join command is printed", || a.node.log().contains("--join [fd00:1::1]:7440"));
    transfer_until_udp_is_used(&a.node, &b.node);
    wait_for_doctor(&b.node, &["site1 -> site1: TCP, UDP with 1500 bytes"]);
}

#[test]
fn content_takes_the_network_of_the_join_address() {
    let Some(network) = Network::new_or_skip(2) else { return };
    let hosts = [1, 2].map(|number| {
        let host = network.host(1, number, V4);
        network.plug(&host, 2, number, V4);
        let bridge = "ip link add docker0 up type veth peer name container; ip link set container up";
        shell(&host.end, &format!("{bridge}; ip address add 172.17.0.1/16 dev docker0"));
        host
    });
    let [a, mut b] = start(hosts, "10.2.0.1:7440", &["--set", "net.fabrics=udp"]);
    wait_until("both networks are advertised, but not that of Docker", || {
        peer_entry(&a.node, &b.node)["addresses"] == json!(["10.2.0.2:7440", "10.1.0.2:7440"])
            && peer_entry(&b.node, &a.node)["addresses"] == json!(["10.1.0.1:7440", "10.2.0.1:7440"])
    });
    transfer_until_udp_is_used(&a.node, &b.node);
    let session_ip =
        |node: &Node| node.socket().status().expect("a status").sessions[0].address.ip().to_string();
    assert_eq!(session_ip(&b.node), "10.2.0.1");

    b.node.stop();
    shell(&network.router, "ip link set v2-1 nomaster");
    b.node.up(&[]);
    wait_until_connected(&[&a.node, &b.node]);
    transfer(&b.node, &a.node, 0);
    assert_eq!(session_ip(&b.node), "10.1.0.1", "the other network takes over");
}

#[test]
fn a_running_node_announces_its_new_address() {
    let Some(network) = Network::new_or_skip(1) else { return };
    let [a, b] = start([network.host(1, 1, V4), network.host(1, 2, V4)], "10.1.0.1:7440", &[]);
    // The first node has no join address, and is left without a default route.
    shell(&a.end, "ip address flush dev eth1; ip address add 10.1.0.11/24 dev eth1");
    wait_until("the new address is known", || {
        let peer = peer_entry(&b.node, &a.node);
        peer["addresses"] == json!(["10.1.0.11:7440"]) && peer["gossip"] == "10.1.0.11:7440"
    });
    wait_until_connected(&[&a.node, &b.node]);
    transfer(&a.node, &b.node, 1);
}

#[test]
fn a_node_behind_nat_is_a_full_member() {
    let Some(network) = Network::new_or_skip(2) else { return };
    network.masquerade(2);
    let hosts = [network.host(1, 1, V4), network.host(2, 1, V4), network.host(1, 2, V4)];
    // The last node joins after the branch, and cannot dial it.
    let [_first, branch, mut last] = start(hosts, "10.1.0.1:7440", &[]);
    let id = put(&last.node, 0);
    wait_until("warming includes the branch", || {
        last.node.run(&["warm", &id, "--nodes", "all"]).status.success()
            && branch.node.counter("store_blobs") > 0
    });
    transfer_until_udp_is_used(&branch.node, &last.node);
    if full() {
        last.node.stop();
        last.node.up(&[]);
        wait_until_connected(&[&branch.node, &last.node]);
        wait_for_doctor(
            &last.node,
            &["site1 -> site2: TCP only from the other side", "site2 -> site1: TCP, UDP"],
        );
    }
}

#[test]
fn one_tcp_port_in_one_direction_is_enough() {
    let Some(network) = Network::new_or_skip(2) else { return };
    network.filter("ct state established accept");
    network.filter("iifname site2 tcp dport 7440 accept");
    network.filter("drop");
    let [a, mut b] = start([network.host(1, 1, V4), network.host(2, 1, V4)], "10.1.0.1:7440", &[]);
    transfer(&b.node, &a.node, 1);
    transfer(&a.node, &b.node, 2);
    if full() {
        let pinned = b.node.counter("store_pinned_bytes");
        a.node.ok(&["replicate", &put(&a.node, 3), "--zone", "site2=1"]);
        wait_until("the policy is met", || b.node.counter("store_pinned_bytes") >= pinned + (2 << 20));
        wait_for_doctor(&a.node, &["site2 -> site1: TCP, no UDP"]);
        b.node.kill();
        wait_for_doctor(&a.node, &["at 10.2.0.1:7440) does not answer"]);
    }
}

#[test]
fn doctor_measures_the_packet_size_without_icmp() {
    let Some(network) = Network::new_or_skip(2) else { return };
    network.filter("meta l4proto udp meta length > 1300 drop");
    let [_a, b] = start([network.host(1, 1, V4), network.host(2, 1, V4)], "10.1.0.1:7440", &[]);
    wait_for_doctor(
        &b.node,
        &["site1 -> site2: TCP, UDP with 1300 bytes", "only packets of up to 1300 bytes"],
    );
}
