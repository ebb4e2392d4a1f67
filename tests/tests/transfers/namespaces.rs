//! Two nodes in network namespaces, connected by a veth pair: AF_XDP, and networks that block or limit UDP.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;

use velo_fabric::packet::port::xdp::{Xdp, XdpError, XdpOptions};
use velo_tests::content::{random_file, same_file};
use velo_tests::namespaces::{DEVICE, Link, link_or_skip};
use velo_tests::{Cluster, Settings, skip, wait_until};

/// Puts a file on the first node and returns its id.
fn put(cluster: &Cluster, bytes: u64) -> String {
    let source = cluster.path("source");
    random_file(&source, 1, bytes);
    let put = cluster.nodes[0].json(&["put", source.to_str().expect("UTF-8")]);
    put["id"].as_str().expect("an id").to_owned()
}

#[test]
fn content_is_transferred_over_xdp() {
    let description = "velod over xdp";
    let Some(link) = link_or_skip(9_000, description) else { return };
    // The probe has its own link, because the kernel releases a queue some time after its socket is closed.
    let Some(probe) = link_or_skip(9_000, description) else { return };
    let options = XdpOptions::new(DEVICE, (probe.b.v4, 7510).into());
    match probe.b.run(|| Xdp::open(&options).map(drop)) {
        Err(error @ (XdpError::Unsupported { .. } | XdpError::Privilege { .. })) => {
            return skip(&format!("{description}: {error}"));
        }
        opened => opened.expect("an XDP port"),
    }
    for trusted in [true, false] {
        let extra = format!("[fabric.xdp]\ninterface = \"{DEVICE}\"\n");
        let settings = Settings { fabric: Some("xdp"), trusted, extra, ..Settings::default() };
        let cluster = Cluster::at_ends(&link, &settings);
        let message = cluster.nodes[1].ok(&["status"]);
        assert!(message.contains("xdp 0 at 10.77.0.2:7510"), "the XDP port is not open:\n{message}");
        let id = put(&cluster, 64 << 20);
        // Transfers use TCP until the XDP probe has succeeded.
        wait_until("content comes over xdp", || {
            let dest = cluster.path("dest");
            cluster.nodes[1].ok(&["get", "--no-keep", &id, dest.to_str().expect("UTF-8")]);
            assert!(same_file(&cluster.path("source"), &dest));
            std::fs::remove_file(&dest).expect("the file exists");
            cluster.nodes[1].counter("fabric_received_bytes_total{fabric=\"xdp\"}") > 0
        });
        cluster.assert_carried_by("xdp");
    }
}

/// Blocks or unblocks UDP at the receiver. Returns whether nft succeeded.
fn block(link: &Link, blocked: bool) -> bool {
    let nft = |arguments: &[&str]| {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", link.b.name(), "nft"]).args(arguments);
        command.output().is_ok_and(|output| output.status.success())
    };
    if !blocked {
        return nft(&["delete", "table", "inet", "velo"]);
    }
    nft(&["add", "table", "inet", "velo"])
        && nft(&["add", "chain", "inet", "velo", "in", "{ type filter hook input priority 0; }"])
        && nft(&["add", "rule", "inet", "velo", "in", "udp", "sport", "7442-7505", "drop"])
}

#[test]
fn a_transfer_continues_when_udp_is_blocked() {
    let description = "packets that are blocked in mid-transfer";
    let Some(link) = link_or_skip(1_500, description) else { return };
    if !block(&link, true) || !block(&link, false) {
        return skip(&format!("{description}: nftables are missing"));
    }
    let slow = ["netns", "exec", link.a.name(), "tc", "qdisc", "add", "dev", DEVICE, "root", "tbf"];
    let rate = ["rate", "400mbit", "burst", "256kb", "latency", "20ms"];
    if !Command::new("ip").args(slow).args(rate).status().is_ok_and(|status| status.success()) {
        return skip(&format!("{description}: `tc … tbf` is missing"));
    }
    let cluster = Cluster::at_ends(&link, &Settings { fabric: Some("udp"), ..Settings::default() });
    let id = put(&cluster, 256 << 20);
    let node = &cluster.nodes[1];
    let dest = cluster.path("dest");
    let received =
        |fabric: &str| node.counter(&format!("fabric_received_bytes_total{{fabric=\"{fabric}\"}}"));
    let mut get = node.command(&["get", &id, dest.to_str().expect("UTF-8")]).spawn().expect("velo starts");
    wait_until("packets carry it", || received("udp") > 32 << 20);
    assert!(block(&link, true));
    let before = received("tcp");
    assert!(get.wait().expect("a child process").success(), "{}", node.log_tail());
    assert!(same_file(&cluster.path("source"), &dest));
    let rest = received("tcp") - before;
    assert!(rest > 32 << 20, "{rest} bytes came over TCP: {}", node.log_tail());
    assert!(node.counter("fabric_fallbacks_total") > 0);
    let message = node.ok(&["status"]);
    assert!(message.contains("udp to node"), "the operator is told: {message}");
    assert!(block(&link, false));
}

