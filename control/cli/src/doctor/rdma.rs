//! Checks that the RDMA ports of this host are up, have an address, and have a route to the members.

use std::net::{IpAddr, SocketAddr};

use velo_context::output;
use velod::rdma::{Address, AddressKind, addresses, enabled_devices, select_route};

use super::{Finding, Verdict};

const SUBJECT: &str = "rdma";

/// A device's port with an address.
struct Port {
    name: String,
    active: bool,
    address: String,
    /// Number of members to which the port has a route.
    routable_members: usize,
}

/// Runs the checks. `members` has one address for each other node.
pub(super) fn check(settings: &velo_config::Rdma, members: &[SocketAddr]) -> Vec<Finding> {
    let devices = std::fs::read_dir("/sys/class/infiniband").map_or(0, Iterator::count);
    let mut ports: Vec<Port> = Vec::new();
    let enabled = enabled_devices(settings);
    for local_address in addresses().into_iter().filter(|address| enabled.contains(&address.port)) {
        let name = local_address.port.to_string();
        // The best address of each port comes first.
        if ports.iter().all(|port| port.name != name) {
            let has_route = |member: &&SocketAddr| {
                select_route(std::slice::from_ref(&local_address), &[gid(member.ip())]).is_some()
            };
            let routable_members = members.iter().filter(has_route).count();
            ports.push(Port {
                active: local_address.port.is_active(),
                address: describe(&local_address),
                name,
                routable_members,
            });
        }
    }
    // The node itself reports a device list that selects nothing.
    if settings.trusted && devices > 0 && enabled.is_empty() {
        return Vec::new();
    }
    evaluate(settings.trusted, devices, &ports, members.len())
}

fn gid(ip: IpAddr) -> [u8; 16] {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    }
}

fn describe(local_address: &Address) -> String {
    let kind = match local_address.kind {
        AddressKind::RoceV2 => "RoCE v2",
        AddressKind::RoceV1 => "RoCE v1",
        AddressKind::InfiniBand if local_address.port.is_efa() => "EFA",
        AddressKind::InfiniBand => "InfiniBand",
        AddressKind::Libfabric => "libfabric",
    };
    format!("{} ({kind}, GID index {})", local_address.ip, local_address.gid_index)
}

fn evaluate(trusted: bool, devices: usize, ports: &[Port], members: usize) -> Vec<Finding> {
    match (trusted, devices) {
        (false, 0) => return Vec::new(),
        (true, 0) => {
            let message = "`fabric.rdma.trusted` turns RDMA on, but this host has no RDMA device";
            let remedy = "load the driver of the card (`rdma link` lists devices), or remove the key";
            return vec![Finding::new(Verdict::Warning, SUBJECT, message, remedy)];
        }
        (false, _) => {
            let message = "this host has RDMA devices, but Velo does not use them";
            let remedy = "set `fabric.rdma.trusted = true` on all nodes if their RDMA network is trusted: traffic is not encrypted there";
            return vec![Finding::new(Verdict::Hint, SUBJECT, message, remedy)];
        }
        (true, _) => {}
    }
    if ports.is_empty() {
        let message = "no port of the RDMA devices has an address (GID)";
        let remedy =
            "give the network interface of the device an IP address; InfiniBand also needs a subnet manager";
        return vec![Finding::new(Verdict::Warning, SUBJECT, message, remedy)];
    }
    let finding = |Port { name, active, address, routable_members }: &Port| {
        let message = format!("{name} has {address}");
        if !active {
            let remedy = "run `ip link set INTERFACE up`; `rdma link` shows the state";
            Finding::new(Verdict::Warning, SUBJECT, format!("{message}, but its link is down"), remedy)
        } else if *routable_members == 0 && members > 0 {
            let message = format!("{message}, but no route to the addresses of other nodes");
            let remedy = "this is correct for a separate RDMA network; otherwise check `ip route`";
            Finding::new(Verdict::Hint, SUBJECT, message, remedy)
        } else if members == 0 {
            Finding::good(SUBJECT, message)
        } else {
            Finding::good(
                SUBJECT,
                format!(
                    "{message} and reaches {routable_members} of {}",
                    output::count(members as u64, "other node")
                ),
            )
        }
    };
    ports.iter().map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_are_reported_only_if_rdma_is_enabled_or_present() {
        let port = |active, routable_members| {
            let name = "rxe0:1".to_owned();
            let address = "10.1.0.1 (RoCE v2, GID index 1)".to_owned();
            vec![Port { name, active, address, routable_members }]
        };
        let verdicts = |trusted, devices, ports: &[Port]| -> Vec<Verdict> {
            evaluate(trusted, devices, ports, 2).iter().map(|finding| finding.verdict).collect()
        };
        assert_eq!(verdicts(false, 0, &[]), []);
        assert_eq!(verdicts(false, 1, &port(true, 2)), [Verdict::Hint]);
        assert_eq!(verdicts(true, 0, &[]), [Verdict::Warning]);
        assert_eq!(verdicts(true, 1, &[]), [Verdict::Warning], "no address");
        assert_eq!(verdicts(true, 1, &port(false, 2)), [Verdict::Warning], "down");
        assert_eq!(verdicts(true, 1, &port(true, 0)), [Verdict::Hint], "no route");
        assert_eq!(verdicts(true, 1, &port(true, 2)), [Verdict::Good]);
    }
}
