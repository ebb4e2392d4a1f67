//! Aggregates the traffic and the sessions of peers into metrics by remote zone.

use std::collections::{BTreeMap, HashMap};

use velo_object::NodeId;

use crate::engine::{PeerTraffic, Report};
use crate::session::{SessionInfo, Sessions};

/// Received and sent bytes. The totals of zones never decrease when a member leaves or moves.
#[derive(Debug, Default)]
pub(super) struct ZoneTraffic {
    counted: HashMap<NodeId, [u64; 2]>,
    totals: BTreeMap<String, [u64; 2]>,
}

impl ZoneTraffic {
    fn record(&mut self, node: NodeId, zone: String, bytes: [u64; 2]) {
        let counted = self.counted.entry(node).or_default();
        let totals = self.totals.entry(zone).or_default();
        for ((counted, total), bytes) in counted.iter_mut().zip(totals).zip(bytes) {
            *total += bytes.saturating_sub(*counted);
            *counted = bytes.max(*counted);
        }
    }

    /// Adds the samples of all zones to a report.
    pub(super) fn append_samples(&mut self, sessions: &Sessions, report: &mut Report) {
        let traffic: HashMap<NodeId, PeerTraffic> = report.peers.iter().copied().collect();
        for (node, peer) in &traffic {
            if let Some(zone) = sessions.zone_of(node) {
                self.record(*node, zone, [peer.received_bytes, peer.sent_bytes]);
            }
        }
        let mut by_zone: HashMap<String, Vec<SessionInfo>> = HashMap::new();
        for session in sessions.status() {
            if let Some(zone) = sessions.zone_of(&session.node) {
                by_zone.entry(zone).or_default().push(session);
            }
        }
        let loss_ppm = |session: &SessionInfo| {
            // The ends of a circuit see only the loss of their own legs.
            let peer = traffic.get(&session.node).filter(|_| !session.relayed)?;
            peer.loss_ppm.or(peer.tcp_loss_ppm).max(session.relay_loss_ppm)
        };
        for (zone, [received, sent]) in &self.totals {
            report.counters.push((sample_name("received_bytes_total", zone), *received));
            report.counters.push((sample_name("sent_bytes_total", zone), *sent));
            let open = by_zone.remove(zone).unwrap_or_default();
            for (name, value) in [
                ("sessions", Some(open.len() as u64)),
                ("relayed_sessions", Some(open.iter().filter(|session| session.relayed).count() as u64)),
                ("round_trip_microseconds", median(open.iter().filter_map(|session| session.rtt_us))),
                ("loss_ppm", median(open.iter().filter_map(loss_ppm))),
                ("limit_bytes_per_second", sessions.zone_limit(zone)),
            ] {
                report.gauges.extend(value.map(|value| (sample_name(name, zone), value)));
            }
        }
    }
}

fn sample_name(name: &str, zone: &str) -> String {
    let label = zone.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    format!("zone_{name}{{zone=\"{label}\"}}")
}

fn median(values: impl Iterator<Item = u64>) -> Option<u64> {
    let mut values: Vec<u64> = values.collect();
    values.sort_unstable();
    values.get(values.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_stay_with_the_zone_in_which_they_were_counted() {
        let mut traffic = ZoneTraffic::default();
        let node = NodeId::from_bytes([1; 32]);
        for (zone, bytes) in [("a", [5, 1]), ("a", [4, 1]), ("b", [7, 4])] {
            traffic.record(node, zone.to_owned(), bytes);
        }
        assert_eq!((traffic.totals["a"], traffic.totals["b"]), ([5, 1], [2, 3]));
    }

    #[test]
    fn labels_are_escaped() {
        assert_eq!(sample_name("sessions", r#"a"\"#), r#"zone_sessions{zone="a\"\\"}"#);
    }
}
