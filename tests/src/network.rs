//! Sites of hosts behind one router, in network namespaces without a route to anything else.
//!
//! Site `S` is the router's bridge `siteS`. Its host `N` has the addresses `10.S.0.N` and `fd00:S::N` on the
//! device `ethS`.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::namespaces::End;
use crate::{Node, Settings, has_program, skip, wait_until};

/// The IP version of a host in one site.
#[derive(Debug, Clone, Copy)]
pub enum Family {
    /// IPv4 only.
    V4,
    /// IPv6 only.
    V6,
}

/// The router and its sites.
pub struct Network {
    /// The router's namespace.
    pub router: End,
    scratch: tempfile::TempDir,
}

/// A node with the default listening addresses, in its own namespace.
pub struct Host {
    /// The node.
    pub node: Node,
    /// Its namespace.
    pub end: End,
}

/// Runs a shell script in a namespace. Panics if it fails.
pub fn shell(end: &End, script: &str) {
    let output = Command::new("ip").args(["netns", "exec", end.name(), "sh", "-ec", script]).output();
    let output = output.expect("ip starts");
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
}

impl Network {
    /// Creates the sites 1 to `sites`, or reports the test as skipped.
    pub fn new_or_skip(sites: u8) -> Option<Self> {
        let Some(router) = End::alone(0).ok().filter(|_| has_program("nft")) else {
            skip("sites behind a router need root, iproute2 and nftables");
            return None;
        };
        shell(
            &router,
            &format!(
                "cd /proc/sys/net
                 echo 1 >ipv4/ip_forward; echo 1 >ipv6/conf/all/forwarding; echo 0 >ipv6/conf/default/accept_dad
                 for s in $(seq {sites}); do
                   ip link add site$s address 02:00:00:00:00:$s up type bridge mcast_snooping 0
                   ip address add 10.$s.0.254/24 dev site$s; ip address add fd00:$s::fe/64 dev site$s nodad
                 done"
            ),
        );
        Some(Self { router, scratch: Settings::default().scratch() })
    }

    /// A path in the scratch directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    /// Adds an nftables rule for the packets that the router forwards.
    pub fn filter(&self, rule: &str) {
        let chain = "add table inet f; add chain inet f c { type filter hook forward priority 0; }";
        shell(&self.router, &format!("nft '{chain}; add rule inet f c {rule}'"));
    }

    /// Puts a site behind NAT: its hosts can connect to other sites, but not the other way round.
    pub fn masquerade(&self, site: u8) {
        let chain = "add table ip n; add chain ip n c { type nat hook postrouting priority 100; }";
        let rule = format!("ip saddr 10.{site}.0.0/24 ip daddr != 10.{site}.0.0/24 masquerade random");
        shell(&self.router, &format!("nft '{chain}; add rule ip n c {rule}'"));
        self.filter(&format!("iifname != site{site} oifname site{site} ct state new drop"));
    }

    /// Creates a host with a default route, without starting its node. The node's name is `hS-N`, and its
    /// zone is `siteS`.
    pub fn host(&self, site: u8, number: u8, family: Family) -> Host {
        let end = End::alone(number).expect("a namespace");
        let name = format!("h{site}-{number}");
        let mut node = Node::new(&self.path(&name), &Settings::default());
        let config = format!("[node]\nname = \"{name}\"\nzone = \"site{site}\"\n");
        fs::write(node.dir.join("velo.toml"), config).expect("its configuration");
        node.enter = ["ip", "netns", "exec", end.name()].map(str::to_owned).into();
        let host = Host { node, end };
        self.plug(&host, site, number, family);
        let router = match family {
            Family::V4 => format!("10.{site}.0.254"),
            Family::V6 => format!("fd00:{site}::fe"),
        };
        shell(&host.end, &format!("ip link set lo up; ip route add default via {router}"));
        host
    }

    /// Connects a host to a site.
    pub fn plug(&self, host: &Host, site: u8, number: u8, family: Family) {
        let port = format!("v{site}-{number}");
        let namespace = host.end.name();
        let pair = format!("type veth peer name eth{site} netns {namespace}");
        shell(&self.router, &format!("ip link add {port} master site{site} {pair}; ip link set {port} up"));
        let address = match family {
            Family::V4 => format!("10.{site}.0.{number}/24"),
            Family::V6 => format!("fd00:{site}::{number}/64 nodad"),
        };
        shell(&host.end, &format!("ip address add {address} dev eth{site}; ip link set eth{site} up"));
    }
}

/// Creates a join token on a node that holds the authority.
pub fn join_token(authority: &Node) -> String {
    authority.json(&["cluster", "token"])["token"].as_str().expect("a token").to_owned()
}

/// Returns the entry of `velo peers` on `observer` for a running node, or null.
pub fn peer_entry(observer: &Node, subject: &Node) -> Value {
    let peers = observer.json(&["peers"]);
    let id = subject.id();
    let mut peers = peers["peers"].as_array().expect("a list").iter();
    peers.find(|peer| peer["node"] == id).cloned().unwrap_or_default()
}

/// Waits until these nodes see each other alive, and have sessions.
pub fn wait_until_connected(nodes: &[&Node]) {
    for observer in nodes {
        for subject in nodes {
            wait_until(&format!("{} reaches {}", observer.dir.display(), subject.dir.display()), || {
                let peer = peer_entry(observer, subject);
                peer["this"] == true || peer["state"] == "alive" && peer["fabric"].is_string()
            });
        }
    }
}
