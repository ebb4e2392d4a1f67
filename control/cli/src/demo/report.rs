//! The result of the demo, as text and as JSON.

use serde_json::{Value, json};
use velo_context::output;

use super::baseline::Baselines;
use super::compare::Comparison;
use super::source::Size;

/// The rate of a limited link, such as one between datacentres: 100 Mbit/s.
const LINK_BYTES_PER_S: f64 = 12.5e6;

/// Result of one receiving node.
pub struct Receiver {
    pub name: String,
    pub seconds: f64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
    pub comparison: Comparison,
}

/// Result of the demo.
pub struct Report {
    pub size: Size,
    pub put_seconds: f64,
    pub seconds: f64,
    pub source_sent_bytes: u64,
    pub receivers: Vec<Receiver>,
    /// CPU utilisation during the transfer, from 0 to 1.
    pub cpu_utilisation: Option<f64>,
    /// Only `--json` has them.
    pub baselines: Option<Baselines>,
}

impl Report {
    pub fn mismatches(&self) -> u64 {
        self.receivers.iter().map(|receiver| receiver.comparison.mismatches).sum()
    }

    /// Bytes of the copies of all receivers.
    fn all_bytes(&self) -> f64 {
        self.size.bytes as f64 * self.receivers.len() as f64
    }

    /// Returns the total throughput of all receivers.
    fn gb_per_s(&self) -> f64 {
        self.all_bytes() / self.seconds / 1e9
    }

    /// Returns the bytes that the first node sent, as a multiple of the content size.
    fn source_egress_ratio(&self) -> f64 {
        self.source_sent_bytes as f64 / self.size.bytes.max(1) as f64
    }

    pub fn json(&self) -> Value {
        let per_node: Vec<Value> = self
            .receivers
            .iter()
            .map(|receiver| {
                json!({
                    "node": receiver.name,
                    "seconds": receiver.seconds,
                    "gb_per_s": self.size.bytes as f64 / receiver.seconds / 1e9,
                    "files": receiver.comparison.files,
                    "bytes": receiver.comparison.bytes,
                    "received_bytes": receiver.received_bytes,
                    "sent_bytes": receiver.sent_bytes,
                    "mismatches": receiver.comparison.mismatches,
                    "differences": receiver.comparison.differences,
                })
            })
            .collect();
        let cp_seconds = self.baselines.as_ref().and_then(|baselines| baselines.cp_seconds);
        json!({
            "ok": self.mismatches() == 0,
            "nodes": self.receivers.len() + 1,
            "files": self.size.files,
            "bytes": self.size.bytes,
            "put_seconds": self.put_seconds,
            "seconds": self.seconds,
            "gb_per_s": self.gb_per_s(),
            "source_sent_bytes": self.source_sent_bytes,
            "source_egress_ratio": self.source_egress_ratio(),
            "mismatches": self.mismatches(),
            "cpu_busy": self.cpu_utilisation,
            "cp_seconds": cp_seconds,
            "cp_gb_per_s": cp_seconds.map(|seconds| self.all_bytes() / seconds / 1e9),
            "disk_gb_per_s": self.baselines.as_ref().map(|baselines| baselines.disk_bytes_per_s / 1e9),
            "per_node": per_node,
        })
    }

    pub fn text(&self, description: &str) -> String {
        let rate = |seconds: f64| {
            format!("{}/s", output::bytes((self.size.bytes as f64 / seconds.max(1e-9)) as u64))
        };
        let mut rows = vec![vec![
            "node1".to_owned(),
            output::seconds(self.put_seconds),
            rate(self.put_seconds),
            output::bytes(self.source_sent_bytes),
            "source".to_owned(),
        ]];
        for receiver in &self.receivers {
            rows.push(vec![
                receiver.name.clone(),
                output::seconds(receiver.seconds),
                rate(receiver.seconds),
                output::bytes(receiver.sent_bytes),
                match receiver.comparison.mismatches {
                    0 => format!("{} equal", output::count(receiver.comparison.files, "file")),
                    count => format!("{count} {}", output::agree(count, "DIFFERS", "DIFFER")),
                },
            ]);
        }
        let mut text =
            output::table(&["node", "time", "speed", "sent to others", "result"], &[1, 2, 3], &rows);
        for difference in self.receivers.iter().flat_map(|receiver| &receiver.comparison.differences) {
            text.push_str(&format!("DIFFERS {difference}\n"));
        }
        let nodes = output::count(self.receivers.len() as u64, "node");
        let size = output::bytes(self.size.bytes);
        let elapsed = output::seconds(self.seconds);
        text.push_str(&format!("\nVelo copied {size} ({description}) to {nodes} in {elapsed}.\n"));
        if let Some(busy) = self.cpu_utilisation {
            let cores = std::thread::available_parallelism().map_or(1, usize::from) as u64;
            text.push_str(&format!(
                "All nodes shared this machine, whose {} {} {:.0} % busy.\n",
                output::count(cores, "core"),
                output::agree(cores, "was", "were"),
                busy * 100.0,
            ));
        }
        text.push_str(&self.savings_text());
        text.push_str(
            "\nNext: `velo up --init --background` creates a cluster and prints the command for a second machine.\n",
        );
        text
    }

    /// Compares the load on the source with that of a download on each node. Loopback has no limit, so the time of a link
    /// is computed from the bytes.
    fn savings_text(&self) -> String {
        let row = |name: &str, bytes: f64| {
            let copies = format!("{:.2}", bytes / self.size.bytes.max(1) as f64);
            vec![name.to_owned(), copies, output::seconds(bytes / LINK_BYTES_PER_S)]
        };
        let rows =
            [row("Velo", self.source_sent_bytes as f64), row("a download on each node", self.all_bytes())];
        let table =
            output::table(&["", "copies sent by node1", "time of its link at 100 Mbit/s"], &[1, 2], &rows);
        let explanation = match self.receivers.len() {
            1 => "One receiver has no other to share with. `--nodes 8` shows the gain.",
            _ if self.source_egress_ratio() < 0.99 => {
                "The other nodes got the rest from each other.\nCompression and equal files make one copy smaller than the directory."
            }
            _ => "The other nodes got the rest from each other.",
        };
        format!("\n{table}\nThe times are computed from the bytes. {explanation}\n")
    }
}
