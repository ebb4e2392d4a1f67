//! Determines the addresses that this node advertises.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::Mutex;
use velo_config::{Config, HostPort, Paths};
use velo_object::NodeId;
use velo_order::Order as _;
use velo_peers::membership::MAX_ADDRESSES;
use velo_runtime::boxed;
use velo_socket::Member;

use super::interfaces::{HostAddresses, Network};

/// Time for which the addresses of a host name are reused.
const NAME_LIFETIME: Duration = Duration::from_secs(30);
/// The resolver turns to its second server after 5 s.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(7);

/// The fields of `run/velod.json` that the control service needs.
#[derive(serde::Deserialize)]
struct VelodJson {
    node: String,
    listen: Vec<SocketAddr>,
}

/// Returns velod's listening addresses from `run/velod.json`.
pub fn listen_addresses(ready: &Path, local_node: NodeId) -> Option<Vec<SocketAddr>> {
    let ready: VelodJson = serde_json::from_slice(&std::fs::read(ready).ok()?).ok()?;
    (ready.node == local_node.to_hex()).then_some(ready.listen)
}

/// Resolves a host name. The result is sorted, so it does not depend on the rotation of DNS records.
pub(crate) async fn lookup(name: &HostPort) -> Result<Vec<SocketAddr>, String> {
    let found = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host(name.to_string())).await;
    let found = found.map_err(|_| "the name server does not answer")?.map_err(|error| error.to_string())?;
    let mut addresses: Vec<SocketAddr> = found.collect();
    addresses.sort_unstable();
    addresses.dedup();
    Ok(addresses)
}

/// The addresses at which peers reach this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Advertised {
    /// Those of velod, best first.
    pub addresses: Vec<SocketAddr>,
    /// The address for gossip.
    pub gossip: SocketAddr,
    /// The network over which the node has joined. Addresses of peers in it are dialled first.
    pub(super) joined: Option<Network>,
}

/// Converts listening addresses to advertised ones.
#[derive(Debug)]
pub struct AddressResolver {
    paths: Paths,
    configured: Vec<HostPort>,
    /// The configured gossip address, or else that of the socket.
    gossip: SocketAddr,
    /// The addresses of the member that has admitted this node.
    seed: Vec<SocketAddr>,
    names: Mutex<HashMap<HostPort, (Instant, Vec<SocketAddr>)>>,
}

impl AddressResolver {
    /// Creates a resolver for this configuration.
    pub fn new(config: &Config, gossip_socket: SocketAddr, seeds: &[Member]) -> Self {
        Self {
            paths: config.paths(),
            configured: config.net.advertise.clone(),
            gossip: config.gossip.advertise.unwrap_or(gossip_socket),
            seed: seeds.first().map(|seed| seed.addresses.clone()).unwrap_or_default(),
            names: Mutex::default(),
        }
    }

    /// Returns the current addresses for velod's `listeners`.
    #[boxed]
    pub async fn advertised(&self, listeners: &[SocketAddr]) -> Advertised {
        let is_local = listeners.iter().all(|listener| listener.ip().is_loopback());
        let configured = self.configured.iter().map(|name| async move {
            let mut addresses = self.cached_lookup(name).await;
            // Debian resolves the host's own name to a loopback address.
            addresses.retain(|address| is_local || name.literal().is_some() || !address.ip().is_loopback());
            addresses
        });
        let configured = join_all(configured).await.concat();
        let host =
            if is_local { HostAddresses::default() } else { HostAddresses::read(&self.join_targets().await) };
        select(listeners, configured, self.gossip, &host)
    }

    async fn join_targets(&self) -> Vec<SocketAddr> {
        let mut targets = match self.paths.read_join_addresses().first() {
            Some(name) => self.cached_lookup(name).await,
            None => Vec::new(),
        };
        // Only the seed shows that the cluster is on loopback. The name may be this host's own, or a tunnel.
        targets.retain(|target| !target.ip().is_loopback());
        targets.extend(&self.seed);
        targets
    }

    /// Resolves a name. The last result stays valid while the name server fails.
    async fn cached_lookup(&self, name: &HostPort) -> Vec<SocketAddr> {
        let cached = self.names.lock().get(name).cloned();
        let previous = match cached {
            Some((resolved_at, addresses)) if resolved_at.elapsed() < NAME_LIFETIME => return addresses,
            cached => cached.map(|(_, addresses)| addresses),
        };
        let addresses = lookup(name).await.unwrap_or_else(|error| {
            if previous.is_none() {
                tracing::warn!(%name, error, "cannot resolve a host name; retrying");
            }
            previous.unwrap_or_default()
        });
        self.names.lock().insert(name.clone(), (Instant::now(), addresses.clone()));
        addresses
    }
}

