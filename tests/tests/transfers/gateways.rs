//! Clusters whose zones are connected by NAT and gateways, and nodes without a route to an origin.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use velo_tests::content::{random_file, same_file};
use velo_tests::network::Family::{V4, V6};
use velo_tests::network::{Host, Network, join_token, peer_entry, shell, wait_until_connected};
use velo_tests::repository::{Author, git, refs};
use velo_tests::{Node, full, skip, text, wait_until};

/// The limit of each zone for each other zone.
const LIMIT_BYTES_PER_S: u64 = 10_000_000;
/// Positions in [`Zones::hosts`].
const OPEN: usize = 0;
const BEHIND_NAT: usize = 1;
const GATEWAYS: [usize; 2] = [3, 4];
const IPV6_ONLY: usize = 5;

/// Site 1 is open. Site 2 is behind NAT without UDP. Site 3 has only IPv6, and its two gateways reach site 1
/// by TCP over the uplink `site4`.
struct Zones {
    hosts: Vec<Host>,
    network: Network,
}

impl Zones {
    fn start(limit_bytes_per_s: u64) -> Option<Self> {
        let network = Network::new_or_skip(4)?;
        let mut layout = vec![(1, 1, V4), (2, 1, V4), (2, 2, V4), (3, 1, V6), (3, 2, V6), (3, 3, V6)];
        if full() {
            layout.extend([(1, 2, V4), (3, 4, V6)]);
        }
        let mut hosts: Vec<_> =
            layout.iter().map(|&(site, n, family)| network.host(site, n, family)).collect();
        for (number, gateway) in (1..).zip(GATEWAYS) {
            network.plug(&hosts[gateway], 4, number, V4);
            shell(&hosts[gateway].end, "ip route add default via 10.4.0.254");
        }
        network.masquerade(2);
        network.filter("iifname site2 oifname site4 drop");
        for site in [2, 4] {
            network.filter(&format!("iifname site{site} oifname site1 meta l4proto udp drop"));
            network.filter(&format!("iifname site1 oifname site{site} meta l4proto udp drop"));
        }
        let limit = format!("net.limits.zones=*={}", limit_bytes_per_s * 8);
        hosts[OPEN].node.up(&["--init", "--set", &limit]);
        for (index, (site, ..)) in layout.into_iter().enumerate().skip(1) {
            // The gateways do not hold the authority.
            let is_inner = site == 3 && !GATEWAYS.contains(&index);
            let address = if is_inner { "[fd00:3::1]:7440" } else { "10.1.0.1:7440" };
            let token = join_token(&hosts[OPEN].node);
            hosts[index].node.up(&["--join", address, "--token", &token, "--set", &limit]);
            if index == GATEWAYS[0] {
                wait_until_connected(&[&hosts[OPEN].node, &hosts[index].node]);
            }
        }
        let zones = Self { hosts, network };
        for node in zones.nodes() {
            wait_until("all nodes see each other", || {
                node.ok(&["peers"]).matches(" alive ").count() == zones.hosts.len()
            });
        }
        Some(zones)
    }

    fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.hosts.iter().map(|host| &host.node)
    }

    fn put(&self, index: usize, seed: u64, bytes: u64) -> String {
        let name = format!("content{seed}");
        let source = self.network.path(&format!("content{seed}"));
        random_file(&source, seed, bytes);
        self.hosts[index].node.ok(&["put", text(&source), "--name", &name]);
        for node in self.nodes() {
            wait_until("the name arrives", || node.ok(&["ref", "ls"]).contains(&name));
        }
        name
    }

    /// Returns the bytes that the router has exchanged with sites 2 and 3, in both directions.
    fn link_bytes(&self) -> [u64; 2] {
        [2, 4].map(|site| {
            let files = ["rx", "tx"].map(|name| format!("/sys/class/net/site{site}/statistics/{name}_bytes"));
            let cat = ["netns", "exec", self.network.router.name(), "cat"];
            let output = Command::new("ip").args(cat).args(files).output().expect("ip starts");
            String::from_utf8_lossy(&output.stdout)
                .lines()
                .map(|line| line.parse::<u64>().expect("a count"))
                .sum()
        })
    }

    /// Warms all nodes. Returns the copies that each link carried, and its rate without the start and the end.
    fn warm(&self, source: usize, seed: u64, bytes: u64) -> [(f64, f64); 2] {
        let name = self.put(source, seed, bytes);
        let before = self.link_bytes();
        let mut samples = Vec::new();
        let mut warm =
            self.hosts[source].node.command(&["warm", &name, "--nodes", "all"]).spawn().expect("velo");
        wait_until("all nodes are warm", || {
            std::thread::sleep(Duration::from_millis(200));
            let has_ended = warm.try_wait().expect("a child").is_some();
            samples.push((self.link_bytes(), Instant::now()));
            has_ended
        });
        assert!(warm.wait().expect("a child").success() && self.nodes().all(|node| holds(node, &name)));
        [0, 1].map(|link| {
            let [(first, start), (last, end)] = [bytes / 10, bytes * 9 / 10].map(|mark| {
                *samples.iter().find(|(counts, _)| counts[link] >= before[link] + mark).expect("traffic")
            });
            let copies = (samples[samples.len() - 1].0[link] - before[link]) as f64 / bytes as f64;
            (copies, (last[link] - first[link]) as f64 / (end - start).as_secs_f64())
        })
    }

    fn replicate(&self) {
        let name = self.put(IPV6_ONLY, 2, 100_000);
        self.hosts[BEHIND_NAT].node.ok(&["replicate", &name, "--copies", &self.hosts.len().to_string()]);
        self.nodes().for_each(|node| wait_until("the policy is met", || holds(node, &name)));
    }

    fn push(&self) {
        let origin = self.network.path("origin.git");
        let mut author = Author::new(&self.network.path("work"), 1);
        author.write("main", 2);
        git(author.dir(), &["clone", "--quiet", "--mirror", text(author.dir()), text(&origin)]);
        self.hosts[IPV6_ONLY].node.ok(&["repo", "add", text(&origin), "--name", "project"]);
        author.write("main", 2);
        git(author.dir(), &["push", "--quiet", text(&origin), "main"]);
        for copy in self.nodes().map(|node| node.dir.join("data/repositories/project.git")) {
            wait_until("the push arrives", || copy.is_dir() && refs(&copy) == refs(&origin));
        }
    }

    /// Lets the gateway that carries a transfer fail.
    fn lose_gateway(&mut self, fail: impl FnOnce(&mut Host)) {
        let name = self.put(BEHIND_NAT, 3, 24 << 20);
        let copy = self.network.path("copy");
        let relayed = |gateway: usize| self.hosts[gateway].node.counter("relay_bytes_total");
        let before = GATEWAYS.map(|gateway| (gateway, relayed(gateway)));
        let mut get = self.hosts[IPV6_ONLY].node.command(&["get", &name, text(&copy)]).spawn().expect("velo");
        let busy = || before.into_iter().find(|(gateway, bytes)| relayed(*gateway) > bytes + (2 << 20));
        wait_until("a gateway carries the content", || busy().is_some());
        let (gateway, _) = busy().expect("a gateway");
        fail(&mut self.hosts[gateway]);
        assert!(get.wait().expect("a child").success());
        assert!(same_file(&self.network.path(&name), &copy));
    }
}

fn holds(node: &Node, name: &str) -> bool {
    let status = serde_json::from_slice::<serde_json::Value>(&node.run(&["--json", "stat", name]).stdout);
    status.is_ok_and(|status| status["here"]["complete"] == true)
}