#[test]
fn tcp_takes_over_if_udp_only_trickles() {
    let description = "a network that lets UDP only trickle";
    let Some(link) = link_or_skip(1_500, description) else { return };
    // Packets never stop for the stall timeout, but a piece takes 40 seconds.
    let limit = format!(
        "tc qdisc add dev {DEVICE} root handle 1: htb && \
         tc class add dev {DEVICE} parent 1: classid 1:1 htb rate 10gbit quantum 60000 && \
         tc qdisc add dev {DEVICE} parent 1:1 tbf rate 200kbit burst 8kb latency 200ms && \
         nft 'add table inet velo; add chain inet velo out {{ type filter hook output priority 0; }}; \
         add rule inet velo out udp sport 7442-7505 meta priority set 1:1'"
    );
    let limited = Command::new("ip").args(["netns", "exec", link.a.name(), "sh", "-c", &limit]).status();
    if !limited.is_ok_and(|status| status.success()) {
        return skip(&format!("{description}: `tc … htb` or nftables are missing"));
    }
    let cluster = Cluster::at_ends(&link, &Settings { fabric: Some("udp"), ..Settings::default() });
    let id = put(&cluster, 8 << 20);
    let node = &cluster.nodes[1];
    let dest = cluster.path("dest");
    // The first transfer may end over TCP before UDP is validated.
    let gives_way = || {
        let mut get =
            node.command(&["get", "--no-keep", &id, velo_tests::text(&dest)]).spawn().expect("velo starts");
        wait_until("the transfer ends", || get.try_wait().expect("a child process").is_some());
        assert!(get.wait().expect("a child process").success(), "{}", node.log_tail());
        assert!(same_file(&cluster.path("source"), &dest));
        std::fs::remove_file(&dest).expect("the file exists");
        node.counter("fabric_fallbacks_total") > 0
    };
    let outcome = catch_unwind(AssertUnwindSafe(|| wait_until("UDP gives way", gives_way)));
    assert!(outcome.is_ok(), "receiver:\n{}\nsender:\n{}", node.log_tail(), cluster.nodes[0].log_tail());
}

#[test]
fn tcp_replaces_udp_where_the_network_limits_udp() {
    let description = "a network that limits the rate of UDP";
    let Some(link) = link_or_skip(9_000, description) else { return };
    // UDP gets the slow class. TCP has a limit too, because the comparison starts after five seconds of receiving:
    // a transfer takes at least a second on every machine.
    let limit = format!(
        "tc qdisc add dev {DEVICE} root handle 1: htb default 2 && \
         tc class add dev {DEVICE} parent 1: classid 1:1 htb rate 100mbit quantum 60000 && \
         tc class add dev {DEVICE} parent 1: classid 1:2 htb rate 2gbit burst 1mb cburst 1mb quantum 60000 && \
         nft 'add table inet velo; add chain inet velo out {{ type filter hook output priority 0; }}; \
         add rule inet velo out udp sport 7442-7505 meta priority set 1:1'"
    );
    let limited = Command::new("ip").args(["netns", "exec", link.a.name(), "sh", "-c", &limit]).status();
    if !limited.is_ok_and(|status| status.success()) {
        return skip(&format!("{description}: `tc … htb` or nftables are missing"));
    }
    let mut cluster = Cluster::at_ends(&link, &Settings { trusted: true, ..Settings::default() });
    let id = put(&cluster, 256 << 20);
    let source = cluster.path("source");
    let dest = cluster.path("dest");
    let get = |node: &velo_tests::Node| {
        node.ok(&["get", "--no-keep", &id, dest.to_str().expect("UTF-8")]);
        assert!(same_file(&source, &dest));
        std::fs::remove_file(&dest).expect("the file exists");
    };
    let node = &mut cluster.nodes[1];
    for _ in 0..100 {
        if node.counter("calibration_udp_bytes_per_second") == 0 {
            get(node);
        }
    }
    let udp = node.counter("calibration_udp_bytes_per_second");
    assert!((1..20_000_000).contains(&udp), "{udp} bytes a second: {}", node.log_tail());
    // TCP is many times faster, unless the machine is overloaded. The choice must follow the rates either way.
    let tcp = node.counter("calibration_tcp_bytes_per_second");
    assert!(tcp > 0, "TCP was not measured");
    let tcp_wins = udp / 110 <= tcp / 100;
    assert_eq!(node.counter("calibration_prefers_tcp") == 1, tcp_wins, "TCP {tcp} B/s, UDP {udp} B/s");
    let doctor = String::from_utf8_lossy(&node.run(&["doctor"]).stdout).into_owned();
    assert_eq!(doctor.contains("TCP is used"), tcp_wins, "{doctor}");

    node.stop();
    node.up(&[]);
    get(node);
    let received =
        |fabric: &str| node.counter(&format!("fabric_received_bytes_total{{fabric=\"{fabric}\"}}"));
    assert_eq!(node.counter("calibration_udp_bytes_per_second"), udp, "the result is kept");
    assert_eq!(
        received("tcp") > received("udp"),
        tcp_wins,
        "{} bytes over TCP, {} over UDP",
        received("tcp"),
        received("udp")
    );
}
