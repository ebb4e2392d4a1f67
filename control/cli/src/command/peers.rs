//! `velo peers`: the members of the cluster, as this node sees them.

use serde_json::json;
use velo_api::{PeerView, routes};
use velo_context::node::Node;
use velo_context::output;

use super::stat::short_node_id;

/// List the nodes of the cluster
#[derive(Debug, clap::Args)]
pub struct Peers {}

impl Peers {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let peers = node.control()?.send(routes::ListPeers::request())?;
        node.output.result(&json!({ "ok": true, "peers": peers }), || {
            let row = |peer: &PeerView| {
                vec![
                    if peer.this { format!("{} (this)", peer.name) } else { peer.name.clone() },
                    output::id(&peer.node),
                    format!(
                        "{}{}{}",
                        peer.state,
                        if peer.ephemeral { ", ephemeral" } else { "" },
                        if peer.leaving { ", leaving" } else { "" }
                    ),
                    peer.zone.clone(),
                    if peer.addresses.is_empty() { "-".to_owned() } else { output::bytes(peer.free_bytes) },
                    peer.fabric.as_ref().map_or("-".to_owned(), |fabric| {
                        format!("{fabric}{}", output::path_stats(peer.rtt_us, peer.loss_ppm))
                    }),
                ]
            };
            let rows: Vec<Vec<String>> = peers.iter().map(row).collect();
            let headings = ["name", "id", "state", "zone", "free", "connection"];
            let addresses = peers
                .iter()
                .filter(|_| output::is_long())
                .map(|peer| format!("{} listens on {}\n", peer.name, peer.addresses.join(" ")));
            output::table(&headings, &[4], &rows)
                + &peers.iter().filter_map(describe_quarantine).chain(addresses).collect::<String>()
        })
    }
}

/// Describes the quarantine of a peer, if any.
fn describe_quarantine(peer: &PeerView) -> Option<String> {
    let quarantine = peer.quarantine.as_ref()?;
    let remaining = output::seconds(quarantine.left_ms as f64 / 1000.0);
    let repeats =
        if quarantine.times > 1 { format!(", {} times recently", quarantine.times) } else { String::new() };
    Some(format!(
        "nothing is read from {} ({}) for {remaining}{repeats}: {}\n",
        peer.name,
        short_node_id(&peer.node),
        quarantine.reason
    ))
}