/// Replaces wildcards with the host's addresses. Loopback addresses remain only if there are no others.
fn expand(listeners: &[SocketAddr], host: &HostAddresses) -> Vec<SocketAddr> {
    let (wildcards, mut addresses): (Vec<SocketAddr>, Vec<SocketAddr>) =
        listeners.iter().partition(|listener| listener.ip().is_unspecified());
    for ip in host.ips.iter().copied().chain([Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]) {
        let same_family = wildcards.iter().filter(|wildcard| wildcard.is_ipv4() == ip.is_ipv4());
        addresses.extend(same_family.map(|wildcard| SocketAddr::new(ip, wildcard.port())));
    }
    if addresses.iter().any(|address| !address.ip().is_loopback()) {
        addresses.retain(|address| !address.ip().is_loopback());
    }
    addresses.order_by_key(|address| host.joined.is_none_or(|network| network.ip != address.ip()));
    addresses
}

fn select(
    listeners: &[SocketAddr],
    configured: Vec<SocketAddr>,
    mut gossip: SocketAddr,
    host: &HostAddresses,
) -> Advertised {
    let own = expand(listeners, host);
    if gossip.ip().is_unspecified() {
        // A configured address of another host forwards a TCP port, but not necessarily the gossip port.
        let local = configured.iter().filter(|address| host.ips.contains(&address.ip())).chain(&own);
        let ip = local
            .map(SocketAddr::ip)
            .chain(host.ips.iter().copied())
            .find(|ip| ip.is_ipv4() || gossip.is_ipv6());
        gossip.set_ip(ip.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)));
    }
    let mut addresses = if configured.is_empty() { own } else { configured };
    let mut seen = HashSet::new();
    addresses.retain(|address| seen.insert(*address));
    addresses.truncate(MAX_ADDRESSES);
    Advertised { addresses, gossip, joined: host.joined }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> Vec<T> {
        text.split_whitespace().map(|word| word.parse().expect("an address")).collect()
    }

    #[test]
    fn advertises_the_usable_addresses_of_the_listeners() {
        let ips: Vec<IpAddr> = list("10.9.0.1 10.1.0.1 fd00::1 10.9.0.1");
        let host = HostAddresses { joined: Some(Network { ip: ips[0], prefix_bits: 24 }), ips };
        for (listeners, configured, addresses, gossip) in [
            ("0.0.0.0:1 [::]:1", "", "10.9.0.1:1 10.1.0.1:1 [fd00::1]:1", "10.9.0.1:5"),
            ("[::]:1", "", "[fd00::1]:1", "[fd00::1]:5"),
            ("127.0.0.1:1 [::1]:1", "", "127.0.0.1:1 [::1]:1", "127.0.0.1:5"),
            ("127.0.0.1:1 10.1.0.1:1 10.9.0.1:2", "", "10.9.0.1:2 10.1.0.1:1", "10.9.0.1:5"),
            ("0.0.0.0:1", "10.1.0.1:1", "10.1.0.1:1", "10.1.0.1:5"),
            ("0.0.0.0:1", "192.0.2.1:9", "192.0.2.1:9", "10.9.0.1:5"),
        ] {
            let advertised = select(&list(listeners), list(configured), list("[::]:5")[0], &host);
            assert_eq!((advertised.addresses, advertised.gossip), (list(addresses), list(gossip)[0]));
        }
    }

    #[test]
    fn a_member_of_a_cluster_on_loopback_advertises_only_loopback() {
        let host = HostAddresses::read(&list("127.0.0.1:9"));
        assert_eq!(expand(&list("0.0.0.0:1"), &host), list("127.0.0.1:1"));
    }

    #[tokio::test]
    async fn a_join_address_on_loopback_does_not_hide_the_first_node() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut config = Config::default();
        config.node.data_dir = dir.path().to_owned();
        std::fs::create_dir(config.paths().identity_dir()).expect("created");
        std::fs::write(config.paths().join_addresses(), "127.0.1.1:7440\n").expect("written");
        let resolver = AddressResolver::new(&config, list("[::]:5")[0], &[]);
        assert!(resolver.join_targets().await.is_empty());
    }

    #[test]
    fn ignores_the_ready_file_of_another_node() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("velod.json");
        let local_node = NodeId::from_bytes([7; 32]);
        assert_eq!(listen_addresses(&path, local_node), None);
        std::fs::write(
            &path,
            format!("{{\"pid\":1,\"node\":\"{local_node}\",\"listen\":[\"127.0.0.1:5\"]}}"),
        )
        .expect("written");
        assert_eq!(
            listen_addresses(&path, local_node),
            Some(vec!["127.0.0.1:5".parse().expect("an address")])
        );
        assert_eq!(listen_addresses(&path, NodeId::from_bytes([8; 32])), None);
        std::fs::write(&path, "{").expect("written");
        assert_eq!(listen_addresses(&path, local_node), None);
    }
}
