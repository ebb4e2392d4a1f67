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
pub(crate) fn listen_addresses(ready: &Path, local_node: NodeId) -> Option<Vec<SocketAddr>> {
    let ready: VelodJson = serde_json::from_slice(&std::fs::read(ready).ok()?).ok()?;
    (ready.node == local_node.to_hex()).then_some(ready.listen)
}

/// Converts listening addresses to advertised ones.
#[derive(Debug, Clone)]
pub struct AddressResolver {
    configured: Vec<SocketAddr>,
    source_ip: IpAddr,
}

impl AddressResolver {
    /// Determines the local address from the kernel's route to `peer`, or from the default route. Sends
    /// nothing.
    pub(crate) fn new(configured: &[SocketAddr], peer: Option<&SocketAddr>) -> Self {
        // 192.0.2.1 is reserved (RFC 5737), so it selects the default route.
        let peer = peer.copied().unwrap_or_else(|| SocketAddr::from(([192, 0, 2, 1], 9)));
        let routes = || std::fs::read_to_string("/proc/net/route").unwrap_or_default();
        // An isolated network has no default route.
        let source_ip =
            source_address(peer).or_else(|| source_address((local_network_address(&routes())?, 9).into()));
        Self { configured: configured.to_vec(), source_ip: source_ip.unwrap_or(Ipv4Addr::LOCALHOST.into()) }
    }

    /// Returns the address at which peers reach a listener.
    pub(crate) fn resolve(&self, listen: SocketAddr) -> SocketAddr {
        let ip = if listen.ip().is_unspecified() { self.source_ip } else { listen.ip() };
        SocketAddr::new(ip, listen.port())
    }

    /// Returns the configured addresses, or else those of the listeners.
    pub(crate) fn advertised(&self, listeners: &[SocketAddr]) -> Vec<SocketAddr> {
        if !self.configured.is_empty() {
            return self.configured.clone();
        }
        let mut addresses: Vec<SocketAddr> = listeners.iter().map(|listen| self.resolve(*listen)).collect();
        addresses.dedup();
        addresses
    }
}

/// Returns the source address that the kernel selects for `peer`.
fn source_address(peer: SocketAddr) -> Option<IpAddr> {
    let any: SocketAddr = if peer.is_ipv4() { ([0; 4], 0).into() } else { ([0u16; 8], 0).into() };
    let socket = UdpSocket::bind(any).ok()?;
    socket.connect(peer).ok()?;
    socket.local_addr().ok().map(|address| address.ip())
}

/// Returns an address in the first directly connected network, from the text of `/proc/net/route`.
fn local_network_address(routes: &str) -> Option<Ipv4Addr> {
    let networks = routes.lines().skip(1).filter_map(|line| {
        let parse_hex = |field: &str| u32::from_str_radix(field, 16).ok().map(u32::from_be);
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (network, gateway) = (parse_hex(fields.get(1)?)?, parse_hex(fields.get(2)?)?);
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
        let resolver = AddressResolver::new(&[], Some(&address("127.0.0.1:9")));
        let listeners = [address("0.0.0.0:7440"), address("127.0.0.1:7440"), address("[::1]:7440")];
        assert_eq!(resolver.advertised(&listeners), [address("127.0.0.1:7440"), address("[::1]:7440")]);
        let configured = AddressResolver::new(&[address("10.1.2.3:1")], None);
        assert_eq!(configured.advertised(&listeners), [address("10.1.2.3:1")]);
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
