//! `velo where`: looks up an id in each tier.

use velo_api::{ReferenceQuery, TierState, TierView, routes};
use velo_context::exit::NOT_FOUND;
use velo_context::node::Node;
use velo_context::output;

/// Show where `velo get` would find some content: this host, the shared cache, other nodes, the origin
///
/// Velo checks these sources in the same order as `velo get`. Exit status 3: no source has the content.
#[derive(Debug, clap::Args)]
pub struct Where {
    /// Content: an id, at least 8 digits of one, or a name
    #[arg(value_name = "ID|NAME")]
    content: String,
}

impl Where {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let lookup = node.control()?.send(routes::GetTiers::request(&ReferenceQuery::new(&self.content)))?;
        let is_available =
            lookup.tiers.iter().any(|tier| [TierState::Has, TierState::Part].contains(&tier.state));
        let failed =
            (!is_available).then(|| (NOT_FOUND, format!("no node, cache or origin has {}", lookup.id)));
        node.output.result_with_status(&lookup, failed, || {
            let row = |tier: &TierView| {
                let elapsed = format!("{:.1} ms", tier.micros as f64 / 1000.0);
                let tier_name = match tier.tier.as_str() {
                    "L1" => "this host",
                    "L2" => "shared cache",
                    "L3" => "other nodes",
                    _ => "origin",
                };
                let state = match tier.state {
                    TierState::Has => "complete",
                    TierState::Part => "partial",
                    TierState::Lacks => "not there",
                    TierState::Down => "no answer",
                    TierState::None => "not configured",
                    TierState::Unknown => "unknown",
                };
                vec![
                    tier_name.to_owned(),
                    state.to_owned(),
                    elapsed,
                    if node.remote.is_some() {
                        tier.detail.replace("this host", "the server")
                    } else {
                        tier.detail.clone()
                    },
                ]
            };
            let rows: Vec<Vec<String>> = lookup.tiers.iter().map(row).collect();
            let table = output::table(&["place", "content", "time", "details"], &[2], &rows);
            let counted = match lookup.counted.as_deref().filter(|_| is_available) {
                None => String::new(),
                Some([]) => "\nNo permanent node has a pinned copy in its store.".to_owned(),
                Some(nodes) => {
                    format!("\nCopies that count: {}", output::name_list(nodes.iter().map(String::as_str)))
                }
            };
            format!("{}\n{table}{counted}", lookup.id)
        })
    }
}
