//! Cluster checks: the daemons, the certificate, and the network path to each member.

use std::collections::HashSet;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use velo_api::{
    ClocksView, PeerState, PeerView, ReferenceQuery, Severity, StatusView, TierState, TierView, TiersView,
    routes,
};
use velo_context::node::Node;
use velo_context::output;
use velo_object::{BlobId, ObjectId, ObjectKind};

use super::{Finding, Verdict};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_CONCURRENT_CONNECTS: usize = 64;
/// Clock skew that certificates and leases tolerate.
const MAX_SKEW_MS: u64 = 5_000;

pub(super) fn check(node: &Node) -> Vec<Finding> {
    let mut findings = Vec::new();
    let status: StatusView = match node
        .control()
        .and_then(|control| control.send(routes::GetStatus::request()))
    {
        Ok(status) => status,
        Err(error) => {
            let remedy =
                "run `velo up` or `systemctl start velod velo-control`; their logs say why they do not start";
            return vec![Finding::new(Verdict::Error, "daemons", format!("{error:#}"), remedy)];
        }
    };
    findings.push(Finding::good(
        "daemons",
        format!(
            "velod and velo-control have been running for {}",
            output::seconds(status.up_ms as f64 / 1e3)
        ),
    ));
    findings.push(Finding::good(
        "certificate",
        format!("valid until {} UTC", output::date(status.certificate_expires_ms)),
    ));
    // These messages already include their remedy.
    findings.extend(status.problems.iter().map(|problem| Finding {
        verdict: match problem.severity {
            Severity::Error => Verdict::Error,
            Severity::Warning => Verdict::Warning,
            Severity::Note => Verdict::Hint,
        },
        subject: "node".to_owned(),
        message: problem.text.clone(),
        remedy: None,
    }));
    let usable_workers = status.workers.iter().filter(|worker| !worker.contains("currently unusable"));
    let fabrics = usable_workers.filter_map(|worker| worker.split(' ').next());
    let mut fabrics: Vec<&str> = fabrics.collect();
    fabrics.dedup();
    findings.push(Finding::good(
        "fabrics",
        format!("{} available; `velo peers` shows which one each node uses", fabrics.join(", ")),
    ));
    findings.extend(check_calibration(node));
    findings.extend(check_cache_and_origin(node));
    let peers = node.control().and_then(|control| control.send(routes::ListPeers::request()));
    let peers: Vec<PeerView> = peers.unwrap_or_default();
    let others: Vec<&PeerView> = peers
        .iter()
        .filter(|peer| !peer.this && !matches!(peer.state, PeerState::Left | PeerState::Revoked))
        .collect();
    let members: Vec<SocketAddr> = others.iter().filter_map(|peer| addresses(peer).next()).collect();
    // The domains of libfabric need not be RDMA devices. `velo status` reports on them.
    if node.config.fabric.rdma.provider.is_empty() {
        findings.extend(super::rdma::check(&node.config.fabric.rdma, &members));
    }
    if others.is_empty() {
        findings.push(Finding::good("members", "this node is the only one"));
        return findings;
    }
    let clocks: Option<ClocksView> =
        node.control().and_then(|control| control.send(routes::GetClocks::request())).ok();
    let responders = clocks.iter().flat_map(|view| &view.clocks).map(|clock| clock.node.as_str());
    findings.push(check_reachability(&others, &responders.collect()));
    findings.extend(super::network::check(node));
    findings.extend(clocks.as_ref().map(check_clocks));
    findings.extend(check_anonymous_access(node));
    findings
}

/// Reports the result of velod's comparison of UDP and TCP.
fn check_calibration(node: &Node) -> Option<Finding> {
    let gauges = node.velod().ok()?.status().ok()?.gauges;
    let gauge = |name: &str| gauges.iter().find(|(key, _)| key == name).map(|(_, value)| *value);
    let udp = gauge("calibration_udp_bytes_per_second").filter(|rate| *rate > 0)?;
    let tcp = gauge("calibration_tcp_bytes_per_second")?;
    let used = if gauge("calibration_prefers_tcp")? == 1 { "TCP" } else { "UDP" };
    let message = format!("UDP {}/s, TCP {}/s: {used} is used", output::bytes(udp), output::bytes(tcp));
    Some(Finding::good("measured", message))
}

