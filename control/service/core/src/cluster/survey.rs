//! Measures which zones reach which, by which protocol, and with which packet size.
//!
//! One member of each zone tests its paths to a sample of all zones, so the cost does not grow with the number
//! of members.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery};
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout, timeout_at};
use velo_api::{NetworkPathView, NetworkView};
use velo_object::NodeId;
use velo_order::Order as _;
use velo_peers::membership::{Echo, EchoKind, MAX_ECHO_BYTES, MAX_SURVEYED, NetworkRequest, PathReport};
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_runtime::{boxed, now_ms};

use super::Cluster;
use super::interfaces::unspecified_for;
use crate::peers::CALL_TIMEOUT;

/// Timeout of another member's survey.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for finding a working TCP address of a member.
const TCP_TIMEOUT: Duration = Duration::from_secs(7);
/// Wait for the replies to one round of echoes.
const ROUND_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of rounds.
const MAX_ROUNDS: usize = 16;
/// The search ends after this many rounds without progress, so that loss is not mistaken for a limit.
const MAX_IDLE_ROUNDS: usize = 3;
/// The sizes of the first round: the minimums of IPv4 and IPv6, Ethernet, and jumbo frames.
const COMMON_SIZES: [u16; 4] = [576, 1280, 1500, MAX_ECHO_BYTES];

/// Measures the paths between all zones.
#[boxed]
pub async fn survey_zones(cluster: &Cluster) -> NetworkView {
    let (sources, targets) = sample(cluster);
    let survey = |source: NodeId| {
        let targets: Vec<NodeId> = targets.iter().copied().filter(|target| *target != source).collect();
        async move {
            let request = PeerRequest::Network(NetworkRequest::Survey(targets.clone()));
            let reports = match cluster.peers.request(source, &request, SURVEY_TIMEOUT).await {
                Ok(PeerResponse::Paths(reports)) => reports,
                // This node's own survey shows that the member does not answer.
                _ => Vec::new(),
            };
            targets.into_iter().zip(reports).map(move |(target, report)| (source, target, report))
        }
    };
    let reports = join_all(sources.into_iter().map(survey)).await;
    let roster = cluster.roster();
    let view = |(source, target, report): (NodeId, NodeId, PathReport)| {
        let from = &roster.get(&source)?.member.record;
        let to = &roster.get(&target)?.member.record;
        Some(NetworkPathView {
            from: from.name.clone(),
            from_zone: from.zone.clone(),
            to: to.name.clone(),
            to_zone: to.zone.clone(),
            tcp: report.tcp,
            session: report.session,
            packet_bytes: report.packet_bytes,
        })
    };
    NetworkView { paths: reports.into_iter().flatten().filter_map(view).collect() }
}

/// Returns the member that measures for each zone, and the targets, which are spread evenly over the zones.
fn sample(cluster: &Cluster) -> (Vec<NodeId>, Vec<NodeId>) {
    let roster = cluster.roster();
    let mut members: Vec<_> = roster.iter().filter(|entry| cluster.is_active(entry)).collect();
    members
        .order_by_key(|entry| (entry.member.node() != cluster.node, !roster.is_alive(&entry.member.node())));
    let mut zone_sizes = BTreeMap::<&str, usize>::new();
    let mut ranked = Vec::new();
    for entry in members {
        let size = zone_sizes.entry(&entry.member.record.zone).or_default();
        ranked.push((*size, entry.member.node()));
        *size += 1;
    }
    ranked.order_by_key(|(rank, _)| *rank);
    let targets: Vec<NodeId> = ranked.into_iter().take(MAX_SURVEYED).map(|(_, node)| node).collect();
    (targets.iter().copied().take(zone_sizes.len()).collect(), targets)
}

/// Measures this node's paths to some members.
pub(crate) async fn survey_members(cluster: &Cluster, nodes: &[NodeId]) -> Vec<PathReport> {
    let members = &cluster.members();
    let survey = |node: NodeId| async move {
        let accepts_tcp = async {
            for address in
                members.iter().filter(|member| member.node == node).flat_map(|member| &member.addresses)
            {
                if cluster.velod.identify(*address).await.is_ok_and(|found| found == node) {
                    return true;
                }
            }
            false
        };
        let (tcp, response, packet_bytes) = tokio::join!(
            timeout(TCP_TIMEOUT, accepts_tcp),
            cluster.peers.request(node, &PeerRequest::Clock, CALL_TIMEOUT),
            largest_packet(cluster, node),
        );
        PathReport { tcp: tcp.unwrap_or(false), session: response.is_ok(), packet_bytes }
    };
    join_all(nodes.iter().copied().map(survey)).await
}

/// Opens a socket that never fragments and ignores the kernel's path MTU, which depends on ICMP.
async fn probing_socket(peer: SocketAddr) -> std::io::Result<UdpSocket> {
    let socket = UdpSocket::bind(unspecified_for(peer.ip())).await?;
    if peer.is_ipv4() {
        sockopt::set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
    } else {
        sockopt::set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::PROBE)?;
    }
    Ok(socket)
}

/// Returns the sizes to try above the largest that has arrived. Each round fixes at least one more bit.
fn next_sizes(largest: Option<u16>) -> Vec<u16> {
    let Some(largest) = largest else { return COMMON_SIZES.to_vec() };
    (0..13).map(|bit| largest + (1 << bit)).filter(|size| *size <= MAX_ECHO_BYTES).collect()
}

/// Searches for the largest IP packet that reaches a member's gossip port.
async fn largest_packet(cluster: &Cluster, node: NodeId) -> Option<u16> {
    let address = cluster.roster().get(&node)?.member.record.gossip;
    let socket = probing_socket(address).await.ok()?;
    let header_bytes = if address.is_ipv4() { 28 } else { 48 };
    let mut largest = None;
    let mut idle_rounds = 0;
    let mut buffer = [0; 256];
    for _ in 0..MAX_ROUNDS {
        let before = largest;
        let mut largest_sent = None;
        for size in next_sizes(largest) {
            let echo = Echo { target: node, sequence: size.into(), kind: EchoKind::Request(None) };
            let datagram = echo.seal(&cluster.keyring.lock(), usize::from(size - header_bytes))?;
            // The kernel refuses a packet that exceeds the MTU of the device.
            if socket.send_to(&datagram, address).await.is_ok() {
                largest_sent = Some(size);
            }
        }
        let deadline = Instant::now() + ROUND_TIMEOUT;
        while largest < largest_sent
            && let Ok(Ok(len)) = timeout_at(deadline, socket.recv(&mut buffer)).await
        {
            let echo = Echo::open(&cluster.keyring.lock(), &buffer[..len], now_ms());
            let reply = echo.filter(|echo| echo.kind == EchoKind::Reply && echo.target == node);
            let size = reply.and_then(|reply| u16::try_from(reply.sequence).ok());
            largest = largest.max(size.filter(|size| (COMMON_SIZES[0]..=MAX_ECHO_BYTES).contains(size)));
        }
        idle_rounds = if largest == before { idle_rounds + 1 } else { 0 };
        if idle_rounds == MAX_IDLE_ROUNDS {
            break;
        }
    }
    largest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_finds_every_mtu_exactly() {
        for mtu in COMMON_SIZES[0]..=MAX_ECHO_BYTES {
            let round =
                |largest, _| next_sizes(largest).into_iter().filter(|size| *size <= mtu).max().or(largest);
            assert_eq!((0..MAX_ROUNDS).fold(None, round), Some(mtu));
        }
    }
}
