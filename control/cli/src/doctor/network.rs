//! Network checks: the protocols that pass between zones, and the measured packet size.

use std::collections::BTreeMap;

use velo_api::{NetworkPathView, NetworkView, routes};
use velo_context::node::Node;
use velo_context::output;

use super::{Finding, Verdict};

/// A smaller path MTU indicates a tunnel or a misconfigured route.
const ETHERNET_MTU: u16 = 1_500;

pub(super) fn check(node: &Node) -> Vec<Finding> {
    let paths = match node.control().and_then(|control| control.send(routes::TestNetwork::request())) {
        Ok(NetworkView { paths }) => paths,
        Err(error) => {
            return vec![Finding::new(
                Verdict::Hint,
                "zones",
                format!("not measured: {error:#}"),
                "try again",
            )];
        }
    };
    // Paths with the same result share a line.
    let mut groups = BTreeMap::<_, Vec<&NetworkPathView>>::new();
    for path in &paths {
        let key = (&path.from_zone, &path.to_zone, path.tcp, path.session, path.packet_bytes);
        groups.entry(key).or_default().push(path);
    }
    groups.values().map(|group| check_protocols(group)).chain(check_packet_size(&paths)).collect()
}

fn check_protocols(group: &[&NetworkPathView]) -> Finding {
    let path = group[0];
    let tcp = match (path.tcp, path.session) {
        (true, true) => "TCP",
        (true, false) => "TCP, but requests get no answer",
        (false, true) => "TCP only from the other side or through other members",
        (false, false) => "no TCP",
    };
    let udp = path.packet_bytes.map_or("no UDP".to_owned(), |bytes| format!("UDP with {bytes} bytes"));
    let targets = output::name_list(group.iter().map(|path| path.to.as_str()));
    let message =
        format!("{} -> {}: {tcp}, {udp} ({} to {targets})", path.from_zone, path.to_zone, path.from);
    if !path.session {
        let remedy = "check that the nodes run, and allow TCP to the port of `net.listen` in one direction";
        Finding::new(Verdict::Warning, "zones", message, remedy)
    } else if path.tcp && path.packet_bytes.is_none() {
        let remedy = "none is needed; to use UDP, allow the ports of `gossip.listen` and `fabric.udp.listen`";
        Finding::new(Verdict::Hint, "zones", message, remedy)
    } else {
        Finding::good("zones", message)
    }
}

fn check_packet_size(paths: &[NetworkPathView]) -> Option<Finding> {
    let measured: Vec<_> = paths.iter().filter_map(|path| Some((path.packet_bytes?, path))).collect();
    let &(bytes, path) = measured.iter().min_by_key(|(bytes, _)| *bytes)?;
    if bytes >= ETHERNET_MTU {
        let count = output::count(measured.len() as u64, "path");
        return Some(Finding::good("packet size", format!("at least {bytes} bytes, measured on {count}")));
    }
    let message = format!("only packets of up to {bytes} bytes get from {} to {}", path.from, path.to);
    let remedy = "look for a tunnel or a wrong MTU on the route (`tracepath ADDRESS`)";
    Some(Finding::new(Verdict::Hint, "packet size", message, remedy))
}
