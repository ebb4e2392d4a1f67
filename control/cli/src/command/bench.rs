//! `velo bench`: measures transfers from another member.

mod survey;

use std::time::Duration;

use serde_json::json;
use velo_api::ceiling::{Ceiling, LINKS_GBIT_PER_S};
use velo_config::{Bytes, Fabric};
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;
use velo_context::output;

use crate::speed_test::{SpeedTest, Throughput};

const LATENCY_SAMPLES: u32 = 200;
const SMALL_BYTES: u64 = 4096;

/// Measure throughput and latency of transfers from another node
#[derive(Debug, clap::Args)]
pub struct Bench {
    /// Node to receive from: its name, or at least 8 digits of its id
    #[arg(long, value_name = "NODE")]
    peer: String,
    /// Amount to transfer, such as 256MiB: 1MiB to 4GiB [default: enough for two seconds]
    #[arg(long)]
    size: Option<Bytes>,
    /// Fabric to measure: rdma, dpdk, xdp, udp or tcp [default: the best that works]
    #[arg(long)]
    fabric: Option<Fabric>,
    /// Measure every fabric and every RDMA port, and print a report that describes this host
    #[arg(long, conflicts_with = "fabric")]
    all: bool,
}

impl Bench {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let interrupt = Interrupt::catch()?;
        let mut speed_test = SpeedTest::new(node, &self.peer)?;
        let size_bytes = self.size.map(|size| size.0);
        if self.all {
            return survey::run(node, &mut speed_test, size_bytes, &interrupt);
        }
        self.fabric.map_or(Ok(()), |fabric| speed_test.only(node, fabric.name()))?;
        node.output.note(format!("receiving test data from {} into memory…", self.peer));
        let throughput = speed_test.measure(size_bytes)?;
        interrupt.check()?;
        let elapsed = speed_test.latencies(LATENCY_SAMPLES, SMALL_BYTES, &interrupt)?;
        let percentile = |fraction: f64| elapsed[((elapsed.len() - 1) as f64 * fraction).round() as usize];
        let ms = |elapsed: Duration| elapsed.as_secs_f64() * 1e3;
        let percentiles = [
            ("p50", percentile(0.5)),
            ("p90", percentile(0.9)),
            ("p99", percentile(0.99)),
            ("max", percentile(1.0)),
        ];
        let (side, resource) = throughput.limit();
        let result = json!({
            "ok": true,
            "peer": self.peer,
            "fabric": throughput.fabric,
            "bytes": throughput.bytes,
            "bytes_per_s": throughput.bytes_per_s as u64,
            "files": throughput.files,
            "sender": throughput.sender,
            "receiver": throughput.receiver,
            "limit": {"side": side, "resource": resource},
            "small_bytes": SMALL_BYTES,
            "latency_ms": percentiles.map(|(name, elapsed)| (name, ms(elapsed))).into_iter().collect::<std::collections::BTreeMap<_, _>>(),
        });
        node.output.result(&result, || {
            let percentiles = percentiles.map(|(name, elapsed)| format!("{name} {:.2} ms", ms(elapsed))).join(", ");
            format!(
                "{}/s ({:.2} Gbit/s) over {}, measured with {}\nlatency of a 4 KiB file, {LATENCY_SAMPLES} transfers: {percentiles}\n\n{}\n\nlimit: {}",
                output::bytes(throughput.bytes_per_s as u64),
                throughput.bytes_per_s * 8.0 / 1e9,
                throughput.fabric,
                output::bytes(throughput.bytes),
                sizing_table(&throughput).trim_end(),
                describe_limit(side, resource),
            )
        })
    }
}

fn describe_limit(side: Option<&str>, resource: &str) -> String {
    let remedy = match resource {
        "network" => {
            return "the network, the sender's disk or `net.limits`; both nodes had time to spare".into();
        }
        "unknown" => return "the network or the sender, which does not report its load".into(),
        "cores" => "free or add cores there. Waiting for cores also inflates the times of locks",
        "workers" => "raise `dataplane.workers` or `fabric.udp.workers` on both nodes",
        "verifiers" => "raise `dataplane.verify_threads` there",
        "lock of each file" => "a larger --size uses more files",
        _ => "more cores would not help",
    };
    format!("the {resource} on the {}; {remedy}", side.unwrap_or_default())
}

fn sizing_table(throughput: &Throughput) -> String {
    let sides = [throughput.sender.as_ref(), Some(&throughput.receiver)];
    let row = |name: String, kind: &str, cell: &dyn Fn(&Ceiling) -> String| {
        let [sender, receiver] = sides.map(|side| side.map_or("-".into(), cell));
        vec![name, kind.to_owned(), sender, receiver]
    };
    let mut rows = Vec::new();
    for (index, stage) in throughput.receiver.stages.iter().enumerate() {
        let kind = if stage.serial { "serial" } else { "parallel" };
        rows.push(row(format!("{}, s/GB", stage.name), kind, &|side| {
            format!("{:.3}", side.stages[index].seconds_per_gb)
        }));
    }
    rows.push(row("serial ceiling, Gbit/s".into(), "computed", &|side| {
        side.max_gbit_per_s.map_or("-".into(), |rate| format!("{rate:.0}"))
    }));
    for link in LINKS_GBIT_PER_S {
        rows.push(row(format!("cores for {link} Gbit/s"), "computed", &|side| {
            side.cores_for_gbit_per_s[&link].to_string()
        }));
    }
    rows.push(row("cores available".into(), "", &|side| side.cores.to_string()));
    output::table(&["STAGE", "KIND", "SENDER", "RECEIVER"], &[2, 3], &rows)
}