#[test]
fn names_policies_content_and_pushes_reach_three_zones() {
    let Some(mut zones) = Zones::start(LIMIT_BYTES_PER_S) else { return };
    wait_until("doctor reaches all members", || {
        let doctor = zones.hosts[IPV6_ONLY].node.run(&["--json", "doctor"]);
        String::from_utf8_lossy(&doctor.stdout).contains("other nodes can be reached")
    });
    zones.warm(OPEN, 1, 8 << 20);
    let received = |host: &Host| host.node.counter("zone_received_bytes_total{zone=\"site1\"}");
    assert!(zones.hosts.iter().map(received).sum::<u64>() >= 8 << 20);
    let inner = &zones.hosts[IPV6_ONLY].node;
    assert_eq!(inner.counter("zone_limit_bytes_per_second{zone=\"site1\"}"), LIMIT_BYTES_PER_S);
    wait_until("the session is relayed", || peer_entry(inner, &zones.hosts[OPEN].node)["fabric"] == "relay");
    zones.replicate();
    zones.push();
    wait_until("a round trip is known", || inner.counter("zone_round_trip_microseconds{zone=\"site1\"}") > 0);
    zones.lose_gateway(|gateway| gateway.node.kill());
}

/// Checks the shares and rates, which need a machine that is not overloaded.
#[test]
fn links_carry_one_copy_at_their_limit() {
    if !full() {
        return skip("the traffic between zones is only measured in the full run");
    }
    for (limit, source) in [(LIMIT_BYTES_PER_S, OPEN), (LIMIT_BYTES_PER_S, BEHIND_NAT), (0, IPV6_ONLY)] {
        let Some(mut zones) = Zones::start(limit) else { return };
        for (copies, rate) in zones.warm(source, 1, 128 << 20) {
            println!("from host {source}: {copies:.3} copies at {rate:.0} bytes/s");
            assert!((1.0..=1.1).contains(&copies));
            assert!(limit == 0 || (0.9..=1.1).contains(&(rate / limit as f64)));
        }
        if source == OPEN {
            assert!(zones.hosts[OPEN].node.ok(&["status", "--counters"]).contains("zone_loss_ppm"));
            zones.lose_gateway(|gateway| shell(&gateway.end, "ip link set eth3 down; ip link set eth4 down"));
        }
    }
}

#[test]
fn a_member_reads_urls_for_a_node_without_a_route() {
    // Serves the current directory until its standard input closes.
    const SERVER: &str = "import http.server as h, socketserver as s, sys, threading as t
server = s.ThreadingTCPServer(('10.2.0.1', 80), h.SimpleHTTPRequestHandler)
t.Thread(target=server.serve_forever, daemon=True).start(); open('ready', 'w'); sys.stdin.read()";
    let Some(network) = Network::new_or_skip(2) else { return };
    let [mut login, mut compute, origin] =
        [(1, 1), (1, 2), (2, 1)].map(|(site, n)| network.host(site, n, V4));
    shell(&compute.end, "ip route add unreachable 10.2.0.0/24");
    let mut command = Command::new("ip");
    command.args(["netns", "exec", origin.end.name(), "python3", "-c", SERVER]);
    let mut server = command
        .current_dir(&origin.node.dir)
        .stdin(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("python3");
    login.node.up(&["--init"]);
    compute.node.up(&["--join", "10.1.0.1:7440", "--token", &join_token(&login.node)]);
    wait_until_connected(&[&login.node, &compute.node]);
    wait_until("the server listens", || origin.node.dir.join("ready").exists());

    let file = origin.node.dir.join("file");
    let copy = network.path("copy");
    for bytes in [2 << 20, 1000] {
        random_file(&file, bytes, bytes);
        compute.node.ok(&["get", "http://10.2.0.1/file", text(&copy)]);
        assert!(same_file(&file, &copy));
        std::fs::remove_file(&copy).expect("removed");
    }
    let missing = compute.node.run(&["get", "http://10.2.0.1/missing", text(&copy)]);
    assert!(String::from_utf8_lossy(&missing.stderr).contains("there is nothing at"), "{missing:?}");
    server.wait().expect("the server ends");
}