/// Probes the cache and the origin by looking up an id that they do not have.
fn check_cache_and_origin(node: &Node) -> Vec<Finding> {
    let probe_id = ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(b"velo doctor") }.to_string();
    let tiers = node
        .control()
        .and_then(|control| control.send(routes::GetTiers::request(&ReferenceQuery::new(probe_id.as_str()))));
    let Ok(TiersView { tiers, .. }) = tiers else { return Vec::new() };
    let finding = |subject: &str, tier: &TierView, key: &str, remedy: &str| match tier.state {
        TierState::None => None,
        TierState::Down => Some(Finding::new(
            Verdict::Warning,
            subject,
            tier.detail.clone(),
            format!("check `{key}`: {remedy}"),
        )),
        _ => Some(Finding::good(subject, format!("answers in {:.1} ms", tier.micros as f64 / 1e3))),
    };
    let cache = "Redis must run, be reachable from here, and accept the password";
    let origin = "the service must be reachable from here, and the environment of the daemon must have its credentials";
    let findings = tiers.iter().filter_map(|tier| match tier.tier.as_str() {
        "L2" => finding("cache", tier, "cache.url", cache),
        "L4" => finding("origin", tier, "origin.url", origin),
        _ => None,
    });
    findings.collect()
}

fn addresses(peer: &PeerView) -> impl Iterator<Item = SocketAddr> {
    peer.addresses.iter().filter_map(|address| address.parse().ok())
}

/// Dials the velod of every member without a working session. `responders` have just answered a request, which
/// may have crossed gateways.
fn check_reachability(others: &[&PeerView], responders: &HashSet<&str>) -> Finding {
    let mut unreachable = Vec::new();
    // A reinstalled node answers at the addresses of its predecessor.
    let is_responder = |peer: &&&PeerView| responders.contains(peer.node.as_str());
    let taken: HashSet<SocketAddr> =
        others.iter().filter(is_responder).flat_map(|peer| addresses(peer)).collect();
    for batch in others.chunks(MAX_CONCURRENT_CONNECTS) {
        let accepts = |peer: &PeerView| {
            responders.contains(peer.node.as_str())
                || peer.state == PeerState::Alive && peer.fabric.is_some()
                || addresses(peer).any(|address| {
                    !taken.contains(&address) && TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok()
                })
        };
        std::thread::scope(|scope| {
            let dials: Vec<_> = batch.iter().map(|peer| (peer, scope.spawn(|| accepts(peer)))).collect();
            for (peer, dial) in dials {
                if !dial.join().unwrap_or(false) {
                    unreachable.push(output::peer(peer));
                }
            }
        });
    }
    let total = output::count(others.len() as u64, "other node");
    if unreachable.is_empty() {
        return Finding::good("members", format!("{total} can be reached"));
    }
    let remedy = "check that they run, and that firewalls allow TCP to that port, or from them to this node";
    let message = format!(
        "{} of {total} cannot be reached over TCP: {}",
        unreachable.len(),
        output::name_list(unreachable.iter().map(String::as_str))
    );
    Finding::new(Verdict::Warning, "members", message, remedy)
}

/// One member that serves callers without a token opens the content of all teams.
fn check_anonymous_access(node: &Node) -> Option<Finding> {
    let access = node.control().ok()?.send(routes::GetAnonymousAccess::request()).ok()?;
    let list = |nodes: &[String]| output::name_list(nodes.iter().map(String::as_str));
    let others = match (&access.allowed[..], &access.unknown[..]) {
        _ if access.refused.is_empty() => return None,
        ([], []) => return Some(Finding::good("access", "all members require a token")),
        ([], unknown) => format!("unknown on {}", list(unknown)),
        (allowed, _) => format!("true on {}, where anybody can read through the endpoints", list(allowed)),
    };
    let message = format!("`http.anonymous` is false on {}, but {others}", list(&access.refused));
    Some(Finding::new(Verdict::Warning, "access", message, "set `http.anonymous = false` on every node"))
}

/// Checks the clock skew between this node and the other members.
fn check_clocks(clocks: &ClocksView) -> Finding {
    let skewed: Vec<_> =
        clocks.clocks.iter().filter(|clock| clock.ahead_ms.unsigned_abs() > MAX_SKEW_MS).collect();
    if let Some(worst) = skewed.iter().max_by_key(|clock| clock.ahead_ms.unsigned_abs()) {
        let names: Vec<&str> = skewed.iter().map(|clock| clock.name.as_str()).collect();
        let message = format!(
            "they differ by up to {:.1} s from this one: {}",
            worst.ahead_ms.unsigned_abs() as f64 / 1e3,
            output::name_list(names)
        );
        let remedy = "synchronise all hosts by NTP (`timedatectl set-ntp true`): certificates and names depend on the time";
        return Finding::new(Verdict::Warning, "clocks", message, remedy);
    }
    let count = clocks.clocks.len() as u64;
    let members = output::count(count, "member");
    let differ = output::agree(count, "differs", "differ");
    Finding::good("clocks", format!("{members} {differ} by less than {} s", MAX_SKEW_MS / 1000))
}
