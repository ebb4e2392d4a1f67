//! Determines the addresses that this node advertises.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;

use velo_object::NodeId;

/// The fields of `run/velod.json` that the control service needs.
#[derive(serde::Deserialize)]
struct VelodJson {
    node: String,
    listen: Vec<SocketAddr>,
}

/// Returns velod's listening addresses from `run/velod.json`.
pub(crate) fn listen_addresses(ready: &Path, own: NodeId) -> Option<Vec<SocketAddr>> {
    let ready: VelodJson = serde_json::from_slice(&std::fs::read(ready).ok()?).ok()?;
    (ready.node == own.to_hex()).then_some(ready.listen)
}

/// Converts listening addresses to advertised ones.
#[derive(Debug, Clone)]
pub struct AddressResolver {
    configured: Vec<SocketAddr>,
    outward: IpAddr,
}

impl AddressResolver {
    /// Determines the local address from the kernel's route to `peer`, or from the default route. Sends
    /// nothing.
    pub(crate) fn new(configured: &[SocketAddr], peer: Option<&SocketAddr>) -> Self {
        // 192.0.2.1 is reserved (RFC 5737), so it selects the default route.
        let peer = peer.copied().unwrap_or_else(|| SocketAddr::from(([192, 0, 2, 1], 9)));
        let routes = || std::fs::read_to_string("/proc/net/route").unwrap_or_default();
        // An isolated network has no default route.
        let found = own_address(peer).or_else(|| own_address((local_network_address(&routes())?, 9).into()));
        Self { configured: configured.to_vec(), outward: found.unwrap_or(Ipv4Addr::LOCALHOST.into()) }
    }

    /// Returns the address at which peers reach a listener.
    pub(crate) fn resolve(&self, listen: SocketAddr) -> SocketAddr {
        let ip = if listen.ip().is_unspecified() { self.outward } else { listen.ip() };
        SocketAddr::new(ip, listen.port())
    }

    /// Returns the configured addresses, or else those of the listeners.
    pub(crate) fn advertised(&self, listens: &[SocketAddr]) -> Vec<SocketAddr> {
        if !self.configured.is_empty() {
            return self.configured.clone();
        }
        let mut addresses: Vec<SocketAddr> = listens.iter().map(|listen| self.resolve(*listen)).collect();
        addresses.dedup();
        addresses
    }
}

/// The address that the kernel would send to `peer` from.
fn own_address(peer: SocketAddr) -> Option<IpAddr> {
    let any: SocketAddr = if peer.is_ipv4() { ([0; 4], 0).into() } else { ([0u16; 8], 0).into() };
    let socket = UdpSocket::bind(any).ok()?;
    socket.connect(peer).ok()?;
    socket.local_addr().ok().map(|address| address.ip())
}

/// An address in the first network that this host is in, from the text of `/proc/net/route`.
fn local_network_address(routes: &str) -> Option<Ipv4Addr> {
    let networks = routes.lines().skip(1).filter_map(|line| {
        let number = |field: &str| u32::from_str_radix(field, 16).ok().map(u32::from_be);
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (network, gateway) = (number(fields.get(1)?)?, number(fields.get(2)?)?);
        (gateway == 0 && network != 0).then_some(network)
    });
    networks.map(|network| Ipv4Addr::from(network + 1)).next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configured_addresses_take_precedence() {
        let address = |text: &str| text.parse::<SocketAddr>().expect("an address");
        let found = AddressResolver::new(&[], Some(&address("127.0.0.1:9")));
        let listens = [address("0.0.0.0:7440"), address("127.0.0.1:7440"), address("[::1]:7440")];
        assert_eq!(found.advertised(&listens), [address("127.0.0.1:7440"), address("[::1]:7440")]);
        let configured = AddressResolver::new(&[address("10.1.2.3:1")], None);
        assert_eq!(configured.advertised(&listens), [address("10.1.2.3:1")]);
        assert_eq!(configured.resolve(address("10.9.9.9:5")), address("10.9.9.9:5"));
    }

    #[test]
    fn an_address_is_found_without_a_default_route() {
        let head = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n";
        let routes = format!("{head}eth0\t00000000\t0100000A\t0003\nhost0\t00004F0A\t00000000\t0001\n");
        assert_eq!(local_network_address(&routes), Some([10, 79, 0, 1].into()));
        assert_eq!(local_network_address(head), None);
    }

    #[test]
    fn only_this_nodes_velod_counts() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("velod.json");
        let own = NodeId::from_bytes([7; 32]);
        assert_eq!(listen_addresses(&path, own), None);
        std::fs::write(&path, format!("{{\"pid\":1,\"node\":\"{own}\",\"listen\":[\"127.0.0.1:5\"]}}"))
            .expect("written");
        assert_eq!(listen_addresses(&path, own), Some(vec!["127.0.0.1:5".parse().expect("an address")]));
        assert_eq!(listen_addresses(&path, NodeId::from_bytes([8; 32])), None);
        std::fs::write(&path, "{").expect("written");
        assert_eq!(listen_addresses(&path, own), None);
    }
}
